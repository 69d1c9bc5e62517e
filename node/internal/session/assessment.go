package session

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"time"

	"gatemesh/cluster"
	"gatemesh/cluster/placement"
	"gatemesh/internal/gateway"
	"gatemesh/node/api"
	"gatemesh/node/internal/peers"
	"gatemesh/vpn"
)

// assessment describes, for the administrator, what happens to a device if one gateway fails. Assessments such as byProxy
// and byPath say how the device stays connected. The other assessments say why the device may be cut off.
type assessment struct{ outcome, reason, hint string }

const newFileHint = "give the device a file that lists backup gateways (`gatemesh device file NAME`), and allow UDP to those gateways;" +
	" if the device supports only one peer, give the gateways a --virtual-address"

// HealthCheckHint is the advice for a load balancer without a health check.
const HealthCheckHint = "use a load balancer that checks /readyz, then run `gatemesh cluster set load-balancer health-checked`"

var (
	byProxy    = assessment{api.Survives, "the device keeps sending to the same gateway", ""}
	byVirtual  = assessment{api.Survives, "another gateway takes the virtual address", ""}
	byRoaming  = assessment{api.Survives, "the device has switched to another gateway before", ""}
	byClient   = assessment{api.Survives, "the device uses the gatemesh client over TCP, and that client reconnects to another gateway", ""}
	byPath     = assessment{api.Likely, "the device reaches a backup gateway, and nearly all WireGuard clients can switch gateways", ""}
	untried    = assessment{api.Uncertain, "the device reaches no backup gateway; a device behind a NAT cannot fail over without one", newFileHint}
	missedPath = assessment{
		api.Uncertain, "the device did not switch to a backup gateway, perhaps because of a stale NAT mapping",
		"check again in a minute",
	}
	noPath    = assessment{api.CutOff, "other gateways cannot reach the device, as is usual behind a NAT", newFileHint}
	noGateway = assessment{api.CutOff, "no other gateway takes devices", "start another gateway, or see `gatemesh gateway list`"}
	noRoaming = assessment{
		api.CutOff, "the device's client sends only to the endpoint in its file",
		"give two gateways a --virtual-address, and use that address as the file's endpoint (`gatemesh device file NAME --endpoint HOST:PORT`)",
	}

	byBalancer    = assessment{api.Survives, "the load balancer moves the device when the gateway fails the health check", ""}
	noHealthCheck = assessment{api.CutOff, "a load balancer without a health check keeps sending to a gateway whose host is down", HealthCheckHint}
	noBackend     = assessment{api.CutOff, "no other gateway behind the load balancer takes devices", "start another gateway, or see `gatemesh gateway list`"}

	// These assessments explain why a drain could not move a device. For behindNAT, see the top of public_address.go.
	notMoved = assessment{
		api.CutOff, "the load balancer has not moved the device to another gateway",
		"take this gateway out of the load balancer, or have the balancer check /readyz and move existing flows",
	}
	noAnswer  = assessment{api.Uncertain, "the device has not answered another gateway", "the device may be offline; the move is retried until the session's keys expire"}
	behindNAT = assessment{
		api.Uncertain, "the other gateways are behind a NAT or have private addresses; a device that switched to one could lose its connection when it changes networks",
		"give each gateway a public address that the device can reach from every network it uses, and give the device a file that lists backup gateways" +
			" (`gatemesh device file NAME`); if each gateway has a global address through a 1:1 NAT that preserves ports, running `gatemesh cluster set gateway-nat one-to-one`" +
			" may be enough; if the gateways' public names resolve to their own LAN addresses, use `gatemesh cluster set gateway-nat absent`",
	}
)

// failoverOptions lists the ways in which a device can reach a gateway other than its entry gateway.
type failoverOptions struct {
	gateway bool // another gateway can serve the device
	path    bool // the device has a NAT mapping for such a gateway
	virtual bool // the device sends to a virtual address that another gateway can hold
	tcp     bool // the device is connected by TCP, which only our own client does
	roaming placement.Roaming

	balancer Balancer // the load balancer that the device sends to
	backend  bool     // another gateway behind that balancer accepts devices
}

// assessment returns what happens to the device if its entry gateway dies.
func (f failoverOptions) assessment() assessment {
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

// failoverOptionsOf returns the failover options of the row's device. It reads only replicated state, so all gateways get the
// same result.
func (m *Manager) failoverOptionsOf(row placement.Session, candidates []placement.Candidate) failoverOptions {
	virtual, _ := m.cfg.Virtual.Lookup(row.Local)
	f := failoverOptions{gateway: !row.Proxy.IsZero(), virtual: len(virtual.Next) > 0, tcp: vpn.IsStream(row.Endpoint), roaming: row.Roaming}
	f.balancer = m.balancerOfRow(row)
	open := m.trustedPaths(row)
	for _, c := range candidates {
		if c.Node != row.Entry() {
			f.gateway, f.path = true, f.path || slices.Contains(open, c.Node)
			f.backend = f.backend || m.BalancerOf(c.Node) == f.balancer
		}
	}
	return f
}

// isDependent reports whether to warn that device k, with assessment p, depends on a single gateway. Two cases get no such warning.
// The assessment noGateway has a warning of its own. And a device that has a live backup gateway but no NAT mapping has most likely
// just been switched off.
func (m *Manager) isDependent(k cluster.Key, p assessment) bool {
	if p == untried {
		f := m.store.DeviceFile(k)
		return !slices.ContainsFunc(f.Backups, func(b cluster.BackupGateway) bool {
			return b.Node != f.Gateway && m.lives(b.Node)
		})
	}
	return p == missedPath || p.isCertainDependence()
}

func (p assessment) isCertainDependence() bool {
	return p == noPath || p == noRoaming || p == noHealthCheck || p == noBackend
}

// UsesOlderFile reports whether a device seems not to have loaded its renewed configuration file f: it is active, but lacks a
// NAT mapping for a live backup gateway in f. A firewall that blocks the backup peer has the same effect.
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

// renewalNotLoaded reports whether a device lacks failover options because it has not loaded its renewed configuration file.
func (m *Manager) renewalNotLoaded(k cluster.Key, p assessment, stats Stats) bool {
	if p != untried {
		return false
	}
	return m.UsesOlderFile(k, new(m.store.DeviceFile(k)), stats)
}

// Reach describes how a device is connected and how failures would affect it. It returns nil if the device has no owner. The
// name function maps a gateway's ID to its name.
func (m *Manager) Reach(k cluster.Key, stats Stats, name func(gateway.ID) string) *api.Reach {
	row, owned := m.table.Owner(k)
	if !owned {
		return nil
	}
	candidates := m.servingCandidates()
	p := m.failoverOptionsOf(row, candidates).assessment()
	r := &api.Reach{Balancer: m.balancerOfRow(row).Address, NATMappings: []string{}, Dependent: m.isDependent(k, p) || m.renewalNotLoaded(k, p, stats)}
	open := m.NATMappings(k)
	for _, n := range open {
		r.NATMappings = append(r.NATMappings, name(n))
	}
	slices.Sort(r.NATMappings)
	if _, ok := m.cfg.Virtual.Lookup(row.Local); ok {
		r.Virtual = row.Local.String()
	}
	failure := func(dead, next gateway.ID, p assessment) api.Failure {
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
		direct.Proxy = gateway.ID{}
		others := slices.DeleteFunc(m.successors(direct, candidates), func(n gateway.ID) bool { return n == row.Proxy })
		withoutProxy = cmp.Or(others...)
	}
	r.Proxy, r.Failures = name(row.Proxy), []api.Failure{failure(row.Owner, successor, byProxy), failure(row.Proxy, withoutProxy, p)}
	if r.Failures[1].Down { // with the proxy down, the owner's failure changes nothing
		r.Failures = r.Failures[1:]
	}
	return r
}

// Dependents counts the connected devices that the failure of one gateway would cut off, either certainly or possibly. For
// devices with renewed configuration files it must query other gateways; ctx bounds those queries.
func (m *Manager) Dependents(ctx context.Context) (certain, uncertain int) {
	candidates, now := m.servingCandidates(), m.store.Now()
	var renewed []cluster.Key
	for row := range m.table.Owned() {
		switch p := m.failoverOptionsOf(row, candidates).assessment(); {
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
		uncertain += len(slices.DeleteFunc(renewed, func(k cluster.Key) bool { return !m.renewalNotLoaded(k, untried, stats) }))
	}
	return certain, uncertain
}

func (m *Manager) isRenewed(k cluster.Key) bool {
	return m.store.DeviceFile(k).Renewed
}

// CertainDependents returns only the first result of Dependents. It is cheaper, because it reads nothing from the store except
// the Access records of a few devices.
func (m *Manager) CertainDependents() (n int) {
	candidates, now := m.servingCandidates(), m.store.Now()
	for row := range m.table.Owned() {
		if (row.Roaming != placement.Fixed && row.Roaming != placement.Filtered && !m.isBalanced(row)) || !hasKeys(row, now) {
			continue
		}
		if m.failoverOptionsOf(row, candidates).assessment().isCertainDependence() {
			n++
		}
	}
	return n
}

// hasKeys reports whether the keys of a row's last handshake can still be used.
func hasKeys(row placement.Session, now time.Time) bool {
	return now.Sub(row.Handshake) <= vpn.RejectAfterTime
}

// leftBehind groups the given devices by the reason why a drain has not moved them.
func (m *Manager) leftBehind(devices []cluster.Key) (all []api.LeftBehind) {
	names, candidates := map[assessment][]string{}, m.servingCandidates()
	for _, k := range devices {
		row, _ := m.table.Latest(k)
		f := m.failoverOptionsOf(row, candidates)
		p := f.assessment()
		mustFollow := !f.virtual && !m.isBalanced(row) && m.entryOf(row) == m.self // otherwise the device can keep its endpoint
		direct := func(c placement.Candidate) bool { return m.maySendDirectly(c.Node, row) }
		if row.Proxy == m.self && m.isBalanced(row) {
			p = notMoved
		} else if p.outcome != api.CutOff && mustFollow && len(candidates) > 0 && !slices.ContainsFunc(candidates, direct) {
			p = behindNAT
		} else if (p.outcome != api.CutOff && p != missedPath) || (p == noGateway && len(candidates) > 0) {
			// If there is a candidate, noGateway only means that the sole successor is still trying.
			p = noAnswer
		}
		d, _ := m.store.Device(k) // the device may just have been removed
		names[p] = append(names[p], cmp.Or(d.Name, cluster.KeyString(k)))
	}
	for _, p := range slices.SortedFunc(maps.Keys(names), func(a, b assessment) int { return cmp.Compare(a.reason, b.reason) }) {
		slices.Sort(names[p])
		all = append(all, api.LeftBehind{Devices: names[p], Reason: p.reason, Hint: p.hint})
	}
	return all
}

// logLeftBehind logs the devices that are cut off because this gateway stops.
func (m *Manager) logLeftBehind() {
	const maxNames = 20
	devices, _ := m.remainingDevices()
	for _, l := range m.leftBehind(devices) {
		m.log.Warn("devices left behind", "count", len(l.Devices), "devices", l.Devices[:min(len(l.Devices), maxNames)], "reason", l.Reason)
	}
}

// Gateway is the status that a live gateway last reported.
type Gateway struct {
	Node     gateway.ID
	Host     uint64 // see Config.Host
	Takes    bool   // it accepts devices: it is ready and not draining
	Sessions int
	Capacity int

	Run    uint64    // changes when Rx and Tx are reset
	Rx, Tx uint64    // bytes from and to devices
	At     time.Time // when Rx and Tx were sampled, by the monotonic clock
}

// Gateways returns this gateway and all live gateways that have sent a heartbeat, ordered by ID.
func (m *Manager) Gateways() []Gateway {
	capacity, _ := m.cfg.Offer()
	traffic := m.engine.Stats()
	all := []Gateway{{
		Node: m.self, Host: m.cfg.Host, Takes: m.Ready() && !m.Has(Draining) && !m.cfg.Silenced(),
		Sessions: m.engine.Count(), Capacity: capacity,
		Run: m.engine.Incarnation(), Rx: traffic.RxBytes, Tx: traffic.TxBytes, At: time.Now(),
	}}
	for _, g := range m.peers.View().Where(peers.Gateway.HasReport) {
		r := g.Report
		all = append(all, Gateway{g.ID, r.Host, g.Takes(), g.Load.Sessions, g.Load.Capacity, r.Incarnation, r.Rx, r.Tx, g.Reported})
	}
	slices.SortFunc(all, func(a, b Gateway) int { return slices.Compare(a.Node[:], b.Node[:]) })
	return all
}

// HostDependency is a group of connected devices that depend on one host: no gateway on another host is known to reach them.
type HostDependency struct {
	Gateways  []gateway.ID // the devices stay connected as long as one of these is alive
	Devices   []cluster.Key
	Uncertain bool   // other gateways may reach the devices, but none has tried
	Hint      string // advice for the administrator
}

const (
	// pathsWithin is the time that a newly connected device needs to open its NAT mappings, and for all gateways to learn of
	// them.
	pathsWithin = 3 * time.Second
	// maxAsked limits the number of devices for which HostDependencies asks the owners whether the device is switched off.
	maxAsked = 512
)

// HostDependencies returns the connected devices that depend on one host, although other hosts accept devices. The "living" argument
// must be the result of Gateways.
//
// Unlike Dependents, it includes a device that has backup gateways but no NAT mapping, because a firewall may be blocking the
// mapping. Such a device may also just be switched off, so HostDependencies asks the owner, and omits the device if it is silent. It
// waits for the owners for at most a second, or until ctx ends.
func (m *Manager) HostDependencies(ctx context.Context, living []Gateway) (all []HostDependency) {
	hosts, takers := map[gateway.ID]uint64{}, []gateway.ID(nil)
	for _, g := range living {
		hosts[g.Node] = g.Host
		if g.Takes {
			takers = append(takers, g.Node)
		}
	}
	add := func(k cluster.Key, gateways []gateway.ID, p assessment) {
		e := HostDependency{Gateways: gateways, Uncertain: p.outcome == api.Uncertain, Hint: p.hint}
		i := slices.IndexFunc(all, func(o HostDependency) bool {
			return o.Uncertain == e.Uncertain && o.Hint == e.Hint && slices.Equal(o.Gateways, gateways)
		})
		if i < 0 {
			i, all = len(all), append(all, e)
		}
		all[i].Devices = append(all[i].Devices, k)
	}
	asked, now := map[cluster.Key][]gateway.ID{}, m.store.Now()
	for row := range m.table.Owned() {
		host, known := hosts[m.entryOf(row)]
		elsewhere := func(n gateway.ID) bool { h, lives := hosts[n]; return lives && h != host }
		if !known || !m.isConnected(row, now) || !slices.ContainsFunc(takers, elsewhere) {
			continue
		}
		f := failoverOptions{gateway: true, roaming: row.Roaming, balancer: m.balancerOfRow(row)}
		f.backend = !f.balancer.Checked // with a health check, the device can move only to gateways behind the balancer
		switch gateways, p := m.reachedBy(row, takers), f.assessment(); {
		case slices.ContainsFunc(gateways, elsewhere):
		case p != untried || m.isDependent(row.Device, p):
			add(row.Device, gateways, p)
		case now.Sub(row.Since) < pathsWithin:
		case len(asked) == maxAsked:
			add(row.Device, gateways, p)
		default:
			asked[row.Device] = gateways
		}
	}
	if len(asked) > 0 {
		stats := m.Stats(ctx, slices.Collect(maps.Keys(asked))...)
		for k, gateways := range asked {
			if !stats.sessions[k].Silent {
				add(k, gateways, untried)
			}
		}
	}
	slices.SortFunc(all, func(a, b HostDependency) int { return cmp.Compare(b.Hint, a.Hint) }) // the same order at all gateways
	return all
}

// reachedBy returns the gateways that are known to reach the row's device. takers are the gateways that accept devices.
func (m *Manager) reachedBy(row placement.Session, takers []gateway.ID) []gateway.ID {
	virtual, _ := m.cfg.Virtual.Lookup(row.Local)
	gateways, open := append([]gateway.ID{m.entryOf(row)}, virtual.Next...), m.trustedPaths(row)
	balancer := m.balancerOfRow(row)
	follows := row.Roaming == placement.Follows && balancer.Address == ""
	for _, n := range takers {
		if vpn.IsStream(row.Endpoint) || follows || slices.Contains(open, n) || (balancer.Checked && m.BalancerOf(n) == balancer) {
			gateways = append(gateways, n)
		}
	}
	return gateways
}
