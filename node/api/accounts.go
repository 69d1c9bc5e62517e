package api

import "time"

// These operations manage users' access and logins. A login's ref is a prefix of its ID, at least 6 digits.
var (
	// ChangeUser changes a user. The change applies to existing logins immediately.
	ChangeUser = op[UserChange, User]("PATCH /v1/users/{ref}", admins,
		"Change a user's role, disable or enable them, or switch their one-time codes off", conditional)
	// RenewRecoveryCodes replaces all recovery codes of a user who has one-time codes.
	RenewRecoveryCodes = op[None, RecoveryCodes]("POST /v1/users/{ref}/recovery", admins, "Replace a user's recovery codes")
	// ListLogins returns the valid logins, oldest first.
	ListLogins  = list[None, Login]("GET /v1/logins", admins, "List active logins", beforeStart)
	RevokeLogin = op[None, None]("DELETE /v1/logins/{ref}", admins, "End a login")
)

// UserChange changes the fields that are set.
type UserChange struct {
	Role      *string `json:"role,omitempty" arg:"ROLE"`
	ResetTOTP bool    `json:"reset_totp,omitempty"` // turn one-time codes off, as after a lost phone
	// Disabled set to true ends the user's logins and invitations, and disables their own devices. Set to false it enables
	// those devices again, except those that were also disabled individually.
	Disabled *bool `json:"disabled,omitempty"`
}

// Login is a person's authenticated browser session.
type Login struct {
	ID      string    `json:"id"`
	Name    string    `json:"name"`
	Role    string    `json:"role"`
	Method  string    `json:"method"`  // see Caller.Method
	Address string    `json:"address"` // client address at login
	Created time.Time `json:"created"`
	Expires time.Time `json:"expires"`
}

// These operations manage API tokens. A ref is a name or an ID prefix.
var (
	CreateAPIToken = op[NewAPIToken, MintedAPIToken]("POST /v1/api-tokens", admins, "Create an API token")
	// ListAPITokens returns all API tokens without their secrets, oldest first.
	ListAPITokens  = list[None, APIToken]("GET /v1/api-tokens", admins, "List API tokens", beforeStart)
	RevokeAPIToken = op[None, None]("DELETE /v1/api-tokens/{ref}", admins, "Revoke an API token")
)

// NewAPIToken describes a token to create.
type NewAPIToken struct {
	Name string `json:"name" arg:"NAME"`
	Role string `json:"role" flag:"role ROLE" help:"role of the token: admin, operator or viewer" preset:"viewer"`
	TTL  int    `json:"ttl" flag:"ttl DURATION" help:"validity; 1m to 87600h (default 2160h, 90 days)" min:"1"` // seconds; 0: 90 days
}

// APIToken is a token without its secret.
type APIToken struct {
	ID        string    `json:"id"`
	Name      string    `json:"name"`
	Role      string    `json:"role"`
	State     string    `json:"state"` // TokenOpen, TokenExpired, or TokenSuspended
	CreatedBy string    `json:"created_by"`
	Created   time.Time `json:"created"`
	Expires   time.Time `json:"expires"`
}

// MintedAPIToken is a new token with its secret, which is returned only once.
type MintedAPIToken struct {
	APIToken
	Secret string `json:"token"` // gma1-…
}

func (MintedAPIToken) shownOnce() {}
