package session

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"time"

	"gatemesh/cluster"
	"gatemesh/cluster/placement"
	"gatemesh/node/api"
	"gatemesh/vpn"
)

// prospect is what becomes of a device without one gateway, in words for the administrator.
type prospect struct{ outcome, reason, hint string }

const newFileHint = "load a file with backup gateways on the device (`gatemesh device file NAME`), and let it reach their UDP ports;" +
	" with one peer it needs a --virtual-address"

// HealthCheckHint is the advice for a load balancer without a health check.
const HealthCheckHint = "use a load balancer that checks /readyz, and say so with `gatemesh cluster set load-balancer health-checked`"

var (
	byProxy    = prospect{api.Survives, "the device goes on sending to the same gateway", ""}
	byVirtual  = prospect{api.Survives, "another gateway takes the virtual address", ""}
	byRoaming  = prospect{api.Survives, "the device has followed another gateway before", ""}
	byClient   = prospect{api.Survives, "the device's client connects to another gateway by TCP", ""}
	byPath     = prospect{api.Likely, "a path is open, and nearly all clients follow", ""}
	untried    = prospect{api.Uncertain, "no other path is open, and behind a router the device would need one", newFileHint}
	missedPath = prospect{api.Uncertain, "the device has not followed through an open path, which may have been out of date", "look again in a minute"}
	noPath     = prospect{api.CutOff, "the device hears no other gateway, as is usual behind a router", newFileHint}
	noGateway  = prospect{api.CutOff, "no other gateway takes devices", "start one, or see `gatemesh gateway list`"}
	noRoaming  = prospect{
		api.CutOff, "the device's client sends only to the endpoint in its file",
		"give two gateways a --virtual-address, and name it in the file (`gatemesh device file NAME --endpoint HOST:PORT`)",
	}

	byBalancer    = prospect{api.Survives, "the load balancer moves the device when its health check has failed", ""}
	noHealthCheck = prospect{api.CutOff, "a load balancer without a health check keeps sending to a gateway whose host is silent", HealthCheckHint}
	noBackend     = prospect{api.CutOff, "no other gateway behind the load balancer takes devices", "start one, or see `gatemesh gateway list`"}

	// Only a drain finds these out.
	notMoved = prospect{
		api.CutOff, "the load balancer has not moved the device to another gateway",
		"take this gateway out of the load balancer, or have the balancer check /readyz and move existing flows",
	}
	noAnswer  = prospect{api.Uncertain, "the device has not answered another gateway", "it may be offline; it is retried until its keys expire"}
	behindNAT = prospect{
		api.Uncertain, "the other gateways are behind a NAT or have private addresses, so the device could learn an address that fails in another network",
		"give the gateways public addresses that work wherever the device's endpoint does, and load a file with backup gateways on the device" +
			" (`gatemesh device file NAME`); with global addresses behind 1:1 NAT that keeps the port, `gatemesh cluster set gateway-nat one-to-one`" +
			" may do instead; with names for the hosts' own addresses in a LAN, `gatemesh cluster set gateway-nat absent`",
	}
)

// footing is what a device has besides the gateway that it sends to.
type footing struct {
	gateway bool // another one can serve it
	path    bool // it holds a path open to such a gateway
	virtual bool // it sends to a virtual address that another gateway can hold
	tcp     bool // it is connected by TCP, which only our own client does
	roaming placement.Roaming

	balancer Balancer // that it sends to
	backend  bool     // another gateway behind that balancer takes devices
}

// prospect returns what becomes of the device if the gateway that it sends to dies.
func (f footing) prospect() prospect {
	switch {
	case !f.gateway:
		return noGateway
	case f.tcp:
		return byClient
	case f.virtual:
		return byVirtual
	case f.balancer.Address != "" && !f.backend:
		return noBackend
	case f.balancer.Checked:
		return byBalancer
	case f.balancer.Address != "":
		return noHealthCheck
	case f.roaming == placement.Fixed:
		return noRoaming
	case f.roaming == placement.Missed:
		return missedPath
	case f.roaming == placement.Follows:
		return byRoaming
	case f.path:
		return byPath
	case f.roaming == placement.Filtered:
		return noPath
	}
	return untried
}

// footingOf reads only what all gateways know, so they come to the same answer.
func (m *Manager) footingOf(row placement.Session, candidates []placement.Candidate) footing {
	virtual, _ := m.cfg.Virtual.Lookup(row.Local)
	f := footing{gateway: !row.Proxy.IsZero(), virtual: len(virtual.Next) > 0, tcp: vpn.IsStream(row.Endpoint), roaming: row.Roaming}
	f.balancer = m.balancerOfRow(row)
	open := m.trustedPaths(row)
	for _, c := range candidates {
		if c.Node != row.Front() {
			f.gateway, f.path = true, f.path || slices.Contains(open, c.Node)
			f.backend = f.backend || m.BalancerOf(c.Node) == f.balancer
		}
	}
	return f
}

// isDependent reports whether a prospect is worth a warning. The lack of gateways has its own. A device that has no open
// path although its file names backup gateways has most likely just been switched off.
func (m *Manager) isDependent(k cluster.Key, p prospect) bool {
	if p == untried {
		f := m.store.DeviceFile(k)
		return !slices.ContainsFunc(f.Backups, func(b cluster.BackupGateway) bool {
			return b.Node != f.Gateway && m.lives(b.Node)
		})
	}
	return p == missedPath || p.isCertainDependence()
}

func (p prospect) isCertainDependence() bool {
	return p == noPath || p == noRoaming || p == noHealthCheck || p == noBackend
}

// UsesOlderFile reports whether a device is heard, but holds no path open to a living backup gateway of its renewed file f.
// A firewall that blocks the path looks the same.
func (m *Manager) UsesOlderFile(k cluster.Key, f *cluster.DeviceFile, stats Stats) bool {
	if !f.Renewed || f.Client != nil {
		return false
	}
	s, known := stats.sessions[k]
	row, owned := m.table.Owner(k)
	if !known || s.Silent || !owned || m.store.Now().Sub(row.Since) < pathsWithin {
		return false
	}
	open := m.paths.gateways(k)
	return slices.ContainsFunc(f.Backups, func(b cluster.BackupGateway) bool { return m.lives(b.Node) && !slices.Contains(open, b.Node) })
}

// renewedInVain reports whether a device has no other path because it has not loaded its renewed file.
func (m *Manager) renewedInVain(k cluster.Key, p prospect, stats Stats) bool {
	if p != untried {
		return false
	}
	return m.UsesOlderFile(k, new(m.store.DeviceFile(k)), stats)
}

// Reach describes the session of a device; nil if nobody owns it. name returns what a gateway is called.
func (m *Manager) Reach(k cluster.Key, stats Stats, name func(cluster.GatewayID) string) *api.Reach {
	row, owned := m.table.Owner(k)
	if !owned {
		return nil
	}
	candidates := m.servingCandidates()
	p := m.footingOf(row, candidates).prospect()
	r := &api.Reach{Balancer: m.balancerOfRow(row).Address, OpenPaths: []string{}, Dependent: m.isDependent(k, p) || m.renewedInVain(k, p, stats)}
	open := m.OpenPaths(k)
	for _, n := range open {
		r.OpenPaths = append(r.OpenPaths, name(n))
	}
	slices.Sort(r.OpenPaths)
	if _, ok := m.cfg.Virtual.Lookup(row.Local); ok {
		r.Virtual = row.Local.String()
	}
	failure := func(dead, next cluster.GatewayID, p prospect) api.Failure {
		if next.IsZero() {
			p = noGateway
		}
		f := api.Failure{Gateway: name(dead), Down: !m.lives(dead), Outcome: p.outcome, Reason: p.reason, Hint: p.hint}
		if p.outcome != api.CutOff {
			f.Successor = name(next)
		}
		return f
	}
	successor := cmp.Or(m.successors(row, candidates)...)
	if row.Proxy.IsZero() {
		r.Failures = []api.Failure{failure(row.Owner, successor, p)}
		return r
	}
	withoutProxy := row.Owner
	if p == byPath && !slices.Contains(open, row.Owner) { // see mustLeaveProxy
		direct := row
		direct.Proxy = cluster.GatewayID{}
		others := slices.DeleteFunc(m.successors(direct, candidates), func(n cluster.GatewayID) bool { return n == row.Proxy })
		withoutProxy = cmp.Or(others...)
	}
	r.Proxy, r.Failures = name(row.Proxy), []api.Failure{failure(row.Owner, successor, byProxy), failure(row.Proxy, withoutProxy, p)}
	if r.Failures[1].Down { // then the owner's death changes nothing
		r.Failures = r.Failures[1:]
	}
	return r
}

// Dependents counts the connected devices that the death of one gateway would cut off, and those that it might.
// It asks other gateways about devices with renewed files, until ctx ends.
func (m *Manager) Dependents(ctx context.Context) (certain, uncertain int) {
	candidates, now := m.servingCandidates(), m.store.Now()
	var renewed []cluster.Key
	for row := range m.table.Owned() {
		switch p := m.footingOf(row, candidates).prospect(); {
		case !hasKeys(row, now):
		case !m.isDependent(row.Device, p):
			if p == untried && len(renewed) < maxAsked && m.isRenewed(row.Device) {
				renewed = append(renewed, row.Device)
			}
		case p.outcome == api.CutOff:
			certain++
		default:
			uncertain++
		}
	}
	if len(renewed) > 0 {
		stats := m.Stats(ctx, renewed...)
		uncertain += len(slices.DeleteFunc(renewed, func(k cluster.Key) bool { return !m.renewedInVain(k, untried, stats) }))
	}
	return certain, uncertain
}

func (m *Manager) isRenewed(k cluster.Key) bool {
	return m.store.DeviceFile(k).Renewed
}

// CertainDependents is the first count of Dependents. Unlike the second it reads only the store's Access, of few devices.
func (m *Manager) CertainDependents() (n int) {
	candidates, now := m.servingCandidates(), m.store.Now()
	for row := range m.table.Owned() {
		if row.Roaming != placement.Fixed && row.Roaming != placement.Filtered && !m.isBalanced(row) || !hasKeys(row, now) {
			continue
		}
		if m.footingOf(row, candidates).prospect().isCertainDependence() {
			n++
		}
	}
	return n
}

// hasKeys reports whether the keys of a row's last handshake can still be used.
func hasKeys(row placement.Session, now time.Time) bool {
	return now.Sub(row.Handshake) <= vpn.RejectAfterTime
}

// leftBehind sorts the devices that a drain has not moved by the reason.
func (m *Manager) leftBehind(devices []cluster.Key) (all []api.LeftBehind) {
	names, candidates := map[prospect][]string{}, m.servingCandidates()
	for _, k := range devices {
		row, _ := m.table.Latest(k)
		f := m.footingOf(row, candidates)
		p := f.prospect()
		mustFollow := !f.virtual && !m.isBalanced(row) && m.frontOf(row) == m.self // else the device needs no other address
		direct := func(c placement.Candidate) bool { return m.maySendDirectly(c.Node, row) }
		if row.Proxy == m.self && m.isBalanced(row) {
			p = notMoved
		} else if p.outcome != api.CutOff && mustFollow && len(candidates) > 0 && !slices.ContainsFunc(candidates, direct) {
			p = behindNAT
		} else if p.outcome != api.CutOff && p != missedPath || p == noGateway && len(candidates) > 0 { // the latter: its only successor is trying
			p = noAnswer
		}
		d, _ := m.store.Device(k) // it may just have been removed
		names[p] = append(names[p], cmp.Or(d.Name, cluster.KeyString(k)))
	}
	for _, p := range slices.SortedFunc(maps.Keys(names), func(a, b prospect) int { return cmp.Compare(a.reason, b.reason) }) {
		slices.Sort(names[p])
		all = append(all, api.LeftBehind{Devices: names[p], Reason: p.reason, Hint: p.hint})
	}
	return all
}

// logLeftBehind names the devices that lose this gateway as it stops.
func (m *Manager) logLeftBehind() {
	const maxNames = 20
	devices, _ := m.remainingDevices()
	for _, l := range m.leftBehind(devices) {
		m.log.Warn("devices left behind", "count", len(l.Devices), "devices", l.Devices[:min(len(l.Devices), maxNames)], "reason", l.Reason)
	}
}
