package doctor

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"net"
	"net/netip"
	"slices"
	"strings"
	"time"

	"gatemesh/internal/gateway"
	"gatemesh/internal/loop"
	"gatemesh/mesh"
	"gatemesh/mesh/discovery"
	"gatemesh/node/api"
	"gatemesh/node/internal/problem"
)

// kindReach is the mesh call that makes a peer connect to the mesh address in the request and probe the caller's public
// address. The reply is the connection error, or empty on success.
const kindReach mesh.Method[netip.AddrPort, []byte] = "reach"

// kindMalformed asks a peer how many malformed datagrams its engine has counted.
const kindMalformed mesh.Method[struct{}, uint64] = "malformed"

// probes is the number of datagrams that a peer sends to the public address. They are deliberately malformed, so that
// their arrival shows in the engine's counter of malformed datagrams.
const probes = 3

const (
	reachTimeout  = 2 * time.Second // timeout for one connection attempt
	reachWait     = 3 * time.Second // time to wait for the answers of all peers
	maxReachAsked = 8               // maximum number of peers queried
	probeWait     = 2 * time.Second // time to wait for probes to arrive
	probePoll     = 50 * time.Millisecond
	lanScan       = 1500 * time.Millisecond
)

// probeReach asks the peers whether they can connect to this gateway.
func (d *Doctor) probeReach(ctx context.Context) []api.Check {
	arrived := d.countProbes(ctx)
	c := problem.Passed("reachable", "not checked: there is no other gateway to ask")
	ctx, cancel := context.WithTimeout(ctx, reachWait)
	defer cancel()
	asked := 0
	var failed []string
	var peers []netip.AddrPort
	var tried, blocked []string // addresses of this gateway
	for m := range d.cfg.Peers.View().All() {
		if !m.IsDirect() || asked == maxReachAsked { // checkRelays and checkLinksInTrunks report the other links
			continue
		}
		if d.dialsOutTo(d.cfg.Self, m.ID) {
			c.Text = "not from the internet: this gateway has no public address, and has connected to " + m.Name
			continue
		}
		peers = append(peers, m.Addr)
		own := d.mesh.AddrFor(m.ID)
		answer, err := kindReach.Call(ctx, d.mesh, m.ID, own)
		switch {
		case err != nil: // the link broke
		case len(answer) > 0:
			failed = append(failed, fmt.Sprintf("%s (%.80q)", m.Name, answer))
			blocked = append(blocked, own.String())
			fallthrough
		default:
			tried = append(tried, own.String())
			asked++
		}
	}
	switch {
	case asked == 0:
	case hiddenOnLoopback(d.mesh.Addr(), peers):
		c = problem.MeshBlocked.New(fmt.Sprintf("gateways on other machines cannot reach %s", d.mesh.Addr()),
			fmt.Sprintf("unless all gateways run on this machine, bring its network up and start with --mesh :%d",
				d.mesh.Addr().Port()))
	case len(failed) == 0:
		c.Text = fmt.Sprintf("%s can connect to %s", otherGateways(asked), eitherOf(tried))
	default:
		kind := problem.MeshBlocked
		if len(failed) == asked {
			kind = problem.MeshUnreachable
		}
		c = kind.New(fmt.Sprintf("%s is unreachable from %s", eitherOf(blocked), api.NameFew(failed)),
			fmt.Sprintf("open TCP and UDP port %d in the firewalls between the gateways; behind a NAT, forward it and start with --mesh-public%s",
				d.mesh.Addr().Port(), d.privateMeshHint()))
	}
	return []api.Check{c, d.probePublic(ctx, asked, arrived)}
}

// eitherOf names the distinct addresses of a list.
func eitherOf(addrs []string) string {
	return strings.Join(slices.Compact(slices.Sorted(slices.Values(addrs))), " or ")
}

// hiddenOnLoopback reports whether a gateway advertises a loopback address to a peer that may run on another machine.
// That peer would connect to its own host. Gateways that share a machine have different ports on loopback, and need no
// open mesh port.
func hiddenOnLoopback(own netip.AddrPort, peers []netip.AddrPort) bool {
	return own.Addr().IsLoopback() &&
		slices.ContainsFunc(peers, func(a netip.AddrPort) bool { return !a.Addr().IsLoopback() || a == own })
}

// probePublic reports whether the probes of the queried peers arrived at the WireGuard port. The asked argument is the
// number of those peers. The arrived argument is the function that countProbes returned.
func (d *Doctor) probePublic(ctx context.Context, asked int, arrived func() uint64) api.Check {
	public := d.cfg.Membership.Self().Public
	c := problem.Passed("public", "not checked: there is no other gateway to probe %s", public)
	if at, err := netip.ParseAddrPort(public); err == nil && at.Addr().IsLoopback() {
		return problem.PublicUnreachable.New("devices on other machines cannot reach "+public,
			"set a reachable address with `gatemesh gateway set NAME --public HOST:PORT`")
	}
	if asked == 0 || d.cfg.SimulatedHost {
		return c
	}
	if d.cfg.Sessions.BalancerOf(d.cfg.Self).Announced.IsValid() {
		return problem.Passed("public",
			"%s is not probed: every gateway has that address, so a probe would not pass the routers", public)
	}
	came := func() int {
		return int(min(arrived(), uint64(asked*probes))) / probes
	}
	end := time.Now().Add(probeWait)
	for came() < asked && time.Now().Before(end) && loop.Sleep(ctx, probePoll) == nil {
	}
	reached := came()
	c.Text = fmt.Sprintf("%s (UDP, devices) is reached by %d of %d gateways asked", public, reached, asked)
	if reached == 0 {
		return problem.PublicUnreachable.New(c.Text,
			"open that UDP port, or correct the public address with `gatemesh gateway set`; this check can also fail behind a NAT that forwards only traffic from outside")
	}
	return c
}

// probe sends datagrams to the public address of a gateway, which counts them.
func (d *Doctor) probe(ctx context.Context, public string) {
	if public == "" || d.cfg.SimulatedHost {
		return
	}
	var dialer net.Dialer
	c, err := dialer.DialContext(ctx, "udp", public)
	if err != nil {
		return
	}
	defer c.Close()
	for range probes {
		_, _ = c.Write([]byte{0}) // the requesting gateway reports lost probes
	}
}

// onReach tries to connect to the requesting peer's mesh port. It accepts only the peer's known addresses, so that a
// peer cannot use this gateway for port scans.
func (d *Doctor) onReach(ctx context.Context, from gateway.ID, at netip.AddrPort) ([]byte, error) {
	known := d.cfg.Peers.Of(from).Addr == at
	g, err := d.cfg.Store.Gateway(from)
	known = known || (err == nil && slices.Contains(g.Mesh, at))
	if !known || !at.IsValid() {
		return nil, errors.New("not an address of this gateway")
	}
	ctx, cancel := context.WithTimeout(ctx, reachTimeout)
	defer cancel()
	d.probe(ctx, g.Public)
	c, err := d.mesh.Dial(ctx, at)
	if err != nil {
		for errors.Unwrap(err) != nil { // "connection refused" is enough
			err = errors.Unwrap(err)
		}
		return []byte(err.Error()), nil
	}
	return nil, c.Close()
}

// countProbes returns a function that counts the malformed datagrams received at this gateway's public address since
// countProbes was called. The count includes all gateways behind the same load balancer, because any of them may
// receive a probe.
func (d *Doctor) countProbes(ctx context.Context) func() uint64 {
	before := d.malformedCounts(ctx)
	return func() (arrived uint64) {
		for id, count := range d.malformedCounts(ctx) {
			if had, ok := before[id]; ok && count > had {
				arrived += count - had
			}
		}
		return arrived
	}
}

// malformedCounts returns the number of malformed datagrams that each gateway has received. It covers this gateway, and
// the gateways behind the same load balancer that answer in time.
func (d *Doctor) malformedCounts(ctx context.Context) map[gateway.ID]uint64 {
	counts := map[gateway.ID]uint64{d.cfg.Self: d.engine.Stats().Malformed}
	own := d.cfg.Sessions.BalancerOf(d.cfg.Self)
	ctx, cancel := context.WithTimeout(ctx, time.Second)
	defer cancel()
	for m := range d.cfg.Peers.View().All() {
		if id := m.ID; own.Address != "" && m.Linked() && d.cfg.Sessions.BalancerOf(id) == own {
			if n, err := kindMalformed.Call(ctx, d.mesh, m.ID, struct{}{}); err == nil {
				counts[id] = n
			}
		}
	}
	return counts
}

func (d *Doctor) onMalformed(context.Context, gateway.ID, struct{}) (uint64, error) {
	return d.engine.Stats().Malformed, nil
}

// probeLAN lists the gateways on the LAN, and checks that multicast passes.
func (d *Doctor) probeLAN(ctx context.Context) []api.Check {
	if _, err := d.cfg.Membership.ClusterKey(); err != nil {
		return problem.Failed("multicast", err)
	}
	where := "the LAN"
	switch lan := d.cfg.Membership.LAN().(type) {
	case discovery.Empty:
		return []api.Check{problem.Passed("mdns", "switched off; new gateways need --join")}
	case discovery.MDNS:
		names, _ := lan.Interfaces() // if this fails, the scan below fails too and reports the reason
		where = api.NameFew(names) + " (see --mdns)"
	}
	seen, err := d.cfg.Membership.ScanLAN(ctx, lanScan)
	if err != nil {
		return problem.MulticastFails.If(true, "new gateways cannot find the cluster with --key alone; start them with --join",
			"no multicast DNS: %v", err)
	}
	others := map[gateway.ID]string{}
	foreign := map[netip.AddrPort]bool{}
	var duplicates []string
	for _, g := range seen {
		a, admitted := d.cfg.Store.Admitted(g.ID)
		switch {
		case !g.Ours || d.cfg.Store.Departed(g.ID):
			foreign[g.Addr] = true
		case g.ID == d.cfg.Self:
		case admitted:
			// counted once, even if it is seen on several interfaces
			others[g.ID] = fmt.Sprintf("%s at %s", a.Name, g.Addr)
		case g.Member && !slices.Contains(duplicates, g.Addr.String()):
			duplicates = append(duplicates, g.Addr.String())
		}
	}
	multicast := checkMulticast(seen, d.cfg.Self, where, len(others), len(foreign))
	for m := range d.cfg.Peers.View().All() {
		if m.Linked() {
			delete(others, m.ID)
		}
	}
	unlinked := problem.MeshBlocked.If(len(others) > 0,
		"open that port, TCP and UDP, in the firewalls between the gateways",
		"running and discovered on the LAN, but not connected: %s", api.NameFew(slices.Sorted(maps.Values(others))))
	if len(d.cfg.Membership.Duplicates()) > 0 { // checkDuplicates reports them
		duplicates = nil
	}
	return slices.Concat([]api.Check{multicast}, unlinked, duplicateCluster(duplicates))
}

// checkMulticast judges a scan of the LAN, which has seen the given numbers of other gateways. Only an answer from
// another host shows that multicast passes.
func checkMulticast(seen []discovery.Gateway, self gateway.ID, where string, members, foreign int) api.Check {
	own := map[netip.Addr]bool{}
	for _, g := range seen {
		if g.Ours && g.ID == self {
			own[g.Addr.Addr()] = true
		}
	}
	switch {
	case len(own) == 0:
		return problem.MulticastFails.New("this gateway's own announcement is not received on "+where,
			"UDP port 5353 may be closed here; start new gateways with --join")
	case !slices.ContainsFunc(seen, func(g discovery.Gateway) bool { return !own[g.Addr.Addr()] }):
		return problem.Passed("mdns",
			"announced on %s; not tested, because no other host answers: new gateways may need --join", where)
	}
	return problem.Passed("multicast", "announced on %s; gateways seen from this cluster: %d, from other clusters: %d",
		where, members, foreign)
}
