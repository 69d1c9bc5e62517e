package api

import (
	"context"
	"net/http"
	"net/url"
	"time"
)

// Evictions removes gateways from the cluster against their will.
type Evictions interface {
	// EvictGateway removes a gateway, by name or ID, for good.
	EvictGateway(ctx context.Context, gateway string) (Eviction, error)
	// ListEvictions returns all evictions, the newest first.
	ListEvictions(ctx context.Context) ([]Eviction, error)
	// ReadmitGateway admits a suspended gateway, by name or ID.
	ReadmitGateway(ctx context.Context, gateway string) (Readmitted, error)
}

// Eviction is an evicted gateway and what to review after it.
type Eviction struct {
	Name    string    `json:"name"`
	ID      string    `json:"id"`
	At      time.Time `json:"at"`
	By      string    `json:"by"`      // name of the gateway where it was evicted
	Tokens  int       `json:"tokens"`  // number of join tokens that it had issued; all are revoked
	Written []Written `json:"written"` // its changes of the last 30 days, newest first
	// Suspended gateways had been admitted only by the evicted one, or by those. They are no members until readmitted.
	Suspended []SuspendedGateway `json:"suspended"`
	Exposed   []Exposure         `json:"exposed"` // what it may have read
	// Passwords names users who need a new password: theirs is older than an eviction, or an evicted gateway set it. Until
	// then they cannot log in.
	Passwords []string `json:"passwords"`
	// Files names the devices whose file has an old WireGuard key that is still valid and that an evicted gateway knows.
	Files []string `json:"files"`
}

// Written is a record that an evicted gateway changed last.
type Written struct {
	Kind             string    `json:"kind"`
	Name             string    `json:"name"` // "" if it has none
	ID               string    `json:"id"`
	Fields           []string  `json:"fields"`
	At               time.Time `json:"at"`                 // by its clock
	UnseenAtEviction bool      `json:"unseen_at_eviction"` // arrived after the eviction
}

// SuspendedGateway is a gateway whose admission is not valid.
type SuspendedGateway struct {
	Name string `json:"name"`
	ID   string `json:"id"`
}

// Exposure is a secret that the evicted gateway may have read.
type Exposure struct {
	What   string `json:"what"`
	Remedy string `json:"remedy"`
	Done   bool   `json:"done"` // the eviction replaced it
}

// Readmitted is a gateway that was suspended and is a member again.
type Readmitted struct {
	Name string `json:"name"`
	ID   string `json:"id"`
}

func evictionRoutes(mux *router, s Service) {
	routeList(mux, "GET /v1/evictions", s.ListEvictions)
	route(mux, "POST /v1/gateways/{ref}/evict", func(ctx context.Context, ref string, _ none) (Eviction, error) {
		return s.EvictGateway(ctx, ref)
	})
	route(mux, "POST /v1/gateways/{ref}/admit", func(ctx context.Context, ref string, _ none) (Readmitted, error) {
		return s.ReadmitGateway(ctx, ref)
	})
}

// EvictGateway implements [Evictions].
func (c *Client) EvictGateway(ctx context.Context, gateway string) (Eviction, error) {
	return call[Eviction](ctx, c, http.MethodPost, "/v1/gateways/"+url.PathEscape(gateway)+"/evict", nil)
}

// ListEvictions implements [Evictions].
func (c *Client) ListEvictions(ctx context.Context) ([]Eviction, error) {
	return call[[]Eviction](ctx, c, http.MethodGet, "/v1/evictions", nil)
}

// ReadmitGateway implements [Evictions].
func (c *Client) ReadmitGateway(ctx context.Context, gateway string) (Readmitted, error) {
	return call[Readmitted](ctx, c, http.MethodPost, "/v1/gateways/"+url.PathEscape(gateway)+"/admit", nil)
}
