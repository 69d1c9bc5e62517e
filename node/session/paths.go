package session

import (
	"net/netip"
	"slices"

	"gatemesh/cluster"
	"gatemesh/cluster/placement"
)

// reaches returns a predicate for the gateways that are known to reach the row's device. These rank first among its successors
// for failover, copies and drain, so all gateways must get the same result. Other gateways may reach it too: most devices on a
// LAN need no NAT mapping. It does not take m.mu.
func (m *Manager) reaches(row placement.Session) func(cluster.GatewayID) bool {
	open := m.paths.gateways(row.Device)
	entry := m.firstSuccessor(row)
	return func(n cluster.GatewayID) bool {
		return n == entry || !row.Roaming.IgnoresPaths() && slices.Contains(open, n)
	}
}

// successors returns the candidates in the order in which they take over the device of a row.
func (m *Manager) successors(row placement.Session, candidates []placement.Candidate) []cluster.GatewayID {
	ranked, entry := placement.Successors(row.Device, row.Owner, candidates), m.firstSuccessor(row)
	paths := m.paths.gateways(row.Device)
	open := func(n cluster.GatewayID) bool { return slices.Contains(paths, n) }
	placement.Prefer(ranked, open) // even for a non-roaming client, which may have been replaced
	if site := m.policies.current.Load().siteOf(row.Owner); site != nil {
		placement.Site{Has: site, Overflow: m.overflowOf(row.Owner)}.First(row.Device, ranked, candidates, open)
	}
	return placement.Prefer(ranked, func(n cluster.GatewayID) bool { return n == entry })
}

// servingCandidates returns the gateways that accept devices.
func (m *Manager) servingCandidates() []placement.Candidate {
	all := m.peers.failoverCandidates(m.ownCandidate())
	if !m.Ready() || m.Has(Draining) {
		return all[1:]
	}
	return all
}

// OpenPaths returns the live gateways for which a device's backup peers hold a NAT mapping open, unsorted. The caller owns the
// slice.
func (m *Manager) OpenPaths(device cluster.Key) []cluster.GatewayID {
	return slices.DeleteFunc(m.paths.gateways(device), func(n cluster.GatewayID) bool { return !m.lives(n) })
}

// trustedPaths returns the gateways with a NAT mapping to which the row's device is expected to roam. It returns nil for a
// Filtered device with a mapping that its latest configuration file does not list, because its client may have ignored that
// mapping and be non-roaming (see learnRoute).
func (m *Manager) trustedPaths(row placement.Session) []cluster.GatewayID {
	open := m.paths.gateways(row.Device)
	unnamed := func(n cluster.GatewayID) bool { return n != row.Entry() && m.lives(n) && !m.fileNames(row.Device, n) }
	if row.Roaming.IgnoresPaths() || row.Roaming == placement.Filtered && slices.ContainsFunc(open, unnamed) {
		return nil
	}
	return open
}

// addressOf returns this gateway's NAT mapping for a device, or else seen, the address at which another gateway saw it. A
// symmetric NAT uses a different port for each gateway.
func (m *Manager) addressOf(device cluster.Key, seen netip.AddrPort) netip.AddrPort {
	if own, open := m.paths.address(device, m.self); open {
		return own
	}
	return seen
}
