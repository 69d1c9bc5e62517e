package api

// These operations decide which gateway serves a device.
var (
	ShowPolicy = op[None, Policy]("GET /v1/policy", staff, "Show how devices are shared among gateways")
	// SetPolicy sets how new connections are distributed. It does not move connected devices.
	SetPolicy = op[PolicyChange, Policy]("PUT /v1/policy", admins, "Choose the policy")
	// Prefer appends a preference for a tag, or updates the tag's existing preference in place.
	Prefer           = op[NewPreference, Policy]("PUT /v1/preferences/{ref}", admins, "Have the devices with a tag prefer a gateway or a site")
	RemovePreference = op[None, Policy]("DELETE /v1/preferences/{ref}", admins, "Remove the preference of a tag")
)

// Policy holds everything that selects a device's gateway, in this order: the device's preference, the site that receives its
// handshake, and the balancing policy.
type Policy struct {
	Policy      string       `json:"policy"`      // least-loaded, round-robin or weighted
	Preferences []Preference `json:"preferences"` // the first that matches one of a device's tags applies
	Sites       []Site       `json:"sites"`       // by name
}

// Preference says where the devices with a tag are served if possible.
type Preference struct {
	Tag      string   `json:"tag"`
	Prefer   string   `json:"prefer"`   // GATEWAY or site:SITE
	Gateways []string `json:"gateways"` // names of the preferred gateways
	Problem  string   `json:"problem"`  // why no preferred gateway accepts devices now, or ""
}

// Site is a group of gateways at one location.
type Site struct {
	Name     string   `json:"name"`
	Gateways []string `json:"gateways"` // names
}

// PolicyChange is the input of [SetPolicy].
type PolicyChange struct {
	Policy string `json:"policy" arg:"POLICY"`
}

// NewPreference is the input of [Prefer].
type NewPreference struct {
	Prefer string `json:"prefer"`          // a gateway's name or ID, or site:SITE
	Force  bool   `json:"force,omitempty"` // even if no device has the tag, or the gateway or site does not exist yet
}
