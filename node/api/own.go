package api

import "time"

// These operations let the [Caller], who is a [User], change how they log in.
var (
	// ChangeOwnPassword ends the user's other logins.
	ChangeOwnPassword = op[PasswordChange, None]("PUT /v1/me/password", people, "Change the caller's password", httpsOnly)
	// NewTOTP generates a secret for SetTOTP. It stores nothing.
	NewTOTP = op[None, TOTPSecret]("POST /v1/me/totp", people, "Generate a secret for one-time codes", httpsOnly, forTOTPSetup)
	// SetTOTP returns new recovery codes if it has switched one-time codes on.
	SetTOTP = op[TOTPChange, RecoveryCodes]("PUT /v1/me/totp", people, "Switch the caller's one-time codes on or off", httpsOnly, forTOTPSetup)
	// RenewOwnRecoveryCodes replaces all of the user's recovery codes.
	RenewOwnRecoveryCodes = op[Confirmation, RecoveryCodes]("POST /v1/me/recovery-codes", people, "Replace the caller's recovery codes", httpsOnly)
)

// PasswordChange holds the current and the new password.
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
	Code     string `json:"code"`   // a code for Secret; to switch off, a code for the current secret or a recovery code
}

// Confirmation re-authenticates the caller.
type Confirmation struct {
	Password string `json:"password"`
	Code     string `json:"code"` // a one-time code or a recovery code
}

// RecoveryCodes can each be used once instead of a one-time code, as after a lost phone. The cluster stores only their hashes.
type RecoveryCodes struct {
	Codes []string `json:"codes"`
}

func (RecoveryCodes) shownOnce() {}

// These operations manage the devices of the [Caller], and no other devices.
var (
	ListOwnDevices = op[None, OwnDeviceList]("GET /v1/me/devices", people, "List the caller's devices", httpsOnly)
	// AddOwnDevice adds a device, and may prefix its name with the caller's name. For a caller with an invitation it works once,
	// and the invitation determines the name.
	AddOwnDevice = op[NewOwnDevice, Enrolment]("POST /v1/me/devices", people, "Add a device owned by the caller", httpsOnly)
	// RemoveOwnDevice removes a device, or only disables it if it has an expiry. It refuses a disabled or expired device.
	RemoveOwnDevice = op[None, None]("DELETE /v1/me/devices/{ref}", people,
		"Remove one of the caller's devices; a device with an expiry is disabled instead", httpsOnly)
)

// OwnDeviceList is a person's devices.
type OwnDeviceList struct {
	Devices []Device `json:"devices"`
	Limit   int      `json:"limit"`   // maximum number of devices
	Invited string   `json:"invited"` // name of the device that the caller's invitation is for; "": none
}

// NewOwnDevice describes a device to add.
type NewOwnDevice struct {
	Name      string `json:"name"`
	PublicKey string `json:"public_key"`
}

// These operations manage invitations: links with which somebody without an account adds one device. A ref is the device's name
// or an ID prefix.
var (
	CreateInvitation = op[NewInvitation, Link]("POST /v1/invitations", operators, "Create an invitation link for adding one device")
	// ListInvitations returns the open invitations, oldest first.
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

// Link is a single-use link that opens the web page without a password. Its code is in the URL fragment, which browsers do not
// send: https://HOST/#/setup/gms1-… or https://HOST/#/invite/gmi1-….
type Link struct {
	URL     string    `json:"url"`
	Expires time.Time `json:"expires"`
}

func (Link) shownOnce() {}
