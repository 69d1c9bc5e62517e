package api

// These operations decide which gateway serves a device.
var (
	ShowPolicy     = op[None, Policy]("GET /v1/policy", staff, "Show how devices are distributed among gateways")
	ShowPreference = op[None, Preference]("GET /v1/preferences/{ref}", staff, "Show the preference of a tag")
	// SetPolicy sets how new connections are distributed. Rebalancing follows the policy, too.
	SetPolicy = op[PolicyChange, Policy]("PUT /v1/policy", admins, "Choose the policy")
	// Prefer appends a preference for a tag, or updates the tag's existing preference in place.
	Prefer = op[NewPreference, Policy]("PUT /v1/preferences/{ref}",
		admins, "Set the preferred gateway or site for the devices with a tag")
	RemovePreference = op[None, Policy]("DELETE /v1/preferences/{ref}", admins, "Remove the preference of a tag")
)

// Policy holds the settings that select a device's gateway. The criteria apply in this order: the device's preference,
// the site that receives the device's handshake, and the balancing policy.
type Policy struct {
	Policy      string       `json:"policy"`      // one of "least-loaded", "round-robin" or "weighted"
	Preferences []Preference `json:"preferences"` // a device gets the first preference that matches one of its tags
	Sites       []Site       `json:"sites"`       // by name
}

// Preference names the gateway or site that should serve the devices with a given tag, if possible.
type Preference struct {
	// "" for a device whose client prefers a name or an address that leads to the gateway
	Tag      string   `json:"tag"`
	Prefer   string   `json:"prefer"`   // GATEWAY or site:SITE
	Gateways []string `json:"gateways"` // names of the preferred gateways
	Problem  string   `json:"problem"`  // why no preferred gateway accepts devices now, or ""
}

// Site is a group of gateways at one location.
type Site struct {
	Name     string   `json:"name"`     // as in Gateway.Site
	Gateways []string `json:"gateways"` // names
}

// PolicyChange is the input of [SetPolicy].
type PolicyChange struct {
	Policy string `json:"policy" required:"true"` // one of "least-loaded", "round-robin" or "weighted"
}

// NewPreference is the input of [Prefer].
type NewPreference struct {
	Prefer string `json:"prefer" required:"true"` // a gateway's name or ID, or site:SITE
	// accept the preference even if no device has the tag, or the gateway or site does not exist yet
	Force bool `json:"force,omitempty"`
}
