package api

import (
	"time"
)

// These operations report on and repair replication.
var (
	SyncStatus = op[None, Sync]("GET /v1/sync", viewers, "Show the replication state of the other gateways")
	// Resync compares all data with a gateway, given by name or ID, and returns after exchanging the differences.
	Resync = op[None, Resynced]("POST /v1/sync/{ref}", admins, "Compare all data with a gateway", untimed)
)

// Sync is the replication state of the other gateways, as this gateway sees it.
type Sync struct {
	Gateway string     `json:"gateway"` // name of this gateway
	Peers   []SyncPeer `json:"peers"`   // all other members, by name
	// Deletions is the number of deletions that not all members have acknowledged.
	Deletions int `json:"deletions"`
}

// SyncPeer is the replication state of one other gateway.
type SyncPeer struct {
	Name   string `json:"name"`    // the gateway's name; "" if unknown
	ID     string `json:"id"`      // the gateway's ID
	Linked bool   `json:"linked"`  // it is connected to this gateway
	InSync bool   `json:"in_sync"` // it has all changes that this gateway has
	// number of fields that the peer lacks, according to its last report; at most 10,000
	Behind int    `json:"behind"`
	Ahead  uint64 `json:"ahead"` // number of changes that the peer has and this gateway lacks
	// number of objects (devices, rules, users, …) whose revocation the peer has not received
	Revocations int       `json:"revocations"`
	Differs     bool      `json:"differs"` // both have the same changes, but different data
	Since       time.Time `json:"since"`   // when InSync last changed
	// time of the peer's last report; nil if it has sent none since this gateway started
	LastSeen *time.Time `json:"last_seen"`
	Failed   uint64     `json:"failed"` // failed exchanges since it connected

	// Lacks names the objects of the changes that Behind counts; nil if Behind is 0.
	Lacks *SyncObjects `json:"lacks,omitempty"`
	// Has names the objects of the changes that Ahead counts; nil if Ahead is 0, or if the peer does not answer.
	Has *SyncObjects `json:"has,omitempty"`
}

// MaxSyncObjects is the maximum length of SyncObjects.Objects.
const MaxSyncObjects = 100

// SyncObjects lists the objects that differ between two gateways. It omits the gateways' own records, such as the audit
// log.
type SyncObjects struct {
	Objects []SyncObject `json:"objects"` // first the revocations, and then the newest changes
	Total   int          `json:"total"`   // the objects among the first 10,000 fields that differ
}

// SyncObject is an object with changes that a gateway lacks.
type SyncObject struct {
	Kind    string    `json:"kind"`             // "device", "rule", "setting", …
	Name    string    `json:"name"`             // the ID if the object has no name
	Change  string    `json:"change"`           // one of Added, Removed or Changed
	Fields  []string  `json:"fields,omitempty"` // the changed fields
	Revokes bool      `json:"revokes"`          // the change may take access away
	Gateway string    `json:"gateway"`          // where the newest change was made
	At      time.Time `json:"at"`               // by that gateway's clock
}

// Resynced is the result of a comparison.
type Resynced struct {
	Buckets  int `json:"buckets"`  // hash buckets that differed, out of 256
	Received int `json:"received"` // number of records that changed at this gateway
	Sent     int `json:"sent"`     // number of records that changed at the other gateway
}

// These operations list and resolve conflicts: concurrent changes at different gateways.
var (
	// ListConflicts returns all conflicts, oldest first. All gateways return the same.
	ListConflicts = list[None, Conflict]("GET /v1/conflicts", viewers, "List conflicts")
	ShowConflict  = op[None, Conflict]("GET /v1/conflicts/{ref}", viewers, "Show a conflict")
	// ResolveConflict resolves a conflict. The ref is a prefix of its ID, at least 6 digits.
	ResolveConflict = op[Resolution, Conflict]("POST /v1/conflicts/{ref}/resolve", admins, "Resolve a conflict")
	// UndoKept takes the other side of all conflicts whose reason is "kept".
	UndoKept = op[None, Resolved]("POST /v1/conflicts/undo", admins, "Undo the restrictions that evictions have kept")
	// AcceptHeld takes the other side of all conflicts whose reason is "held".
	AcceptHeld = op[None, Resolved]("POST /v1/conflicts/accept", admins, "Accept the changes of gateways that were long away")
)

// Resolved is the result of resolving several conflicts.
type Resolved struct {
	Conflicts []Conflict `json:"conflicts"` // as they were listed
}

// ListAddresses returns the addresses of all devices, including addresses that a device lost to another device.
var ListAddresses = list[None, Address]("GET /v1/addresses", staff, "List the addresses of devices")

// Conflict is a pair of concurrent changes.
type Conflict struct {
	ID string `json:"id"` // the same at all gateways
	// "overwritten", "deleted", "readdressed", "same name", "same key", "added again", "dropped", "kept", "held",
	// "store replaced"
	Reason string `json:"reason"`
	Kind   string `json:"kind"` // "device", "gateway" or "setting"
	// a device's public key, a gateway's ID, a setting's name, or the name that several devices share
	Object string       `json:"object"`
	Name   string       `json:"name"`          // display name of Object
	Field  string       `json:"field"`         // the field that both changes have set
	Stands ConflictSide `json:"stands"`        // the value in effect
	Other  ConflictSide `json:"other"`         // the value that has lost
	IDs    []string     `json:"ids,omitempty"` // IDs of the devices, if Reason is "same name"
	// Changes describes all that TakeOther would change, if Reason is "dropped": an eviction or a replacement of all
	// keys has dropped a change that its gateway lacked. Such a change may be forged. If Reason is "kept", that change
	// is a restriction and still in effect, and Changes undo it. If Reason is "held", a gateway that was away for over
	// 30 days has made the change, which would give access.
	Changes []string `json:"changes,omitempty"`
	Revokes bool     `json:"revokes,omitempty"` // the dropped change may have taken access away
}

// ConflictSide is one of the two values of a [Conflict].
type ConflictSide struct {
	Value   string     `json:"value"`            // as text
	Secret  bool       `json:"secret,omitempty"` // Value is left out
	Gateway string     `json:"gateway"`          // name or ID of the gateway that wrote it
	At      *time.Time `json:"at"`               // by that gateway's clock; nil: nothing was written
}

// Values of Resolution.Take.
const (
	TakeWinner = "winner"
	TakeOther  = "other"
)

// Resolution says which value to keep.
type Resolution struct {
	// one of TakeWinner or TakeOther
	Take string `json:"take" required:"true" flag:"take SIDE" help:"value to keep: winner (the current value) or other (the overwritten or dropped value)" preset:"winner"`
}

// Address is an address and a device that has or had it.
type Address struct {
	Address   string `json:"address"`   // inside the tunnel
	Device    string `json:"device"`    // name
	ID        string `json:"id"`        // public key
	Keeps     bool   `json:"keeps"`     // the device keeps the address
	Contested bool   `json:"contested"` // several devices were given the address
	Why       string `json:"why"`       // explains Keeps
}
