package api

// These operations configure external user directories: LDAP and OpenID Connect.
var (
	// ShowDirectory returns the settings, without their secrets.
	ShowDirectory = op[None, Directory]("GET /v1/directory", admins, "Show the LDAP server and the OpenID provider, without secrets")
	// SetDirectory replaces the settings. An empty secret keeps the stored secret, unless its server changes.
	SetDirectory = op[Directory, Directory]("PUT /v1/directory", admins, "Set the LDAP server and the OpenID provider", conditional)
	// TestDirectory tries settings from this gateway, and stores nothing.
	TestDirectory = op[DirectoryTest, []Check]("POST /v1/directory/test", admins, "Test directory settings without storing them")
)

// Directory holds the settings of the external user directories.
type Directory struct {
	LDAP *LDAP `json:"ldap"` // nil: none
	OIDC *OIDC `json:"oidc"` // nil: none
}

// LDAP is an LDAP server or an Active Directory controller.
type LDAP struct {
	URL          string `json:"url"`                           // ldaps://HOST[:PORT], or ldap://HOST[:PORT] with StartTLS
	CA           string `json:"ca,omitempty" multiline:"true"` // PEM; "": the system's CAs
	BindDN       string `json:"bind_dn"`                       // service account for searches
	BindPassword string `json:"bind_password,omitempty"`
	BaseDN       string `json:"base_dn"`
	// Filter is the search filter for a person; {name} is replaced with the login name. "" searches by uid, sAMAccountName or
	// userPrincipalName.
	Filter string            `json:"filter,omitempty"`
	Groups map[string]string `json:"groups"` // DN of a group, or EveryGroup → one of Roles
}

// SameAccount reports whether l and o send the bind password to the same server and account.
func (l LDAP) SameAccount(o LDAP) bool { return l.URL == o.URL && l.CA == o.CA && l.BindDN == o.BindDN }

// OIDC is an OpenID Connect provider.
type OIDC struct {
	Name         string `json:"name"` // shown on the login page
	Issuer       string `json:"issuer"`
	CA           string `json:"ca,omitempty" multiline:"true"` // PEM; "": the system's CAs
	ClientID     string `json:"client_id"`
	ClientSecret string `json:"client_secret,omitempty"`
	GroupsClaim  string `json:"groups_claim,omitempty"` // "": groups
	// Scopes are requested in addition to openid. The default is profile, email, offline_access and the groups claim, if the
	// provider lists them.
	Scopes []string          `json:"scopes,omitempty"`
	Groups map[string]string `json:"groups"` // name of a group, or EveryGroup → one of Roles
}

// SameAccount reports whether c and o send the client secret to the same provider and client.
func (c OIDC) SameAccount(o OIDC) bool {
	return c.Issuer == o.Issuer && c.CA == o.CA && c.ClientID == o.ClientID
}

// EveryGroup is the group name that matches everybody in a directory.
const EveryGroup = "*"

// DirectoryTest is the input of [TestDirectory].
type DirectoryTest struct {
	Directory Directory `json:"directory"`
	Person    string    `json:"person,omitempty"` // name to look up by LDAP, to show groups and role
}
