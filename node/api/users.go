package api

import "time"

// These operations manage local users, whose passwords the cluster stores.
var (
	ListUsers   = list[None, User]("GET /v1/users", admins, "List users")
	AddUser     = op[NewUser, User]("POST /v1/users", admins, "Add a user")
	SetPassword = op[Password, None]("PUT /v1/users/{ref}/password", admins, "Set a user's password")
	// RemoveUser also disables the user's own devices, and revokes the invitations that the user has made.
	RemoveUser = op[None, None]("DELETE /v1/users/{ref}", admins, "Remove a user, and disable their devices")
)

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
	Invitations int      `json:"invitations"` // the user's unused invitations; revoked when the user is disabled or removed
	JoinTokens  int      `json:"join_tokens"` // the user's unused join tokens; revoked likewise
	// APITokens names the open API tokens that the user has created, directly or through other tokens. They are suspended while
	// the user is disabled or removed.
	APITokens []string `json:"api_tokens"`
	// EnrolKeys are the names of the open enrol keys that the user has made. They enrol nothing while the user is disabled or removed.
	EnrolKeys []string `json:"enrol_keys,omitempty"`
}

// NewUser describes a user to add.
type NewUser struct {
	Name     string `json:"name" arg:"NAME"`
	Role     string `json:"role,omitempty" flag:"role ROLE" help:"admin, operator, viewer or user" preset:"admin"` // "": RoleAdmin
	Password string `json:"password"`
}

// Password is a new password.
type Password struct {
	Password string `json:"password"`
}
