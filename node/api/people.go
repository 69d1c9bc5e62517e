package api

// ListGroups returns the groups that have a known member, and the directory groups that have a role. They are sorted by name.
var ListGroups = list[None, Group]("GET /v1/groups", viewers, "List the groups that rules can name")

// Group is a set of people. A local group exists while a [User] is in it.
type Group struct {
	ID       string `json:"id"`       // NAME for a local group, ldap/DN or oidc/NAME
	Name     string `json:"name"`     // for an LDAP group, the first value of its DN; not unique
	Source   string `json:"source"`   // "local", "ldap" or "oidc"
	Selector string `json:"selector"` // names exactly this group in a rule
	People   int    `json:"people"`   // number of known members
}
