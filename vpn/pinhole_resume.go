package vpn

import (
	"net/netip"
	"time"
)

// A gateway that has restarted cannot read a spare peer's keepalives, and the client does not notice that before it rekeys,
// two minutes later. If the device moved meanwhile, the gateway would lose it. So the gateway initiates, once.

// resumeBatch is how many pinholes are resumed each PinholeDelay. Each costs five X25519.
const resumeBatch = 500

// resumption is an initiation to a spare peer that waits for its response.
type resumption struct {
	*outgoing
	device Key
	secret [32]byte
	addr   netip.AddrPort
}

// ResumePinhole starts a handshake with a device's spare peer, at an address where it may be, unless the
// pinhole opens before its turn. A response from there opens it. ResumePinhole does not block.
func (g *Gateway) ResumePinhole(k Key, addr netip.AddrPort) {
	t := g.pinholes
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

// noteStray notes the source of a message that may be under the keys of an earlier process, once the known addresses have
// been tried. Called with mu held.
func (t *pinholeTable) noteStray(from netip.AddrPort) {
	if len(t.former) == 0 && len(t.strays) < resumeBatch && time.Since(t.started) < RejectAfterTime {
		t.strays = append(t.strays, from)
		wake(t.filled)
	}
}

func (t *pinholeTable) takeStrays() (strays []netip.AddrPort) {
	t.mu.Lock()
	defer t.mu.Unlock()
	strays, t.strays = t.strays, nil
	return strays
}

// nextFormer gives up the resumptions that got no response, and returns the pinholes whose turn it is.
func (t *pinholeTable) nextFormer(now time.Duration) map[Key]netip.AddrPort {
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
	t.former = nil // a map keeps the room that a crowd took
	return batch
}

// endResumption is called with mu held.
func (t *pinholeTable) endResumption(r *resumption) {
	delete(t.resuming, r.local)
	r.erase()
	clear(r.secret[:])
}

func (g *Gateway) initiatePinhole(k Key, addr netip.AddrPort) error {
	t, static := g.pinholes, newStaticKey(k)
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

// resumed returns the resumption that a message claims to answer, and a copy of its state; nil: none.
func (t *pinholeTable) resumed(m []byte) (r *resumption, state outgoing) {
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

// handlePinholeResponse opens a pinhole, and confirms its keys by the only message that is ever sealed with them here.
func (g *Gateway) handlePinholeResponse(d *handshakeMessage) {
	r, state := g.pinholes.resumed(d.message())
	defer state.erase()
	if r == nil || d.addr != r.addr {
		g.count.badHandshake.Add(1)
		return
	}
	defer g.refreshIfChanged(r.device, g.generation.Load())
	device, enrolled := g.cfg.Lookup(r.device)
	k, err := g.pinholes.identity.finish(state, &device.PresharedKey, d.message())
	if !enrolled || err != nil || !g.pinholes.reopen(r, &k, g.now()) {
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

// reopen ends a resumption with its keys. It reports false if that has ended already, or if the device's own handshake was
// faster: unconfirmed, these keys do not replace those.
func (t *pinholeTable) reopen(r *resumption, k *keys, now time.Duration) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	h := t.byDevice[r.device]
	if t.resuming[r.local] != r || h != nil && h.addr.IsValid() {
		return false
	}
	if h == nil {
		h = &pinhole{device: r.device, secret: r.secret}
	}
	t.endResumption(r)
	t.eraseKey(&h.current)
	h.current = pinholeKey{key: k.receive, from: r.addr, created: now, index: r.local}
	h.heard, h.lastInitiation = now, now-initiationInterval
	t.byDevice[h.device], t.byIndex[r.local] = h, h
	t.report(h, r.addr)
	return true
}
