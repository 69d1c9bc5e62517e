package api

import (
	"context"
	"net/http"
	"net/url"
)

// Roles of a gateway.
const (
	Active  = "active"
	Standby = "standby" // serves devices only while no active gateway has room
)

// States of the probe of a gateway.
const (
	ProbeUnknown    = "unknown" // it has not tried yet, or is not alive
	ProbeAnswered   = "answered"
	ProbeFailing    = "failing"
	ProbeRecovering = "recovering" // answered again, for less than 10 s
)

// Administration changes any gateway from any other. A ref is a name, an ID, or the unambiguous beginning of an ID.
type Administration interface {
	ChangeGateway(ctx context.Context, ref string, c GatewayChange) (Gateway, error)
	// SetRole makes a gateway active or standby.
	SetRole(ctx context.Context, ref string, r RoleChange) (RoleChanged, error)
	// RemoveGateway ends the membership of a gateway that is gone, for good. It refuses one that is alive, and replaces
	// no key.
	RemoveGateway(ctx context.Context, ref string) (RemovedGateway, error)
}

// RemovedGateway is a gateway that is a member no longer.
type RemovedGateway struct {
	Name string `json:"name"`
	ID   string `json:"id"`
}

// GatewayChange changes the fields that are not nil.
type GatewayChange struct {
	Name     *string `json:"name,omitempty"`
	Public   *string `json:"public,omitempty"` // host:port for devices
	Capacity *int    `json:"capacity,omitempty"`
	Site     *string `json:"site,omitempty"` // "": none
	// Probe is as in Gateway. The answer waits up to 3 s for its ProbeState.
	Probe *string `json:"probe,omitempty"`
	// NoNAT are the sources that it does not masquerade: prefixes, separated by commas; "": none.
	NoNAT *string `json:"no_nat,omitempty"`
}

// RoleChange is the wanted role.
type RoleChange struct {
	Role  string `json:"role"`  // Active or Standby
	Force bool   `json:"force"` // ignore what prevents it
}

// RoleChanged is the result.
type RoleChanged struct {
	Gateway Gateway `json:"gateway"`
	Warning string  `json:"warning"` // what Force has ignored; "" for nothing
}

// ChangeGateway implements [Administration].
func (c *Client) ChangeGateway(ctx context.Context, ref string, ch GatewayChange) (Gateway, error) {
	return call[Gateway](ctx, c, http.MethodPatch, gateway(ref), ch)
}

// SetRole implements [Administration].
func (c *Client) SetRole(ctx context.Context, ref string, r RoleChange) (RoleChanged, error) {
	return call[RoleChanged](ctx, c, http.MethodPost, gateway(ref)+"/role", r)
}

// RemoveGateway implements [Administration].
func (c *Client) RemoveGateway(ctx context.Context, ref string) (RemovedGateway, error) {
	return call[RemovedGateway](ctx, c, http.MethodDelete, gateway(ref), nil)
}

func gateway(ref string) string { return "/v1/gateways/" + url.PathEscape(ref) }

func gatewayRoutes(mux *router, s Service) {
	routeList(mux, "GET /v1/gateways", s.ListGateways)
	route(mux, "POST /v1/drain", func(ctx context.Context, _ string, d Drain) (Drained, error) { return s.Drain(ctx, d) })
	routeEdit(mux, "PATCH /v1/gateways/{ref}", s.ChangeGateway, func(ctx context.Context, ref string) (Gateway, error) {
		return s.ChangeGateway(ctx, ref, GatewayChange{})
	})
	route(mux, "DELETE /v1/gateways/{ref}", func(ctx context.Context, ref string, _ none) (RemovedGateway, error) {
		return s.RemoveGateway(ctx, ref)
	})
	const role = "POST /v1/gateways/{ref}/role"
	route(mux, role, func(ctx context.Context, ref string, r RoleChange) (RoleChanged, error) {
		return s.SetRole(ctx, ref, r)
	})
}
