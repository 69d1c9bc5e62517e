package api

import (
	"context"
	"net/http"
	"net/url"
	"time"
)

// Tokens manages join tokens. A ref is the beginning of a token's ID, at least 6 digits.
type Tokens interface {
	// CreateToken creates a token. This gateway issues it and counts its uses.
	CreateToken(ctx context.Context, t NewToken) (MintedToken, error)
	// ListTokens returns all tokens, the oldest first, without their secrets.
	ListTokens(ctx context.Context) ([]Token, error)
	// RevokeToken makes a token void.
	RevokeToken(ctx context.Context, ref string) (Token, error)
}

// NewToken describes a token to create. Zero values are the defaults.
type NewToken struct {
	TTL     int      `json:"ttl"`               // seconds; default an hour
	Uses    int      `json:"uses"`              // gateways that may join with it; default 1
	Host    string   `json:"host,omitempty"`    // prefix of addresses that may use it; default any
	Standby bool     `json:"standby,omitempty"` // gateways that join with it are standby
	Label   string   `json:"label,omitempty"`   // for people
	Address []string `json:"address,omitempty"` // further host[:port] of this gateway, for those that join
}

// States of a token.
const (
	TokenOpen      = "open"
	TokenUsed      = "used up"
	TokenExpired   = "expired"
	TokenRevoked   = "revoked"
	TokenSuspended = "suspended"    // an API token from before an eviction, or whose maker lacks its rights
	TokenInvalid   = "key replaced" // the cluster key that it was made under was replaced
	// TokenWaiting is open, but this gateway issued it and accepts it only after it has connected to another gateway since
	// its start.
	TokenWaiting = "waiting"
)

// Token is a join token.
type Token struct {
	ID      string    `json:"id"`
	State   string    `json:"state"`
	Label   string    `json:"label"`
	Gateway string    `json:"gateway"` // name of its issuer
	Issuer  string    `json:"issuer"`  // ID of its issuer
	Uses    int       `json:"uses"`    // allowed
	Spent   int       `json:"spent"`
	UsedBy  []string  `json:"used_by"` // names of gateways, or their IDs
	Host    string    `json:"host"`    // prefix; "": any
	Standby bool      `json:"standby"`
	Created time.Time `json:"created"`
	Expires time.Time `json:"expires"`
}

// MintedToken is a new token with its secret, which is returned only once.
type MintedToken struct {
	Token
	Secret string `json:"token"` // gmt1-…
}

// CreateToken implements [Tokens].
func (c *Client) CreateToken(ctx context.Context, t NewToken) (MintedToken, error) {
	return call[MintedToken](ctx, c, http.MethodPost, "/v1/tokens", t)
}

// ListTokens implements [Tokens].
func (c *Client) ListTokens(ctx context.Context) ([]Token, error) {
	return call[[]Token](ctx, c, http.MethodGet, "/v1/tokens", nil)
}

// RevokeToken implements [Tokens].
func (c *Client) RevokeToken(ctx context.Context, ref string) (Token, error) {
	return call[Token](ctx, c, http.MethodDelete, "/v1/tokens/"+url.PathEscape(ref), nil)
}

func tokenRoutes(mux *router, s Tokens) {
	route(mux, "POST /v1/tokens", func(ctx context.Context, _ string, t NewToken) (MintedToken, error) {
		return s.CreateToken(ctx, t)
	})
	routeList(mux, "GET /v1/tokens", s.ListTokens)
	route(mux, "DELETE /v1/tokens/{ref}", func(ctx context.Context, ref string, _ none) (Token, error) {
		return s.RevokeToken(ctx, ref)
	})
}
