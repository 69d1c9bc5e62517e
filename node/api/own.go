package api

import (
	"context"
	"net/http"
	"net/url"
	"time"
)

// OwnAccounts lets the [Caller], who is a [User], change how they log in.
type OwnAccounts interface {
	// ChangeOwnPassword ends the user's other logins.
	ChangeOwnPassword(ctx context.Context, c PasswordChange) error
	// NewTOTP makes a secret for SetTOTP. It stores nothing.
	NewTOTP(ctx context.Context) (TOTPSecret, error)
	// SetTOTP returns new recovery codes if it has switched one-time codes on.
	SetTOTP(ctx context.Context, c TOTPChange) (RecoveryCodes, error)
	// RenewOwnRecoveryCodes replaces all of them.
	RenewOwnRecoveryCodes(ctx context.Context, c Confirmation) (RecoveryCodes, error)
}

// PasswordChange is the present password and the next one.
type PasswordChange struct {
	Old string `json:"old"`
	New string `json:"new"`
}

// TOTPSecret is what an authenticator app needs.
type TOTPSecret struct {
	Secret string `json:"secret"` // base32
	URL    string `json:"url"`    // otpauth://…, for a QR code
}

func (TOTPSecret) shownOnce() {}

// TOTPChange switches one-time codes on or off.
type TOTPChange struct {
	Password string `json:"password"`
	Secret   string `json:"secret"` // "": off
	Code     string `json:"code"`   // of Secret; to switch them off, of the present one, or a recovery code
}

// Confirmation proves again who the caller is.
type Confirmation struct {
	Password string `json:"password"`
	Code     string `json:"code"` // a one-time code or a recovery code
}

// RecoveryCodes each replace a one-time code once, as after a lost phone. The cluster keeps only their hashes.
type RecoveryCodes struct {
	Codes []string `json:"codes"`
}

func (RecoveryCodes) shownOnce() {}

// OwnDevices are the devices of the [Caller], who sees and changes no others through it.
type OwnDevices interface {
	ListOwnDevices(ctx context.Context) (OwnDeviceList, error)
	// AddOwnDevice may put the caller's name before the device's. For a caller with an invitation it works once, and the
	// invitation names the device.
	AddOwnDevice(ctx context.Context, d NewOwnDevice) (Enrolment, error)
	// RemoveOwnDevice only disables a device that has an expiry, and refuses one that is disabled or has expired.
	RemoveOwnDevice(ctx context.Context, ref string) error
}

// OwnDeviceList is a person's devices.
type OwnDeviceList struct {
	Devices []Device `json:"devices"`
	Limit   int      `json:"limit"`   // of their number
	Invited string   `json:"invited"` // name of the device that the caller's invitation is for; "": none
}

// NewOwnDevice describes a device to add.
type NewOwnDevice struct {
	Name      string `json:"name"`
	PublicKey string `json:"public_key"`
}

// Invitations manages links with which somebody without an account adds one device. A ref is the device's name, or the
// beginning of an ID.
type Invitations interface {
	CreateInvitation(ctx context.Context, i NewInvitation) (Link, error)
	// ListInvitations returns those that are open, the oldest first.
	ListInvitations(ctx context.Context) ([]Invitation, error)
	RevokeInvitation(ctx context.Context, ref string) error
}

// NewInvitation describes an invitation to create.
type NewInvitation struct {
	Device  string            `json:"device"`            // its name
	Details map[string]string `json:"details,omitempty"` // as in a ConfigDevice
	TTL     int               `json:"ttl"`               // seconds; 0: three days
}

// Invitation is an invitation without its secret.
type Invitation struct {
	ID        string    `json:"id"`
	Device    string    `json:"device"`
	CreatedBy string    `json:"created_by"`
	Created   time.Time `json:"created"`
	Expires   time.Time `json:"expires"`
}

// Link opens the web page for somebody without a password, once. Its code stands after the "#", which browsers do not
// send: https://HOST/#/setup/gms1-… or https://HOST/#/invite/gmi1-….
type Link struct {
	URL     string    `json:"url"`
	Expires time.Time `json:"expires"`
}

func (Link) shownOnce() {}

func ownRoutes(mux *router, s WebService) {
	routeGet(mux, "GET /v1/me", func(ctx context.Context) (Caller, error) { return CallerOf(ctx), nil })
	routeBody(mux, "PUT /v1/me/password", func(ctx context.Context, c PasswordChange) (none, error) { return none{}, s.ChangeOwnPassword(ctx, c) })
	routeGet(mux, "POST /v1/me/totp", s.NewTOTP)
	routeBody(mux, "PUT /v1/me/totp", s.SetTOTP)
	routeBody(mux, "POST /v1/me/recovery-codes", s.RenewOwnRecoveryCodes)
	routeGet(mux, "GET /v1/me/devices", s.ListOwnDevices)
	routeBody(mux, "POST /v1/me/devices", s.AddOwnDevice)
	routeDo(mux, "DELETE /v1/me/devices/{ref}", s.RemoveOwnDevice)
}

func invitationRoutes(mux *router, s Invitations) {
	routeBody(mux, "POST /v1/invitations", s.CreateInvitation)
	routeList(mux, "GET /v1/invitations", s.ListInvitations)
	routeDo(mux, "DELETE /v1/invitations/{ref}", s.RevokeInvitation)
}

// CreateInvitation implements [Invitations].
func (c *Client) CreateInvitation(ctx context.Context, i NewInvitation) (Link, error) {
	return call[Link](ctx, c, http.MethodPost, "/v1/invitations", i)
}

// ListInvitations implements [Invitations].
func (c *Client) ListInvitations(ctx context.Context) ([]Invitation, error) {
	return call[[]Invitation](ctx, c, http.MethodGet, "/v1/invitations", nil)
}

// RevokeInvitation implements [Invitations].
func (c *Client) RevokeInvitation(ctx context.Context, ref string) error {
	_, err := call[none](ctx, c, http.MethodDelete, "/v1/invitations/"+url.PathEscape(ref), nil)
	return err
}
