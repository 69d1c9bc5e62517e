package vpn

import (
	"context"
	"crypto/rand"
	"net/netip"
	"sync"

	"gatemesh/vpn/tun"
)

// Echoes are packets of a chosen size that the engine sends where the packets of devices go: into the TUN, or to the WireGuard
// port of another gateway. Ordinary packets pay nothing for them: responses are looked for among the packets that would be dropped.

// MinEchoSize is the least size of an echo, in bytes.
const MinEchoSize = 64

// echoTable has the echoes that wait for a response.
type echoTable struct {
	mu      sync.Mutex          // guards the field below
	waiting map[uint32]chan int // by a random ID; see respond
}

// exchange calls send with a new ID, and waits for the response with that ID or the end of ctx.
func (t *echoTable) exchange(ctx context.Context, send func(id uint32)) (mtu int, responded bool) {
	var random [4]byte
	rand.Read(random[:])
	id, response := le.Uint32(random[:]), make(chan int, 1)
	t.mu.Lock()
	if t.waiting == nil {
		t.waiting = map[uint32]chan int{}
	}
	t.waiting[id] = response
	t.mu.Unlock()
	defer func() {
		t.mu.Lock()
		defer t.mu.Unlock()
		delete(t.waiting, id)
	}()
	send(id)
	select {
	case mtu = <-response:
		return mtu, true
	case <-ctx.Done():
		return 0, false
	}
}

// respond reports whether an echo waits for the ID. mtu is 0 for a reply, or else the size that the echo has exceeded.
func (t *echoTable) respond(id uint32, mtu int) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	response, ok := t.waiting[id]
	select {
	case response <- mtu:
	default:
	}
	return ok
}

// EchoHost writes an ICMP echo request of size bytes to the TUN, as if a device had sent it, and reports whether the reply comes
// out of the TUN before ctx ends. No device may have the address from. Like a device, it obeys path MTU discovery (RFC 1191).
func (g *Gateway) EchoHost(ctx context.Context, from, to netip.Addr, size int) bool {
	for size >= MinEchoSize {
		mtu, responded := g.echoes.exchange(ctx, func(id uint32) {
			_, _ = g.tun().Write([][]byte{tun.EchoRequest(from, to, id, size, headerSize)}, headerSize) // no reply follows
		})
		if !responded || mtu == 0 || mtu >= size {
			return responded && mtu == 0
		}
		size = mtu
	}
	return false
}

// takeEcho reports whether a packet of the TUN is a response for EchoHost.
func (g *Gateway) takeEcho(packet []byte) bool {
	id, mtu, ok := tun.EchoResponse(packet)
	return ok && g.echoes.respond(id, mtu)
}

// EchoPartner sends a gateway that was given to Probe a datagram as large as that of a packet of size bytes, at least
// MinEchoSize. It reports whether the datagram comes back whole before ctx ends.
func (g *Gateway) EchoPartner(ctx context.Context, id PartnerID, size int) bool {
	p := g.channels.partner(id)
	if p == nil {
		return false
	}
	_, responded := g.echoes.exchange(ctx, func(id uint32) {
		body := make([]byte, len(p.token)+size)
		le.PutUint32(body[copy(body, p.token[:]):], id)
		g.sendProbe(p, typeProbe, body)
	})
	return responded
}

// SetLinkMTU says that only packets of up to size bytes fit into the datagrams to another gateway; 0: all do. The trunk then
// lowers the segment size of TCP connections, and larger packets take the detour.
func (g *Gateway) SetLinkMTU(id PartnerID, size int) { g.trunkTo(id).mtu.Store(int32(size)) }

// LinkMTU returns what SetLinkMTU has set.
func (g *Gateway) LinkMTU(id PartnerID) int { return int(g.trunkTo(id).mtu.Load()) }
