package api

import "time"

// These operations remove gateways from the cluster against their will.
var (
	// EvictGateway removes a gateway, by name or ID, for good.
	EvictGateway = op[EvictOptions, Eviction]("POST /v1/gateways/{ref}/evict", admins, "Evict a gateway")
	// ListEvictions returns all evictions, the newest first.
	ListEvictions = list[None, Eviction]("GET /v1/evictions", viewers, "List evictions")
	// ReadmitGateway admits a suspended gateway, by name or ID.
	ReadmitGateway = op[None, Readmitted]("POST /v1/gateways/{ref}/admit", admins, "Admit a suspended gateway again")
)

// EvictOptions say what is known about the loss of a gateway.
type EvictOptions struct {
	// Since is the earliest time at which somebody else may have had the gateway's secrets. Gateways that joined since then
	// are suspended, and so is a directory that was set since then. Zero: all current members are trusted.
	Since time.Time `json:"since,omitzero" flag:"since TIME" help:"from which somebody else may have had it: 2006-01-02, 03:00, or how long ago: 7d"`
}

// Eviction is an evicted gateway and what to review after it.
type Eviction struct {
	Name    string     `json:"name"`
	ID      string     `json:"id"`
	At      time.Time  `json:"at"`
	By      string     `json:"by"`      // name of the gateway where it was evicted
	Tokens  int        `json:"tokens"`  // number of join tokens that it had issued; all are revoked
	Written []Written  `json:"written"` // its changes of the last 30 days, newest first
	Since   *time.Time `json:"since"`   // see EvictOptions; nil: not named
	// Suspended gateways joined since Since, or the evicting gateway did not know them. They get no keys until readmitted.
	Suspended []JoinedGateway `json:"suspended"`
	Members   []JoinedGateway `json:"members"` // have the new keys; the latest to join first
	// APITokens names the suspended API tokens, and Invitations the devices whose unused invitation has ended.
	APITokens   []string `json:"api_tokens"`
	Invitations []string `json:"invitations"`
	// RefreshTokens names the people whose OpenID refresh token the evicted gateway may have read.
	RefreshTokens []string   `json:"refresh_tokens"`
	Exposed       []Exposure `json:"exposed"` // what it may have read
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

// JoinedGateway says when and through whom a gateway came into the cluster.
type JoinedGateway struct {
	Name    string    `json:"name"`
	ID      string    `json:"id"`
	Joined  time.Time `json:"joined"`  // by its sponsor's word
	Sponsor string    `json:"sponsor"` // name or ID of the gateway that admitted it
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
