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
	quickCalls    = 3                              // at the pace of WireGuard's retries; all that a device without keepalive gets unasked
	callRetry     = vpn.RekeyTimeout + time.Second // by then the engine has given the last one up
	slowCallRetry = 30 * time.Second
	failoverCalls = vpn.RekeyAttemptTime + 3*callRetry // for so long successors call the devices of a dead gateway

	// responseWait is how long a handshake goes unanswered before the device's other address is tried: the last address and
	// the address of its name take turns, for at most sessionLife after the last handshake.
	responseWait = 2 * time.Second
	sessionLife  = 3 * vpn.RejectAfterTime
)

// callee is a device that has an endpoint in the store. Only its endpoint and its atomic fields are used outside of callLoop.
type callee struct {
	endpoint   string // host:port
	persistent bool   // it has a keepalive, so it is called until it answers
	addresses  []netip.Addr
	configured cluster.GatewayID // the gateway at the address in its file; zero: unknown

	calls    int       // by whichever gateway, since it was served
	lookups  int       // by followName
	owed     int       // calls that it gets even without a keepalive or a packet
	checked  time.Time // when it was last due
	orphaned time.Time // since when its owner is known to be dead

	wanted atomic.Bool // a packet for it has come since it was checked
	ours   atomic.Bool // this gateway was the one to call it then

	unanswered atomic.Pointer[time.Time] // when an initiation went to the endpoint of its session; nil: none
}

// hasName reports whether the endpoint is a host name, whose address can change.
func (c *callee) hasName() bool {
	_, err := netip.ParseAddrPort(c.endpoint)
	return err != nil
}

// lookupDue returns when the name of a device with a session is to be resolved again; false: not before a handshake fails.
func (c *callee) lookupDue() (time.Time, bool) {
	if sent := c.unanswered.Load(); sent != nil {
		return sent.Add(responseWait), true
	}
	return time.Time{}, false
}

// due returns when the device is to be checked next; false: not before a packet comes for it.
func (c *callee) due() (time.Time, bool) {
	if c.owed > 0 || c.wanted.Load() || c.persistent && c.calls < quickCalls {
		return c.checked.Add(callRetry), true
	}
	return c.checked.Add(slowCallRetry), c.persistent
}

// check reports whether a device that is due gets a call. served means that its owner lives.
func (c *callee) check(owned, served bool, now time.Time) bool {
	c.checked = now
	c.wanted.Store(false)
	switch {
	case served:
		c.calls, c.owed, c.orphaned = 0, 0, time.Time{}
		return false
	case owned && c.orphaned.IsZero():
		c.orphaned = now
		return false
	case owned && now.Sub(c.orphaned) < failoverCalls:
		return false
	}
	c.calls, c.owed = c.calls+1, max(c.owed-1, 0)
	return true
}

// callees are the enabled devices that have an endpoint.
type callees struct {
	wakeup    chan struct{}           // capacity 1
	byKey     map[cluster.Key]*callee // of callLoop
	byAddress sync.Map                // netip.Addr inside the tunnel to *callee
	byDevice  sync.Map                // byKey, for other goroutines
	changed   sync.Map                // set of cluster.Key
}

// put replaces the entry of a device; nil removes it. Its calls start over only if it has another endpoint.
func (all *callees) put(k cluster.Key, c *callee) {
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

// onEvent follows the handshakes of a device. at is the endpoint of its session; invalid: it has none. It does not block.
func (all *callees) onEvent(e vpn.Event, at netip.AddrPort) {
	v, _ := all.byDevice.Load(cluster.Key(e.Device))
	switch c, ok := v.(*callee); {
	case !ok || !c.hasName():
	case e.Kind == vpn.Initiating && e.Endpoint == at:
		c.unanswered.Store(new(time.Now()))
		loop.Wake(all.wakeup)
	case e.Kind == vpn.Confirmed || e.Kind == vpn.Ended:
		c.unanswered.Store(nil)
	}
}

// DevicesChanged is to be called with the devices that have changed in the store. It does not block.
func (m *Manager) DevicesChanged(devices []cluster.Key) {
	for _, k := range devices {
		m.callees.changed.Store(k, nil)
	}
	loop.Wake(m.callees.wakeup)
}

// OnWanted is the engine's [vpn.Config.Wanted].
func (m *Manager) OnWanted(a netip.Addr) bool {
	v, _ := m.callees.byAddress.Load(a)
	if k, behind := m.store.BranchAt(a); behind {
		v, _ = m.callees.byDevice.Load(k)
	}
	c, ok := v.(*callee)
	if ok && !c.wanted.Swap(true) {
		loop.Wake(m.callees.wakeup)
	}
	return ok && c.ours.Load()
}
