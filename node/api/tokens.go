package api

import "time"

// These operations manage join tokens. A ref is the beginning of a token's ID, at least 6 digits.
var (
	// CreateToken creates a token. This gateway issues it and counts its uses.
	CreateToken = op[NewToken, MintedToken]("POST /v1/tokens", admins, "Create a join token")
	// ListTokens returns all tokens, the oldest first, without their secrets.
	ListTokens = list[None, Token]("GET /v1/tokens", admins, "List join tokens")
	// RevokeToken makes a token void.
	RevokeToken = op[None, Token]("DELETE /v1/tokens/{ref}", admins, "Revoke a join token")
)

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
