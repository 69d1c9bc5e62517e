package vpn

import (
	"crypto/rand"
	"net/netip"
	"time"

	"golang.org/x/crypto/chacha20poly1305"
	"golang.zx2c4.com/wireguard/conn"
)

// pinholeLag is how much older than the device's last initiation to the cluster one to the gateway key may be. All peers
// of a device initiate at the same moment, so they cannot share one timestamp. But the cluster's outlives a restart of
// this gateway, and so limits which recorded initiations get a response then.
const pinholeLag = 2 * RekeyTimeout

// pinholeDoubt is the time before this process's start from which no timestamp is accepted, for the last process may have
// answered it. It is bounded because a device whose clock is behind by less goes without this pinhole for as long.
const pinholeDoubt = 5 * time.Minute

// pinholeBit is set in the receiver index of a pinhole. It points into the upper half of the index table, which no gateway
// with less than half a million keypairs uses.
const pinholeBit = 1 << (slotBits - 1)

// addressed reports whether a handshake message is an initiation to the gateway key, or a response that it awaits.
func (t *pinholeTable) addressed(m []byte) bool {
	r, state := t.resumed(m)
	state.erase()
	return t.identity != nil && (r != nil || messageType(m) == typeInitiation) && checkMAC1(&t.identity.mac1Key, m)
}

// handlePinholeInitiation responds to an initiation to the gateway key. That opens no path yet: it may be a replay.
func (g *Gateway) handlePinholeInitiation(d *handshakeMessage) {
	in, err := g.pinholes.identity.openInitiation(d.message())
	if err != nil {
		g.count.badHandshake.Add(1)
		return
	}
	if t := g.trunks.index.Load().byKey[in.device]; t != nil {
		g.answerTrunk(t, in, newEndpoint(d.from))
		return
	}
	generation := g.generation.Load()
	device, ok := g.cfg.Lookup(in.device)
	if !ok {
		g.count.unknownDevice.Add(1)
		return
	}
	response, err := g.pinholes.respond(in, device, d.addr, g.now())
	g.refreshIfChanged(in.device, generation)
	if err != nil {
		g.countRefused(err)
		return
	}
	g.handshakes.authentic()
	// The fence does not apply: no other gateway has this key, and an isolated one learns here that devices reach it.
	if err := g.cfg.Bind.Send([][]byte{response}, d.from); err != nil {
		g.sendFailed(newEndpoint(d.from), err)
	}
	g.count.pinholeResponses.Add(1)
}

// respond authenticates an initiation, and makes the next key and the response. It holds no lock during an X25519.
func (t *pinholeTable) respond(in *incoming, d Device, from netip.AddrPort, now time.Duration) ([]byte, error) {
	static := newStaticKey(d.Key)
	secret, err := t.secret(static)
	if err != nil {
		return nil, err
	}
	defer clear(secret[:])
	ts, err := in.openTimestamp(&secret)
	if err != nil {
		return nil, err
	}
	h, err := t.recordTimestamp(d, &secret, ts, now)
	if err != nil {
		return nil, err
	}
	m, k, err := in.respond(static.key, &d.PresharedKey, 0)
	if err != nil {
		return nil, err
	}
	clear(k.send[:])
	defer clear(k.receive[:])

	t.mu.Lock()
	defer t.mu.Unlock()
	if t.byDevice[d.Key] != h || h.lastAnswered() != ts {
		return nil, errDead
	}
	t.eraseKey(&h.next)
	h.next, h.nextTimestamp = pinholeKey{key: k.receive, from: from, created: now, index: t.freeIndex()}, ts
	t.byIndex[h.next.index] = h
	le.PutUint32(m[4:], h.next.index)
	putMAC1(&static.mac1Key, m[:])
	return m[:], nil
}

// secret returns the static shared secret. It costs one X25519 unless the device has a pinhole.
func (t *pinholeTable) secret(device *staticKey) ([32]byte, error) {
	t.mu.Lock()
	if h := t.byDevice[device.key]; h != nil {
		defer t.mu.Unlock()
		return h.secret, nil
	}
	t.mu.Unlock()
	return t.identity.shared(device)
}

// recordTimestamp refuses replays and floods, and otherwise returns the device's pinhole.
func (t *pinholeTable) recordTimestamp(d Device, secret *[32]byte, ts Timestamp, now time.Duration) (*pinhole, error) {
	if after(stamp(t.started), ts) && after(ts, stamp(t.started.Add(-pinholeDoubt))) {
		return nil, errStale
	}
	if d.Received != (Timestamp{}) {
		d.Received = stamp(TimeOf(d.Received).Add(-pinholeLag))
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	h := t.byDevice[d.Key]
	if h == nil {
		h = &pinhole{device: d.Key}
	}
	if err := h.checkTimestamp(ts, d, now); err != nil {
		return nil, err
	}
	h.noteAnswered(ts)
	h.secret, h.lastInitiation = *secret, now
	if t.byDevice[d.Key] = h; len(t.byDevice) == 1 {
		wake(t.filled)
	}
	return h, nil
}

// freeIndex returns an unused receiver index. Called with mu held.
func (t *pinholeTable) freeIndex() uint32 {
	for {
		var random [4]byte
		rand.Read(random[:])
		if index := le.Uint32(random[:]) | pinholeBit; t.byIndex[index] == nil && t.resuming[index] == nil {
			return index
		}
	}
}

// pinholeMessage handles a transport message if its receiver index is that of a pinhole, and reports whether it is.
func (g *Gateway) pinholeMessage(m []byte, from conn.Endpoint, now time.Duration) bool {
	t, index := g.pinholes, le.Uint32(m[4:])
	if index&pinholeBit == 0 || IsStream(addrPort(from)) {
		return false
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	h := t.byIndex[index]
	if h == nil {
		t.noteStray(addrPort(from))
		g.reportStray(from)
		return false
	}
	k := &h.current
	if index == h.next.index {
		k = &h.next
	}
	addr, counter := addrPort(from), le.Uint64(m[8:])
	switch {
	case len(m) != keepaliveSize:
		g.count.badSource.Add(1) // a spare peer has no allowed IPs
	case now-k.created >= RejectAfterTime:
		g.count.expired.Add(1)
	case !k.fresh(counter, addr, h.addr, k == &h.next):
		g.count.replayed.Add(1)
	case !k.authentic(m):
		g.count.forged.Add(1)
	default:
		g.count.pinholeKeepalives.Add(1)
		silence := now - h.heard
		k.counter, h.heard = counter+1, now
		if k == &h.next {
			h.rekey = addr == h.addr && dueForRekey(h.next.created-h.current.created, silence)
			t.eraseKey(&h.current)
			h.current, h.next, h.knock = h.next, pinholeKey{}, true
			h.confirmTimestamp(h.nextTimestamp)
		}
		t.report(h, addr)
	}
	return true
}

// dueForRekey reports whether a running client replaces keys of that age, after that silence. A keepalive sets the rekey
// off, whose first initiation may be lost. And if a response comes very fast, wireguard-go starts its retransmission timer
// afterwards, and shakes hands once more. The keys of a resumption are replaced when they have expired.
func dueForRekey(age, silence time.Duration) bool {
	const slack = 2 * rekeyTimeoutJitter
	return age >= RekeyAfterTime && silence < RekeyTimeout+slack || (age-RekeyTimeout).Abs() < slack || age >= RejectAfterTime
}

// fresh reports whether a keepalive from that address counts, while the path leads to open. An eavesdropper can make a
// copy arrive before the original, so the address of the handshake is privileged: the keepalive that confirms it must come
// from there, and a later one from there undoes the move that its copy has caused.
func (k *pinholeKey) fresh(counter uint64, from, open netip.AddrPort, confirms bool) bool {
	switch {
	case counter >= RejectAfterMessages, confirms && counter == 0 && from != k.from:
		return false
	case counter+1 == k.counter:
		return from == k.from && open.IsValid() && open != from
	}
	return counter >= k.counter
}

// authentic checks the tag of a keepalive.
func (k *pinholeKey) authentic(m []byte) bool {
	var nonce [chacha20poly1305.NonceSize]byte
	copy(nonce[4:], m[8:headerSize])
	_, err := newAEAD(&k.key).Open(nil, nonce[:], m[headerSize:], nil)
	return err == nil
}
