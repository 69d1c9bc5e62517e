package session

import (
	"cmp"
	"context"
	"slices"
	"time"

	"gatemesh/cluster"
	"gatemesh/cluster/placement"
	"gatemesh/vpn"
)

// Steering places a device only when it connects, and a device with a keepalive never reconnects. So existing gateways transfer
// a share of their devices to a gateway that joins. Devices move only to a newer member than their owner, and only soon after
// its admission. So they never move back, and a restart moves nothing.
const (
	spreadAfter    = 5 * time.Second // after admission, so that gateways that start together get their shares at once
	spreadUntil    = 5 * time.Minute
	spreadInterval = 2 * time.Second // between rounds, for the loads to be reported
	spreadBatch    = 512             // devices for one gateway in a round
)

// spread transfers devices to gateways that have just joined. It clears the condition spreading when there are no such gateways.
func (m *Manager) spread(ctx context.Context) {
	m.conditions.set(spreading, false) // clear first: another gateway may join meanwhile
	admitted := m.newcomers()
	if len(admitted) == 0 {
		return
	}
	m.conditions.set(spreading, true)
	own, peers := m.ownLoad(), m.peers.peerLoads(m.now())
	own.Sessions = min(own.Sessions, m.table.Count(m.self)) // exclude the sessions that were just transferred
	if site := m.policies.current.Load().siteOf(m.self); site != nil {
		peers = within(site, peers) // rebalance only within the site
	}
	for _, to := range m.linkedSuccessors() {
		at, isNew := admitted[to.Node]
		if !isNew || m.store.Now().Sub(at) < spreadAfter || !m.proxiesWell(to.Node) {
			continue
		}
		if n := min(placement.Owed(own, peers, to.Node), spreadBatch); n > 0 {
			m.give(ctx, to, n, at)
		}
	}
}

// newcomers returns the admission times of the members that joined recently and later than this gateway.
func (m *Manager) newcomers() map[cluster.GatewayID]time.Time {
	own, _, err := m.store.Admitted(m.self)
	all, err2 := m.store.Admissions()
	if err = cmp.Or(err, err2); err != nil {
		m.log.Error("read admissions", "err", err)
		return nil
	}
	admitted := map[cluster.GatewayID]time.Time{}
	for _, a := range all {
		if a.At.After(own.At) && m.store.Now().Sub(a.At) < spreadUntil {
			admitted[cluster.NodeOf(a.Key)] = a.At
		}
	}
	return admitted
}

// give transfers up to n devices to another gateway. It picks devices that connected before the given time and prefer no other
// gateway. They must be behind a load balancer, or the receiver must be allowed to send to them directly. Devices with the least
// traffic go first, because they have the fewest connections to lose.
func (m *Manager) give(ctx context.Context, to successor, n int, before time.Time) {
	sessions := map[cluster.Key]vpn.Session{}
	for _, s := range m.engine.Sessions() {
		sessions[s.Device] = s
	}
	devices := m.activeDevices(func(row placement.Session) bool {
		preferred := m.policies.preferred(row.Device)
		return sessions[row.Device].Confirmed && !row.Claimed && row.Since.Before(before) && (preferred == nil || preferred(to.Node)) &&
			(m.isBalanced(row) || m.maySendDirectly(to.Node, row))
	})
	if len(devices) == 0 {
		return
	}
	traffic := func(k cluster.Key) uint64 { return sessions[k].RxBytes + sessions[k].TxBytes }
	slices.SortFunc(devices, func(a, b cluster.Key) int { return cmp.Compare(traffic(a), traffic(b)) })
	devices = devices[:min(n, len(devices))]
	m.log.Info("moving devices to a gateway that has joined", "to", to.Node, "devices", len(devices))
	m.drainLingering(ctx, devices, []successor{to})
}
