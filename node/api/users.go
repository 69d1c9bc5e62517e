package api

import (
	"context"
	"net/http"
	"net/url"
	"time"
)

// Users manages the people whose passwords the cluster keeps.
type Users interface {
	ListUsers(ctx context.Context) ([]User, error)
	AddUser(ctx context.Context, u NewUser) (User, error)
	SetPassword(ctx context.Context, name string, p Password) error
	// RemoveUser also disables the user's own devices, and revokes the invitations that the user has made.
	RemoveUser(ctx context.Context, name string) error
}

// User is a person with a password in the cluster.
type User struct {
	Name    string    `json:"name"`
	Role    string    `json:"role"`
	Created time.Time `json:"created"`
	TOTP    bool      `json:"totp"` // a login needs a one-time code, too
	// TOTPMissing says that the role requires one-time codes, and the user has not set them up yet.
	TOTPMissing   bool `json:"totp_missing"`
	RecoveryCodes int  `json:"recovery_codes"` // how many are unused
	Disabled      bool `json:"disabled"`       // the user cannot log in, and their devices cannot connect
	// Devices are the names of the user's own devices, sorted. They are disabled when the user is disabled or removed.
	Devices     []string `json:"devices"`
	Invitations int      `json:"invitations"` // made by the user and not yet used; they are revoked then
	JoinTokens  int      `json:"join_tokens"` // the same
	// APITokens are the names of the open API tokens that the user has made, also with other tokens. They are
	// suspended while the user is disabled or removed.
	APITokens []string `json:"api_tokens"`
	// EnrolKeys are the names of the open enrol keys that the user has made. They enrol nothing while the user is disabled or removed.
	EnrolKeys []string `json:"enrol_keys,omitempty"`
}

// NewUser describes a user to add.
type NewUser struct {
	Name     string `json:"name"`
	Role     string `json:"role,omitempty"` // "": RoleAdmin
	Password string `json:"password"`
}

// Password is a new password.
type Password struct {
	Password string `json:"password"`
}

func userRoutes(mux *router, s Service) {
	routeList(mux, "GET /v1/users", s.ListUsers)
	route(mux, "POST /v1/users", func(ctx context.Context, _ string, u NewUser) (User, error) { return s.AddUser(ctx, u) })
	route(mux, "PUT /v1/users/{ref}/password", func(ctx context.Context, ref string, p Password) (none, error) {
		return none{}, s.SetPassword(ctx, ref, p)
	})
	route(mux, "DELETE /v1/users/{ref}", func(ctx context.Context, ref string, _ none) (none, error) {
		return none{}, s.RemoveUser(ctx, ref)
	})
}

func user(name string) string { return "/v1/users/" + url.PathEscape(name) }

// ListUsers implements [Users].
func (c *Client) ListUsers(ctx context.Context) ([]User, error) {
	return call[[]User](ctx, c, http.MethodGet, "/v1/users", nil)
}

// AddUser implements [Users].
func (c *Client) AddUser(ctx context.Context, u NewUser) (User, error) {
	return call[User](ctx, c, http.MethodPost, "/v1/users", u)
}

// SetPassword implements [Users].
func (c *Client) SetPassword(ctx context.Context, name string, p Password) error {
	_, err := call[none](ctx, c, http.MethodPut, user(name)+"/password", p)
	return err
}

// RemoveUser implements [Users].
func (c *Client) RemoveUser(ctx context.Context, name string) error {
	_, err := call[none](ctx, c, http.MethodDelete, user(name), nil)
	return err
}
