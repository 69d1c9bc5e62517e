package vpn

import (
	"context"
	"maps"
	"net/netip"
	"slices"
	"sync"
	"time"
)

// A pinhole is a spare peer in a device's file: it has this gateway's own key, no allowed IPs and a persistent
// keepalive. A client uses one socket for all peers, so these keepalives hold the device's NAT open for messages under
// the cluster's key, too, and show the address that leads there.
//
// The gateway only listens. It keeps no sending key, and no packet of a pinhole reaches the TUN.

const (
	// pinholeTimeout is how long a path counts as open: one keepalive of those that come every 25 s may be lost.
	pinholeTimeout = 55 * time.Second
	// PinholeDelay is the resolution of pinholeTimeout, and how long the event of a plain keepalive may wait.
	PinholeDelay = time.Second
)

// PinholeEvent is passed to Config.Pinhole when a device's keepalive came in or its path closed. Several may be reported
// as one.
type PinholeEvent struct {
	Device   Key
	Endpoint netip.AddrPort // at which this gateway reaches the device; invalid: the path has closed
	Knock    bool           // the device confirmed new keys: it has booted or rekeyed

	Rekey     bool      // of a Knock: the keys were due, and in use until now at the same address, so it has not booted
	Initiated time.Time // of a Knock: the timestamp of its initiation, by the device's clock
}

// pinhole is the state of one device's spare peer.
type pinhole struct {
	device Key
	secret [32]byte // X25519 of the device's key and the gateway key
	initiationFilter
	current, next pinholeKey
	addr          netip.AddrPort // invalid: closed
	heard         time.Duration  // on the engine's clock
	nextTimestamp Timestamp      // of the initiation that made next
	queued, knock bool           // an event waits; it is a knock
	rekey         bool           // see PinholeEvent
}

// pinholeKey is the receiving half of a keypair.
type pinholeKey struct {
	key     [32]byte
	from    netip.AddrPort // of the initiation
	created time.Duration  // on the engine's clock
	counter uint64         // the lowest that is no replay. Keepalives are too far apart to need a window
	index   uint32         // 0: there is no key
}

// pinholeTable holds the pinholes of all devices that initiated within eraseAfter.
type pinholeTable struct {
	identity *identity // of the gateway key; nil: there is none
	cookies  *cookies
	started  time.Time
	wake     chan struct{} // capacity 1: an event must not wait
	filled   chan struct{} // capacity 1: needsSweep may have become true

	mu       sync.Mutex // guards the fields below and what they point to
	byDevice map[Key]*pinhole
	byIndex  map[uint32]*pinhole
	changed  []*pinhole             // those that are queued
	former   map[Key]netip.AddrPort // that wait to be resumed
	resuming map[uint32]*resumption // by our index
	strays   []netip.AddrPort       // see StrayPinholesFunc
}

// newPinholeTable returns a table that stays empty if the key is zero.
func newPinholeTable(private Key) (t *pinholeTable, err error) {
	t = &pinholeTable{
		wake: make(chan struct{}, 1), filled: make(chan struct{}, 1), byDevice: map[Key]*pinhole{}, byIndex: map[uint32]*pinhole{},
		resuming: map[uint32]*resumption{}, started: time.Now(),
	}
	if private == (Key{}) {
		return t, nil
	}
	if t.identity, err = newIdentity(private); err != nil {
		return nil, err
	}
	t.cookies = newCookies(t.identity)
	return t, nil
}

// Pinhole returns the address from which the keepalives of a device's spare peer come, if they do.
func (g *Gateway) Pinhole(k Key) (addr netip.AddrPort, open bool) {
	t := g.pinholes
	t.mu.Lock()
	defer t.mu.Unlock()
	if h := t.byDevice[k]; h != nil {
		addr = h.addr
	}
	return addr, addr.IsValid()
}

// ClosePinhole closes the path to a device that has left addr, if it still leads there. The next keepalive opens it.
func (g *Gateway) ClosePinhole(k Key, addr netip.AddrPort) {
	t := g.pinholes
	t.mu.Lock()
	defer t.mu.Unlock()
	if h := t.byDevice[k]; h != nil && h.addr == addr {
		t.report(h, netip.AddrPort{})
	}
}

// watchPinholes closes silent pinholes, resumes former ones, and passes events to Config.Pinhole, until ctx is done.
func (g *Gateway) watchPinholes(ctx context.Context) error {
	var sweep <-chan time.Time
	for began := time.Now(); ; {
		if sweep == nil && g.pinholes.needsSweep() {
			sweep = time.After(PinholeDelay - time.Since(began)%PinholeDelay)
		}
		select {
		case <-ctx.Done():
			return nil
		case <-sweep:
			sweep = nil
			g.pinholes.expire(g.now())
			if strays := g.pinholes.takeStrays(); len(strays) > 0 && g.cfg.StrayPinholes != nil {
				g.cfg.StrayPinholes(strays)
			}
			for k, addr := range g.pinholes.nextFormer(g.now()) {
				if err := g.initiatePinhole(k, addr); err != nil {
					g.cfg.Log.Debug("resume pinhole", "to", addr, "error", err)
				}
			}
		case <-g.pinholes.filled:
			continue
		case <-g.pinholes.wake:
		}
		for _, e := range g.pinholes.takeEvents() {
			g.cfg.Pinhole(e)
		}
	}
}

// needsSweep reports whether the table holds anything.
func (t *pinholeTable) needsSweep() bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	return len(t.byDevice)+len(t.changed)+len(t.former)+len(t.resuming)+len(t.strays) > 0
}

func (t *pinholeTable) takeEvents() []PinholeEvent {
	t.mu.Lock()
	defer t.mu.Unlock()
	events := make([]PinholeEvent, len(t.changed))
	for i, h := range t.changed {
		events[i] = PinholeEvent{Device: h.device, Endpoint: h.addr, Knock: h.knock && h.addr.IsValid()}
		if events[i].Knock {
			events[i].Rekey, events[i].Initiated = h.rekey, TimeOf(h.nextTimestamp)
		}
		h.queued, h.knock = false, false
	}
	t.changed = nil
	return events
}

// report sets the address of a pinhole and queues an event. Called with mu held.
func (t *pinholeTable) report(h *pinhole, addr netip.AddrPort) {
	if !addr.IsValid() && !h.addr.IsValid() {
		return
	}
	if !h.queued {
		h.queued, t.changed = true, append(t.changed, h)
	}
	if h.knock || h.addr != addr {
		wake(t.wake)
	}
	h.addr = addr
}

func (t *pinholeTable) expire(now time.Duration) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, h := range t.byDevice {
		for _, k := range [...]*pinholeKey{&h.current, &h.next} {
			if k.index != 0 && now-k.created >= RejectAfterTime {
				t.eraseKey(k)
			}
		}
		switch {
		case now-h.lastInitiation >= eraseAfter:
			t.erase(h)
		case now-h.heard >= pinholeTimeout:
			t.report(h, netip.AddrPort{})
		}
	}
}

// devices returns those that have an entry, open or not.
func (t *pinholeTable) devices() []Key {
	t.mu.Lock()
	defer t.mu.Unlock()
	return slices.Collect(maps.Keys(t.byDevice))
}

// drop closes the pinholes of devices and erases their keys.
func (t *pinholeTable) drop(devices ...Key) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, k := range devices {
		if h := t.byDevice[k]; h != nil {
			t.erase(h)
		}
	}
}

// erase is called with mu held.
func (t *pinholeTable) erase(h *pinhole) {
	t.report(h, netip.AddrPort{})
	t.eraseKey(&h.current)
	t.eraseKey(&h.next)
	clear(h.secret[:])
	delete(t.byDevice, h.device)
}

// eraseKey is called with mu held.
func (t *pinholeTable) eraseKey(k *pinholeKey) {
	delete(t.byIndex, k.index)
	*k = pinholeKey{}
}
