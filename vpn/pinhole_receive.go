package vpn

import (
	"crypto/rand"
	"net/netip"
	"time"

	"golang.org/x/crypto/chacha20poly1305"
	"golang.zx2c4.com/wireguard/conn"
)

// backupPeerLag is how much older an initiation to the gateway key may be than the device's last initiation to the cluster key.
// All peers of a device initiate at the same moment, so they cannot share one last timestamp. But the cluster's timestamp
// survives a restart of this gateway, and so limits which initiations can be replayed afterwards.
const backupPeerLag = 2 * RekeyTimeout

// restartReplayWindow is the period before this process started whose timestamps are refused, because the previous process may
// have answered them. It is kept short because it also delays devices with a slow clock: a clock that is 2 min behind locks the
// backup peer out for 2 min after the start.
const restartReplayWindow = 5 * time.Minute

// backupPeerBit is set in the receiver index of a backup peer. It selects the upper half of the index table, which is unused
// below half a million keypairs.
const backupPeerBit = 1 << (slotBits - 1)

// addressed reports whether a handshake message is an initiation or an awaited response addressed to the gateway key.
func (t *backupPeerTable) addressed(m []byte) bool {
	r, state := t.resumed(m)
	state.erase()
	return t.identity != nil && (r != nil || messageType(m) == typeInitiation) && checkMAC1(&t.identity.mac1Key, m)
}

// handleBackupPeerInitiation responds to an initiation to the gateway key. The NAT mapping does not count as open yet, because
// the initiation may be a replay.
func (g *Gateway) handleBackupPeerInitiation(d *handshakeMessage) {
	in, err := g.backupPeers.identity.openInitiation(d.message())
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
	response, err := g.backupPeers.respond(in, device, d.addr, g.now())
	g.refreshIfChanged(in.device, generation)
	if err != nil {
		g.countRefused(err)
		return
	}
	g.handshakes.authentic()
	// The fence does not apply: no other gateway has this key, and this is how an isolated gateway learns that devices reach it.
	if err := g.cfg.Bind.Send([][]byte{response}, d.from); err != nil {
		g.sendFailed(newEndpoint(d.from), err)
	}
	g.count.backupPeerResponses.Add(1)
}

// respond authenticates an initiation, and creates the next key and the response. It holds no lock during an X25519.
func (t *backupPeerTable) respond(in *incoming, d Device, from netip.AddrPort, now time.Duration) ([]byte, error) {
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
	h.next, h.nextTimestamp = backupPeerKey{key: k.receive, from: from, created: now, index: t.freeIndex()}, ts
	t.byIndex[h.next.index] = h
	le.PutUint32(m[4:], h.next.index)
	putMAC1(&static.mac1Key, m[:])
	return m[:], nil
}

// secret returns the static shared secret. It costs one X25519 unless the device is in the table.
func (t *backupPeerTable) secret(device *staticKey) ([32]byte, error) {
	t.mu.Lock()
	if h := t.byDevice[device.key]; h != nil {
		defer t.mu.Unlock()
		return h.secret, nil
	}
	t.mu.Unlock()
	return t.identity.shared(device)
}

// recordTimestamp refuses replays and floods, and otherwise returns the device's backup peer.
func (t *backupPeerTable) recordTimestamp(d Device, secret *[32]byte, ts Timestamp, now time.Duration) (*backupPeer, error) {
	if after(stamp(t.started), ts) && after(ts, stamp(t.started.Add(-restartReplayWindow))) {
		return nil, errStale
	}
	if d.Received != (Timestamp{}) {
		d.Received = stamp(TimeOf(d.Received).Add(-backupPeerLag))
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	h := t.byDevice[d.Key]
	if h == nil {
		h = &backupPeer{device: d.Key}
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
func (t *backupPeerTable) freeIndex() uint32 {
	for {
		var random [4]byte
		rand.Read(random[:])
		if index := le.Uint32(random[:]) | backupPeerBit; t.byIndex[index] == nil && t.resuming[index] == nil {
			return index
		}
	}
}

// handleBackupPeerMessage handles a transport message if its receiver index belongs to a backup peer, and reports whether it
// does.
func (g *Gateway) handleBackupPeerMessage(m []byte, from conn.Endpoint, now time.Duration) bool {
	t, index := g.backupPeers, le.Uint32(m[4:])
	if index&backupPeerBit == 0 || IsStream(addrPort(from)) {
		return false
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	h := t.byIndex[index]
	if h == nil {
		t.noteUnknownSource(addrPort(from))
		g.reportUnknownSource(from)
		return false
	}
	k := &h.current
	if index == h.next.index {
		k = &h.next
	}
	addr, counter := addrPort(from), le.Uint64(m[8:])
	switch {
	case len(m) != keepaliveSize:
		g.count.badSource.Add(1) // a backup peer has no allowed IPs
	case now-k.created >= RejectAfterTime:
		g.count.expired.Add(1)
	case !k.fresh(counter, addr, h.addr, k == &h.next):
		g.count.replayed.Add(1)
	case !k.authentic(m):
		g.count.forged.Add(1)
	default:
		g.count.backupPeerKeepalives.Add(1)
		silence := now - h.heard
		k.counter, h.heard = counter+1, now
		if k == &h.next {
			h.rekey = addr == h.addr && dueForRekey(h.next.created-h.current.created, silence)
			t.eraseKey(&h.current)
			h.current, h.next, h.newKeys = h.next, backupPeerKey{}, true
			h.confirmTimestamp(h.nextTimestamp)
		}
		t.report(h, addr)
	}
	return true
}

// dueForRekey reports whether a running client would replace keys of the given age after the given silence. There are three
// cases. A keepalive triggers a regular rekey, whose first initiation may be lost. After a very fast response, wireguard-go
// starts its retransmission timer too late and handshakes again. Keys from a resumption are replaced when they expire.
func dueForRekey(age, silence time.Duration) bool {
	const slack = 2 * rekeyTimeoutJitter
	return age >= RekeyAfterTime && silence < RekeyTimeout+slack || (age-RekeyTimeout).Abs() < slack || age >= RejectAfterTime
}

// fresh reports whether to accept a keepalive from address from, while the NAT mapping is at address open. An eavesdropper can
// make a copy arrive before the original, so the handshake's address is privileged: the confirming keepalive must come from
// there, and a duplicate from there undoes the address change that the copy caused.
func (k *backupPeerKey) fresh(counter uint64, from, open netip.AddrPort, confirms bool) bool {
	switch {
	case counter >= RejectAfterMessages, confirms && counter == 0 && from != k.from:
		return false
	case counter+1 == k.counter:
		return from == k.from && open.IsValid() && open != from
	}
	return counter >= k.counter
}

// authentic checks the tag of a keepalive.
func (k *backupPeerKey) authentic(m []byte) bool {
	var nonce [chacha20poly1305.NonceSize]byte
	copy(nonce[4:], m[8:headerSize])
	_, err := newAEAD(&k.key).Open(nil, nonce[:], m[headerSize:], nil)
	return err == nil
}
