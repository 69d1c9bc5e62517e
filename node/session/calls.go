package session

import (
	"cmp"
	"context"
	"errors"
	"net"
	"net/netip"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"

	"gatemesh/cluster"
	"gatemesh/cluster/placement"
	"gatemesh/node/loop"
	"gatemesh/node/session/vip"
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
	virtual := m.cfg.Virtual.All()
	electing := slices.ContainsFunc(virtual, func(v vip.Status) bool { return v.Holder.IsZero() && len(v.Next) > 0 })
	p := m.assess()
	if !m.Ready() || m.cfg.Silenced() || electing || p.mustYield || p.state == yielding {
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
			if c.orphaned.IsZero() || now.Sub(c.orphaned) < vpn.RekeyAttemptTime { // a successor gives up when the engine does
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

// initiators returns the gateways that accept devices, the oldest member first.
func (m *Manager) initiators() (nodes []cluster.GatewayID) {
	members, err := m.store.Admissions()
	if err != nil {
		m.log.Error("read admissions", "err", err)
	}
	slices.SortStableFunc(members, func(a, b cluster.Admission) int { return a.At.Compare(b.At) })
	serving := m.servingCandidates()
	for _, a := range members {
		n := cluster.NodeOf(a.Key)
		if slices.ContainsFunc(serving, func(c placement.Candidate) bool { return c.Node == n }) {
			nodes = append(nodes, n)
		}
	}
	return nodes
}

// chooseInitiator returns the candidate that the device's router is most likely to admit: the gateway in its configuration file,
// else the holder of a virtual address, else the first candidate, which has usually replaced the imported server. It returns
// zero if there are no candidates.
func chooseInitiator(candidates []cluster.GatewayID, virtual []vip.Status, configured cluster.GatewayID) cluster.GatewayID {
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
	route := m.dialRoute(addrs, attempt)
	m.mu.Lock()
	defer m.mu.Unlock()
	if row, owned := m.table.Owner(k); owned && m.lives(row.Owner) || m.steering.underWay(k, m.now()) {
		return
	}
	m.ownership[k] = initiating
	m.engine.InitiateOnce(k, route)
}

// followName resolves the host name of a device that does not respond to this gateway, its owner or a successor. If the address
// has changed, it sends an initiation there.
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

// ifStillSilent calls f with the device's current row and m.mu held, provided that this gateway is still trying to reach the
// device and has not heard from it since the given row was read. It reports whether it called f.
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
