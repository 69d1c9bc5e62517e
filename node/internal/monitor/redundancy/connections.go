package redundancy

import (
	"cmp"
	"fmt"
	"net/netip"
	"slices"
	"strconv"

	"gatemesh/cluster/model"
	"gatemesh/internal/gateway"
	"gatemesh/node/api"
	"gatemesh/node/internal/problem"
	"gatemesh/node/internal/vip"
)

// assessConnections says what the failure of one host would do to open connections. hosts are the live hosts.
// problemsOf returns the problems of a live gateway.
func (in Infrastructure) assessConnections(
	hosts []host, problemsOf func(gateway.ID) []api.Check,
) api.ConnectionRedundancy {
	v := api.ConnectionRedundancy{Protected: []string{}}
	var defaults []netip.Prefix
	for _, n := range in.Networks {
		if step := in.stepToProtect(n, hosts, problemsOf); step != "" {
			v.Hint = cmp.Or(v.Hint, step)
			continue
		}
		v.Protected = append(v.Protected, n.Name)
		defaults = append(defaults, slices.DeleteFunc(slices.Clone(n.Prefixes), func(p netip.Prefix) bool {
			return !model.IsDefaultRoute(p)
		})...)
	}
	if len(in.Networks) == 0 {
		v.Hint = in.stepToFirstNetwork()
	}
	var userspace []string
	for _, g := range in.Gateways {
		if g.Alive && !g.CanRoute() {
			userspace = append(userspace, g.Name)
		}
	}
	slices.Sort(userspace)
	v.Survive = len(v.Protected) == len(in.Networks) && len(defaults) == 2 // one for each IP version
	v.Text = connectionsText(v, len(userspace) > 0)
	if len(userspace) > 0 && !v.Survive {
		v.Hint = "start " + api.Listed(userspace) + " as root with --dataplane tun"
	}
	if len(hosts) < 2 { // the step that protects the tunnels comes first
		v.Hint = ""
	}
	return v
}

// connectionsText words an assessment in one short line. userspace means that a live gateway has the userspace data plane.
func connectionsText(v api.ConnectionRedundancy, userspace bool) string {
	var names []string
	for _, name := range v.Protected {
		names = append(names, strconv.Quote(name))
	}
	switch {
	case v.Survive:
		return "open connections survive restarts and failures"
	case len(names) > 0:
		return fmt.Sprintf("open connections survive a failure only if they lead to %s %s",
			api.ByNumber(len(names), "network", "networks"), api.NameFew(names))
	case userspace:
		return "open connections can end when their gateway restarts or fails"
	}
	return "open connections survive a restart, but not a failure of their gateway"
}

// stepToFirstNetwork says how to protect connections in a cluster without networks.
func (in Infrastructure) stepToFirstNetwork() string {
	const command = "`gatemesh network add NAME PREFIX --via GATEWAYS --nat-address ADDRESS`"
	if len(in.Virtual) == 0 {
		return "make a free address of the gateways' LAN a virtual address (" + vip.SetCommand +
			"), then run " + command
	}
	var held []string
	for _, v := range in.Virtual {
		held = append(held, v.Addr.String())
	}
	return "run " + command + " with a virtual address on the servers' LAN; the gateways have " + api.NameFew(held)
}

// stepToProtect returns what to do so that the connections to a network survive the failure of any one host, or "" if
// they do.
func (in Infrastructure) stepToProtect(n Network, hosts []host, problemsOf func(gateway.ID) []api.Check) string {
	inKernel := slices.DeleteFunc(n.providers(), func(id gateway.ID) bool { return !in.member(id).CanRoute() })
	onOneHost := func(ids []gateway.ID) bool {
		return len(ids) == 0 || slices.ContainsFunc(hosts, need{providers: ids}.failsWithout)
	}
	if onOneHost(inKernel) {
		return fmt.Sprintf("network %q needs working gateways on two hosts; see `gatemesh network show %s`",
			n.Name, n.Name)
	}
	if n.Routed {
		cannotBeNextHop := func(id gateway.ID) bool { return !in.canBecomeNextHop(n, in.member(id)) }
		if !onOneHost(slices.DeleteFunc(inKernel, cannotBeNextHop)) {
			return ""
		}
		return fmt.Sprintf("give the gateways of network %q a virtual address (%s), "+
			"and make that address the LAN's next hop",
			n.Name, vip.SetCommand) + otherNextHops
	}
	for _, p := range n.Prefixes {
		i := slices.IndexFunc(n.NAT, func(a netip.Addr) bool { return a.Is4() == p.Addr().Is4() })
		if i < 0 {
			return in.stepToNATAddress(n, p)
		}
		holders := in.holdersOf(n.NAT[i])
		if onOneHost(holders) {
			return fmt.Sprintf("run gateways on two hosts of the LAN of %s", n.NAT[i])
		}
		for _, id := range holders {
			g := in.member(id)
			if !g.CanRoute() {
				return "start " + g.Name + " as root with --dataplane tun"
			}
			for _, c := range problemsOf(id) {
				if problem.NATNotCopied.Is(c) || problem.GatewayUnknown.Is(c) {
					return "at " + g.Name + ": " + c.Hint
				}
			}
		}
	}
	return ""
}

// stepToNATAddress says how to give a network a NAT address for the IP version of one of its prefixes.
func (in Infrastructure) stepToNATAddress(n Network, p netip.Prefix) string {
	command := func(address string) string {
		if len(n.NAT) > 0 { // the address of the other IP version
			return fmt.Sprintf("`gatemesh network set %s --nat-address %s --nat-address %s`", n.Name, n.NAT[0], address)
		}
		return fmt.Sprintf("`gatemesh network set %s --nat-address %s`", n.Name, address)
	}
	for _, v := range in.Virtual {
		lacks := func(id gateway.ID) bool { return !slices.Contains(in.member(id).Virtual, v.Addr) }
		inside := func(q netip.Prefix) bool { return q.Contains(v.Addr) }
		if v.Addr.Is4() == p.Addr().Is4() && slices.ContainsFunc(n.Prefixes, inside) &&
			!slices.ContainsFunc(n.Via, lacks) {
			return "run " + command(v.Addr.String())
		}
	}
	return fmt.Sprintf("add a free address in %s to the virtual addresses (%s), then run %s",
		p, vip.SetCommand, command("ADDRESS"))
}

// holdersOf returns the live gateways that hold a virtual address or can hold it.
func (in Infrastructure) holdersOf(a netip.Addr) []gateway.ID {
	for _, v := range in.Virtual {
		if v.Addr == a {
			return slices.DeleteFunc(append(slices.Clone(v.Next), v.Holder), gateway.ID.IsZero)
		}
	}
	return nil
}
