package api

import (
	"context"
	"net/http"
	"net/url"
	"time"
)

// EnrolKeys manages the keys with which devices add themselves. A ref is a key's name, or at least 6 digits of its ID.
type EnrolKeys interface {
	// CreateEnrolKey creates a key. Every gateway accepts it, also while this one is down.
	CreateEnrolKey(ctx context.Context, k NewEnrolKey) (MintedEnrolKey, error)
	// ListEnrolKeys returns all keys, the oldest first, without their secrets.
	ListEnrolKeys(ctx context.Context) ([]EnrolKey, error)
	// RevokeEnrolKey deletes a key. The devices that have enrolled with it stay.
	RevokeEnrolKey(ctx context.Context, ref string) error
}

// MaxEnrolUses is how many devices one enrol key can add at most.
const MaxEnrolUses = 1_000_000

// NewEnrolKey describes an enrol key to create. Zero values are the defaults.
type NewEnrolKey struct {
	Name      string   `json:"name,omitempty"`      // default: made of its ID
	TTL       int      `json:"ttl,omitempty"`       // seconds; default 30 days
	Uses      int      `json:"uses,omitempty"`      // devices that may enrol; default 1
	Tags      []string `json:"tags,omitempty"`      // of each device
	Approve   bool     `json:"approve,omitempty"`   // devices connect only after they have been enabled
	Ephemeral bool     `json:"ephemeral,omitempty"` // devices are removed 30 minutes after their last session
	Addresses []string `json:"addresses,omitempty"` // further HOST:PORT of the device port, such as a balancer's; tried first
}

// EnrolKey is a key with which devices add themselves.
type EnrolKey struct {
	ID        string    `json:"id"`
	Name      string    `json:"name"`
	State     string    `json:"state"` // TokenOpen, TokenUsed, TokenExpired or TokenSuspended
	Uses      int       `json:"uses"`  // allowed
	Spent     int       `json:"spent"` // exceeds Uses if gateways have not heard of each other's enrolments in time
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

// DeviceEnrolment says how a device has added itself.
type DeviceEnrolment struct {
	Key       string `json:"key"`       // ID of the enrol key
	Ephemeral bool   `json:"ephemeral"` // it is removed some time after its last session
	Pending   bool   `json:"pending"`   // it awaits approval: enabling it approves it
}

// CreateEnrolKey implements [EnrolKeys].
func (c *Client) CreateEnrolKey(ctx context.Context, k NewEnrolKey) (MintedEnrolKey, error) {
	return call[MintedEnrolKey](ctx, c, http.MethodPost, "/v1/enrol-keys", k)
}

// ListEnrolKeys implements [EnrolKeys].
func (c *Client) ListEnrolKeys(ctx context.Context) ([]EnrolKey, error) {
	return call[[]EnrolKey](ctx, c, http.MethodGet, "/v1/enrol-keys", nil)
}

// RevokeEnrolKey implements [EnrolKeys].
func (c *Client) RevokeEnrolKey(ctx context.Context, ref string) error {
	_, err := call[none](ctx, c, http.MethodDelete, "/v1/enrol-keys/"+url.PathEscape(ref), nil)
	return err
}

func enrolKeyRoutes(mux *router, s EnrolKeys) {
	routeBody(mux, "POST /v1/enrol-keys", s.CreateEnrolKey)
	routeList(mux, "GET /v1/enrol-keys", s.ListEnrolKeys)
	routeDo(mux, "DELETE /v1/enrol-keys/{ref}", s.RevokeEnrolKey)
}
