package api

import (
	"context"
	"net/http"
	"net/url"
	"slices"
	"time"
)

// Accounts changes what people may do. A login's ref is the beginning of its ID, at least 6 digits.
type Accounts interface {
	// ChangeUser takes effect in the user's logins at once.
	ChangeUser(ctx context.Context, name string, c UserChange) (User, error)
	// RenewRecoveryCodes replaces all recovery codes of a user who has one-time codes.
	RenewRecoveryCodes(ctx context.Context, name string) (RecoveryCodes, error)
	// ListLogins returns those that are valid, the oldest first.
	ListLogins(ctx context.Context) ([]Login, error)
	RevokeLogin(ctx context.Context, ref string) error
}

// UserChange changes the fields that are set.
type UserChange struct {
	Role      *string `json:"role,omitempty"`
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

// APITokens manages the secrets with which programs call the API. A ref is a name, or the beginning of an ID.
type APITokens interface {
	CreateAPIToken(ctx context.Context, t NewAPIToken) (MintedAPIToken, error)
	// ListAPITokens returns them without their secrets, the oldest first.
	ListAPITokens(ctx context.Context) ([]APIToken, error)
	RevokeAPIToken(ctx context.Context, ref string) error
}

// NewAPIToken describes a token to create.
type NewAPIToken struct {
	Name string `json:"name"`
	Role string `json:"role"` // RoleAdmin, RoleOperator or RoleViewer
	TTL  int    `json:"ttl"`  // seconds; 0: 90 days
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

func accountRoutes(mux *router, s Service) {
	routeEdit(mux, "PATCH /v1/users/{ref}", s.ChangeUser, func(ctx context.Context, name string) (User, error) {
		all, err := s.ListUsers(ctx)
		if i := slices.IndexFunc(all, func(u User) bool { return u.Name == name }); i >= 0 {
			return all[i], err
		} else if err == nil {
			err = Errorf(NotFound, "`gatemesh user list` lists them", "no user is called %q", name)
		}
		return User{}, err
	})
	route(mux, "POST /v1/users/{ref}/recovery", func(ctx context.Context, name string, _ none) (RecoveryCodes, error) {
		return s.RenewRecoveryCodes(ctx, name)
	})
	routeList(mux, "GET /v1/logins", s.ListLogins)
	routeDo(mux, "DELETE /v1/logins/{ref}", s.RevokeLogin)
}

func apiTokenRoutes(mux *router, s APITokens) {
	routeBody(mux, "POST /v1/api-tokens", s.CreateAPIToken)
	routeList(mux, "GET /v1/api-tokens", s.ListAPITokens)
	routeDo(mux, "DELETE /v1/api-tokens/{ref}", s.RevokeAPIToken)
}

// ChangeUser implements [Accounts].
func (c *Client) ChangeUser(ctx context.Context, name string, ch UserChange) (User, error) {
	return call[User](ctx, c, http.MethodPatch, user(name), ch)
}

// RenewRecoveryCodes implements [Accounts].
func (c *Client) RenewRecoveryCodes(ctx context.Context, name string) (RecoveryCodes, error) {
	return call[RecoveryCodes](ctx, c, http.MethodPost, user(name)+"/recovery", nil)
}

// ListLogins implements [Accounts].
func (c *Client) ListLogins(ctx context.Context) ([]Login, error) {
	return call[[]Login](ctx, c, http.MethodGet, "/v1/logins", nil)
}

// RevokeLogin implements [Accounts].
func (c *Client) RevokeLogin(ctx context.Context, ref string) error {
	_, err := call[none](ctx, c, http.MethodDelete, "/v1/logins/"+url.PathEscape(ref), nil)
	return err
}

// CreateAPIToken implements [APITokens].
func (c *Client) CreateAPIToken(ctx context.Context, t NewAPIToken) (MintedAPIToken, error) {
	return call[MintedAPIToken](ctx, c, http.MethodPost, "/v1/api-tokens", t)
}

// ListAPITokens implements [APITokens].
func (c *Client) ListAPITokens(ctx context.Context) ([]APIToken, error) {
	return call[[]APIToken](ctx, c, http.MethodGet, "/v1/api-tokens", nil)
}

// RevokeAPIToken implements [APITokens].
func (c *Client) RevokeAPIToken(ctx context.Context, ref string) error {
	_, err := call[none](ctx, c, http.MethodDelete, "/v1/api-tokens/"+url.PathEscape(ref), nil)
	return err
}
