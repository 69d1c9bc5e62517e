package session

import (
	"cmp"
	"context"
	"errors"
	"net"
	"net/netip"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	"gatemesh/cluster"
	"gatemesh/cluster/placement"
	"gatemesh/internal/gateway"
	"gatemesh/internal/loop"
	"gatemesh/node/internal/session/vip"
	"gatemesh/vpn"
)

// While no gateway serves a device that has a configured endpoint, one gateway initiates handshakes to that endpoint, because
// the device may not know any gateway's address. All gateways compute the same schedule and initiator without exchanging
// messages.
const (
	dialInterval   = 100 * time.Millisecond // minimum time between rounds
	dialBatch      = 50                     // handshakes per round
	resolveTimeout = 4 * time.Second        // with dialBatch, this bounds the concurrent lookups
)

// dialLoop initiates handshakes with the devices that have a configured endpoint. It sleeps while there are none.
func (m *Manager) dialLoop(ctx context.Context) error {
	var lookups errgroup.Group
	m.DevicesChanged(m.store.DevicesWhere(func(d *cluster.DeviceRecord) bool { return d.Endpoint != "" }))
	for {
		for k := range m.dialTargets.changed.Range {
			m.dialTargets.changed.Delete(k)
			d, err := m.store.Device(k.(cluster.Key))
			m.updateDialTarget(k.(cluster.Key), d, err)
		}
		var due <-chan time.Time
		if next := m.dialRound(ctx, &lookups, time.Now()); !next.IsZero() {
			due = time.After(time.Until(next))
		}
		_ = loop.Sleep(ctx, dialInterval)
		if !loop.Wait(ctx, m.dialTargets.wakeup, due) {
			return lookups.Wait()
		}
	}
}

// updateDialTarget updates a device's entry from d and err, the result of reading it from the store.
func (m *Manager) updateDialTarget(k cluster.Key, d cluster.Device, err error) {
	var c *dialTarget
	if err == nil && d.Enabled && d.Endpoint != "" {
		f := m.store.DeviceFile(k)
		c = &dialTarget{endpoint: d.Endpoint, persistent: d.Keepalive > 0, addresses: d.Addresses, configured: f.Gateway, owed: quickDials}
	}
	if err != nil && !errors.Is(err, cluster.ErrNotFound) {
		m.log.Error("read device", "err", err)
	}
	m.dialTargets.put(k, c)
}

// dialRound checks the devices that are due. It returns when the next device is due, or the zero time if none is scheduled.
func (m *Manager) dialRound(ctx context.Context, lookups *errgroup.Group, now time.Time) (next time.Time) {
	if len(m.dialTargets.byKey) == 0 {
		return next
	}
	virtual, p := m.cfg.Virtual.All(), m.assess()
	if !m.mayDial(p) {
		return now
	}
	candidates, left := m.initiators(), dialBatch
	for k, c := range m.dialTargets.byKey {
		if at, ok := c.due(); ok && left > 0 && !now.Before(at) {
			row, owned := m.table.Owner(k)
			served := owned && (m.lives(row.Owner) || p.replies(row.Owner))
			c.ours.Store(chooseInitiator(candidates, virtual, c.configured) == m.self && (!served || row.Owner == m.self))
			if c.check(owned, served, now) && c.ours.Load() {
				left--
				endpoint, attempt := c.endpoint, c.attempts-1
				lookups.Go(func() error { m.dialEndpoint(ctx, k, endpoint, attempt); return nil })
			}
		}
		if at, ok := c.lookupDue(); ok && left > 0 && !now.Before(at) {
			c.unanswered.Store(nil)
			left, c.lookups = left-1, c.lookups+1
			endpoint, attempt := c.endpoint, c.lookups-1
			if row, _ := m.table.Owner(k); m.lives(row.Owner) {
				c.orphaned = time.Time{}
			} else if c.orphaned.IsZero() {
				c.orphaned = now
			}
			if c.orphaned.IsZero() || now.Sub(c.orphaned) < vpn.RekeyAttemptTime { // a successor stops resolving when the engine stops retrying
				lookups.Go(func() error { m.followName(ctx, k, endpoint, attempt); return nil })
			}
		}
		for _, due := range []func() (time.Time, bool){c.due, c.lookupDue} {
			if at, ok := due(); ok && (next.IsZero() || at.Before(next)) {
				next = at
			}
		}
	}
	return next
}

// mayDial reports whether this gateway may initiate handshakes with devices that no gateway serves.
func (m *Manager) mayDial(p partition) bool {
	electing := slices.ContainsFunc(m.cfg.Virtual.All(), func(v vip.Status) bool { return v.Holder.IsZero() && len(v.Next) > 0 })
	return m.Ready() && !m.cfg.Silenced() && !electing && !p.mustYield && p.state != yielding
}

// initiators returns the gateways that accept devices, the oldest member first.
func (m *Manager) initiators() (nodes []gateway.ID) {
	members, err := m.store.Admissions()
	if err != nil {
		m.log.Error("read admissions", "err", err)
	}
	slices.SortStableFunc(members, func(a, b cluster.Admission) int { return a.At.Compare(b.At) })
	serving := m.servingCandidates()
	for _, a := range members {
		n := gateway.IDOf(a.Key)
		if slices.ContainsFunc(serving, func(c placement.Candidate) bool { return c.Node == n }) {
			nodes = append(nodes, n)
		}
	}
	return nodes
}

// chooseInitiator returns the candidate that the device's router is most likely to admit. The first choice is the gateway in the
// device's configuration file, and the second is the holder of a virtual address. The fallback is the first candidate: the oldest
// member, which usually runs where an imported WireGuard server ran. It returns zero if there are no candidates.
func chooseInitiator(candidates []gateway.ID, virtual []vip.Status, configured gateway.ID) gateway.ID {
	if slices.Contains(candidates, configured) {
		return configured
	}
	for _, v := range virtual {
		if slices.Contains(candidates, v.Holder) {
			return v.Holder
		}
	}
	return cmp.Or(candidates...)
}

// dialEndpoint sends one initiation to a device that no gateway serves. The device is not claimed until it responds.
func (m *Manager) dialEndpoint(ctx context.Context, k cluster.Key, endpoint string, attempt int) {
	if _, ok := m.Lookup(k); !ok { // the device has expired
		return
	}
	addrs, err := m.resolve(ctx, endpoint)
	if err != nil {
		if attempt == 0 && ctx.Err() == nil {
			m.log.Warn("cannot resolve the endpoint of a device", "endpoint", endpoint, "err", err)
		}
		return
	}
	m.dialUnserved(k, m.dialRoute(addrs, attempt))
}

// dialUnserved sends one initiation to a device, unless a gateway serves the device or is about to.
func (m *Manager) dialUnserved(k cluster.Key, route vpn.Route) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if row, owned := m.table.Owner(k); (owned && m.lives(row.Owner)) || m.steering.underWay(k, m.now()) {
		return
	}
	m.ownership[k] = initiating
	m.engine.InitiateOnce(k, route)
}

// followName resolves the host name of a device that does not respond to this gateway. This gateway is the device's owner or a
// successor. If the address has changed, followName sends an initiation to the new address.
func (m *Manager) followName(ctx context.Context, k cluster.Key, endpoint string, attempt int) {
	before, _ := m.table.Owner(k)
	addrs, err := m.resolve(ctx, endpoint)
	if err != nil || slices.ContainsFunc(addrs, func(at netip.AddrPort) bool { return at.Addr() == before.Endpoint.Addr() }) {
		return // the engine keeps trying the last address
	}
	route := m.dialRoute(addrs, attempt)
	if !m.ifStillSilent(before, func(placement.Session) { m.engine.InitiateOnce(k, route) }) {
		return
	}
	select {
	case <-ctx.Done():
	case <-time.After(responseWait):
		m.ifStillSilent(before, m.initiate) // the new address may be wrong, so resume retransmitting to the last one
	}
}

// ifStillSilent calls f if this gateway is still trying to reach the device and has not heard from it since the given row was
// read. It passes the device's current row to f, and holds m.mu during the call. It reports whether it called f.
func (m *Manager) ifStillSilent(before placement.Session, f func(placement.Session)) bool {
	k := before.Device
	m.mu.Lock()
	defer m.mu.Unlock()
	row, owned := m.table.Owner(k)
	is := m.ownershipOf(k)
	silent := owned && (is == active || is == initiating) && (row.Owner == m.self || !m.lives(row.Owner)) &&
		row.Handshake.Equal(before.Handshake) && m.store.Now().Sub(row.Handshake) < sessionLife &&
		!m.engine.HeardWithin(k, responseWait) && !m.steering.underWay(k, m.now()) && !m.Has(Stopping)
	if silent {
		f(row)
	}
	return silent
}

// dialRoute returns the route for an outgoing handshake. Successive attempts rotate through addrs.
func (m *Manager) dialRoute(addrs []netip.AddrPort, attempt int) vpn.Route {
	route := vpn.Route{Addr: addrs[attempt%len(addrs)]}
	for _, v := range m.cfg.Virtual.All() {
		// Every third attempt uses the host's own address as its source, because the virtual address may belong to another
		// network.
		if v.Holder == m.self && v.Addr.Is4() == route.Addr.Addr().Is4() && attempt%3 != 2 {
			route.Local = cmp.Or(route.Local, v.Addr)
		}
	}
	return route
}

// resolve returns the addresses of host:port, at least one.
func (m *Manager) resolve(ctx context.Context, endpoint string) (all []netip.AddrPort, err error) {
	if at, err := netip.ParseAddrPort(endpoint); err == nil {
		return []netip.AddrPort{at}, nil
	}
	ctx, cancel := context.WithTimeout(ctx, resolveTimeout)
	defer cancel()
	host, port, _ := net.SplitHostPort(endpoint) // the store has checked it
	addrs, err := m.cfg.Resolve(ctx, "ip", host)
	if len(addrs) == 0 {
		return nil, cmp.Or(err, errors.New("no address"))
	}
	for _, a := range addrs {
		at, err := netip.ParseAddrPort(net.JoinHostPort(a.Unmap().String(), port))
		if err != nil {
			return nil, err
		}
		all = append(all, at)
	}
	return all, nil
}

const (
	quickDials       = 3                              // first attempts, dialRetry apart; later ones need a keepalive or a packet
	dialRetry        = vpn.RekeyTimeout + time.Second // long enough for the engine to abandon the previous attempt
	slowDialRetry    = 30 * time.Second
	failoverDialTime = vpn.RekeyAttemptTime + 3*dialRetry // how long a dead gateway's devices are left to its successors

	// responseWait is how long to wait for a response before trying the other address of a device whose endpoint is a host name. The
	// two addresses are the last known one and the one to which the name now resolves. Initiations alternate between them for at
	// most sessionLife after the last handshake.
	responseWait = 2 * time.Second
	sessionLife  = 3 * vpn.RejectAfterTime
)

// dialTarget is a device with a configured endpoint, to which gateways initiate handshakes. Outside dialLoop, only endpoint and
// the atomic fields may be used.
type dialTarget struct {
	endpoint   string // host:port
	persistent bool   // the device has a keepalive, so attempts continue until it responds
	addresses  []netip.Addr
	configured gateway.ID // the gateway in the device's configuration file, or zero if unknown

	attempts int       // attempts by any gateway since the device was last served
	lookups  int       // number of name lookups by followName
	owed     int       // attempts still to make even if there is no keepalive and no waiting packet
	checked  time.Time // when the device was last checked
	orphaned time.Time // when the device's owner was first found dead

	wanted atomic.Bool // a packet for the device has arrived since the last check
	ours   atomic.Bool // this gateway was the chosen initiator at the last check

	unanswered atomic.Pointer[time.Time] // when an unanswered initiation was sent to the session's endpoint, or nil
}

// hasName reports whether the endpoint is a host name, whose address can change.
func (c *dialTarget) hasName() bool {
	_, err := netip.ParseAddrPort(c.endpoint)
	return err != nil
}

// lookupDue returns when to resolve the device's host name again. It returns false unless an initiation to the session's
// endpoint is unanswered.
func (c *dialTarget) lookupDue() (time.Time, bool) {
	if sent := c.unanswered.Load(); sent != nil {
		return sent.Add(responseWait), true
	}
	return time.Time{}, false
}

// due returns when to check the device next, or false if no check is needed until a packet for it arrives.
func (c *dialTarget) due() (time.Time, bool) {
	if c.owed > 0 || c.wanted.Load() || (c.persistent && c.attempts < quickDials) {
		return c.checked.Add(dialRetry), true
	}
	return c.checked.Add(slowDialRetry), c.persistent
}

// check reports whether to initiate a handshake with a device that is due. The served argument says whether the device's owner
// is alive.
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

// onEvent tracks unanswered handshakes. The address argument is the endpoint of the device's session, and is invalid if there is
// no session. onEvent does not block.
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
