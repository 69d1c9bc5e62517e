package mesh

import (
	"context"
	"net"

	"gatemesh/internal/gateway"
)

const MaxRelayConns = maxRelayConns

// OpenRelayConn asks relay for a connection to a member, as a gateway would that keeps to no limit.
func (m *Mesh) OpenRelayConn(ctx context.Context, relay, to gateway.ID) (net.Conn, error) {
	l := m.linkTo(relay)
	l.relayConns.Store(0)
	return l.openRelayConn(ctx, encode(kindRelayTo, relayTo{to[:]}))
}
