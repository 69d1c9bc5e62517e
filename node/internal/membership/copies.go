package membership

import (
	"cmp"
	"fmt"
	"net/netip"

	"gatemesh/cluster"
	"gatemesh/node/api"
	"gatemesh/node/internal/problem"
)

// errCopy is the store's read-only reason in a copy, because no member would replicate its changes.
var errCopy = cluster.ReadOnlyReason("make the change at another gateway; `gatemesh gateway reset` makes this host a new gateway",
	"this host runs a copy of another gateway and refuses changes")

// CopyOf reports whether members have refused this process because another process has this gateway's identity, and
// where that process ran. A copy is silenced for as long as it runs.
func (m *Manager) CopyOf() (original netip.AddrPort, isCopy bool) {
	if at := m.original.Load(); at != nil {
		return *at, true
	}
	return netip.AddrPort{}, false
}

// becomeCopy handles [mesh.Copied].
func (m *Manager) becomeCopy(original netip.AddrPort) {
	m.original.Store(&original)
	m.log.Error("this gateway already runs on another host; this copy serves no devices", "original", original)
}

// CheckCopies reports the copies of other gateways that this gateway refuses, and whether it is a copy itself. The
// subject of a problem is the ID of the copied gateway.
func (m *Manager) CheckCopies() (all []api.Check) {
	if original, isCopy := m.CopyOf(); isCopy {
		return []api.Check{describeCopies(m.self.String(), m.Self().Name, original, []string{m.mesh.Addr().String()})}
	}
	for copies := m.mesh.Copies(); len(copies) > 0; {
		first := copies[0]
		addrs := []string{}
		for ; len(copies) > 0 && copies[0].ID == first.ID; copies = copies[1:] {
			addrs = append(addrs, copies[0].Addr.String())
		}
		if m.store.Departed(first.ID) {
			continue
		}
		g, _ := m.store.Gateway(first.ID) // without an entry, the ID stands for the name
		all = append(all, describeCopies(first.ID.String(), cmp.Or(g.Name, first.ID.String()), first.Original, addrs))
	}
	return all
}

// describeCopies returns the problem of one gateway. original is zero if only copies are known to run.
func describeCopies(id, name string, original netip.AddrPort, copies []string) api.Check {
	at := api.NameFew(copies)
	evict := fmt.Sprintf("if a host is not yours, run `gatemesh gateway evict %s` [at another gateway]", name)
	if !original.IsValid() {
		return problem.GatewayCopied.About(id,
			fmt.Sprintf("%s is not connected, and a refused copy of it runs at %s", name, at),
			"the copy takes the gateway's place within a minute, unless you stop the copy; "+evict)
	}
	return problem.GatewayCopied.About(id,
		fmt.Sprintf("%s runs on more than one host: at %s, and as a refused copy at %s", name, original, at),
		fmt.Sprintf("to keep the first host, run `gatemesh gateway reset` [at %s]; to keep the copy, stop the first host; %s", at, evict))
}
