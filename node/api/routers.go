package api

// BranchRouters is the state of a branch that has two routers, as the responding gateway sees it.
type BranchRouters struct {
	Primary BranchRouter `json:"primary"` // has the branch's rules and restrictions
	Standby BranchRouter `json:"standby"` // takes over while the primary fails
	Probe   string       `json:"probe"`   // the address that is pinged through both routers
}

// BranchRouter is the state of one router of a branch.
type BranchRouter struct {
	Name string `json:"name"` // the device's name
	// the branch's networks are routed to this router; true for exactly one router, even if neither is connected
	Active    bool `json:"active"`
	Connected bool `json:"connected"` // a live gateway serves the router, and has heard it lately
	// "answered" or "unanswered": whether the probe address answers through this router; "": not known. Under VRRP only
	// the master's probes are answered.
	Probes string `json:"probes"`
}

// The values of BranchRouter.Probes.
const (
	ProbesAnswered   = "answered"
	ProbesUnanswered = "unanswered"
)

// Carries reports whether the router carries the branch's traffic: the networks are routed to it, and it is connected.
func (r BranchRouter) Carries() bool { return r.Active && r.Connected }

// ActiveName returns the name of the router that carries the branch's traffic, or "" if neither does.
func (r BranchRouters) ActiveName() string {
	switch {
	case r.Standby.Carries():
		return r.Standby.Name
	case r.Primary.Carries():
		return r.Primary.Name
	}
	return ""
}
