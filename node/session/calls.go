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

// A device with an endpoint is called there while nobody serves it: it may not know where the gateways are. All gateways
// keep the same schedule and choose the same caller, without a message.
const (
	callInterval   = 100 * time.Millisecond // between two rounds, at least
	callBatch      = 50                     // calls in a round
	resolveTimeout = 4 * time.Second        // with callBatch, this bounds the lookups in progress
)

// callLoop calls the devices that have an endpoint. Without any it sleeps.
func (m *Manager) callLoop(ctx context.Context) error {
	var lookups errgroup.Group
	m.DevicesChanged(m.store.DevicesWhere(func(d *cluster.DeviceRecord) bool { return d.Endpoint != "" }))
	for {
		for k := range m.callees.changed.Range {
			m.callees.changed.Delete(k)
			d, err := m.store.Device(k.(cluster.Key))
			m.updateCallee(k.(cluster.Key), d, err)
		}
		var due <-chan time.Time
		if next := m.callRound(ctx, &lookups, time.Now()); !next.IsZero() {
			due = time.After(time.Until(next))
		}
		_ = loop.Sleep(ctx, callInterval)
		if !loop.Wait(ctx, m.callees.wakeup, due) {
			return lookups.Wait()
		}
	}
}

// updateCallee takes the result of reading a device.
func (m *Manager) updateCallee(k cluster.Key, d cluster.Device, err error) {
	var c *callee
	if err == nil && d.Enabled && d.Endpoint != "" {
		f := m.store.DeviceFile(k)
		c = &callee{endpoint: d.Endpoint, persistent: d.Keepalive > 0, addresses: d.Addresses, configured: f.Gateway, owed: quickCalls}
	}
	if err != nil && !errors.Is(err, cluster.ErrNotFound) {
		m.log.Error("read device", "err", err)
	}
	m.callees.put(k, c)
}

// callRound checks the devices that are due, and returns when the next one is; zero: none will be.
func (m *Manager) callRound(ctx context.Context, lookups *errgroup.Group, now time.Time) (next time.Time) {
	if len(m.callees.byKey) == 0 {
		return next
	}
	virtual := m.cfg.Virtual.All()
	electing := slices.ContainsFunc(virtual, func(v vip.Status) bool { return v.Holder.IsZero() && len(v.Next) > 0 })
	p := m.assess()
	if !m.Ready() || m.cfg.Silenced() || electing || p.defers || p.reach == deferring {
		return now
	}
	candidates, left := m.callers(), callBatch
	for k, c := range m.callees.byKey {
		if at, ok := c.due(); ok && left > 0 && !now.Before(at) {
			row, owned := m.table.Owner(k)
			served := owned && (m.lives(row.Owner) || p.replies(row.Owner))
			c.ours.Store(chooseCaller(candidates, virtual, c.configured) == m.self && (!served || row.Owner == m.self))
			if c.check(owned, served, now) && c.ours.Load() {
				left--
				endpoint, attempt := c.endpoint, c.calls-1
				lookups.Go(func() error { m.callEndpoint(ctx, k, endpoint, attempt); return nil })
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
			if c.orphaned.IsZero() || now.Sub(c.orphaned) < vpn.RekeyAttemptTime { // a successor gives up as the engine does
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

// callers returns the gateways that take devices, the oldest member first.
func (m *Manager) callers() (nodes []cluster.GatewayID) {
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

// chooseCaller returns the candidate that a device's router is most likely to let in: the one in its file, the holder of
// a virtual address, or else the first, which has usually replaced the old server. Zero: there is none.
func chooseCaller(candidates []cluster.GatewayID, virtual []vip.Status, configured cluster.GatewayID) cluster.GatewayID {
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

// callEndpoint sends one initiation to a device that nobody serves. It claims nothing before the device answers.
func (m *Manager) callEndpoint(ctx context.Context, k cluster.Key, endpoint string, attempt int) {
	if _, ok := m.Lookup(k); !ok { // it has expired
		return
	}
	addrs, err := m.resolve(ctx, endpoint)
	if err != nil {
		if attempt == 0 && ctx.Err() == nil {
			m.log.Warn("cannot resolve the endpoint of a device", "endpoint", endpoint, "err", err)
		}
		return
	}
	route := m.callRoute(addrs, attempt)
	m.mu.Lock()
	defer m.mu.Unlock()
	if row, owned := m.table.Owner(k); owned && m.lives(row.Owner) || m.steering.underWay(k, m.now()) {
		return
	}
	m.ownership[k] = initiating
	m.engine.InitiateOnce(k, route)
}

// followName calls a device that does not answer this gateway, its owner or a successor, if its name leads to another host now.
func (m *Manager) followName(ctx context.Context, k cluster.Key, endpoint string, attempt int) {
	before, _ := m.table.Owner(k)
	addrs, err := m.resolve(ctx, endpoint)
	if err != nil || slices.ContainsFunc(addrs, func(at netip.AddrPort) bool { return at.Addr() == before.Endpoint.Addr() }) {
		return // the engine goes on trying the last address
	}
	route := m.callRoute(addrs, attempt)
	if !m.ifStillSilent(before, func(placement.Session) { m.engine.InitiateOnce(k, route) }) {
		return
	}
	select {
	case <-ctx.Done():
	case <-time.After(responseWait):
		m.ifStillSilent(before, m.initiate) // the name may be wrong, and the call has ended the retransmissions to the last address
	}
}

// ifStillSilent calls f with a device's row and m.mu held, if this gateway still tries to reach the device, which has been
// silent since the earlier row was read. It reports whether it has called f.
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

// callRoute returns the route of a call. The addresses of a name take turns.
func (m *Manager) callRoute(addrs []netip.AddrPort, attempt int) vpn.Route {
	route := vpn.Route{Addr: addrs[attempt%len(addrs)]}
	for _, v := range m.cfg.Virtual.All() {
		// Every third call leaves from the host's own address, for the virtual one may belong to another network.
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
