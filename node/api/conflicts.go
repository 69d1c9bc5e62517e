package api

import (
	"context"
	"net/http"
	"net/url"
	"time"
)

// Conflicts lists and ends conflicts: changes that gateways made without knowing of each other.
type Conflicts interface {
	// ListConflicts returns all conflicts, oldest first. All gateways return the same.
	ListConflicts(ctx context.Context) ([]Conflict, error)
	// ResolveConflict ends a conflict. id is the beginning of its ID, at least 6 digits.
	ResolveConflict(ctx context.Context, id string, r Resolution) (Conflict, error)
}

// Addresses lists the addresses inside the tunnel.
type Addresses interface {
	// ListAddresses returns the addresses of all devices, and devices that lost one to another.
	ListAddresses(ctx context.Context) ([]Address, error)
}

// Conflict is two changes made without knowing of each other, or one that is dated in the future and does not count yet.
type Conflict struct {
	ID     string   `json:"id"`
	Reason string   `json:"reason"` // "overwritten", "deleted", "readdressed", "same name", "future"
	Kind   string   `json:"kind"`   // "device", "gateway" or "setting"
	Object string   `json:"object"` // public key, ID of a gateway, name of a setting, or name of several devices
	Name   string   `json:"name"`   // its name for people
	Field  string   `json:"field"`
	Stands Side     `json:"stands"`
	Other  Side     `json:"other"`
	IDs    []string `json:"ids,omitempty"` // of "same name": the devices
}

// Side is one of the two values.
type Side struct {
	Value   string     `json:"value"`
	Secret  bool       `json:"secret,omitempty"` // Value is left out
	Gateway string     `json:"gateway"`          // name of the one that wrote it, or its ID
	At      *time.Time `json:"at"`               // by that gateway's clock; nil: nothing was written
}

// Values of Resolution.Take.
const (
	TakeWinner = "winner"
	TakeOther  = "other"
)

// Resolution says which value to keep.
type Resolution struct {
	Take string `json:"take"` // TakeWinner or TakeOther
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

// ListConflicts implements [Conflicts].
func (c *Client) ListConflicts(ctx context.Context) ([]Conflict, error) {
	return call[[]Conflict](ctx, c, http.MethodGet, "/v1/conflicts", nil)
}

// ResolveConflict implements [Conflicts].
func (c *Client) ResolveConflict(ctx context.Context, id string, r Resolution) (Conflict, error) {
	return call[Conflict](ctx, c, http.MethodPost, "/v1/conflicts/"+url.PathEscape(id)+"/resolve", r)
}

// ListAddresses implements [Addresses].
func (c *Client) ListAddresses(ctx context.Context) ([]Address, error) {
	return call[[]Address](ctx, c, http.MethodGet, "/v1/addresses", nil)
}

func conflictRoutes(mux *router, s Service) {
	routeList(mux, "GET /v1/conflicts", s.ListConflicts)
	route(mux, "POST /v1/conflicts/{ref}/resolve", func(ctx context.Context, ref string, r Resolution) (Conflict, error) {
		return s.ResolveConflict(ctx, ref, r)
	})
	routeList(mux, "GET /v1/addresses", s.ListAddresses)
}
