package session

import (
	"net/netip"
	"sync"
	"sync/atomic"
	"time"

	"gatemesh/cluster"
	"gatemesh/node/loop"
	"gatemesh/vpn"
)

const (
	quickDials       = 3                              // initial attempts, dialRetry apart; without keepalive, further ones need a packet
	dialRetry        = vpn.RekeyTimeout + time.Second // by then the engine has abandoned the previous attempt
	slowDialRetry    = 30 * time.Second
	failoverDialTime = vpn.RekeyAttemptTime + 3*dialRetry // how long a dead gateway's devices are left to its successors

	// responseWait is how long a handshake may go unanswered before the device's other address is tried. The last known address
	// and the address of its host name alternate, for at most sessionLife after the last handshake.
	responseWait = 2 * time.Second
	sessionLife  = 3 * vpn.RejectAfterTime
)

// dialTarget is a device with a configured endpoint, to which gateways initiate handshakes. Outside dialLoop, only endpoint and
// the atomic fields may be used.
type dialTarget struct {
	endpoint   string // host:port
	persistent bool   // it has a keepalive, so attempts continue until it responds
	addresses  []netip.Addr
	configured cluster.GatewayID // the gateway in its configuration file; zero: unknown

	attempts int       // attempts by any gateway since it was last served
	lookups  int       // by followName
	owed     int       // attempts still due even without a keepalive or a packet
	checked  time.Time // when it was last due
	orphaned time.Time // since when its owner is known to be dead

	wanted atomic.Bool // a packet for it has arrived since the last check
	ours   atomic.Bool // this gateway was its initiator at the last check

	unanswered atomic.Pointer[time.Time] // when an unanswered initiation was sent to its session's endpoint; nil: none
}

// hasName reports whether the endpoint is a host name, whose address can change.
func (c *dialTarget) hasName() bool {
	_, err := netip.ParseAddrPort(c.endpoint)
	return err != nil
}

// lookupDue returns when to resolve the host name of a device with a session again, or false if no handshake is unanswered.
func (c *dialTarget) lookupDue() (time.Time, bool) {
	if sent := c.unanswered.Load(); sent != nil {
		return sent.Add(responseWait), true
	}
	return time.Time{}, false
}

// due returns when to check the device next, or false if no check is needed until a packet for it arrives.
func (c *dialTarget) due() (time.Time, bool) {
	if c.owed > 0 || c.wanted.Load() || c.persistent && c.attempts < quickDials {
		return c.checked.Add(dialRetry), true
	}
	return c.checked.Add(slowDialRetry), c.persistent
}

// check reports whether to initiate a handshake with a device that is due. served means that its owner is alive.
func (c *dialTarget) check(owned, served bool, now time.Time) bool {
	c.checked = now
	c.wanted.Store(false)
	switch {
	case served:
		c.attempts, c.owed, c.orphaned = 0, 0, time.Time{}
		return false
	case owned && c.orphaned.IsZero():
		c.orphaned = now
		return false
	case owned && now.Sub(c.orphaned) < failoverDialTime:
		return false
	}
	c.attempts, c.owed = c.attempts+1, max(c.owed-1, 0)
	return true
}

// dialTargets holds the enabled devices that have a configured endpoint.
type dialTargets struct {
	wakeup    chan struct{}               // capacity 1
	byKey     map[cluster.Key]*dialTarget // only dialLoop uses it
	byAddress sync.Map                    // tunnel address (netip.Addr) to *dialTarget
	byDevice  sync.Map                    // copy of byKey for other goroutines
	changed   sync.Map                    // set of cluster.Key
}

// put replaces the entry of a device; nil removes it. The retry schedule restarts only if the endpoint has changed.
func (all *dialTargets) put(k cluster.Key, c *dialTarget) {
	old := all.byKey[k]
	if old != nil {
		delete(all.byKey, k)
		all.byDevice.Delete(k)
		for _, a := range old.addresses {
			all.byAddress.CompareAndDelete(a, old)
		}
	}
	if c == nil {
		return
	}
	if old != nil && old.endpoint == c.endpoint {
		old.persistent, old.addresses, old.configured = c.persistent, c.addresses, c.configured
		c = old
	}
	all.byKey[k] = c
	all.byDevice.Store(k, c)
	for _, a := range c.addresses {
		all.byAddress.Store(a, c)
	}
}

// onEvent tracks unanswered handshakes. at is the endpoint of the device's session, invalid if it has none. It does not block.
func (all *dialTargets) onEvent(e vpn.Event, at netip.AddrPort) {
	v, _ := all.byDevice.Load(cluster.Key(e.Device))
	switch c, ok := v.(*dialTarget); {
	case !ok || !c.hasName():
	case e.Kind == vpn.Initiating && e.Endpoint == at:
		c.unanswered.Store(new(time.Now()))
		loop.Wake(all.wakeup)
	case e.Kind == vpn.Confirmed || e.Kind == vpn.Ended:
		c.unanswered.Store(nil)
	}
}

// DevicesChanged must be called with the devices that have changed in the store. It does not block.
func (m *Manager) DevicesChanged(devices []cluster.Key) {
	for _, k := range devices {
		m.dialTargets.changed.Store(k, nil)
	}
	loop.Wake(m.dialTargets.wakeup)
}

// OnWanted is the engine's [vpn.Config.Wanted].
func (m *Manager) OnWanted(a netip.Addr) bool {
	v, _ := m.dialTargets.byAddress.Load(a)
	if k, behind := m.store.BranchAt(a); behind {
		v, _ = m.dialTargets.byDevice.Load(k)
	}
	c, ok := v.(*dialTarget)
	if ok && !c.wanted.Swap(true) {
		loop.Wake(m.dialTargets.wakeup)
	}
	return ok && c.ours.Load()
}
