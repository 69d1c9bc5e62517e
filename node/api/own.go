package api

import "time"

// These operations let the [Caller], who is a [User], change how they log in.
var (
	// ChangeOwnPassword ends the user's other logins.
	ChangeOwnPassword = op[PasswordChange, None]("PUT /v1/me/password", people, "Change one's own password", httpsOnly)
	// NewTOTP makes a secret for SetTOTP. It stores nothing.
	NewTOTP = op[None, TOTPSecret]("POST /v1/me/totp", people, "Make a secret for one-time codes", httpsOnly, forTOTPSetup)
	// SetTOTP returns new recovery codes if it has switched one-time codes on.
	SetTOTP = op[TOTPChange, RecoveryCodes]("PUT /v1/me/totp", people, "Switch one's own one-time codes on or off", httpsOnly, forTOTPSetup)
	// RenewOwnRecoveryCodes replaces all of them.
	RenewOwnRecoveryCodes = op[Confirmation, RecoveryCodes]("POST /v1/me/recovery-codes", people, "Replace one's own recovery codes", httpsOnly)
)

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

// These operations manage the devices of the [Caller], and no other devices.
var (
	ListOwnDevices = op[None, OwnDeviceList]("GET /v1/me/devices", people, "List one's own devices", httpsOnly)
	// AddOwnDevice may put the caller's name before the device's. For a caller with an invitation it works once, and the
	// invitation names the device.
	AddOwnDevice = op[NewOwnDevice, Enrolment]("POST /v1/me/devices", people, "Add a device of one's own", httpsOnly)
	// RemoveOwnDevice only disables a device that has an expiry, and refuses one that is disabled or has expired.
	RemoveOwnDevice = op[None, None]("DELETE /v1/me/devices/{ref}", people,
		"Remove a device of one's own; one with an expiry is disabled", httpsOnly)
)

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

// These operations manage links with which somebody without an account adds one device. A ref is the device's name, or the
// beginning of an ID.
var (
	CreateInvitation = op[NewInvitation, Link]("POST /v1/invitations", operators, "Make a link with which somebody adds one device")
	// ListInvitations returns those that are open, the oldest first.
	ListInvitations  = list[None, Invitation]("GET /v1/invitations", operators, "List invitations", beforeStart)
	RevokeInvitation = op[None, None]("DELETE /v1/invitations/{ref}", operators, "Revoke an invitation")
)

// NewInvitation describes an invitation to create.
type NewInvitation struct {
	Device string `json:"device" arg:"NAME"` // its name
	Details
	TTL int `json:"ttl" flag:"ttl DURATION" help:"validity of the link; 1m to 720h (default 72h)" min:"1"` // seconds; 0: three days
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
