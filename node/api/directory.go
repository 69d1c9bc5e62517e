package api

// These operations connect the cluster to where a company keeps its people.
var (
	// ShowDirectory returns the settings, without their secrets.
	ShowDirectory = op[None, Directory]("GET /v1/directory", admins, "Show the LDAP server and the OpenID provider, without secrets")
	// SetDirectory replaces them. An empty secret stays as it is, unless its server changes.
	SetDirectory = op[Directory, Directory]("PUT /v1/directory", admins, "Set them", conditional)
	// TestDirectory tries settings from this gateway, and stores nothing.
	TestDirectory = op[DirectoryTest, []Check]("POST /v1/directory/test", admins, "Try such settings")
)

// Directory is the servers that know people.
type Directory struct {
	LDAP *LDAP `json:"ldap"` // nil: none
	OIDC *OIDC `json:"oidc"` // nil: none
}

// LDAP is an LDAP server or an Active Directory controller.
type LDAP struct {
	URL          string `json:"url"`                           // ldaps://HOST[:PORT], or ldap://HOST[:PORT] with StartTLS
	CA           string `json:"ca,omitempty" multiline:"true"` // PEM; "": those that the host trusts
	BindDN       string `json:"bind_dn"`                       // of the service account that searches
	BindPassword string `json:"bind_password,omitempty"`
	BaseDN       string `json:"base_dn"`
	// Filter finds a person by what they type, which stands for {name}; "": by uid, sAMAccountName or userPrincipalName.
	Filter string            `json:"filter,omitempty"`
	Groups map[string]string `json:"groups"` // DN of a group, or EveryGroup → one of Roles
}

// SameAccount reports whether the bind password would go where that of o goes.
func (l LDAP) SameAccount(o LDAP) bool { return l.URL == o.URL && l.CA == o.CA && l.BindDN == o.BindDN }

// OIDC is an OpenID Connect provider.
type OIDC struct {
	Name         string `json:"name"` // on the login page
	Issuer       string `json:"issuer"`
	CA           string `json:"ca,omitempty" multiline:"true"` // PEM; "": those that the host trusts
	ClientID     string `json:"client_id"`
	ClientSecret string `json:"client_secret,omitempty"`
	GroupsClaim  string `json:"groups_claim,omitempty"` // "": groups
	// Scopes are requested beside openid. None: profile, email, offline_access and the groups claim, as far as the provider lists them.
	Scopes []string          `json:"scopes,omitempty"`
	Groups map[string]string `json:"groups"` // name of a group, or EveryGroup → one of Roles
}

// SameAccount reports whether the client secret would go where that of o goes.
func (c OIDC) SameAccount(o OIDC) bool {
	return c.Issuer == o.Issuer && c.CA == o.CA && c.ClientID == o.ClientID
}

// EveryGroup gives a role to everybody whom a directory knows.
const EveryGroup = "*"

// DirectoryTest is settings to try.
type DirectoryTest struct {
	Directory Directory `json:"directory"`
	Person    string    `json:"person,omitempty"` // name to look up by LDAP, to show groups and role
}
