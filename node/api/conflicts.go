package api

import "time"

// These operations list and resolve conflicts: concurrent changes at different gateways.
var (
	// ListConflicts returns all conflicts, oldest first. All gateways return the same.
	ListConflicts = list[None, Conflict]("GET /v1/conflicts", viewers, "List conflicts")
	// ResolveConflict resolves a conflict. The ref is a prefix of its ID, at least 6 digits.
	ResolveConflict = op[Resolution, Conflict]("POST /v1/conflicts/{ref}/resolve", admins, "Resolve a conflict")
)

// ListAddresses returns the addresses of all devices, including addresses that a device lost to another device.
var ListAddresses = list[None, Address]("GET /v1/addresses", staff, "List the addresses of devices")

// Conflict is a pair of concurrent changes, or a change that is dated in the future and not yet in effect.
type Conflict struct {
	ID     string   `json:"id"`
	Reason string   `json:"reason"` // "overwritten", "deleted", "readdressed", "same name", "future"
	Kind   string   `json:"kind"`   // "device", "gateway" or "setting"
	Object string   `json:"object"` // public key, ID of a gateway, name of a setting, or name of several devices
	Name   string   `json:"name"`   // display name of Object
	Field  string   `json:"field"`
	Stands Side     `json:"stands"`
	Other  Side     `json:"other"`
	IDs    []string `json:"ids,omitempty"` // for "same name": the devices
}

// Side is one of the two values of a [Conflict].
type Side struct {
	Value   string     `json:"value"`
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
	Take string `json:"take" flag:"take SIDE" help:"value to keep: winner is the current one, other the replaced one" preset:"winner"` // TakeWinner or TakeOther
}

// Address is an address and a device that has or had it.
type Address struct {
	Address   string `json:"address"`
	Device    string `json:"device"` // name
	ID        string `json:"id"`     // public key
	Keeps     bool   `json:"keeps"`
	Contested bool   `json:"contested"`
	Why       string `json:"why"`
}
