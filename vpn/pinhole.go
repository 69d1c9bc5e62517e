package vpn

import (
	"context"
	"maps"
	"net/netip"
	"slices"
	"sync"
	"time"
)

// A backup peer is an extra peer in a device's configuration file, with this gateway's own key, no allowed IPs and a persistent
// keepalive. A client uses one socket for all peers, so these keepalives also keep the device's NAT mapping open for messages
// under the cluster key, and reveal the address of that mapping.
//
// The gateway only receives from a backup peer. It keeps no sending key, and none of the peer's packets reach the TUN.

const (
	// backupPeerTimeout is how long a NAT mapping counts as open after a keepalive. Keepalives come every 25 s, so one may be
	// lost.
	backupPeerTimeout = 55 * time.Second
	// BackupPeerDelay is the resolution of backupPeerTimeout, and the maximum delay of the event for a plain keepalive.
	BackupPeerDelay = time.Second
)

// BackupPeerEvent is passed to Config.BackupPeer when a backup peer's keepalive arrives or its NAT mapping closes. Several
// events may be merged into one.
type BackupPeerEvent struct {
	Device   Key
	Endpoint netip.AddrPort // where this gateway reaches the device; invalid: the NAT mapping has closed
	NewKeys  bool           // the device confirmed new keys: it has booted or rekeyed

	Rekey     bool      // with NewKeys: a scheduled rekey from the same address, so the device has not booted
	Initiated time.Time // with NewKeys: the timestamp of the initiation, by the device's clock
}

// backupPeer is the state of one device's backup peer.
type backupPeer struct {
	device Key
	secret [32]byte // X25519 of the device's key and the gateway key
	initiationFilter
	current, next   backupPeerKey
	addr            netip.AddrPort // of the NAT mapping; invalid: closed
	heard           time.Duration  // last keepalive, on the engine's clock
	nextTimestamp   Timestamp      // timestamp of the initiation that created next
	queued, newKeys bool           // an event is queued; that event reports new keys
	rekey           bool           // see BackupPeerEvent
}

// backupPeerKey is the receiving half of a keypair.
type backupPeerKey struct {
	key     [32]byte
	from    netip.AddrPort // source of the initiation
	created time.Duration  // on the engine's clock
	counter uint64         // lowest acceptable counter; keepalives are too far apart to need a replay window
	index   uint32         // 0: there is no key
}

// backupPeerTable holds the backup peers of all devices that initiated within eraseAfter.
type backupPeerTable struct {
	identity *identity // of the gateway key; nil: there is none
	cookies  *cookies
	started  time.Time
	wake     chan struct{} // capacity 1: an event is urgent
	filled   chan struct{} // capacity 1: needsSweep may have become true

	mu             sync.Mutex // guards the fields below and what they point to
	byDevice       map[Key]*backupPeer
	byIndex        map[uint32]*backupPeer
	changed        []*backupPeer          // peers with a queued event
	former         map[Key]netip.AddrPort // addresses that wait for a ResumeBackupPeer handshake
	resuming       map[uint32]*resumption // by our index
	unknownSources []netip.AddrPort       // see UnknownBackupPeersFunc
}

// newBackupPeerTable returns a table that stays empty if the key is zero.
func newBackupPeerTable(private Key) (t *backupPeerTable, err error) {
	t = &backupPeerTable{
		wake: make(chan struct{}, 1), filled: make(chan struct{}, 1), byDevice: map[Key]*backupPeer{}, byIndex: map[uint32]*backupPeer{},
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

// BackupPeer returns the source address of the keepalives of a device's backup peer, and whether its NAT mapping is open.
func (g *Gateway) BackupPeer(k Key) (addr netip.AddrPort, open bool) {
	t := g.backupPeers
	t.mu.Lock()
	defer t.mu.Unlock()
	if h := t.byDevice[k]; h != nil {
		addr = h.addr
	}
	return addr, addr.IsValid()
}

// CloseBackupPeer marks a backup peer's NAT mapping as closed if its address is still addr, which the device has left. The next
// keepalive reopens it.
func (g *Gateway) CloseBackupPeer(k Key, addr netip.AddrPort) {
	t := g.backupPeers
	t.mu.Lock()
	defer t.mu.Unlock()
	if h := t.byDevice[k]; h != nil && h.addr == addr {
		t.report(h, netip.AddrPort{})
	}
}

// watchBackupPeers expires silent backup peers, sends resumption handshakes, and passes events to Config.BackupPeer, until ctx
// is done.
func (g *Gateway) watchBackupPeers(ctx context.Context) error {
	var sweep <-chan time.Time
	for began := time.Now(); ; {
		if sweep == nil && g.backupPeers.needsSweep() {
			sweep = time.After(BackupPeerDelay - time.Since(began)%BackupPeerDelay)
		}
		select {
		case <-ctx.Done():
			return nil
		case <-sweep:
			sweep = nil
			g.backupPeers.expire(g.now())
			if unknownSources := g.backupPeers.takeUnknownSources(); len(unknownSources) > 0 && g.cfg.UnknownBackupPeers != nil {
				g.cfg.UnknownBackupPeers(unknownSources)
			}
			for k, addr := range g.backupPeers.nextFormer(g.now()) {
				if err := g.initiateBackupPeer(k, addr); err != nil {
					g.cfg.Log.Debug("resume backup peer", "to", addr, "error", err)
				}
			}
		case <-g.backupPeers.filled:
			continue
		case <-g.backupPeers.wake:
		}
		for _, e := range g.backupPeers.takeEvents() {
			g.cfg.BackupPeer(e)
		}
	}
}

// needsSweep reports whether the table holds anything.
func (t *backupPeerTable) needsSweep() bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	return len(t.byDevice)+len(t.changed)+len(t.former)+len(t.resuming)+len(t.unknownSources) > 0
}

func (t *backupPeerTable) takeEvents() []BackupPeerEvent {
	t.mu.Lock()
	defer t.mu.Unlock()
	events := make([]BackupPeerEvent, len(t.changed))
	for i, h := range t.changed {
		events[i] = BackupPeerEvent{Device: h.device, Endpoint: h.addr, NewKeys: h.newKeys && h.addr.IsValid()}
		if events[i].NewKeys {
			events[i].Rekey, events[i].Initiated = h.rekey, TimeOf(h.nextTimestamp)
		}
		h.queued, h.newKeys = false, false
	}
	t.changed = nil
	return events
}

// report sets the address of a backup peer and queues an event. Called with mu held.
func (t *backupPeerTable) report(h *backupPeer, addr netip.AddrPort) {
	if !addr.IsValid() && !h.addr.IsValid() {
		return
	}
	if !h.queued {
		h.queued, t.changed = true, append(t.changed, h)
	}
	if h.newKeys || h.addr != addr {
		wake(t.wake)
	}
	h.addr = addr
}

func (t *backupPeerTable) expire(now time.Duration) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, h := range t.byDevice {
		for _, k := range [...]*backupPeerKey{&h.current, &h.next} {
			if k.index != 0 && now-k.created >= RejectAfterTime {
				t.eraseKey(k)
			}
		}
		switch {
		case now-h.lastInitiation >= eraseAfter:
			t.erase(h)
		case now-h.heard >= backupPeerTimeout:
			t.report(h, netip.AddrPort{})
		}
	}
}

// devices returns the devices that have an entry, whether their NAT mapping is open or not.
func (t *backupPeerTable) devices() []Key {
	t.mu.Lock()
	defer t.mu.Unlock()
	return slices.Collect(maps.Keys(t.byDevice))
}

// drop removes the backup peers of the devices and erases their keys.
func (t *backupPeerTable) drop(devices ...Key) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, k := range devices {
		if h := t.byDevice[k]; h != nil {
			t.erase(h)
		}
	}
}

// erase is called with mu held.
func (t *backupPeerTable) erase(h *backupPeer) {
	t.report(h, netip.AddrPort{})
	t.eraseKey(&h.current)
	t.eraseKey(&h.next)
	clear(h.secret[:])
	delete(t.byDevice, h.device)
}

// eraseKey is called with mu held.
func (t *backupPeerTable) eraseKey(k *backupPeerKey) {
	delete(t.byIndex, k.index)
	*k = backupPeerKey{}
}
