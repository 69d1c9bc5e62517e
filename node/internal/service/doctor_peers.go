package service

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"slices"
	"strings"
	"time"

	"gatemesh/cluster"
	"gatemesh/internal/gateway"
	"gatemesh/internal/loop"
	"gatemesh/mesh"
	"gatemesh/mesh/discovery"
	"gatemesh/node/api"
	"gatemesh/node/internal/session"
)

// kindReach is the mesh call that makes a peer connect to the mesh address in the request and probe the caller's public address.
// The reply is the connection error, or empty on success.
const kindReach mesh.Method[netip.AddrPort, []byte] = "reach"

// probes is the number of datagrams that a peer sends to the public address. They are deliberately malformed, so that their arrival
// shows in the engine's counter of malformed datagrams.
const probes = 3

const (
	reachTimeout  = 2 * time.Second // timeout for one connection attempt
	reachWait     = 3 * time.Second // time to wait for the answers of all peers
	maxReachAsked = 8               // maximum number of peers queried
	probeWait     = 2 * time.Second // time to wait for probes to arrive
	probePoll     = 50 * time.Millisecond
	clockWarn     = time.Second
	clockFail     = time.Minute
	lanScan       = 1500 * time.Millisecond
	refusalListed = 10 * time.Minute // older refusals are not reported
)

// checkGateways reports disconnected members, and mesh connections refused by either side. The seen argument lists the gateways
// discovered on the LAN.
func (s *Service) checkGateways(r *Running, seen []discovery.Gateway) (all []api.Check) {
	admitted, err := s.store.Admissions()
	if err != nil {
		return []api.Check{{Name: "gateways", Result: api.Fail, Text: err.Error()}}
	}
	var missing, heard []string
	for _, a := range admitted {
		if id := gateway.IDOf(a.Key); id != s.self && !s.peers.Of(id).Alive() {
			missing = append(missing, a.Name)
			if i := slices.IndexFunc(seen, func(g discovery.Gateway) bool { return g.ID == gateway.IDOf(a.Key) }); i >= 0 {
				heard = append(heard, fmt.Sprintf("%s at %s", a.Name, seen[i].Addr))
			}
		}
	}
	c := api.Check{Name: "gateways", Result: api.OK, Text: fmt.Sprintf("all %d are connected", len(admitted))}
	if len(admitted) < 2 {
		c.Text = "this is the only gateway"
	}
	if len(missing) > 0 {
		c.Result, c.Text = api.Warn, fmt.Sprintf("%d of %d are not connected: %s", len(missing), len(admitted), api.NameFew(missing))
		c.Hint = "start them; if they are running, check the network, or restart this gateway with --join and their new address; " +
			"to remove a dead gateway: `gatemesh gateway remove NAME`"
	}
	if len(heard) > 0 {
		c.Hint = "running and discovered on the LAN: " + api.NameFew(heard) + "; open that port, TCP and UDP, in the firewalls between the gateways"
	}
	all = append(all, c)
	for _, refusal := range r.Mesh.Refusals() {
		if time.Since(refusal.At) > refusalListed || s.departed(refusal.ID) {
			continue
		}
		who := "the gateway at"
		hint := "run `gatemesh gateway list` on that gateway to see which cluster it is in"
		if refusal.ByUs {
			who = "the connection from"
		}
		if refusal.ByUs && strings.Contains(refusal.Reason, "suspended") {
			hint = "that gateway is suspended, because it was admitted by a gateway that is no longer a member; if it is yours: `gatemesh gateway admit " + refusal.ID.String() + "`"
		}
		if strings.Contains(refusal.Reason, "version") {
			hint = "update the older of the two gateways"
		}
		all = append(all, api.Check{
			Name: "refused", Result: api.Warn, Text: fmt.Sprintf("%s %s: %s", who, refusal.Addr, refusal.Reason), Hint: hint,
		})
	}
	return all
}

// checkRelays reports the gateways that are reachable only through a relay.
func (s *Service) checkRelays(r *Running) []api.Check {
	name := func(id gateway.ID) string {
		if g, err := s.store.Gateway(id); err == nil {
			return g.Name
		}
		return id.String()
	}
	var relayed []string
	for m := range s.peers.View().All() {
		if m.Relay != (gateway.ID{}) {
			relayed = append(relayed, fmt.Sprintf("%s at %s (relayed by %s)", name(m.ID), m.Addr, name(m.Relay)))
		}
	}
	if len(relayed) == 0 {
		return nil
	}
	return []api.Check{{
		Name: "relay", Result: api.Warn, Text: "no direct connection to " + api.NameFew(relayed),
		Hint: "the two gateways stay connected only while a relay is running; open that TCP and UDP port between the two gateways, or behind a NAT forward it and set --mesh-public",
	}}
}

// departed reports whether a gateway is known to have left the cluster. Problems with such a gateway are not reported.
func (s *Service) departed(id gateway.ID) bool {
	gone, err := s.store.Departed(id)
	return gone && err == nil
}

// checkReach asks the peers whether they can connect to this gateway.
func (s *Service) checkReach(ctx context.Context, r *Running) []api.Check {
	arrived := s.countProbes(ctx, r)
	c := api.Check{Name: "reachable", Result: api.OK}
	ctx, cancel := context.WithTimeout(ctx, reachWait)
	defer cancel()
	asked := 0
	var failed []string
	for m := range s.peers.View().All() {
		if !m.Linked() || m.Relay != (gateway.ID{}) || asked == maxReachAsked { // checkRelays reports relayed peers
			continue
		}
		answer, err := kindReach.Call(ctx, r.Mesh, m.ID, r.Mesh.Addr())
		switch {
		case err != nil: // the link broke
		case len(answer) > 0:
			failed = append(failed, fmt.Sprintf("%s (%.80q)", m.Name, answer))
			fallthrough
		default:
			asked++
		}
	}
	switch {
	case asked == 0:
		c.Text = "there is no other gateway to ask"
	case r.Mesh.Addr().Addr().IsLoopback(): // a peer would connect to its own host
		c.Result, c.Text = api.Warn, fmt.Sprintf("gateways on other machines cannot reach %s", r.Mesh.Addr())
		c.Hint = fmt.Sprintf("unless all gateways run on this machine, bring its network up and start with --mesh :%d", r.Mesh.Addr().Port())
	case len(failed) == 0:
		c.Text = fmt.Sprintf("%s can connect to %s", otherGateways(asked), r.Mesh.Addr())
	default:
		c.Result, c.Text = api.Warn, fmt.Sprintf("%s is unreachable from %s", r.Mesh.Addr(), api.NameFew(failed))
		c.Hint = fmt.Sprintf("open TCP and UDP port %d in the firewalls between the gateways; behind a NAT, forward it and give --mesh-public",
			r.Mesh.Addr().Port())
		if len(failed) == asked {
			c.Result = api.Fail
		}
	}
	return []api.Check{c, s.checkPublic(ctx, asked, arrived)}
}

// checkPublic reports whether the probes of the queried peers arrived at the WireGuard port. The asked argument is the number of
// those peers. The arrived argument is the function that countProbes returned.
func (s *Service) checkPublic(ctx context.Context, asked int, arrived func() uint64) api.Check {
	public := s.membership.Self().Public
	c := api.Check{Name: "public", Result: api.OK, Text: "there is no other gateway to probe " + public}
	if at, err := netip.ParseAddrPort(public); err == nil && at.Addr().IsLoopback() {
		c.Result, c.Text = api.Warn, "devices on other machines cannot reach "+public
		c.Hint = "set a reachable address with `gatemesh gateway set NAME --public HOST:PORT`"
		return c
	}
	if asked == 0 || s.cfg.NoUDP {
		return c
	}
	came := func() int {
		return int(min(arrived(), uint64(asked*probes))) / probes
	}
	for end := time.Now().Add(probeWait); came() < asked && time.Now().Before(end) && loop.Sleep(ctx, probePoll) == nil; {
	}
	reached := came()
	c.Text = fmt.Sprintf("%s (UDP, devices) is reached by %d of %d gateways asked", public, reached, asked)
	if reached == 0 {
		c.Result = api.Warn
		c.Hint = "open that UDP port, or correct the public address with `gatemesh gateway set`; this check can also fail behind a NAT that forwards only traffic from outside"
	}
	return c
}

// probe sends datagrams to the public address of a gateway, which counts them.
func (s *Service) probe(ctx context.Context, public string) {
	if public == "" || s.cfg.NoUDP {
		return
	}
	var d net.Dialer
	c, err := d.DialContext(ctx, "udp", public)
	if err != nil {
		return
	}
	defer c.Close()
	for range probes {
		_, _ = c.Write([]byte{0}) // the requesting gateway reports lost probes
	}
}

// onReach tries to connect to the requesting peer's mesh port. It accepts only the peer's known addresses, so that a peer cannot
// use this gateway for port scans.
func (s *Service) onReach(ctx context.Context, from gateway.ID, at netip.AddrPort) ([]byte, error) {
	known := s.peers.Of(from).Addr == at
	g, err := s.store.Gateway(from)
	known = known || (err == nil && slices.Contains(g.Mesh, at))
	if !known || !at.IsValid() {
		return nil, errors.New("not an address of this gateway")
	}
	network := s.cfg.Network
	if network == nil {
		network = mesh.System
	}
	ctx, cancel := context.WithTimeout(ctx, reachTimeout)
	defer cancel()
	s.probe(ctx, g.Public)
	c, err := network.Dial(ctx, at)
	if err != nil {
		for errors.Unwrap(err) != nil { // "connection refused" is enough
			err = errors.Unwrap(err)
		}
		return []byte(err.Error()), nil
	}
	return nil, c.Close()
}

func otherGateways(n int) string {
	if n == 1 {
		return "the other gateway"
	}
	return fmt.Sprintf("%d other gateways", n)
}

// checkClocks compares this gateway's clock with those of the others.
func (s *Service) checkClocks(r *Running) api.Check {
	c := api.Check{Name: "clock", Result: api.OK, Text: "there is no other gateway to compare it with"}
	var worst time.Duration
	var ahead, behind []string
	compared := 0
	for m := range s.peers.View().All() {
		d, known := m.ClockOffset()
		if !known {
			continue
		}
		compared++
		if d > clockWarn {
			ahead = append(ahead, m.Name)
		} else if d < -clockWarn {
			behind = append(behind, m.Name)
		}
		if d.Abs() > worst.Abs() {
			worst = d
		}
	}
	if compared == 0 {
		return c
	}
	c.Text = fmt.Sprintf("within %d ms of %s", worst.Abs().Milliseconds()+1, otherGateways(compared))
	if len(ahead)+len(behind) == 0 {
		return c
	}
	c.Result, c.Hint = api.Warn, "have chrony, ntpd or systemd-timesyncd set the clock of each gateway"
	if worst.Abs() > clockFail {
		c.Result = api.Fail
	}
	text := []string{}
	if len(ahead) > 0 {
		text = append(text, "ahead of this one: "+api.NameFew(ahead))
	}
	if len(behind) > 0 {
		text = append(text, "behind: "+api.NameFew(behind))
	}
	c.Text = fmt.Sprintf("clocks differ by up to %s; %s", worst.Abs().Round(time.Millisecond), strings.Join(text, "; "))
	return c
}

func (s *Service) checkVersions() api.Check {
	older, err := s.store.WithoutFormat(cluster.Format)
	if err != nil {
		return api.Check{Name: "versions", Result: api.Fail, Text: err.Error()}
	}
	if len(older) == 0 {
		text := fmt.Sprintf("all gateways understand data format %d", cluster.Format)
		return api.Check{Name: "versions", Result: api.OK, Text: text}
	}
	names := make([]string, len(older))
	for i, a := range older {
		names[i] = a.Name
	}
	return api.Check{
		Name: "versions", Result: api.Warn,
		Text: fmt.Sprintf("data format %d is not used yet, because these gateways do not support it: %s", cluster.Format, api.NameFew(names)),
		Hint: "update these gateways when convenient",
	}
}

// checkReplicas lists the active replication alerts, except those about gateways with these IDs.
func (s *Service) checkReplicas(r *Running, except ...string) api.Check {
	return s.checkReplicationAlerts(r, func(a api.Alert) bool { return !slices.Contains(except, a.ID) })
}

// checkRevocations names the gateways that lack a revocation.
func (s *Service) checkRevocations(r *Running) api.Check {
	return s.checkReplicationAlerts(r, func(a api.Alert) bool { return a.Kind == api.AlertRevocation })
}

func (s *Service) checkReplicationAlerts(r *Running, counts func(api.Alert) bool) api.Check {
	names, err := s.store.GatewayNames()
	if err != nil {
		return api.Check{Name: "replication", Result: api.Fail, Text: err.Error()}
	}
	var text []string
	for _, a := range r.Replication.Alerts(names) {
		if a.Resolved == nil && counts(a) {
			text = append(text, fmt.Sprintf("%s: %s (%s)", a.Gateway, a.Text, a.Kind))
		}
	}
	if len(text) == 0 {
		return api.Check{Name: "replication", Result: api.OK, Text: "no alerts"}
	}
	return api.Check{Name: "replication", Result: api.Fail, Text: api.NameFew(text), Hint: "see `gatemesh sync status`"}
}

// checkLAN lists the gateways on the LAN and checks that this gateway's own announcements are received.
func (s *Service) checkLAN(ctx context.Context) (seen []discovery.Gateway, all []api.Check) {
	multicast := api.Check{Name: "multicast", Result: api.OK}
	if _, err := s.membership.ClusterKey(); err != nil {
		return nil, []api.Check{{Name: "multicast", Result: api.Fail, Text: err.Error()}}
	}
	where := "the LAN"
	switch lan := s.membership.LAN().(type) {
	case discovery.Empty:
		multicast.Text = "switched off; new gateways need --join"
		return nil, []api.Check{multicast}
	case discovery.MDNS:
		names, _ := lan.Interfaces() // if this fails, the scan below fails too and reports the reason
		where = api.NameFew(names) + " (see --mdns)"
	}
	seen, err := s.membership.ScanLAN(ctx, lanScan)
	if err != nil {
		multicast.Result, multicast.Text = api.Warn, "no multicast DNS: "+err.Error()
		multicast.Hint = "new gateways cannot find the cluster with --key alone; start them with --join"
		return nil, []api.Check{multicast}
	}
	own, others, foreign := false, map[gateway.ID]bool{}, map[netip.AddrPort]bool{}
	var duplicates []string
	for _, g := range seen {
		_, admitted, err := s.store.Admitted(g.ID)
		switch {
		case !g.Ours || s.departed(g.ID):
			foreign[g.Addr] = true
		case g.ID == s.self:
			own = true
		case err == nil && admitted:
			others[g.ID] = true // counted once, even if it is seen on several interfaces
		case err == nil && g.Member && !slices.Contains(duplicates, g.Addr.String()):
			duplicates = append(duplicates, g.Addr.String())
		}
	}
	multicast.Text = fmt.Sprintf("announced on %s; gateways seen from this cluster: %d, from other clusters: %d", where,
		len(others), len(foreign))
	if !own {
		multicast.Result, multicast.Text = api.Warn, "this gateway's own announcement is not received on "+where
		multicast.Hint = "UDP port 5353 may be closed here; start new gateways with --join"
	}
	all = []api.Check{multicast}
	if len(duplicates) > 0 {
		all = append(all, api.Check{
			Name: "cluster key", Result: api.Fail, Text: "another cluster on this LAN has the same key: " + api.NameFew(duplicates),
			Hint: "to merge the clusters, reset the gateways of one cluster and start them with --join",
		})
	}
	return seen, all
}

// kindMalformed asks a peer how many malformed datagrams its engine has counted.
const kindMalformed mesh.Method[struct{}, uint64] = "malformed"

// checkBalancer describes the load balancer in front of this gateway, if there is one.
func (s *Service) checkBalancer() []api.Check {
	b := s.sessions.BalancerOf(s.self)
	if b.Address == "" {
		return s.checkSharedAddress()
	}
	c := api.Check{
		Name: "balancer", Result: api.OK,
		Text: fmt.Sprintf("gateways share %s; the setting %s says that a load balancer there checks /readyz", b.Address, cluster.SettingLoadBalancer),
	}
	if !b.Checked {
		c.Result, c.Hint = api.Warn, session.HealthCheckHint
		c.Text = fmt.Sprintf("the load balancer at %s has no health check, so it keeps sending to a failed gateway", b.Address)
	}
	all := []api.Check{c}
	if n := s.sessions.ForgottenFlows(); n > 0 {
		all = append(all, api.Check{
			Name: "balancer flows", Result: api.Warn,
			Text: fmt.Sprintf("each keepalive of %s comes from a new source port: an idle device is unreachable between keepalives", countDevices(n)),
			Hint: "have the load balancer keep UDP flows for longer than the keepalive of 25 s (Traefik: udp.timeout)",
		})
	}
	return all
}

// checkSharedAddress warns if live gateways are configured with the same public address and no setting explains why.
func (s *Service) checkSharedAddress() []api.Check {
	setting, err := s.store.AdminSetting(cluster.SettingLoadBalancer)
	if err != nil || setting != "" || !s.membership.PublicIsGiven() {
		return nil
	}
	settings, err := s.fileSettings()
	if err != nil {
		return nil
	}
	own := settings.gateways.byNode(s.self)
	host, _, _ := net.SplitHostPort(own.Public)
	shares := func(g fileGateway) bool { return g.alive && g.Node != s.self && g.Public == own.Public }
	holds := func(g fileGateway) bool { return slices.Contains(g.Virtual, own.ip) }
	isPublicName := strings.EqualFold(strings.TrimSuffix(host, "."), settings.names.PublicName)
	if isPublicName || !slices.ContainsFunc(settings.gateways, shares) || slices.ContainsFunc(settings.gateways, holds) {
		return nil
	}
	return []api.Check{{
		Name: "balancer", Result: api.Warn,
		Text: fmt.Sprintf("gateways share %s, but no setting says whether that address is a load balancer", own.Public),
		Hint: "run `gatemesh cluster set load-balancer VALUE`: health-checked (a balancer that checks /readyz)," +
			" unchecked (a balancer without a health check) or absent (no balancer)",
	}}
}

// countProbes returns a function that counts the malformed datagrams received at this gateway's public address since countProbes
// was called. The count includes all gateways behind the same load balancer, because any of them may receive a probe.
func (s *Service) countProbes(ctx context.Context, r *Running) func() uint64 {
	before := s.malformedCounts(ctx, r)
	return func() (arrived uint64) {
		for id, count := range s.malformedCounts(ctx, r) {
			if had, ok := before[id]; ok && count > had {
				arrived += count - had
			}
		}
		return arrived
	}
}

// malformedCounts returns the number of malformed datagrams that each gateway has received. It covers this gateway, and the
// gateways behind the same load balancer that answer in time.
func (s *Service) malformedCounts(ctx context.Context, r *Running) map[gateway.ID]uint64 {
	counts := map[gateway.ID]uint64{s.self: r.Engine.Stats().Malformed}
	own := s.sessions.BalancerOf(s.self)
	ctx, cancel := context.WithTimeout(ctx, time.Second)
	defer cancel()
	for m := range s.peers.View().All() {
		if id := m.ID; own.Address != "" && m.Linked() && s.sessions.BalancerOf(id) == own {
			if n, err := kindMalformed.Call(ctx, r.Mesh, m.ID, struct{}{}); err == nil {
				counts[id] = n
			}
		}
	}
	return counts
}

func (s *Service) onMalformed(context.Context, gateway.ID, struct{}) (uint64, error) {
	return s.running.Load().Engine.Stats().Malformed, nil
}
