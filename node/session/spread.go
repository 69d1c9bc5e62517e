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

// Steering places a device when it connects, and one with a keepalive never connects again. So a gateway that joins is
// given its share of the connected devices. They move only to a member that is younger than their owner, and only soon
// after its admission: nothing moves back, and a restart moves nothing.
const (
	spreadAfter    = 5 * time.Second // since the admission: gateways that start together get their shares in one move
	spreadUntil    = 5 * time.Minute
	spreadInterval = 2 * time.Second // between rounds, for the loads to be reported
	spreadBatch    = 512             // devices for one gateway in a round
)

// spread transfers devices to gateways that have just joined, and ends the condition when there are none.
func (m *Manager) spread(ctx context.Context) {
	m.conditions.set(spreading, false) // first: another one may join meanwhile
	admitted := m.newcomers()
	if len(admitted) == 0 {
		return
	}
	m.conditions.set(spreading, true)
	own, peers := m.ownLoad(), m.peers.peerLoads(m.now())
	own.Sessions = min(own.Sessions, m.table.Count(m.self)) // not those that it has just given away
	if site := m.policies.current.Load().siteOf(m.self); site != nil {
		peers = within(site, peers) // nothing is owed to the others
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

// newcomers returns the times of admission of the members that have joined lately, and after this gateway.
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

// give transfers up to n devices that connected before a time and prefer no other gateway, if the receiver may send to them
// directly or a load balancer chooses their way. Those with the least traffic go first, for they have the fewest
// connections to lose.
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
