package api

// These operations decide which gateway serves a device.
var (
	ShowPolicy = op[None, Policy]("GET /v1/policy", staff, "Show how devices are shared among gateways")
	// SetPolicy chooses how devices are shared from now on. It moves none that are connected.
	SetPolicy = op[PolicyChange, Policy]("PUT /v1/policy", admins, "Choose the policy")
	// Prefer makes the preference of a tag, after all others, or changes it where it stands.
	Prefer           = op[NewPreference, Policy]("PUT /v1/preferences/{ref}", admins, "Have the devices with a tag prefer a gateway or a site")
	RemovePreference = op[None, Policy]("DELETE /v1/preferences/{ref}", admins, "Remove the preference of a tag")
)

// Policy is all that decides on the gateway of a device: its preference, then the site at which it knocks, then the policy.
type Policy struct {
	Policy      string       `json:"policy"`      // least-loaded, round-robin or weighted
	Preferences []Preference `json:"preferences"` // the first for any of its tags counts for a device
	Sites       []Site       `json:"sites"`       // by name
}

// Preference says where the devices with a tag are served if possible.
type Preference struct {
	Tag      string   `json:"tag"`
	Prefer   string   `json:"prefer"`   // GATEWAY or site:SITE
	Gateways []string `json:"gateways"` // names of the preferred ones
	Problem  string   `json:"problem"`  // why none of them takes devices now; "": one does
}

// Site is the gateways that stand at one place.
type Site struct {
	Name     string   `json:"name"`
	Gateways []string `json:"gateways"` // names
}

// PolicyChange is the wanted policy.
type PolicyChange struct {
	Policy string `json:"policy" arg:"POLICY"`
}

// NewPreference is what a tag is to prefer.
type NewPreference struct {
	Prefer string `json:"prefer"`          // a gateway's name or ID, or site:SITE
	Force  bool   `json:"force,omitempty"` // although no device has the tag, or there is no such gateway or site yet
}
