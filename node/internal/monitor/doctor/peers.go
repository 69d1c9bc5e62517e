package doctor

import (
	"cmp"
	"fmt"
	"net"
	"net/netip"
	"slices"
	"strings"
	"time"

	"gatemesh/cluster"
	"gatemesh/cluster/model"
	"gatemesh/internal/gateway"
	"gatemesh/mesh"
	"gatemesh/node/api"
	"gatemesh/node/internal/membership"
	"gatemesh/node/internal/membership/datadir"
	"gatemesh/node/internal/membership/replication"
	"gatemesh/node/internal/monitor/redundancy"
	"gatemesh/node/internal/problem"
	"gatemesh/vpn"
)

const (
	clockWarn     = time.Second
	clockFail     = time.Minute
	refusalListed = 10 * time.Minute // older refusals are not reported
)

// checkRefusals reports the mesh connections that either side has recently refused.
func (d *Doctor) checkRefusals() (all []api.Check) {
	for _, refusal := range d.mesh.Refusals() {
		if time.Since(refusal.At) > refusalListed || d.cfg.Store.Departed(refusal.ID) {
			continue
		}
		if d.cfg.Membership.AwaitsApproval(refusal.ID) {
			continue
		}
		who := "the gateway at"
		if refusal.ByUs {
			who = "the connection from"
		}
		all = append(all, problem.MeshRefused.New(fmt.Sprintf("%s %s: %s", who, refusal.Addr, refusal.Reason),
			d.refusalHint(refusal)))
	}
	return all
}

// stopsWithin is the time in which a former member stops if it believes a refusal.
const stopsWithin = 10 * time.Second

// keepsDialing reports whether a former member still runs, although this gateway has refused it.
func keepsDialing(r mesh.Refusal, now time.Time) bool {
	return r.ByUs && r.Departed() && r.At.Sub(r.Since) >= stopsWithin && now.Sub(r.At) <= mesh.MaxRefusalGap
}

// checkFormerGateways reports the former members that still run. Such a gateway knows no present member, and so cannot
// verify a refusal. The subject of a problem is that gateway's ID.
func (d *Doctor) checkFormerGateways() (all []api.Check) {
	for _, r := range d.mesh.Refusals() {
		if !keepsDialing(r, time.Now()) {
			continue
		}
		id := r.ID.String()
		host := r.Addr.Addr()
		fate := "is no longer a member"
		hint := fmt.Sprintf("stop the gateway at %s; if that host is not yours, run `gatemesh gateway evict %s`", host, id)
		if _, evicted := d.cfg.Store.Evicted(r.ID); evicted {
			fate = "was evicted"
			hint = fmt.Sprintf("stop the gateway at %s; if you cannot, renew the devices' files, which "+
				"`gatemesh gateway evicted` lists, and block that address", host)
		}
		name := cmp.Or(d.cfg.Store.GatewayNames()[r.ID], id)
		text := fmt.Sprintf("%s %s, but still runs at %s, and can serve devices under its old rules", name, fate, host)
		all = append(all, problem.FormerGatewayRuns.About(id, text, hint))
	}
	return all
}

// refusalHint returns the command that ends a refusal. Anybody can cause a refusal, so the hint says what to check
// first.
func (d *Doctor) refusalHint(r mesh.Refusal) string {
	_, member := d.cfg.Store.Admitted(r.ID)
	restored := d.cfg.Membership.Phase() == datadir.Restored
	cutOff := len(d.cfg.Store.Admissions()) > 1 && len(d.cfg.Peers.View().Linked()) == 0
	pending := slices.ContainsFunc(d.cfg.Membership.Pending(), func(a cluster.Admission) bool {
		return gateway.IDOf(a.Key) == r.ID
	})
	switch {
	case strings.Contains(r.Reason, "version"):
		return "update the older of the two gateways"
	case r.ByUs && r.Suspended():
		return "that gateway is suspended, because it was admitted by a gateway that is no longer a member; if it is yours: `gatemesh gateway admit " + r.ID.String() + "`"
	case r.ByUs && r.Unknown() && pending:
		return fmt.Sprintf("that gateway was admitted under keys that have been replaced, and may be a thief's; only if you have "+
			"set up the gateway with this ID yourself, run `gatemesh gateway admit %s` here", r.ID)
	case r.ByUs && r.Unknown():
		return fmt.Sprintf("this gateway may have missed that gateway's admission; only if that gateway is yours, and "+
			"`gatemesh gateway list -v` [at another member] shows this ID, run `gatemesh gateway admit %s` here", r.ID)
	case !r.ByUs && !restored && (r.Suspended() || (r.Unknown() && member)):
		return fmt.Sprintf("if that gateway is yours and goes on refusing, run `gatemesh gateway admit %s` [at that gateway]",
			d.cfg.Self)
	case !r.ByUs && restored && r.Unknown() && member:
		return d.cfg.Membership.RestoredHint()
	case !r.ByUs && cutOff && (r.Unknown() || r.Suspended() || r.Departed()):
		return "if that gateway is a member of this cluster and goes on refusing, " + membership.JoinAgainHint
	}
	return "run `gatemesh gateway list` [at that gateway] to see which cluster it is in"
}

// exclusionHint returns the advice for this gateway if it is silenced.
func (d *Doctor) exclusionHint() string {
	if d.cfg.Membership.Phase() == datadir.Restored {
		return d.cfg.Membership.RestoredHint()
	}
	return "run `gatemesh gateway list` [at another gateway] to see why"
}

// checkRelays reports the gateways that are reachable only through a relay.
func (d *Doctor) checkRelays() []api.Check {
	name := func(id gateway.ID) string {
		if g, err := d.cfg.Store.Gateway(id); err == nil {
			return g.Name
		}
		return id.String()
	}
	var relayed []string
	for m := range d.cfg.Peers.View().All() {
		if !m.Relay.IsZero() && !d.cfg.Sessions.BothDialOut(m.ID) {
			relayed = append(relayed, fmt.Sprintf("%s at %s (relayed by %s)", name(m.ID), m.Addr, name(m.Relay)))
		}
	}
	if len(relayed) == 0 {
		return nil
	}
	return []api.Check{problem.GatewayRelayed.New("no direct connection to "+api.NameFew(relayed),
		"the two gateways stay connected only while a relay is running; open that TCP and UDP port between the two gateways, or behind a NAT forward it and start with --mesh-public"+d.privateMeshHint())}
}

// privateMeshHint continues a hint to open the mesh port, if that port is at a public address.
func (d *Doctor) privateMeshHint() string {
	own := d.mesh.Addr()
	if model.IsPrivate(own.Addr()) {
		return ""
	}
	return fmt.Sprintf("; if the gateways share a private network, start each with --mesh PRIVATE-ADDRESS:%d, and with --public for its devices",
		own.Port())
}

func otherGateways(n int) string {
	if n == 1 {
		return "the other gateway"
	}
	return fmt.Sprintf("%d other gateways", n)
}

// checkClocks compares this gateway's clock with those of the others.
func (d *Doctor) checkClocks() []api.Check {
	c := problem.Passed("clock", "not checked: there is no other gateway to compare it with")
	var worst time.Duration
	var ahead, behind []string
	compared := 0
	for m := range d.cfg.Peers.View().All() {
		offset, known := m.ClockOffset()
		if !known {
			continue
		}
		compared++
		if offset > clockWarn {
			ahead = append(ahead, m.Name)
		} else if offset < -clockWarn {
			behind = append(behind, m.Name)
		}
		if offset.Abs() > worst.Abs() {
			worst = offset
		}
	}
	if compared == 0 {
		return []api.Check{c}
	}
	c.Text = fmt.Sprintf("within %d ms of %s", worst.Abs().Milliseconds()+1, otherGateways(compared))
	if len(ahead)+len(behind) == 0 {
		return []api.Check{c}
	}
	kind := problem.ClockDiffers
	if worst.Abs() > clockFail {
		kind = problem.ClockWrong
	}
	text := []string{}
	if len(ahead) > 0 {
		text = append(text, "ahead of this one: "+api.NameFew(ahead))
	}
	if len(behind) > 0 {
		text = append(text, "behind: "+api.NameFew(behind))
	}
	return []api.Check{kind.New(fmt.Sprintf("clocks differ by up to %s; %s",
		worst.Abs().Round(time.Millisecond), strings.Join(text, "; ")),
		"have chrony, ntpd or systemd-timesyncd set the clock of each gateway")}
}

// correctionShown is for how long a corrected date is a problem. No gateway can tell when the last device has
// restarted.
const correctionShown = 7 * 24 * time.Hour

// checkCorrection reports that this gateway has sent initiations with timestamps in the future.
func (d *Doctor) checkCorrection() []api.Check {
	c := d.cfg.Store.LastCorrection()
	now := d.cfg.Store.Now()
	return problem.ClockWasAhead.If(now.Before(c.From) && now.Sub(c.To) < correctionShown,
		"restart the tunnels of the devices that were connected then; this warning ends after a week",
		"until %s this gateway dated handshakes as late as %s; a device that accepted one may ignore the gateways' handshakes, "+
			"and then reconnects only by its own", c.To.UTC().Format(time.RFC3339), c.From.UTC().Format(time.RFC3339))
}

// checkVersions reports the gateways that an update has not reached.
func (d *Doctor) checkVersions() []api.Check {
	without := func(format int) (names []string) {
		for _, a := range d.cfg.Store.WithoutFormat(format) {
			names = append(names, a.Name)
		}
		return names
	}

	required := d.cfg.Store.RequiredFormat()
	if refused := without(required); len(refused) > 0 {
		return problem.Versions.If(true, "update these gateways, or remove them",
			"these gateways are refused, because the cluster requires data format %d: %s", required, api.NameFew(refused))
	}

	if older := without(cluster.Format); len(older) > 0 {
		return problem.Versions.If(true, "update these gateways when convenient",
			"data format %d is not used yet, because these gateways do not support it: %s",
			cluster.Format, api.NameFew(older))
	}

	return []api.Check{problem.Passed("versions", "all gateways understand data format %d", cluster.Format)}
}

// checkReplicas reports gateways whose data lags or differs. A gateway that is not connected always lags, and is a
// problem already. It is reported only if it lacks a revocation.
func (d *Doctor) checkReplicas() (all []api.Check) {
	names := d.cfg.Store.GatewayNames()
	linked := map[gateway.ID]bool{}
	for _, m := range d.cfg.Peers.View().Linked() {
		linked[m.ID] = true
	}
	const hint = "see `gatemesh cluster sync`"
	var lacking []string
	for _, f := range d.parts.Replication.Findings() {
		switch text := fmt.Sprintf("%s: %s (%s)", names[f.Peer], f.Text, f.Kind); {
		case f.Kind == replication.Repaired:
			all = append(all, problem.ReplicationRepaired.New(names[f.Peer]+": "+f.Text,
				"if this happens again, check the disks of both gateways and the network between them"))
		case linked[f.Peer]:
			all = append(all, problem.Replication.New(text, hint))
		case f.Kind == replication.Revocation:
			lacking = append(lacking, names[f.Peer])
		}
	}
	slices.Sort(lacking)
	all = append(all, problem.RevocationPending.If(len(lacking) > 0,
		"`gatemesh cluster sync` lists the revocations; if the network is split, repeat them on the other side",
		"a revocation has not reached %s; a gateway that runs without a connection still allows the revoked access",
		api.NameFew(lacking))...)
	if len(all) == 0 {
		all = append(all, problem.Passed("replication", "no connected gateway lags or differs"))
	}
	return all
}

// checkDuplicates reports the other clusters with this cluster's key that the gateway has noticed by itself.
func (d *Doctor) checkDuplicates() []api.Check {
	var found []string
	for _, c := range d.cfg.Membership.Duplicates() {
		age := "younger"
		if c.Older {
			age = "older"
		}
		found = append(found, fmt.Sprintf("%s (cluster %s, %s)", c.Gateway, c.Cluster, age))
	}
	return duplicateCluster(found)
}

func duplicateCluster(found []string) []api.Check {
	return problem.DuplicateCluster.If(len(found) > 0,
		"to merge the clusters, reset the gateways of one cluster and start them with --join",
		"another cluster on this LAN has the same key: %s", api.NameFew(found))
}

// checkBalancer describes the load balancer in front of this gateway, if there is one.
func (d *Doctor) checkBalancer() []api.Check {
	b := d.cfg.Sessions.BalancerOf(d.cfg.Self)
	if b.Address == "" {
		return d.checkSharedAddress()
	}
	c := problem.Passed("balancer", "gateways share %s; the setting %s says that a load balancer there checks /readyz",
		b.Address, model.SettingLoadBalancer)
	if b.Announced.IsValid() {
		c.Text = fmt.Sprintf("gateways share %s; the setting %s says that their hosts announce it to routers",
			b.Address, model.SettingLoadBalancer)
	} else if !b.Checked {
		c = problem.BalancerUnchecked.New(
			fmt.Sprintf("the load balancer at %s has no health check, so it keeps sending to a failed gateway", b.Address),
			redundancy.HealthCheckHint)
	}
	return []api.Check{c}
}

// checkFlows reports a load balancer that forgets the flows of this gateway's devices, whether or not the cluster knows
// of it.
func (d *Doctor) checkFlows() []api.Check {
	n, sources := d.cfg.Alarms.ForgottenFlows()
	var names []string
	for _, a := range sources {
		names = append(names, a.String())
	}
	return problem.BalancerFlows.If(n > 0,
		"have it keep UDP flows for longer than the keepalive of 25 s (Traefik: udp.timeout, 3 s by default)",
		"the load balancer or NAT at %s forgets idle flows, so nothing reaches %s between keepalives",
		api.NameFew(names), api.CountDevices(n))
}

// checkSharedAddress warns if live gateways are configured with the same public address and no setting explains why.
func (d *Doctor) checkSharedAddress() []api.Check {
	setting := d.cfg.Store.AdminSetting(model.SettingLoadBalancer)
	if setting != "" || !d.cfg.Membership.PublicIsGiven() {
		return nil
	}
	gateways := d.cfg.Store.CurrentGateways()
	names := d.cfg.Store.DNS(nil)
	public := d.cfg.Membership.Self().Public
	host, _, _ := net.SplitHostPort(public)
	ip, _ := netip.ParseAddr(host) // zero for a host name
	shares := func(g model.Gateway) bool {
		return g.Node != d.cfg.Self && g.Public == public && d.cfg.Peers.Of(g.Node).Alive()
	}
	holds := func(g model.Gateway) bool { return slices.Contains(g.Virtual, ip) }
	isPublicName := strings.EqualFold(strings.TrimSuffix(host, "."), names.PublicName)
	return problem.BalancerUnchecked.If(!isPublicName && slices.ContainsFunc(gateways, shares) &&
		!slices.ContainsFunc(gateways, holds),
		"run `gatemesh cluster set load-balancer VALUE`: health-checked (a balancer or keepalived that checks /readyz), announced (by BGP or OSPF),"+
			" unchecked (a balancer without a health check) or absent (no balancer)",
		"gateways share %s, but no setting says whether that address is a load balancer", public)
}

// checkProxies warns of gateways to which this gateway cannot proxy packets. A gateway that has just come up has had no
// time to answer a probe.
func (d *Doctor) checkProxies() []api.Check {
	gateways := d.cfg.Store.Gateways()
	var names []string
	for _, g := range gateways {
		p := d.cfg.Peers.Of(g.Node)
		if p.Report.Serving && g.HasGatewayKey() && time.Since(p.Since) >= vpn.ProbeTimeout &&
			(!p.CanProxy(time.Now()) || p.Port.Blocked) && !d.needsNoProxy(g.Node) {
			names = append(names, g.Name)
		}
	}
	if len(names) == 0 {
		return nil
	}
	return []api.Check{problem.ProxyBlocked.New(fmt.Sprintf("no answer from the WireGuard port of %s: this gateway forwards a device's traffic there only if the device has backup gateways", strings.Join(names, ", ")),
		"allow UDP between the gateways' mesh addresses on their --listen ports")}
}

// needsNoProxy reports whether an office's router lies between this gateway and another. Only their trunk must pass
// that router, and problem.TrunkFallback reports a trunk that does not.
func (d *Doctor) needsNoProxy(id gateway.ID) bool {
	return d.dialsOutTo(d.cfg.Self, id) || d.dialsOutTo(id, d.cfg.Self) || d.cfg.Sessions.BothDialOut(id)
}

// dialsOutTo reports whether only the first gateway can open a connection between the two.
func (d *Doctor) dialsOutTo(from, to gateway.ID) bool {
	return d.cfg.Sessions.OnInternet(to) && d.cfg.Sessions.DialsOut(from)
}

// checkSuspended warns of suspended gateways. They receive no revocations, and a group of them may keep serving
// devices.
func (d *Doctor) checkSuspended() []api.Check {
	all := slices.DeleteFunc(d.cfg.Store.Suspended(), func(a cluster.Admission) bool {
		return gateway.IDOf(a.Key) == d.cfg.Self // reported as problem.GatewayExcluded
	})
	if len(all) == 0 {
		return nil
	}
	var names []string
	for _, a := range all {
		names = append(names, cmp.Or(a.Name, gateway.IDOf(a.Key).String()))
	}
	return []api.Check{problem.GatewaysSuspended.New(
		"suspended gateways, which receive no changes: "+api.NameFew(names),
		"run `gatemesh gateway admit NAME` for each gateway that is yours, and `gatemesh gateway evict NAME` for the rest")}
}

// checkLinksInTrunks reports the gateways that are linked through their trunks.
func (d *Doctor) checkLinksInTrunks() []api.Check {
	var blocked []string
	for g := range d.cfg.Peers.View().All() {
		if g.InTrunk {
			blocked = append(blocked, fmt.Sprintf("%s at %s", g.Name, g.Addr))
		}
	}
	if len(blocked) == 0 {
		return nil
	}
	return []api.Check{problem.MeshInTrunk.New(
		"no direct connection to "+api.NameFew(blocked)+"; connected through the trunk, at the WireGuard port",
		"devices are served as usual; check the line between the gateways, and open that TCP and UDP port in both directions"+d.privateMeshHint())}
}
