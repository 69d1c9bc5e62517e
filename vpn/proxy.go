package vpn

import (
	"time"

	"golang.zx2c4.com/wireguard/conn"
)

// Between a proxy and an owner, the three reserved bytes of a WireGuard message carry the channel number, much like TURN's
// ChannelData (RFC 8656, section 12.4). The message does not grow, so it is forwarded straight from the receive buffer.
//
//	device ── type │ 0 0 0 │ … ──► proxy ── toOwner + type │ number │ … ──► owner
//	device ◄─ type │ 0 0 0 │ … ─── proxy ◄─ toProxy + type │ number │ … ─── owner
//
// Initiations from devices travel over the mesh instead, because the proxy steers them.
const (
	toOwner       = 0x80
	toProxy       = 0xc0
	directionMask = 0xc0
)

// proxying is the receiver's state for proxied datagrams. It caches lookups until the batch ends.
type proxying struct {
	source  conn.Endpoint // of the last datagram from a device
	uplinks uplinks       // of source

	sender  conn.Endpoint // of the last datagram from a gateway
	header  uint32        // of that datagram
	channel *channel      // of sender and header

	passed      [][]byte // the current run of messages with the same target
	proxyTarget proxyTarget
}

// proxyTarget is where a proxy forwards a message: to a device, or else to owners.
type proxyTarget struct {
	device *endpoint
	owners uplinks
}

// channelOf returns the channel through which a message came, or nil.
func channelOf(from conn.Endpoint) *channel {
	if e, ok := from.(*endpoint); ok {
		return e.via
	}
	return nil
}

// fromPartner handles a datagram that is not a plain WireGuard message, and reports whether another gateway sent it.
func (r *receiver) fromPartner(m []byte, from conn.Endpoint, now time.Duration) bool {
	if len(m) < keepaliveSize || m[0]&toOwner == 0 {
		return false
	}
	header, x := le.Uint32(m), &r.proxy
	if header == typeProbe || header == typeProbeAnswer {
		r.sendPassed() // see Flush
		return (len(m) == keepaliveSize || len(m) >= keepaliveSize+MinEchoSize) && r.g.handleProbe(m, addrPort(from), now)
	}
	if from != x.sender || header != x.header {
		x.sender, x.header = from, header
		x.channel = r.g.channels.numbered(addrPort(from), header>>8, header&directionMask == toProxy)
	}
	le.PutUint32(m, uint32(m[0]&^directionMask))
	switch c, kind := x.channel, messageType(m); {
	case kind == 0:
		return false
	case c == nil:
		return r.g.holdEarly(m, header, r.g.channels.partnerAt(addrPort(from)), now)
	case c.AtProxy:
		r.pass(m, proxyTarget{device: c.device})
	case kind == typeInitiation:
		return false
	case !r.g.awaitsFrom(c.Device, m):
		r.g.count.passedInVain.Add(1)
	case kind == typeTransport:
		r.transport(m, c.device, now)
	default:
		r.g.enqueue(m, c.device, false)
	}
	return true
}

// awaitsFrom reports whether the receiver index of a message belongs to device k at this gateway. m must not be an initiation.
func (g *Gateway) awaitsFrom(k Key, m []byte) bool {
	if m[0] != typeTransport {
		p := g.awaitingPeer(m)
		return p != nil && p.key == k
	}
	kp := g.indices.get(le.Uint32(m[4:]))
	for kp != nil && kp.peer.key != k {
		kp = kp.nextSameIndex()
	}
	return kp != nil
}

// passToOwner forwards a message on the proxy channels of its source, unless the message is for this gateway. It reports whether
// the message needs no further handling. m must not be an initiation.
func (r *receiver) passToOwner(m []byte, from conn.Endpoint, now time.Duration) bool {
	g, x := r.g, &r.proxy
	if !g.channels.proxying.Load() {
		return false
	}
	if from != x.source {
		x.source, x.uplinks = from, g.channels.uplinksOf(addrPort(from))
	}
	switch {
	case x.uplinks == uplinks{}:
		return false
	case m[0] == typeResponse && g.backupPeers.addressed(m):
		return false
	case m[0] != typeTransport:
		r.pass(m, proxyTarget{owners: x.uplinks}) // only a worker can tell which gateway it is for
		return g.awaitingPeer(m) == nil
	case r.opensHere(m):
		return false
	case !g.handleBackupPeerMessage(m, from, now):
		r.pass(m, proxyTarget{owners: x.uplinks})
	}
	return true
}

// opensHere reports whether this gateway has the keys of a transport message. The receiver index is not enough, because the
// owner may have picked an index that is also in use here.
func (r *receiver) opensHere(m []byte) bool {
	for kp := r.g.indices.get(le.Uint32(m[4:])); kp != nil; kp = kp.nextSameIndex() {
		if r.spare = append(r.spare[:0], m...); kp.opener.authentic(r.spare) {
			return true
		}
	}
	return false
}

// pass adds a message to the current run, or begins one.
func (r *receiver) pass(m []byte, to proxyTarget) {
	if to != r.proxy.proxyTarget {
		r.sendPassed()
		r.proxy.proxyTarget = to
	}
	r.proxy.passed = append(r.proxy.passed, m)
}

// sendPassed sends the current run.
func (r *receiver) sendPassed() {
	g, messages, to := r.g, r.proxy.passed, r.proxy.proxyTarget
	if len(messages) == 0 {
		return
	}
	if to.device != nil {
		g.count.passedToDevices.Add(uint64(len(messages)))
		g.send(messages, to.device)
	} else {
		g.count.passedToOwners.Add(uint64(len(messages)))
	}
	if c := to.owners.inUse; c != nil {
		g.sendThrough(c, messages)
	}
	if c := to.owners.newest; c != nil && c != to.owners.inUse {
		g.sendThrough(c, messages)
	}
	r.proxy.passed = messages[:0]
}

// sendThrough sends messages to the other end of a channel. It modifies their headers, and restores them before it returns.
func (g *Gateway) sendThrough(c *channel, messages [][]byte) bool {
	header := c.number<<8 | toProxy
	if c.AtProxy {
		header = c.number<<8 | toOwner
		c.passed.Store(int64(g.now()))
	}
	for _, m := range messages {
		le.PutUint32(m, header|uint32(m[0]))
	}
	sent := g.send(messages, c.partner.endpoint.Load())
	for _, m := range messages {
		le.PutUint32(m, uint32(m[0]&^directionMask))
	}
	return sent
}
