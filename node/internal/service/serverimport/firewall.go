package serverimport

import (
	"fmt"
	"net/netip"
	"slices"
	"strings"

	"go4.org/netipx"

	"gatemesh/cluster"
	"gatemesh/cluster/model"
	"gatemesh/internal/gateway"
	"gatemesh/node/api"
	"gatemesh/vpn/kernel"
)

// A gateway masquerades all packets of devices, on all interfaces. A server's firewall rules usually name interfaces,
// so the effect of an import depends on the host. The functions in this file compare the two. They are pure.

// ipVersion is an IP version, as the prefix of all its addresses.
type ipVersion struct{ all netip.Prefix }

var version4, version6 = ipVersion{netip.MustParsePrefix("0.0.0.0/0")}, ipVersion{netip.MustParsePrefix("::/0")}

func versionOf(p netip.Prefix) ipVersion {
	if p.Addr().Is4() {
		return version4
	}
	return version6
}

func (v ipVersion) prefixes(all []netip.Prefix) []netip.Prefix {
	return slices.DeleteFunc(slices.Clone(all), func(p netip.Prefix) bool { return !v.all.Overlaps(p) })
}

func (v ipVersion) rules(all []api.FirewallRule) []api.FirewallRule {
	return slices.DeleteFunc(slices.Clone(all), func(r api.FirewallRule) bool { return !v.all.Overlaps(r.From) })
}

// interfaces returns the interfaces that have routes of this IP version, with only the routes and addresses of this
// version.
func (v ipVersion) interfaces(all []kernel.Interface) (found []kernel.Interface) {
	for _, i := range all {
		i.Addresses, i.Routes = v.prefixes(i.Addresses), v.prefixes(i.Routes)
		if len(i.Routes) > 0 {
			found = append(found, i)
		}
	}
	return found
}

// isUplink reports whether an interface has a default route, or the /1 routes with which VPNs replace a default route.
func isUplink(i kernel.Interface) bool {
	return slices.ContainsFunc(i.Routes, func(p netip.Prefix) bool { return p.Bits() <= 1 })
}

// applies reports whether a rule applies to an interface. It assumes that an unknown interface is an uplink.
func applies(r api.FirewallRule, i kernel.Interface) bool {
	return r.Matches(i.Name) || (r.Out == api.UnknownInterface && isUplink(i))
}

// firewallComparison holds the input and the results of compareFirewall.
type firewallComparison struct {
	server  *api.WireGuardServer
	pool    cluster.Pool
	noNAT   []netip.Prefix
	host    ImportHost     // without the server's interface
	clients []netip.Prefix // the addresses of clients, and the networks behind clients, that the gateway masquerades

	networks []model.Network
	changes  []api.ImportChange
}

// compareFirewall compares the server's firewall rules with what a gateway does on this host. It returns routed
// networks for the interfaces on which the server evidently had no NAT, and describes these networks and all remaining
// differences. The gateway does not masquerade the sources in noNAT.
func compareFirewall(
	server *api.WireGuardServer, pool cluster.Pool, noNAT []netip.Prefix, host ImportHost,
) ([]model.Network, []api.ImportChange) {
	if host.Userspace != "" {
		noNAT = nil
	}
	running := serverInterface(server, host.Interfaces)
	host.Interfaces = slices.DeleteFunc(slices.Clone(host.Interfaces), func(i kernel.Interface) bool {
		return i.Name == running
	})
	c := firewallComparison{server: server, pool: pool, noNAT: noNAT, host: host, changes: []api.ImportChange{}}
	c.clients = without(clientPrefixes(server), noNAT)

	nat, forward := server.NATRules, server.ForwardRules
	if server.Container && running == "" {
		nat, forward = leavingContainer(nat), leavingContainer(forward)
	}
	c.compareSources(nat)
	for _, v := range []ipVersion{version4, version6} {
		if len(v.prefixes(c.clients)) > 0 {
			c.compareNAT(v, v.rules(nat))
			c.compareAddresses(v, v.rules(nat))
			c.compareTransit(v, v.rules(nat))
			c.compareForwarding(v, v.rules(forward))
		}
	}
	c.describeNetworks()
	if server.NATToClients {
		c.add("", "The server applied NAT into the tunnel, and gateways do not: clients will see the addresses of other hosts, and a client "+
			"whose AllowedIPs lack those addresses becomes unreachable for them. To keep that NAT, add a rule to each gateway's firewall, "+
			"such as `iptables -t nat -A POSTROUTING -o INTERFACE -j MASQUERADE`.")
	}
	return c.networks, c.changes
}

// add records a change, unless the other IP version has the same change.
func (c *firewallComparison) add(opens api.RuleKind, format string, args ...any) {
	change := api.ImportChange{Text: fmt.Sprintf(format, args...), Opens: opens}
	if !slices.Contains(c.changes, change) {
		c.changes = append(c.changes, change)
	}
}

// clientPrefixes returns the addresses of a server's clients, and the networks behind them except default routes.
func clientPrefixes(server *api.WireGuardServer) (all []netip.Prefix) {
	for _, p := range server.Peers {
		for _, a := range p.Addresses {
			all = append(all, netip.PrefixFrom(a, a.BitLen()))
		}
		for _, network := range p.Networks {
			if network.Bits() > 1 {
				all = append(all, network)
			}
		}
	}
	return all
}

// without returns the shortest list of prefixes that has the addresses in `all` that are not in `removed`.
func without(all, removed []netip.Prefix) []netip.Prefix {
	var b netipx.IPSetBuilder
	for _, p := range all {
		b.AddPrefix(p)
	}
	for _, p := range removed {
		b.RemovePrefix(p)
	}
	set, _ := b.IPSet() // fails only for invalid prefixes, which are empty
	return set.Prefixes()
}

func sourcesOf(rules []api.FirewallRule) (all []netip.Prefix) {
	for _, r := range rules {
		all = append(all, r.From)
	}
	return all
}

// leavingContainer translates the rules of a server in a container to the host. A rule for the container's only
// interface applies to all packets that leave the container, whichever interface of the host they take.
func leavingContainer(rules []api.FirewallRule) []api.FirewallRule {
	rules = slices.Clone(rules)
	for i, r := range rules {
		if r.Matches("eth0") || r.Out == api.UnknownInterface {
			rules[i] = api.FirewallRule{From: r.From}
		}
	}
	return rules
}

// hasUnknownNAT reports whether the server may have NAT beyond its known rules.
func (c *firewallComparison) hasUnknownNAT(v ipVersion) bool {
	return (v == version4 && c.server.NAT4) || (v == version6 && c.server.NAT6)
}

// compareSources reports the clients that no NAT rule of the server selects.
func (c *firewallComparison) compareSources(rules []api.FirewallRule) {
	var routed, unknown []netip.Prefix
	for _, p := range without(c.clients, sourcesOf(rules)) {
		if c.hasUnknownNAT(versionOf(p)) {
			unknown = append(unknown, p)
		} else {
			routed = append(routed, p)
		}
	}
	if len(routed) > 0 {
		c.add("", "Gateways masquerade (NAT) addresses that the server's configuration did not masquerade. Unless the host's firewall did so, "+
			"other hosts will see a gateway's address in place of a client's, and hosts without a route to the clients become reachable. "+
			"To turn NAT off, run %s.", c.noNATCommand(routed))
	}
	if len(unknown) > 0 {
		c.add("", "Gateways masquerade (NAT) all clients, on all interfaces; gatemesh cannot tell whether the server's hooks did the same. "+
			"To turn NAT off, run %s, and put any NAT rules that you need into the host's firewall.",
			c.noNATCommand(unknown))
	}
}

// noNATCommand returns the command that exempts the given clients from NAT, in backquotes. It names whole prefixes of
// the pool.
func (c *firewallComparison) noNATCommand(clients []netip.Prefix) string {
	all := slices.Concat(c.noNAT, clients)
	for _, p := range c.pool.Imported {
		if slices.ContainsFunc(clients, p.Overlaps) {
			all = append(all, p)
		}
	}
	return "`gatemesh gateway set NAME --no-nat " + prefixArgument(without(all, nil)) + "`"
}

// prefixArgument formats prefixes as the argument of a command. It gives a placeholder if they are too many to read.
func prefixArgument(prefixes []netip.Prefix) string {
	const few = 8
	if len(prefixes) > few {
		return "PREFIX,…"
	}
	var texts []string
	for _, p := range prefixes {
		texts = append(texts, p.String())
	}
	return strings.Join(texts, ",")
}

// missingInterfaces returns the interfaces that the rules name, and that this host lacks.
func (c *firewallComparison) missingInterfaces(rules []api.FirewallRule) (names []string) {
	for _, r := range rules {
		r.Except = false
		exists := slices.ContainsFunc(c.host.Interfaces, func(i kernel.Interface) bool { return r.Matches(i.Name) })
		name := fmt.Sprintf("%.40s", r.Out)
		if !exists && r.Out != "" && r.Out != api.UnknownInterface && !slices.Contains(names, name) {
			names = append(names, name)
		}
	}
	return names
}

// compareNAT handles the interfaces on which the server did not translate clients that it translated elsewhere.
func (c *firewallComparison) compareNAT(v ipVersion, rules []api.FirewallRule) {
	clients := v.prefixes(c.clients)
	translated := without(clients, without(clients, sourcesOf(rules)))
	everywhere := slices.DeleteFunc(slices.Clone(rules), func(r api.FirewallRule) bool { return r.Out != "" })
	if len(without(translated, sourcesOf(everywhere))) == 0 {
		return
	}
	if missing := c.missingInterfaces(rules); len(missing) > 0 {
		c.add(api.NATRules, "The server's NAT rules name %s, which gatemesh does not find on this host, so gatemesh cannot tell where the "+
			"server had no NAT. Gateways masquerade on all interfaces, so a network without a route to the clients becomes reachable. "+
			"To turn NAT off towards a network, run `gatemesh network add LAN PREFIX --via NAME --routed`.",
			api.NameFew(missing))
		return
	}
	interfaces := v.interfaces(c.host.Interfaces)
	for _, i := range interfaces {
		here := slices.DeleteFunc(slices.Clone(rules), func(r api.FirewallRule) bool { return !applies(r, i) })
		if len(without(translated, sourcesOf(here))) == 0 {
			continue
		}
		network := c.networkBehind(i, interfaces)
		switch {
		case len(here) > 0 || isUplink(i) || i.Omitted || c.server.NATToClients || cluster.CheckNetwork(network) != nil:
			c.reportOpened(i.Name,
				"run "+c.noNATCommand(translated)+", and put the server's NAT rules into the host's firewall")
		case !c.isEvident(v, rules):
			c.reportOpened(i.Name, fmt.Sprintf("run `gatemesh network add %s %s --via NAME --routed`",
				network.Name+versionSuffix(v), prefixArgument(network.Prefixes)))
		default:
			network.Name += versionSuffix(v)
			c.networks = append(c.networks, network)
		}
	}
}

func versionSuffix(v ipVersion) string {
	if v == version6 {
		return "-ipv6"
	}
	return ""
}

// isEvident reports whether the import may add routed networks by itself. The rules must be all the NAT that the
// server's files set up, and must name this host's interfaces. The gateway must be able to route, and the
// administrator's own networks take precedence.
func (c *firewallComparison) isEvident(v ipVersion, rules []api.FirewallRule) bool {
	guessed := slices.ContainsFunc(rules, func(r api.FirewallRule) bool { return r.Out == api.UnknownInterface })
	return !guessed && !c.hasUnknownNAT(v) && !c.server.Container &&
		c.host.Userspace == "" && !c.host.HasNetworks && len(c.networks) < model.MaxNamedNetworks
}

func (c *firewallComparison) reportOpened(name, remedy string) {
	if c.host.Userspace != "" {
		remedy = "give the gateway a TUN interface, " + remedy
	}
	c.add(api.NATRules, "Gateways masquerade (NAT) on %s, which the server's NAT rules may not have covered: hosts there will see a "+
		"gateway's address in place of a client's, and hosts without a route to the clients become reachable. To prevent that, %s.",
		name, remedy)
}

// networkBehind returns a routed network with the destinations that the host reaches through one of its interfaces. The
// network may be invalid.
func (c *firewallComparison) networkBehind(own kernel.Interface, all []kernel.Interface) model.Network {
	var elsewhere []netip.Prefix
	for _, i := range all {
		if i.Name != own.Name {
			elsewhere = append(elsewhere, i.Routes...)
		}
	}
	tunnelled := slices.Concat(c.pool.All(), c.clients)
	var prefixes []netip.Prefix
	for _, route := range own.Routes {
		if slices.ContainsFunc(tunnelled, func(p netip.Prefix) bool { return model.Covers(p, route) }) {
			continue
		}
		narrower := slices.DeleteFunc(slices.Clone(elsewhere), func(p netip.Prefix) bool {
			return !model.Covers(route, p)
		})
		prefixes = append(prefixes, without([]netip.Prefix{route}, narrower)...)
	}
	return model.Network{
		Name:     own.Name,
		Prefixes: without(prefixes, nil),
		Via:      []gateway.ID{c.host.Gateway},
		Routed:   true,
	}
}

func (c *firewallComparison) describeNetworks() {
	for _, n := range c.networks {
		c.add(api.ForwardRules, "The server's NAT rules did not cover %[1]s, so the import adds the routed network %[2]s: hosts there still see the "+
			"clients' addresses, need a route back, and may connect to clients. A closed firewall must accept `ct state untracked` "+
			"for that network. If the host's firewall applied NAT there, run `gatemesh network remove %[2]s`.",
			prefixArgument(n.Prefixes), n.Name)
	}
}

// compareAddresses reports the NAT rules with a fixed address that differs from the address that masquerading picks.
func (c *firewallComparison) compareAddresses(v ipVersion, rules []api.FirewallRule) {
	interfaces := v.interfaces(c.host.Interfaces)
	for _, r := range rules {
		used := slices.DeleteFunc(slices.Clone(interfaces), func(i kernel.Interface) bool { return !applies(r, i) })
		differs := func(i kernel.Interface) bool {
			return len(i.Addresses) == 0 || i.Addresses[0].Addr().String() != r.Address
		}
		if r.Address != "" && (len(used) == 0 || slices.ContainsFunc(used, differs)) {
			c.add("", "The server's NAT gave clients the address %.100s, but gateways use the first address of the outgoing interface. "+
				"If other hosts expect the old address, put the server's SNAT rule into the host's firewall. "+
				"It takes precedence over the masquerading of a gateway with a TUN interface.", r.Address)
		}
	}
}

// compareTransit reports the NAT rules that also served other networks of the host.
func (c *firewallComparison) compareTransit(v ipVersion, rules []api.FirewallRule) {
	var names []string
	for _, i := range v.interfaces(c.host.Interfaces) {
		serves := func(r api.FirewallRule) bool { return r.Transit && slices.ContainsFunc(i.Routes, r.From.Overlaps) }
		if !isUplink(i) && slices.ContainsFunc(rules, serves) {
			names = append(names, i.Name)
		}
	}
	if len(names) > 0 {
		c.add("", "The server's NAT rules also applied to packets from %s, and gateways apply NAT only to clients. "+
			"If hosts there use this host as their router, put a NAT rule for them into the host's firewall.",
			api.NameFew(names))
	}
}

// compareForwarding reports the interfaces to which the server's rules did not accept the clients' packets.
func (c *firewallComparison) compareForwarding(v ipVersion, rules []api.FirewallRule) {
	if len(rules) == 0 {
		return
	}
	var names []string
	for _, i := range v.interfaces(c.host.Interfaces) {
		if !slices.ContainsFunc(rules, func(r api.FirewallRule) bool { return applies(r, i) }) {
			names = append(names, i.Name)
		}
	}
	if len(names) > 0 {
		c.add(api.ForwardRules, "The server's hooks did not accept packets from clients to %s, but --open-firewall does. If the host's "+
			"firewall blocks forwarding, do not use that flag: put the hooks' rules into the firewall, for the gateway's interface.",
			api.NameFew(names))
	}
}
