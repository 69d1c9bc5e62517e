package mesh

import (
	"context"
	"net"
)

const MaxLegs = maxLegs

// OpenLeg asks relay for a connection to a member, as a gateway would that keeps to no limit.
func (m *Mesh) OpenLeg(ctx context.Context, relay, to GatewayID) (net.Conn, error) {
	l := m.linkTo(relay)
	l.legs.Store(0)
	return l.openLeg(ctx, encode(kindRelayTo, relayTo{to[:]}))
}
