package vpn

import (
	"net/netip"
	"time"
)

// A restarted gateway cannot decrypt a backup peer's keepalives, and the client does not notice until it rekeys two minutes
// later. If the device roamed meanwhile, the gateway would lose its address. So the gateway initiates one handshake itself.

// resumeBatch is how many backup peers are resumed per BackupPeerDelay. Each costs five X25519 operations.
const resumeBatch = 500

// resumption is an initiation to a backup peer that waits for its response.
type resumption struct {
	*outgoing
	device Key
	secret [32]byte
	addr   netip.AddrPort
}

// ResumeBackupPeer queues a handshake with a device's backup peer at a likely address. The handshake is skipped if the NAT
// mapping opens first. A response from addr opens the mapping. ResumeBackupPeer does not block.
func (g *Gateway) ResumeBackupPeer(k Key, addr netip.AddrPort) {
	t := g.backupPeers
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.former == nil {
		t.former = map[Key]netip.AddrPort{}
	}
	if t.identity != nil && len(t.former) < maxRequests {
		t.former[k] = addr
		wake(t.filled)
	}
}

// noteUnknownSource records the source of a message that may use the keys of a previous process. It does so only after all known
// addresses have been tried. Called with mu held.
func (t *backupPeerTable) noteUnknownSource(from netip.AddrPort) {
	if len(t.former) == 0 && len(t.unknownSources) < resumeBatch && time.Since(t.started) < RejectAfterTime {
		t.unknownSources = append(t.unknownSources, from)
		wake(t.filled)
	}
}

func (t *backupPeerTable) takeUnknownSources() (unknownSources []netip.AddrPort) {
	t.mu.Lock()
	defer t.mu.Unlock()
	unknownSources, t.unknownSources = t.unknownSources, nil
	return unknownSources
}

// nextFormer drops the resumptions that have timed out, and returns the next batch of backup peers to resume.
func (t *backupPeerTable) nextFormer(now time.Duration) map[Key]netip.AddrPort {
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, r := range t.resuming {
		if r.timedOut(now) {
			t.endResumption(r)
		}
	}
	batch := map[Key]netip.AddrPort{}
	for k, addr := range t.former {
		if len(batch) == resumeBatch {
			return batch
		}
		if t.byDevice[k] == nil || !t.byDevice[k].addr.IsValid() {
			batch[k] = addr
		}
		delete(t.former, k)
	}
	t.former = nil // release the memory: maps never shrink
	return batch
}

// endResumption is called with mu held.
func (t *backupPeerTable) endResumption(r *resumption) {
	delete(t.resuming, r.local)
	r.erase()
	clear(r.secret[:])
}

func (g *Gateway) initiateBackupPeer(k Key, addr netip.AddrPort) error {
	t, static := g.backupPeers, newStaticKey(k)
	to, err := g.parseEndpoint(addr)
	if err != nil {
		return err
	}
	r := &resumption{device: k, addr: addrPort(to)}
	if r.secret, err = t.secret(static); err != nil {
		return err
	}
	m, out, err := t.identity.initiate(static, &r.secret, 0, stamp(g.cfg.Now()))
	if err != nil {
		return err
	}
	t.mu.Lock()
	out.local, out.created = t.freeIndex(), g.now()
	r.outgoing, t.resuming[out.local] = out, r
	t.mu.Unlock()
	le.PutUint32(m[4:], out.local)
	putMAC1(&static.mac1Key, m[:])
	return g.cfg.Bind.Send([][]byte{m[:]}, to)
}

// resumed returns the resumption that a message claims to answer, or nil, and a copy of its state.
func (t *backupPeerTable) resumed(m []byte) (r *resumption, state outgoing) {
	if messageType(m) != typeResponse {
		return nil, state
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	if r = t.resuming[le.Uint32(m[8:])]; r != nil {
		state = *r.outgoing
	}
	return r, state
}

// handleBackupPeerResponse completes a resumption. It confirms the keys with a keepalive, the only message that the gateway ever
// sends under them.
func (g *Gateway) handleBackupPeerResponse(d *handshakeMessage) {
	r, state := g.backupPeers.resumed(d.message())
	defer state.erase()
	if r == nil || d.addr != r.addr {
		g.count.badHandshake.Add(1)
		return
	}
	defer g.refreshIfChanged(r.device, g.generation.Load())
	device, enrolled := g.cfg.Lookup(r.device)
	k, err := g.backupPeers.identity.finish(state, &device.PresharedKey, d.message())
	if !enrolled || err != nil || !g.backupPeers.reopen(r, &k, g.now()) {
		g.count.badHandshake.Add(1)
		return
	}
	kp := newKeypair(nil, nil, &k, 0, true)
	defer kp.erase()
	keepalive, _ := kp.sealer.seal(make([]byte, keepaliveSize), 0)
	if err := g.cfg.Bind.Send([][]byte{keepalive}, d.from); err != nil {
		g.sendFailed(newEndpoint(d.from), err)
	}
}

// reopen completes a resumption and installs its keys. It returns false if the resumption has already ended, or if the device's
// own handshake finished first: unconfirmed keys must not replace confirmed keys.
func (t *backupPeerTable) reopen(r *resumption, k *keys, now time.Duration) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	h := t.byDevice[r.device]
	if t.resuming[r.local] != r || h != nil && h.addr.IsValid() {
		return false
	}
	if h == nil {
		h = &backupPeer{device: r.device, secret: r.secret}
	}
	t.endResumption(r)
	t.eraseKey(&h.current)
	h.current = backupPeerKey{key: k.receive, from: r.addr, created: now, index: r.local}
	h.heard, h.lastInitiation = now, now-initiationInterval
	t.byDevice[h.device], t.byIndex[r.local] = h, h
	t.report(h, r.addr)
	return true
}
