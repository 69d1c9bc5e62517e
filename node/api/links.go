package api

// ListLinks asks the connected gateways for their links. The result may be a few seconds old.
var ListLinks = list[None, GatewayLink]("GET /v1/links", viewers,
	"List the state and round trip of the link between each pair of gateways")

// States of a [GatewayLink].
const (
	LinkDirect = "direct"
	// the connection is direct, but WireGuard is blocked: the trunk's packets go over the mesh
	LinkFallback = "fallback"
	LinkInTrunk  = "trunk"   // the mesh port is blocked: the connection runs through the trunk
	LinkRelayed  = "relayed" // a third gateway forwards the connection
	LinkDown     = "down"    // at least one end reports no connection
	LinkUnknown  = "unknown" // neither end has answered
)

// GatewayLink is the connection between two gateways. It has no direction, and each pair of gateways has one
// GatewayLink.
type GatewayLink struct {
	From      string   `json:"from"`          // ID of a gateway
	To        string   `json:"to"`            // ID of the other gateway
	State     string   `json:"state"`         // one of LinkDirect, …
	Relay     string   `json:"relay"`         // ID of the relay; "" unless State is LinkRelayed
	RoundTrip *float64 `json:"round_trip_ms"` // the larger of the two ends' measurements; nil if there is none
}
