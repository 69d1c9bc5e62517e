package session

import (
	"net/netip"
	"slices"

	"gatemesh/cluster"
	"gatemesh/cluster/placement"
)

// reaches returns which gateways are known to reach the device of a row. They come first among its successors, in
// failover, copies and drain, so all gateways must come to the same answer. The others may reach it, too: most devices
// on a LAN need no open path. It does not take m.mu.
func (m *Manager) reaches(row placement.Session) func(cluster.GatewayID) bool {
	open := m.paths.gateways(row.Device)
	front := m.firstSuccessor(row)
	return func(n cluster.GatewayID) bool {
		return n == front || !row.Roaming.IgnoresPaths() && slices.Contains(open, n)
	}
}

// successors returns the candidates in the order in which they take over the device of a row.
func (m *Manager) successors(row placement.Session, candidates []placement.Candidate) []cluster.GatewayID {
	ranked, front := placement.Successors(row.Device, row.Owner, candidates), m.firstSuccessor(row)
	paths := m.paths.gateways(row.Device)
	open := func(n cluster.GatewayID) bool { return slices.Contains(paths, n) }
	placement.Prefer(ranked, open) // also if its client follows nobody: it may have another one by now
	if site := m.policies.current.Load().siteOf(row.Owner); site != nil {
		placement.Site{Has: site, Overflow: m.overflowOf(row.Owner)}.First(row.Device, ranked, candidates, open)
	}
	return placement.Prefer(ranked, func(n cluster.GatewayID) bool { return n == front })
}

// servingCandidates returns the gateways that take devices.
func (m *Manager) servingCandidates() []placement.Candidate {
	all := m.peers.failoverCandidates(m.ownCandidate())
	if !m.Ready() || m.Has(Draining) {
		return all[1:]
	}
	return all
}

// OpenPaths returns the living gateways to which a device holds a pinhole open, unsorted. The slice belongs to the caller.
func (m *Manager) OpenPaths(device cluster.Key) []cluster.GatewayID {
	return slices.DeleteFunc(m.paths.gateways(device), func(n cluster.GatewayID) bool { return !m.lives(n) })
}

// trustedPaths returns the gateways with an open path that the device of a row is expected to follow. A Filtered device with
// a path that its last file lacks has none: it may have ignored that path because its client follows nobody (see learnRoute).
func (m *Manager) trustedPaths(row placement.Session) []cluster.GatewayID {
	open := m.paths.gateways(row.Device)
	unnamed := func(n cluster.GatewayID) bool { return n != row.Front() && m.lives(n) && !m.fileNames(row.Device, n) }
	if row.Roaming.IgnoresPaths() || row.Roaming == placement.Filtered && slices.ContainsFunc(open, unnamed) {
		return nil
	}
	return open
}

// addressOf returns where this gateway reaches a device that another one saw at an address: a symmetric NAT shows each
// gateway another port.
func (m *Manager) addressOf(device cluster.Key, seen netip.AddrPort) netip.AddrPort {
	if own, open := m.paths.address(device, m.self); open {
		return own
	}
	return seen
}
