package api

// Reach is how the cluster reaches a connected device, and what failures would do to it. Gateways are given by name.
type Reach struct {
	Proxy     string    `json:"proxy"`           // passes its packets on; "": it talks to its gateway directly
	Virtual   string    `json:"virtual_address"` // that it sends to; "": none
	Balancer  string    `json:"balancer"`        // address of the load balancer that it sends to; "": none
	OpenPaths []string  `json:"open_paths"`      // living gateways for which it holds its router open
	Failures  []Failure `json:"failures"`        // of its gateway, then of its proxy; only the latter if that is down
	// Dependent means that Status counts it among the devices that depend, or may depend, on one gateway: that of the
	// last of Failures.
	Dependent bool `json:"dependent"`
}

// Failure is what would happen to a device if a gateway died now.
type Failure struct {
	Gateway   string `json:"gateway"`
	Down      bool   `json:"down"`      // it has failed already
	Outcome   string `json:"outcome"`   // Survives, Likely, CutOff or Uncertain
	Successor string `json:"successor"` // would serve it, or try to; "" if it is cut off
	Reason    string `json:"reason"`
	Hint      string `json:"hint"` // what would make it survive; "" if it does
}

// Outcomes of a [Failure].
const (
	Survives  = "survives"
	Likely    = "likely"  // it survives, unless its client is one of the few that never follow another gateway
	CutOff    = "cut off" // until the gateway is back
	Uncertain = "uncertain"
)

// LeftBehind is the devices that a drain could not move for one reason.
type LeftBehind struct {
	Devices []string `json:"devices"`           // names, sorted
	Unnamed int      `json:"unnamed,omitempty"` // further ones, if another gateway has thousands
	Reason  string   `json:"reason"`            // said of one device
	Hint    string   `json:"hint"`
}

// VirtualAddress is an address that one gateway at a time holds.
type VirtualAddress struct {
	Address string   `json:"address"`
	Holder  string   `json:"holder"` // name of a gateway; "": none that is connected
	Next    []string `json:"next"`   // the gateways that would take it, in that order
}
