package api

// Reach describes how the cluster reaches a connected device, and how gateway failures would affect it. Gateways are given by
// name.
type Reach struct {
	Proxy     string    `json:"proxy"`           // gateway that forwards its packets; "": none
	Virtual   string    `json:"virtual_address"` // virtual address that it sends to; "": none
	Balancer  string    `json:"balancer"`        // address of the load balancer that it sends to; "": none
	OpenPaths []string  `json:"open_paths"`      // live gateways for which it keeps a NAT mapping open
	Failures  []Failure `json:"failures"`        // of its gateway, then of its proxy; only the proxy's if the proxy is down
	// Dependent means that Status counts the device among those that depend, or may depend, on a single gateway. That gateway is
	// in the last element of Failures.
	Dependent bool `json:"dependent"`
}

// Failure is what would happen to a device if a gateway died now.
type Failure struct {
	Gateway   string `json:"gateway"`
	Down      bool   `json:"down"`      // the gateway has already failed
	Outcome   string `json:"outcome"`   // Survives, Likely, CutOff or Uncertain
	Successor string `json:"successor"` // gateway that would take over, or try to; "" if the device is cut off
	Reason    string `json:"reason"`
	Hint      string `json:"hint"` // how to make the device survive; "" if it does
}

// Outcomes of a [Failure].
const (
	Survives  = "survives"
	Likely    = "likely"  // it survives, unless its client is one of the few that do not roam
	CutOff    = "cut off" // until the gateway is back
	Uncertain = "uncertain"
)

// LeftBehind lists the devices that a drain could not move for the same reason.
type LeftBehind struct {
	Devices []string `json:"devices"`           // names, sorted
	Unnamed int      `json:"unnamed,omitempty"` // number of further devices, if another gateway has thousands
	Reason  string   `json:"reason"`            // phrased for a single device
	Hint    string   `json:"hint"`
}

// VirtualAddress is an address that one gateway at a time holds.
type VirtualAddress struct {
	Address string   `json:"address"`
	Holder  string   `json:"holder"` // name of a gateway; "": no connected gateway holds it
	Next    []string `json:"next"`   // the gateways that would take it, in that order
}
