package service

import (
	"cmp"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"strings"

	"gatemesh/cluster"
	"gatemesh/internal/gateway"
	"gatemesh/node/api"
	"gatemesh/node/internal/network/dns"
	"gatemesh/node/internal/peers"
	"gatemesh/node/internal/session/vip"
)

// model describes what devices depend on and which gateways provide it.
type model struct {
	self   string // name of the evaluating gateway
	hosts  []host
	absent []absentGateway
	needs  []need
}

// host groups the live gateways on one machine, which fail together.
type host struct {
	nodes    []gateway.ID
	gateways []string
	devices  int // number of devices served

	accepting      []string           // the gateways that accept devices
	capacity, load int                // total capacity and load of the accepting gateways, in devices
	defect         api.GatewayProblem // a problem of one accepting gateway that harms devices; zero if there is none
	unknown        api.Check          // says that the problems of one gateway are unknown; zero if all are known
}

// A need is something that works as long as at least one of the gateways that provide it is alive. It is either a part of the
// infrastructure, such as a network, or the connections of some devices.
type need struct {
	providers []gateway.ID // the live gateways that provide the need; empty if the need has already failed
	uncertain bool         // the need might still be met without the providers
	hint      string       // how to add a provider

	subject string   // such as `network "servers"`; "" for devices
	devices int      // number of devices
	names   []string // device names; nil if too many
}

// failsWithout reports whether the need is currently met and all its providers are on h.
func (n need) failsWithout(h host) bool {
	return len(n.providers) > 0 && !slices.ContainsFunc(n.providers, func(p gateway.ID) bool { return !slices.Contains(h.nodes, p) })
}

// absentGateway is a member that this gateway cannot reach.
type absentGateway struct {
	name    string
	stopped bool // the gateway is known to be stopped. If false, it may still be serving on the other side of a partition.
	crashed bool // it is stopped, but did not say goodbye
}

// assessment answers the question "can the cluster lose any one gateway?".
type assessment struct {
	yes, unknown  bool // see api.Overview
	because, hint string
	losses        []api.Loss
}

// Outcomes of a host failure, in increasing severity.
const (
	fits        = iota
	unconfirmed // would fit, but the problems of a remaining gateway are unknown
	overloads
	mayCutOff
	cutsOff
	endsService
)

// hostFailure describes the effect of one host's failure.
type hostFailure struct {
	outcome       int
	cutOff        int     // number of devices
	share         float64 // resulting utilization of the other gateways
	because, hint string
}

// assess simulates the failure of each host and reports the worst case.
func assess(m model) assessment {
	var v assessment
	var worst hostFailure
	for i, h := range m.hosts {
		d := m.without(i)
		if i == 0 || cmp.Or(d.outcome-worst.outcome, d.cutOff-worst.cutOff, cmp.Compare(d.share, worst.share)) > 0 {
			worst = d
		}
		for _, name := range h.gateways {
			l := api.Loss{Gateway: name, Safe: d.outcome == fits, Devices: h.devices, CutOff: d.cutOff}
			if !l.Safe {
				l.Reason = d.because
			}
			v.losses = append(v.losses, l)
		}
	}
	slices.SortFunc(v.losses, func(a, b api.Loss) int { return cmp.Compare(a.Gateway, b.Gateway) })
	v.yes, v.unknown, v.because, v.hint = worst.outcome == fits, worst.outcome == unconfirmed, worst.because, worst.hint
	var unseen, stopped []string
	for _, g := range m.absent {
		if g.stopped {
			stopped = append(stopped, g.name)
		} else {
			unseen = append(unseen, g.name)
		}
	}
	if i := slices.IndexFunc(m.needs, func(n need) bool { return len(n.providers) == 0 }); i >= 0 && worst.outcome < endsService {
		v.yes, v.unknown, v.because, v.hint = false, false, m.needs[i].subject+" is unreachable now", m.needs[i].hint
	}
	switch {
	case len(unseen) > 0:
		v.yes, v.unknown = false, false
		v.because = fmt.Sprintf("%s cannot see %s, which may have failed or may be serving devices across a network split", m.self, listed(unseen))
		v.hint = "check the hosts and the network between them; remove a gateway that is gone for good with `gatemesh gateway remove NAME`"
	case len(stopped) > 0:
		v.because += fmt.Sprintf("; %s %s down already", listed(stopped), byNumber(len(stopped), "is", "are"))
		if worst.outcome == endsService || worst.outcome == overloads {
			v.hint = "start " + listed(stopped) + " again"
		}
	}
	return v
}

// without returns the effect of losing m.hosts[index].
func (m model) without(index int) hostFailure {
	h, rest := m.hosts[index], host{}
	for _, o := range slices.Delete(slices.Clone(m.hosts), index, index+1) {
		rest.gateways, rest.accepting = append(rest.gateways, o.gateways...), append(rest.accepting, o.accepting...)
		rest.capacity, rest.load, rest.defect = rest.capacity+o.capacity, rest.load+o.load, cmp.Or(rest.defect, o.defect)
		rest.unknown = cmp.Or(rest.unknown, o.unknown)
	}
	slices.Sort(rest.accepting)
	dead, accepting, load := listed(h.gateways), listed(rest.accepting), rest.load+h.devices
	if len(h.gateways) > 1 {
		dead = "the host of " + dead
	}
	d := damage(slices.DeleteFunc(slices.Clone(m.needs), func(n need) bool { return !n.failsWithout(h) }))
	d.share = float64(load) / float64(max(rest.capacity, 1))
	switch {
	case len(rest.accepting) == 0:
		d.outcome, d.cutOff = endsService, h.devices
		d.because, d.hint = explainOutage(h.gateways, dead, rest.gateways)
	case d.outcome != fits:
		d.because = fmt.Sprintf("%s if %s failed", d.because, dead)
	case h.devices > 0 && rest.defect.Gateway != "":
		d.outcome, d.hint = mayCutOff, cmp.Or(rest.defect.Hint, "see `gatemesh doctor` there")
		d.because = fmt.Sprintf("a failure of %s might move devices to %s, where %s", dead, rest.defect.Gateway, rest.defect.Text)
	case load > rest.capacity:
		d.outcome = overloads
		d.because = fmt.Sprintf("%s would have %s but capacity for only %d if %s failed", accepting, countDevices(load), rest.capacity, dead)
		d.hint = fmt.Sprintf("add a gateway, or add capacity for %d more with `gatemesh gateway set NAME --capacity N`", load-rest.capacity)
	case rest.unknown.Text != "":
		d.outcome, d.because, d.hint = unconfirmed, rest.unknown.Text, rest.unknown.Hint
	case h.devices == 0 && load == 0:
		d.because = fmt.Sprintf("%s would have room for %s if %s failed", accepting, countDevices(rest.capacity), dead)
	default:
		percent := (100*load + rest.capacity - 1) / rest.capacity
		d.because = fmt.Sprintf("%s would serve %s at %d %% of %s capacity if %s failed",
			accepting, countDevices(load), percent, byNumber(len(rest.accepting), "its", "their"), dead)
	}
	return d
}

// explainOutage explains why no gateway would accept devices. idle lists the gateways on other hosts.
func explainOutage(gateways []string, dead string, idle []string) (because, hint string) {
	switch {
	case len(idle) > 0:
		return fmt.Sprintf("no gateway would accept devices if %s failed: %s %s drained or not ready", dead, listed(idle), byNumber(len(idle), "is", "are")),
			"run `gatemesh status` on those gateways to see why; to cancel a drain, run `gatemesh drain --undo`"
	case len(gateways) > 1:
		return listed(gateways) + " run on one host, and would fail together", "start a gateway on another machine"
	}
	return dead + " is the only running gateway", "start a second gateway on another machine; `gatemesh token create` prints the command"
}

// damage summarizes the failed needs. The hint applies to the first effect listed.
func damage(failed []need) (d hostFailure) {
	var effects []string
	for _, kind := range []struct {
		uncertain bool
		verb      string
		outcome   int
	}{{false, "would", cutsOff}, {true, "might", mayCutOff}} {
		var subjects, names []string
		devices := 0
		for _, n := range failed {
			if n.uncertain != kind.uncertain {
				continue
			}
			d.outcome, d.hint = max(d.outcome, kind.outcome), cmp.Or(d.hint, n.hint)
			if devices, names = devices+n.devices, append(names, n.names...); n.subject != "" {
				subjects = append(subjects, n.subject)
			}
		}
		if d.cutOff += devices; devices > 0 {
			text := fmt.Sprintf("%s %s be cut off", countDevices(devices), kind.verb)
			if slices.Sort(names); len(names) == devices && devices <= fewDevices {
				text += " (" + strings.Join(names, ", ") + ")"
			}
			effects = append(effects, text)
		}
		if len(subjects) > 0 {
			effects = append(effects, fmt.Sprintf("%s %s be unreachable", listed(subjects), kind.verb))
		}
	}
	d.because = strings.Join(effects, ", and ")
	return d
}

func countDevices(n int) string { return fmt.Sprint(n, byNumber(n, " device", " devices")) }

func byNumber(n int, one, many string) string {
	if n == 1 {
		return one
	}
	return many
}

// listed returns "a", "a and b", "a, b and c", "a, b and 2 more".
func listed(names []string) string {
	switch n := len(names); {
	case n < 2:
		return strings.Join(names, "")
	case n > 3:
		return fmt.Sprintf("%s, %s and %d more", names[0], names[1], n-2)
	default:
		return strings.Join(names[:n-1], ", ") + " and " + names[n-1]
	}
}

// infrastructure describes what devices depend on besides the gateway that serves them. Its methods are pure.
type infrastructure struct {
	gateways fileGateways
	networks []exitNetwork
	virtual  []vip.Status
	names    cluster.DNS
	members  []peers.Gateway // the linked ones
}

// exitNetwork is a network with the state of its exits, in the order of Via.
type exitNetwork struct {
	cluster.Network
	exits []api.Exit
}

func (s *Service) infrastructure(r *Running) (infrastructure, error) {
	gateways, err1 := s.fileGateways()
	networks, err2 := s.store.Networks()
	names, err3 := s.store.DNS(nil)
	in := infrastructure{gateways: gateways, virtual: s.cfg.Virtual.All(), names: names, members: s.peers.View().Linked()}
	for _, n := range networks {
		in.networks = append(in.networks, exitNetwork{n, r.Exits(n)})
	}
	return in, cmp.Or(err1, err2, err3)
}

// needs returns each part of the infrastructure with the gateways that provide it.
func (in infrastructure) needs() []need {
	return slices.Concat(in.networkNeeds(), in.resolverNeeds(), in.publicNameNeeds(), in.virtualNeeds(), in.relayNeeds())
}

// living returns the IDs of the live gateways that match.
func (in infrastructure) living(match func(fileGateway) bool) (nodes []gateway.ID) {
	for _, g := range in.gateways {
		if g.alive && match(g) {
			nodes = append(nodes, g.Node)
		}
	}
	return nodes
}

// providers returns the exits that carry the network. An exit that has missed probes, or would masquerade a routed network, is
// included only if there is no healthy exit.
func (n exitNetwork) providers() []gateway.ID {
	var healthy, used []gateway.ID
	for i, e := range n.exits {
		if e.Rank > 0 {
			used = append(used, n.Via[i])
		}
		if e.Health == api.ExitHealthy || e.Health == api.ExitDraining {
			healthy = append(healthy, n.Via[i])
		}
	}
	if len(healthy) > 0 {
		return healthy
	}
	return used
}

// networkNeeds returns one need for each network, provided by the network's exits.
//
// A routed network also depends on the next hop of its return route. Unless that next hop can be a virtual address, it is one
// particular exit. The cluster cannot see the LAN's routes to tell which exit it is, so networkNeeds adds an uncertain need for each
// exit.
func (in infrastructure) networkNeeds() (all []need) {
	for _, n := range in.networks {
		providers := n.providers()
		all = append(all, need{
			subject: fmt.Sprintf("network %q", n.Name), providers: providers,
			hint: fmt.Sprintf("the network needs working gateways on two hosts; see `gatemesh network show %s`", n.Name),
		})
		if !n.Routed || slices.ContainsFunc(n.Via, func(id gateway.ID) bool { return in.hasVirtualNextHop(n, in.gateways.byNode(id)) }) {
			continue
		}
		for _, exit := range providers {
			all = append(all, need{
				subject: fmt.Sprintf("the route back from network %q", n.Name), providers: []gateway.ID{exit}, uncertain: true,
				hint: "start the network's gateways with the same --virtual-address inside a named network, and make that address the LAN's next hop",
			})
		}
	}
	return all
}

// hasVirtualNextHop reports whether an exit has a virtual address that the routed network n can use as its next hop. If n is on one
// of the exit's links, the address must be on that link. If n is beyond a router, the address may be in any named network, or on a
// link that overlaps one. The purpose of these conditions is to rule out a public virtual address, which serves devices on the
// internet.
func (in infrastructure) hasVirtualNextHop(n exitNetwork, exit fileGateway) bool {
	linksOf := func(n exitNetwork) []netip.Prefix {
		return slices.DeleteFunc(slices.Clone(exit.Links), func(link netip.Prefix) bool { return !slices.ContainsFunc(n.Prefixes, link.Overlaps) })
	}
	inside := linksOf(n)
	if len(inside) == 0 {
		for _, other := range in.networks {
			if !slices.ContainsFunc(other.Prefixes, cluster.IsDefaultRoute) {
				inside = slices.Concat(inside, other.Prefixes, linksOf(other))
			}
		}
	}
	return slices.ContainsFunc(inside, func(p netip.Prefix) bool { return slices.ContainsFunc(exit.Virtual, p.Contains) })
}

// resolverNeeds returns a need for each domain whose resolvers all depend on gateways.
func (in infrastructure) resolverNeeds() (all []need) {
	if !in.names.Inside {
		return nil
	}
	providers, independent := map[string][]gateway.ID{}, map[string]bool{}
	for _, r := range in.names.Resolvers {
		nodes, depends := in.providersOf(r.Addr.Addr())
		providers[r.Domain], independent[r.Domain] = append(providers[r.Domain], nodes...), independent[r.Domain] || !depends
	}
	for _, domain := range slices.Sorted(maps.Keys(providers)) {
		if !independent[domain] {
			all = append(all, need{
				subject: "every resolver for " + cmp.Or(domain, "devices"), providers: providers[domain],
				hint: "add a resolver on another host with `gatemesh dns set --resolvers`",
			})
		}
	}
	return all
}

// providersOf returns the live gateways that address a depends on. These are the gateways whose host has the address, or else
// the exits of the network that contains it. The second result is false if neither case applies.
func (in infrastructure) providersOf(a netip.Addr) (nodes []gateway.ID, depends bool) {
	has := func(g fileGateway) bool { return hasAddress(g.Gateway, a) }
	if !a.IsLoopback() && slices.ContainsFunc(in.gateways, has) {
		return in.living(has), true
	}
	for _, n := range in.networks {
		if slices.ContainsFunc(n.Routes, func(p netip.Prefix) bool { return p.Contains(a) }) {
			return n.providers(), true
		}
	}
	return nil, false
}

// publicNameNeeds returns the needs of the cluster's public name: its name servers, and the gateways that it can resolve to. It
// returns nil if no gateway runs with --dns, because the name is then served externally.
func (in infrastructure) publicNameNeeds() []need {
	answers := func(g fileGateway) bool { return g.DNS != "" }
	if in.names.PublicName == "" || !slices.ContainsFunc(in.gateways, answers) {
		return nil
	}
	return []need{{
		subject: "every name server of " + in.names.PublicName, providers: in.living(answers),
		hint: "start gateways on two hosts with `gatemesh up --dns ADDRESS:53`",
	}, {
		subject:   "every address of " + in.names.PublicName,
		providers: in.living(func(g fileGateway) bool { return dns.LeadsTo(in.names, g.Gateway) }),
		hint:      "`gatemesh dns show` says why the name does not resolve to the other gateways",
	}}
}

// virtualNeeds returns a need for each virtual address, even if only dead gateways can hold the address.
func (in infrastructure) virtualNeeds() (all []need) {
	providers := map[netip.Addr][]gateway.ID{}
	for _, g := range in.gateways {
		for _, a := range g.Virtual {
			providers[a] = nil
		}
	}
	for _, v := range in.virtual {
		providers[v.Addr] = in.holdersOf(v.Addr)
	}
	for _, a := range slices.SortedFunc(maps.Keys(providers), netip.Addr.Compare) {
		all = append(all, need{
			subject: "virtual address " + a.String(), providers: providers[a],
			hint: "start gateways on two hosts of that network with the same --virtual-address",
		})
	}
	return all
}

// relayNeeds returns a need for each relayed connection of this gateway. The needs are uncertain, because another gateway might
// be able to relay.
func (in infrastructure) relayNeeds() (all []need) {
	for _, m := range in.members {
		if relay := m.Relay; !relay.IsZero() {
			all = append(all, need{
				subject: "gateway " + in.gateways.byNode(m.ID).Name, providers: []gateway.ID{relay}, uncertain: true,
				hint: "let the gateways reach each other's mesh port without a relay; see `gatemesh doctor`",
			})
		}
	}
	return all
}
