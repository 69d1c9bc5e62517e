package api

import "time"

// These operations manage join tokens. A ref is a prefix of a token's ID, at least 6 digits.
var (
	// CreateToken creates a token. This gateway issues it and counts its uses.
	CreateToken = op[NewToken, MintedToken]("POST /v1/tokens", admins, "Create a join token")
	// ListTokens returns all tokens, the oldest first, without their secrets.
	ListTokens = list[None, Token]("GET /v1/tokens", admins, "List join tokens")
	// RevokeToken invalidates a token.
	RevokeToken = op[None, Token]("DELETE /v1/tokens/{ref}", admins, "Revoke a join token")
)

// NewToken describes a token to create. Zero values are the defaults.
type NewToken struct {
	TTL     int      `json:"ttl" flag:"ttl DURATION" help:"validity, for example 24h; 1m to 720h" preset:"1h" min:"1"` // seconds; default an hour
	Uses    int      `json:"uses" flag:"uses N" help:"number of gateways that may join with it" preset:"1" min:"1"`
	Host    string   `json:"host,omitempty" flag:"host PREFIX" help:"addresses that gateways may join from (default any)"`
	Standby bool     `json:"standby,omitempty" flag:"standby" help:"gateways that join with it are standby"`
	Label   string   `json:"label,omitempty" flag:"label TEXT" help:"description"`
	Address []string `json:"address,omitempty" flag:"address HOST[:PORT]" help:"another address of this gateway for joining gateways; may be repeated" repeat:"true"`
}

// States of a token.
const (
	TokenOpen      = "open"
	TokenUsed      = "used up"
	TokenExpired   = "expired"
	TokenRevoked   = "revoked"
	TokenSuspended = "suspended"    // an API token that predates an eviction, or whose creator lacks its role
	TokenInvalid   = "key replaced" // the cluster key that it was created under was replaced
	// TokenWaiting is the state of an open token that this gateway issued, but does not accept until it has connected to another
	// gateway since starting.
	TokenWaiting = "waiting"
)

// Token is a join token.
type Token struct {
	ID      string    `json:"id"`
	State   string    `json:"state"`
	Label   string    `json:"label"`
	Gateway string    `json:"gateway"` // name of its issuer
	Issuer  string    `json:"issuer"`  // ID of its issuer
	Uses    int       `json:"uses"`    // maximum number of uses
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
