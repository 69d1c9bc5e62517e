package api

import "time"

// These operations manage the keys with which devices add themselves. A ref is a key's name, or at least 6 digits of its ID.
var (
	// CreateEnrolKey creates a key. Every gateway accepts it, also while this one is down.
	CreateEnrolKey = op[NewEnrolKey, MintedEnrolKey]("POST /v1/enrol-keys", operators, "Create a key with which devices add themselves")
	// ListEnrolKeys returns all keys, the oldest first, without their secrets.
	ListEnrolKeys = list[None, EnrolKey]("GET /v1/enrol-keys", operators, "List enrol keys")
	// RevokeEnrolKey deletes a key. The devices that have enrolled with it stay.
	RevokeEnrolKey = op[None, None]("DELETE /v1/enrol-keys/{ref}", operators, "Revoke an enrol key")
)

// MaxEnrolUses is how many devices one enrol key can add at most.
const MaxEnrolUses = 1_000_000

// NewEnrolKey describes an enrol key to create. Zero values are the defaults.
type NewEnrolKey struct {
	Name      string   `json:"name,omitempty" flag:"name NAME" help:"name of the key (default derived from its id)"`
	TTL       int      `json:"ttl,omitempty"` // seconds; default 30 days
	Uses      int      `json:"uses,omitempty" flag:"uses N" help:"number of devices that may enrol" preset:"1" min:"1"`
	Tags      []string `json:"tags,omitempty" flag:"tag TAG" help:"tag for the enrolled devices; may be repeated" repeat:"true"`
	Approve   bool     `json:"approve,omitempty" flag:"approve" help:"each device waits for 'gatemesh device approve'"`
	Ephemeral bool     `json:"ephemeral,omitempty" flag:"ephemeral" help:"each device is removed 30 minutes after its last session"`
	Addresses []string `json:"addresses,omitempty" flag:"address HOST:PORT" help:"another TCP address to enrol at, such as a balancer; may be repeated" repeat:"true"` // tried first
}

// EnrolKey is a key with which devices add themselves.
type EnrolKey struct {
	ID        string    `json:"id"`
	Name      string    `json:"name"`
	State     string    `json:"state"` // TokenOpen, TokenUsed, TokenExpired or TokenSuspended
	Uses      int       `json:"uses"`  // maximum number of uses
	Spent     int       `json:"spent"` // may exceed Uses after concurrent enrolments at different gateways
	Tags      []string  `json:"tags,omitempty"`
	Approve   bool      `json:"approve"`
	Ephemeral bool      `json:"ephemeral"`
	CreatedBy string    `json:"created_by"`
	Created   time.Time `json:"created"`
	Expires   time.Time `json:"expires"`
}

// MintedEnrolKey is a new enrol key with its secret, which is returned only once.
type MintedEnrolKey struct {
	EnrolKey
	Secret    string   `json:"key"`       // gme1-…
	Addresses []string `json:"addresses"` // where devices enrol, over TCP
}

func (MintedEnrolKey) shownOnce() {}

// DeviceEnrolment describes how a device enrolled.
type DeviceEnrolment struct {
	Key       string `json:"key"`       // ID of the enrol key
	Ephemeral bool   `json:"ephemeral"` // it is removed some time after its last session
	Pending   bool   `json:"pending"`   // it awaits approval: enabling it approves it
}
