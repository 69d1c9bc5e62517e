package api

import "time"

// These operations evict compromised gateways and readmit suspended ones.
var (
	// EvictGateway permanently bans a gateway, given by name or ID.
	EvictGateway = op[EvictOptions, Eviction]("POST /v1/gateways/{ref}/evict", admins, "Evict a gateway")
	// ListEvictions returns all evictions, the newest first.
	ListEvictions = list[None, Eviction]("GET /v1/evictions", viewers, "List evictions")
	// ReadmitGateway admits a suspended gateway, by name or ID.
	ReadmitGateway = op[None, Readmitted]("POST /v1/gateways/{ref}/admit", admins, "Admit a suspended gateway again")
)

// EvictOptions is the input of [EvictGateway].
type EvictOptions struct {
	// Since is the earliest time at which somebody else may have had the gateway's secrets. Gateways that joined since then
	// are suspended, and so is a directory that was set since then. Zero: all current members are trusted.
	Since time.Time `json:"since,omitzero" flag:"since TIME" help:"earliest time at which the gateway may have been compromised: 2006-01-02, 03:00, or how long ago: 7d"`
}

// Eviction is an evicted gateway and what to review after it.
type Eviction struct {
	Name    string     `json:"name"`
	ID      string     `json:"id"`
	At      time.Time  `json:"at"`
	By      string     `json:"by"`      // name of the gateway where it was evicted
	Tokens  int        `json:"tokens"`  // number of join tokens that it had issued; all are revoked
	Written []Written  `json:"written"` // its changes of the last 30 days, newest first
	Since   *time.Time `json:"since"`   // see EvictOptions; nil: not given
	// Suspended lists the gateways that joined after Since or were unknown to the evicting gateway. They get no keys until
	// readmitted.
	Suspended []JoinedGateway `json:"suspended"`
	Members   []JoinedGateway `json:"members"` // gateways that have the new keys, most recently joined first
	// APITokens names the suspended API tokens. Invitations names the devices whose unused invitation was revoked.
	APITokens   []string `json:"api_tokens"`
	Invitations []string `json:"invitations"`
	// RefreshTokens names the people whose OpenID refresh token the evicted gateway may have read.
	RefreshTokens []string   `json:"refresh_tokens"`
	Exposed       []Exposure `json:"exposed"` // secrets that it may have read
	// Passwords names the users who cannot log in until they get a new password, because theirs predates an eviction or was set
	// by an evicted gateway.
	Passwords []string `json:"passwords"`
	// Files names the devices whose configuration has an old, still valid WireGuard key that an evicted gateway knows.
	Files []string `json:"files"`
}

// Written is a record whose last change came from an evicted gateway.
type Written struct {
	Kind             string    `json:"kind"`
	Name             string    `json:"name"` // "" if it has none
	ID               string    `json:"id"`
	Fields           []string  `json:"fields"`
	At               time.Time `json:"at"`                 // by the evicted gateway's clock
	UnseenAtEviction bool      `json:"unseen_at_eviction"` // arrived after the eviction
}

// JoinedGateway says when a gateway joined the cluster, and which gateway admitted it.
type JoinedGateway struct {
	Name    string    `json:"name"`
	ID      string    `json:"id"`
	Joined  time.Time `json:"joined"`  // as reported by Sponsor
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
