package redundancy

import (
	"cmp"
	"iter"
	"log/slog"
	"maps"
	"slices"
	"sync/atomic"
	"time"

	"gatemesh/cluster/model"
	"gatemesh/cluster/placement"
	"gatemesh/internal/gateway"
	"gatemesh/node/api"
	"gatemesh/node/internal/clientkind"
	"gatemesh/node/internal/monitor/devices"
	"gatemesh/node/internal/session"
	"gatemesh/node/internal/session/core"
	"gatemesh/node/internal/vip"
	"gatemesh/vpn"
)

// Store is what an [Assessor] reads from the cluster's store.
type Store interface {
	Device(model.Key) (model.Device, error)
	DeviceFile(model.Key) model.DeviceFile
	Now() time.Time
}

// Sessions is the part of [session.Manager] that this package uses.
type Sessions interface {
	BalancerOf(id gateway.ID) core.Balancer
	EntryOf(row placement.Session) gateway.ID
	Forecasts(rows []placement.Session) iter.Seq2[placement.Session, session.Forecast]
	Gateways() []session.Gateway
	MayHaveLeft(row placement.Session) bool
	Outlook(row placement.Session) core.Outlook
	Outlooks(rows []placement.Session) iter.Seq2[placement.Session, core.Outlook]
	Prospects(row placement.Session) []core.Prospect
	RouteLives(row placement.Session) bool
	Table() *placement.Table
}

// Assessor makes the assessments. It is safe for concurrent use.
type Assessor struct {
	self     gateway.ID
	store    Store
	sessions Sessions
	stats    *devices.Collector
	exposure atomic.Pointer[cachedExposure] // nil: none yet
}

// NewAssessor returns the Assessor of gateway self.
func NewAssessor(self gateway.ID, store Store, sessions Sessions, stats *devices.Collector) *Assessor {
	return &Assessor{self: self, store: store, sessions: sessions, stats: stats}
}

// assessment describes, for the administrator, what happens to a device if one gateway fails. Assessments such as
// byProxy and byPath say how the device stays connected. The other assessments say why the device may be cut off.
type assessment struct{ outcome, reason, hint string }

const newFileHint = "give the device a file that lists backup gateways (`gatemesh device file NAME`), and allow UDP to those gateways;" +
	" if the device supports only one peer, set a virtual address (" + vip.SetCommand + ")"

const movingAddressHint = "give two gateways on one LAN a virtual address (" + vip.SetCommand +
	"), and use that address as the file's endpoint (`gatemesh device file NAME --endpoint HOST:PORT`)"

// HealthCheckHint is the advice for a load balancer without a health check.
const HealthCheckHint = "use a load balancer that checks /readyz, then run `gatemesh cluster set load-balancer health-checked`"

var (
	byProxy   = assessment{api.Survives, "the device keeps sending to the same gateway", ""}
	byVirtual = assessment{api.Survives, "another gateway takes the virtual address", ""}
	byRoaming = assessment{api.Survives, "the device has switched to another gateway before, from its present address", ""}
	byClient  = assessment{
		api.Survives, "the device uses the gatemesh client over TCP, and that client reconnects to another gateway", "",
	}
	byPath = assessment{
		api.Likely, "the device reaches a backup gateway, and its kind of client can switch gateways", "",
	}
	untried = assessment{
		api.Uncertain, "the device reaches no backup gateway; a device behind a NAT cannot fail over without one",
		newFileHint,
	}
	missedPath = assessment{
		api.Uncertain, "the device did not switch to a backup gateway, perhaps because of a stale NAT mapping",
		"check again in a minute",
	}
	noPath    = assessment{api.CutOff, "other gateways cannot reach the device, as is usual behind a NAT", newFileHint}
	noGateway = assessment{
		api.CutOff, "no other gateway takes devices", "start another gateway, or see `gatemesh gateway list`",
	}
	noRoaming = assessment{api.CutOff, "the device's client sends only to the endpoint in its file", movingAddressHint}

	// These assessments follow from the kind of client.
	pinnedByFile = assessment{
		api.CutOff, "the Android app sends only to the endpoint in its file",
		"give the device a file that lists backup gateways instead of an endpoint (`gatemesh device rekey NAME --qr`); or " + movingAddressHint,
	}
	pinnedByChange = assessment{
		api.Uncertain, "after a change of network, the iOS app sends only to the gateway that it used at that moment",
		movingAddressHint + "; if the device is an Android phone, `gatemesh device file NAME --for android` is enough",
	}
	unverified = assessment{
		api.Uncertain, "the device reaches a backup gateway, but its kind of client is not known to switch gateways",
		movingAddressHint,
	}

	byBalancer = assessment{
		api.Survives, "the load balancer moves the device when the gateway fails the health check", "",
	}
	byRouters = assessment{
		api.Survives, "the routers move the device when the gateway's host withdraws the address", "",
	}
	noHealthCheck = assessment{
		api.CutOff, "a load balancer without a health check keeps sending to a gateway whose host is down",
		HealthCheckHint,
	}
	noBackend = assessment{
		api.CutOff, "no other gateway behind the load balancer takes devices",
		"start another gateway, or see `gatemesh gateway list`",
	}

	// These assessments explain why a drain could not move a device. For notNamed and behindNAT, see allowsDirect in
	// package core.
	notMoved = assessment{
		api.CutOff, "the load balancer has not moved the device to another gateway",
		"take this gateway out of the load balancer, or have the balancer check /readyz and move existing flows",
	}
	noAnswer = assessment{
		api.Uncertain, "the device has not answered another gateway",
		"the device may be offline; the move is retried until the session's keys expire",
	}
	notNamed = assessment{
		api.Uncertain,
		"the device's file names no other gateway; the device is asked to switch only when this gateway stops",
		"give the device a file that lists backup gateways (`gatemesh device file NAME`); if every device can reach every gateway," +
			" run `gatemesh cluster set steering-addresses any`",
	}
	behindNAT = assessment{
		api.Uncertain,
		"the other gateways are behind a NAT or have private addresses; a device that switched to one could lose its connection when it changes networks",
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

	kind    clientkind.Kind // that the device's file was written for
	backups bool            // that file has backup peers
	blocks  bool            // see BlocksOutside

	balancer core.Balancer // the load balancer that the device sends to
	backend  bool          // another gateway behind that balancer accepts devices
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
	case f.balancer.Announced.IsValid():
		return byRouters
	case f.balancer.Checked:
		return byBalancer
	case f.balancer.Address != "":
		return noHealthCheck
	case f.kind.Roaming == clientkind.PinsEndpoint && (!f.backups || f.roaming == placement.Fixed):
		return pinnedByFile
	case f.kind.KeepsEndpoint(f.backups):
		return noRoaming
	case f.kind.Roaming == clientkind.PinsEachChange: // that the device has switched before proves nothing
		return pinnedByChange
	case f.roaming == placement.Fixed:
		return noRoaming
	case f.roaming == placement.Missed:
		return missedPath
	case f.roaming == placement.Follows:
		return byRoaming
	case f.blocks && !f.path:
		return onePeer
	case f.path && f.kind.Roaming == clientkind.Unverified:
		return unverified
	case f.path:
		return byPath
	case f.roaming == placement.Filtered:
		return noPath
	}
	return untried
}

// failoverOptionsOf returns the options that the row's device has after a failure. It reads only replicated state, so
// all gateways get the same result.
func (a *Assessor) failoverOptionsOf(row placement.Session, outlook core.Outlook, o outage) failoverOptions {
	survives := func(id gateway.ID) bool { return o.spares(outlook.Entry, id) }
	file := a.store.DeviceFile(row.Device)
	f := failoverOptions{
		kind: clientkind.Of(file.Kind), backups: len(file.Backups) > 0, blocks: BlocksOutside(file),
		gateway: !row.Proxy.IsZero() && survives(row.Gateway),
		virtual: slices.ContainsFunc(outlook.Virtual.Next, survives),
		tcp:     vpn.IsStream(row.Endpoint), roaming: row.Roaming, balancer: outlook.Balancer,
	}
	for _, id := range o.takers {
		if survives(id) {
			f.gateway = true
			f.path = f.path || (slices.Contains(outlook.Trusted, id) && keepsMapping(&file, id))
			f.backend = f.backend || a.sessions.BalancerOf(id) == f.balancer
		}
	}
	return f
}

// keepsMapping reports whether a device with a file may go on sending to a gateway. A mapping outlasts its backup peer
// when the device loads a file without that peer.
func keepsMapping(f *model.DeviceFile, id gateway.ID) bool {
	if f.Client != nil { // our client learns of gateways by itself
		return true
	}
	if f.Gateway == id || f.Names(id) {
		return true
	}
	return f.Earlier != nil && keepsMapping(f.Earlier, id)
}

// UsesOlderFile reports whether a device seems not to have loaded its renewed configuration file f: it is active, but
// lacks a NAT mapping for a live backup gateway in f. A firewall that blocks the backup peer has the same effect.
func (a *Assessor) UsesOlderFile(k model.Key, f *model.DeviceFile, stats devices.Stats) bool {
	if !f.Renewed || f.Client != nil {
		return false
	}
	silent, known := stats.Silent(k)
	row, served := a.sessions.Table().Serving(k)
	if !known || silent || !served || a.store.Now().Sub(row.Since) < pathsWithin {
		return false
	}
	open := a.sessions.Outlook(row).Mappings
	return slices.ContainsFunc(f.Backups, func(b model.BackupGateway) bool {
		return a.stats.Lives(b.Node) && !slices.Contains(open, b.Node)
	})
}

// Reaches describes how each device is connected and how failures would affect it. It omits the devices that have no
// serving gateway. The name function maps a gateway's ID to its name.
func (a *Assessor) Reaches(
	keys []model.Key, stats devices.Stats, name func(gateway.ID) string,
) map[model.Key]*api.Reach {
	var rows []placement.Session
	for _, k := range keys {
		if row, served := a.sessions.Table().Serving(k); served {
			rows = append(rows, row)
		}
	}
	if len(rows) == 0 {
		return nil
	}
	o := a.gatewayOutage()
	all := make(map[model.Key]*api.Reach, len(rows))
	for row, forecast := range a.sessions.Forecasts(rows) {
		all[row.Device] = a.reach(row, forecast, o, stats, name)
	}
	return all
}

// reach returns the result of Reaches for the row's device.
func (a *Assessor) reach(
	row placement.Session, forecast session.Forecast, o outage, stats devices.Stats, name func(gateway.ID) string,
) *api.Reach {
	outlook := forecast.Outlook
	p, risk := a.riskOf(row, outlook, o)
	r := &api.Reach{
		Balancer:    outlook.Balancer.Address,
		NATMappings: []string{},
		Dependent:   risk.applies(row.Device, stats),
	}
	open := outlook.Mappings
	for _, n := range open {
		r.NATMappings = append(r.NATMappings, name(n))
	}
	slices.Sort(r.NATMappings)
	if outlook.Virtual.Addr.IsValid() {
		r.Virtual = row.Local.String()
	}
	failure := func(dead, next gateway.ID, p assessment) api.Failure {
		if next.IsZero() {
			p = noGateway
		}
		f := api.Failure{
			Gateway: name(dead), Down: !a.stats.Lives(dead), Outcome: p.outcome, Reason: p.reason, Hint: p.hint,
		}
		if p.outcome != api.CutOff {
			f.Successor = name(next)
		}
		return f
	}
	successor := firstProspect(forecast.Prospects, row.Gateway)
	if row.Proxy.IsZero() {
		r.Failures = []api.Failure{failure(row.Gateway, successor, p)}
		return r
	}
	withoutProxy := row.Gateway
	if p == byPath && !slices.Contains(open, row.Gateway) { // the device will move to a gateway with a mapping
		direct := row
		direct.Proxy = gateway.ID{}
		withoutProxy = firstProspect(a.sessions.Prospects(direct), row.Gateway, row.Proxy)
	}
	r.Proxy = name(row.Proxy)
	r.Failures = []api.Failure{failure(row.Gateway, successor, byProxy), failure(row.Proxy, withoutProxy, p)}
	if r.Failures[1].Down { // with the proxy down, the serving gateway's failure changes nothing
		r.Failures = r.Failures[1:]
	}
	return r
}

// firstProspect returns the first gateway of the prospects, other than the given gateways. It returns zero if there is
// none.
func firstProspect(prospects []core.Prospect, but ...gateway.ID) gateway.ID {
	for _, p := range prospects {
		if !slices.Contains(but, p.ID) {
			return p.ID
		}
	}
	return gateway.ID{}
}

// LeftBehind groups the given devices by the reason why a drain has not moved them.
func (a *Assessor) LeftBehind(devices []model.Key) (all []api.LeftBehind) {
	names := map[assessment][]string{}
	o := a.gatewayOutage()
	for _, k := range devices {
		row, _ := a.sessions.Table().Latest(k)
		outlook := a.sessions.Outlook(row)
		candidates := a.sessions.Prospects(row)
		balanced := outlook.Balancer.Address != ""
		f := a.failoverOptionsOf(row, outlook, o)
		p := f.assessment()
		mustFollow := !f.virtual && !balanced && outlook.Entry == a.self // otherwise the device can keep its endpoint
		direct := func(p core.Prospect) bool { return p.Direct }
		works := func(p core.Prospect) bool { return p.AddressWorks }
		if row.Proxy == a.self && balanced {
			p = notMoved
		} else if p.outcome != api.CutOff && mustFollow && len(candidates) > 0 &&
			!slices.ContainsFunc(candidates, direct) {
			p = behindNAT
			if slices.ContainsFunc(candidates, works) {
				p = notNamed
			}
		} else if (p.outcome != api.CutOff && p != missedPath && p != pinnedByChange) ||
			(p == noGateway && len(candidates) > 0) {
			// If there is a candidate, noGateway only means that the sole successor is still trying.
			p = noAnswer
		}
		d, _ := a.store.Device(k) // the device may just have been removed
		names[p] = append(names[p], cmp.Or(d.Name, model.KeyString(k)))
	}
	byReason := func(p, q assessment) int { return cmp.Compare(p.reason, q.reason) }
	for _, p := range slices.SortedFunc(maps.Keys(names), byReason) {
		slices.Sort(names[p])
		all = append(all, api.LeftBehind{Devices: names[p], Reason: p.reason, Hint: p.hint})
	}
	return all
}

// LogLeftBehind logs devices that are cut off because this gateway stops.
func (a *Assessor) LogLeftBehind(log *slog.Logger, devices []model.Key) {
	const maxNames = 20
	for _, l := range a.LeftBehind(devices) {
		log.Warn("devices left behind",
			"count", len(l.Devices), "devices", l.Devices[:min(len(l.Devices), maxNames)], "reason", l.Reason)
	}
}
