package api

import "time"

// These operations make devices need a login of their owner. Without that login, such a device is locked: its tunnel
// leads only to the web page.
var (
	ShowLoginPolicy = op[None, LoginPolicy]("GET /v1/login-policy",
		staff, "Show which devices need a login of their owner")
	// RequireLogin adds, changes or removes one requirement. Connected devices without a login are locked at once.
	RequireLogin = op[LoginRequirementChange, LoginPolicy]("PATCH /v1/login-policy", admins,
		"Require a login for the devices of a tag or group, or stop requiring it")

	// LogInDevice unlocks one of the caller's devices, or renews its login. The error has the code Unauthenticated
	// unless OwnDeviceList.FreshLogin is true.
	LogInDevice = op[None, DeviceLogin]("POST /v1/me/devices/{ref}/login", people, "Unlock one of the caller's devices",
		httpsOnly)
	// LogOutDevice locks one of the caller's devices. Administrators use RevokeLogin with DeviceLogin.ID.
	LogOutDevice = op[None, None]("DELETE /v1/me/devices/{ref}/login", people, "Lock one of the caller's devices",
		httpsOnly)
)

// LoginPolicy says which devices need a login of their owner.
type LoginPolicy struct {
	Requirements []LoginRequirement `json:"requirements"`
	// what locked devices may reach besides the page, if the rules allow it
	Destinations []string `json:"destinations"`
	URL          string   `json:"url"` // where owners log in; "" if no gateway serves the page
}

// LoginRequirement makes the devices of a tag or group need a login. If several select a device, the shortest lifetime
// applies.
type LoginRequirement struct {
	Devices   string `json:"devices"`           // tag:NAME or group:NAME
	Lifetime  int    `json:"lifetime"`          // of one login, in seconds
	Selected  int    `json:"selected"`          // number of devices
	Locked    int    `json:"locked"`            // number of selected devices that have no login
	Ownerless int    `json:"ownerless"`         // number of selected devices that have no owner
	Problem   string `json:"problem,omitempty"` // why it has no effect, or why devices cannot be unlocked
}

// LoginRequirementChange is the input of [RequireLogin].
type LoginRequirementChange struct {
	Devices string `json:"devices" required:"true" arg:"DEVICES"` // tag:NAME or group:NAME
	// in seconds; whole minutes up to 30 days. 0 removes the requirement.
	Lifetime int `json:"lifetime"`
	// Force accepts a tag or group that does not exist yet, devices that nobody could unlock, and a change that locks
	// the caller out.
	Force bool `json:"force,omitempty"`
}

// DeviceLogin is the state of a device that needs a login of its owner.
type DeviceLogin struct {
	Lifetime int        `json:"lifetime"` // of one login, in seconds
	Until    *time.Time `json:"until"`    // when the device is locked again; nil: it is locked
	ID       string     `json:"id"`       // of the login, for RevokeLogin; "" if the device is locked
	// URL is where the owner logs in. It is set only by ShowDevice and in a FileContents, and only if a gateway serves
	// the page.
	URL string `json:"url,omitempty"`
}

// Locked reports whether the device needs a login and has none. The receiver may be nil.
func (l *DeviceLogin) Locked() bool { return l != nil && l.Until == nil }
