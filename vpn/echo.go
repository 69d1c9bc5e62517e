package vpn

import (
	"context"
	"crypto/rand"
	"net/netip"
	"sync"

	"gatemesh/vpn/packet"
)

// Echoes are test packets of a chosen size that follow the path of device packets: into the TUN, or to another
// gateway's WireGuard port. They add no cost to other packets, because only packets that would be dropped are checked
// for echo responses.

// MinEchoSize is the minimum size of an echo, in bytes.
const MinEchoSize = 64

// echoTable holds the echoes that await a response.
type echoTable struct {
	mu      sync.Mutex          // guards the field below
	waiting map[uint32]chan int // keyed by the echo's random ID; see echoTable.respond
}

// exchange calls send with a new ID, and waits for the response with that ID or the end of ctx.
func (t *echoTable) exchange(ctx context.Context, send func(id uint32)) (mtu int, responded bool) {
	var random [4]byte
	rand.Read(random[:])
	id := le.Uint32(random[:])
	response := make(chan int, 1)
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

// respond delivers the response to an echo and reports whether the echo was waiting. mtu is 0 for a reply, or else the
// MTU that the echo exceeded.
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

// EchoHost writes an ICMP echo request of the given size in bytes to the TUN, as if a device had sent it. It reports
// whether the reply arrives before ctx is done. The source address must not belong to a device. Like a device, EchoHost
// retries with a smaller size if path MTU discovery (RFC 1191) requires it.
func (e *Engine) EchoHost(ctx context.Context, from, to netip.Addr, size int) bool {
	for size >= MinEchoSize {
		mtu, responded := e.echoes.exchange(ctx, func(id uint32) {
			e.WriteHost(packet.EchoRequest(from, to, id, size, 0))
		})
		if !responded || mtu == 0 || mtu >= size {
			return responded && mtu == 0
		}
		size = mtu
	}
	return false
}

// WriteHost writes a copy of an IP packet to the TUN, past the filter. A failure shows only as a missing reply.
func (e *Engine) WriteHost(pkt []byte) {
	_, _ = e.tun().Write([][]byte{withRoom(pkt)[:headerSize+len(pkt)]}, headerSize)
}

// takeUndelivered reports whether a packet that the hop drops is the response to an echo, or of use to the resolver
// or to Config.Undelivered.
func (e *Engine) takeUndelivered(h hop, pkt []byte) bool {
	if reply := e.routes.resolver.Load().reply; reply != nil && reply(pkt) {
		return true
	}
	return e.takeEcho(pkt) || (h.kind == unreachable && e.cfg.Undelivered != nil && e.cfg.Undelivered(pkt))
}

// takeEcho reports whether a packet is a response to EchoHost or EchoDevice, and delivers it if so.
func (e *Engine) takeEcho(pkt []byte) bool {
	id, mtu, ok := packet.EchoResponse(pkt)
	return ok && e.echoes.respond(id, mtu)
}

// EchoPartner sends an echo to a gateway that was passed to Probe, and reports whether the complete echo returns before
// ctx is done. The echo's datagram is as large as a datagram that carries a packet of the given size in bytes. The size
// must be at least MinEchoSize.
func (e *Engine) EchoPartner(ctx context.Context, id PartnerID, size int) bool {
	p := e.channels.partner(id)
	if p == nil {
		return false
	}
	_, responded := e.echoes.exchange(ctx, func(id uint32) {
		body := make([]byte, len(p.token)+size)
		le.PutUint32(body[copy(body, p.token[:]):], id)
		e.sendProbe(p, typeProbe, body)
	})
	return responded
}

// SetLinkMTU sets the size of the largest packet that fits into a datagram to another gateway; 0: no limit. The trunk
// then clamps the TCP MSS, and sends larger packets over the mesh fallback.
func (e *Engine) SetLinkMTU(id PartnerID, size int) { e.trunkTo(id).mtu.Store(int32(size)) }
