package api

import "time"

// These operations change what people may do. A login's ref is the beginning of its ID, at least 6 digits.
var (
	// ChangeUser takes effect in the user's logins at once.
	ChangeUser = op[UserChange, User]("PATCH /v1/users/{ref}", admins,
		"Change a user's role, disable or enable them, or switch their one-time codes off", conditional)
	// RenewRecoveryCodes replaces all recovery codes of a user who has one-time codes.
	RenewRecoveryCodes = op[None, RecoveryCodes]("POST /v1/users/{ref}/recovery", admins, "Replace a user's recovery codes")
	// ListLogins returns those that are valid, the oldest first.
	ListLogins  = list[None, Login]("GET /v1/logins", admins, "List who is logged in", beforeStart)
	RevokeLogin = op[None, None]("DELETE /v1/logins/{ref}", admins, "End a login")
)

// UserChange changes the fields that are set.
type UserChange struct {
	Role      *string `json:"role,omitempty" arg:"ROLE"`
	ResetTOTP bool    `json:"reset_totp,omitempty"` // the password alone is enough again, as after a lost phone
	// Disabled set to true ends the user's logins and invitations, and disables their own devices. Set to false it enables
	// those devices again, except those that were also disabled individually.
	Disabled *bool `json:"disabled,omitempty"`
}

// Login is a person's stay in one browser.
type Login struct {
	ID      string    `json:"id"`
	Name    string    `json:"name"`
	Role    string    `json:"role"`
	Method  string    `json:"method"`  // as of a Caller
	Address string    `json:"address"` // that it was made from
	Created time.Time `json:"created"`
	Expires time.Time `json:"expires"`
}

// These operations manage the secrets with which programs call the API. A ref is a name, or the beginning of an ID.
var (
	CreateAPIToken = op[NewAPIToken, MintedAPIToken]("POST /v1/api-tokens", admins, "Create an API token")
	// ListAPITokens returns them without their secrets, the oldest first.
	ListAPITokens  = list[None, APIToken]("GET /v1/api-tokens", admins, "List API tokens", beforeStart)
	RevokeAPIToken = op[None, None]("DELETE /v1/api-tokens/{ref}", admins, "Revoke an API token")
)

// NewAPIToken describes a token to create.
type NewAPIToken struct {
	Name string `json:"name" arg:"NAME"`
	Role string `json:"role" flag:"role ROLE" help:"admin, operator or viewer" preset:"viewer"`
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
