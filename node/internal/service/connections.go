package service

import (
	"cmp"
	"context"
	"fmt"
	"net/netip"
	"slices"
	"strconv"
	"strings"
	"time"

	"golang.org/x/sync/errgroup"

	"gatemesh/cluster"
	"gatemesh/internal/gateway"
	"gatemesh/mesh"
	"gatemesh/node/api"
	"gatemesh/node/internal/network"
	"gatemesh/node/internal/peers"
	"gatemesh/node/internal/problem"
)

// kindConnections is the mesh call that counts the connections of a peer's devices that leave at one gateway.
const kindConnections mesh.Method[connectionQuery, uint32] = "connections"

const connectionsWait = 2 * time.Second

type connectionQuery struct {
	Exit  gateway.ID `cbor:"1,keyasint"`
	Probe bool       `cbor:"2,keyasint,omitempty"` // also find the connections that their devices have forgotten
}

// Connections implements [api.ShowConnections].
func (s *Service) Connections(ctx context.Context, ref string) (api.Connections, error) {
	g, err := s.store.FindGateway(ref)
	if err != nil {
		return api.Connections{}, gatewayError(ref, err)
	}
	return s.countConnections(ctx, connectionQuery{Exit: g.Node}), nil
}

// countConnections asks all connected gateways, because a connection is known at the gateway that serves its device.
func (s *Service) countConnections(ctx context.Context, q connectionQuery) api.Connections {
	ctx, cancel := context.WithTimeout(ctx, connectionsWait)
	defer cancel()
	r := s.running.Load()
	members := s.peers.View().Where(peers.Gateway.Alive)
	counts, errs := make([]uint32, len(members)), make([]error, len(members))
	var g errgroup.Group
	for i, m := range members {
		g.Go(func() error { counts[i], errs[i] = kindConnections.Call(ctx, r.Mesh, m.ID, q); return nil })
	}
	own, _ := s.onConnections(ctx, s.self, q) // returns no error
	_ = g.Wait()
	out := api.Connections{GatewayID: q.Exit.String(), Open: int(own), Unanswered: []string{}}
	names, _ := s.store.GatewayNames() // gatewayName falls back to the ID
	for i, m := range members {
		if out.Open += int(min(counts[i], maxConnections)); errs[i] != nil {
			out.Unanswered = append(out.Unanswered, gatewayName(m.ID, names))
		}
	}
	slices.Sort(out.Unanswered)
	return out
}

// maxConnections bounds the count that another gateway reports, so that the sum fits 32 bits.
const maxConnections = 1 << 23

func (s *Service) onConnections(_ context.Context, _ gateway.ID, q connectionQuery) (uint32, error) {
	engine := s.running.Load().Engine
	if q.Probe {
		engine.ProbeConnections(q.Exit)
	}
	return uint32(engine.ConnectionsAt(q.Exit)), nil
}

// checkModes returns an error if a gateway of a network cannot route the network, or cannot translate to its NAT addresses.
func checkModes(n cluster.Network, gateways []cluster.Gateway) error {
	for _, id := range n.Via {
		switch g := gatewayOf(id, gateways); {
		case network.CanRoute(g):
		case n.Routed:
			return api.Errorf(api.Invalid, "use --masquerade, or start that gateway as root with --dataplane tun",
				"network %q cannot be routed via gateway %s, which runs in userspace and can only masquerade", n.Name, g.Name)
		case len(n.NAT) > 0:
			return api.Errorf(api.Invalid, "start that gateway as root with --dataplane tun",
				"network %q cannot have a NAT address via gateway %s, which runs in userspace", n.Name, g.Name)
		}
	}
	for _, a := range n.NAT {
		if err := checkNATAddress(n, a, gateways); err != nil {
			return err
		}
	}
	return nil
}

// checkNATAddress accepts only a virtual address of all the network's gateways. Each of them has made sure at its start that no
// other host uses the address. The store refuses an address outside the network.
func checkNATAddress(n cluster.Network, a netip.Addr, gateways []cluster.Gateway) error {
	i := slices.IndexFunc(n.Prefixes, func(p netip.Prefix) bool { return p.Contains(a) })
	if i < 0 || n.Routed {
		return nil
	}
	for _, g := range gateways {
		if hasAddress(g, a) && !slices.Contains(g.Virtual, a) {
			return api.Errorf(api.Invalid, "choose a free address in "+n.Prefixes[i].String(), "NAT address %s is taken by gateway %s", a, g.Name)
		}
	}
	if lacking := lackingVirtual(n, a, gateways); len(lacking) > 0 {
		return api.Errorf(api.Invalid, "if the address is free, restart "+listed(lacking)+" with `gatemesh up --virtual-address "+a.String()+"/LENGTH`",
			"NAT address %s is not a virtual address of %s", a, listed(lacking))
	}
	return nil
}

// hasAddress reports whether a gateway's host has an address.
func hasAddress(g cluster.Gateway, a netip.Addr) bool {
	return slices.Contains(g.Further, a) || slices.ContainsFunc(g.Mesh, func(m netip.AddrPort) bool { return m.Addr() == a })
}

// lackingVirtual returns the names of the network's gateways that cannot hold an address.
func lackingVirtual(n cluster.Network, a netip.Addr, gateways []cluster.Gateway) (names []string) {
	for _, id := range n.Via {
		if g := gatewayOf(id, gateways); !slices.Contains(g.Virtual, a) {
			names = append(names, g.Name)
		}
	}
	return names
}

// assessConnections says what the failure of one host would do to open connections. hosts are the live hosts. problemsOf returns
// the problems of a live gateway.
func (in infrastructure) assessConnections(hosts []host, problemsOf func(gateway.ID) []api.Check) api.ConnectionVerdict {
	v := api.ConnectionVerdict{Protected: []string{}}
	var defaults []netip.Prefix
	for _, n := range in.networks {
		if step := in.stepToProtect(n, hosts, problemsOf); step != "" {
			v.Hint = cmp.Or(v.Hint, step)
			continue
		}
		v.Protected = append(v.Protected, n.Name)
		defaults = append(defaults, slices.DeleteFunc(slices.Clone(n.Prefixes), func(p netip.Prefix) bool { return !cluster.IsDefaultRoute(p) })...)
	}
	if len(in.networks) == 0 {
		v.Hint = "start the gateways with a free address of their LAN as --virtual-address, then run " +
			"`gatemesh network add NAME PREFIX --via GATEWAYS --nat-address ADDRESS`"
	}
	var userspace []string
	for _, g := range in.gateways {
		if g.alive && !network.CanRoute(g.Gateway) {
			userspace = append(userspace, g.Name)
		}
	}
	slices.Sort(userspace)
	v.Survive = len(v.Protected) == len(in.networks) && len(defaults) == len(defaultRoutes)
	v.Text = connectionsText(v, userspace)
	if len(userspace) > 0 && !v.Survive {
		v.Hint = "start " + listed(userspace) + " as root with --dataplane tun"
	}
	if len(hosts) < 2 { // the step that protects the tunnels comes first
		v.Hint = ""
	}
	return v
}

func connectionsText(v api.ConnectionVerdict, userspace []string) string {
	if v.Survive {
		return "open connections survive maintenance and the failure of any one gateway"
	}
	text := "open connections survive restarts and updates, but end if the gateway at which they leave fails"
	if len(userspace) > 0 {
		text = fmt.Sprintf("open connections end if the gateway at which they leave fails, and also at a restart of %s, which %s in userspace",
			listed(userspace), byNumber(len(userspace), "runs", "run"))
	}
	if len(v.Protected) == 0 {
		return text
	}
	var names []string
	for _, name := range v.Protected {
		names = append(names, strconv.Quote(name))
	}
	return fmt.Sprintf("open connections to %s %s survive the failure of any one gateway; other %s",
		byNumber(len(names), "network", "networks"), listed(names), strings.TrimPrefix(text, "open "))
}

// stepToProtect returns what to do so that the connections to a network survive the failure of any one host, or "" if they do.
func (in infrastructure) stepToProtect(n exitNetwork, hosts []host, problemsOf func(gateway.ID) []api.Check) string {
	inKernel := slices.DeleteFunc(n.providers(), func(id gateway.ID) bool { return !network.CanRoute(in.gateways.byNode(id).Gateway) })
	onOneHost := func(ids []gateway.ID) bool {
		return len(ids) == 0 || slices.ContainsFunc(hosts, need{providers: ids}.failsWithout)
	}
	if onOneHost(inKernel) {
		return fmt.Sprintf("network %q needs working gateways on two hosts; see `gatemesh network show %s`", n.Name, n.Name)
	}
	if n.Routed {
		if !onOneHost(slices.DeleteFunc(inKernel, func(id gateway.ID) bool { return !in.hasVirtualNextHop(n, in.gateways.byNode(id)) })) {
			return ""
		}
		return fmt.Sprintf("start the gateways of network %q with the same --virtual-address, and make that address the LAN's next hop", n.Name)
	}
	for _, p := range n.Prefixes {
		i := slices.IndexFunc(n.NAT, func(a netip.Addr) bool { return a.Is4() == p.Addr().Is4() })
		if i < 0 {
			return in.stepToNATAddress(n, p)
		}
		holders := in.holdersOf(n.NAT[i])
		if onOneHost(holders) {
			return fmt.Sprintf("start gateways on two hosts with --virtual-address %s/LENGTH", n.NAT[i])
		}
		for _, id := range holders {
			g := in.gateways.byNode(id)
			if !network.CanRoute(g.Gateway) {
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
func (in infrastructure) stepToNATAddress(n exitNetwork, p netip.Prefix) string {
	command := func(address string) string {
		if len(n.NAT) > 0 { // the address of the other IP version
			return fmt.Sprintf("`gatemesh network set %s --nat-address %s --nat-address %s`", n.Name, n.NAT[0], address)
		}
		return fmt.Sprintf("`gatemesh network set %s --nat-address %s`", n.Name, address)
	}
	for _, v := range in.virtual {
		lacks := func(id gateway.ID) bool { return !slices.Contains(in.gateways.byNode(id).Virtual, v.Addr) }
		inside := func(q netip.Prefix) bool { return q.Contains(v.Addr) }
		if v.Addr.Is4() == p.Addr().Is4() && slices.ContainsFunc(n.Prefixes, inside) && !slices.ContainsFunc(n.Via, lacks) {
			return "run " + command(v.Addr.String())
		}
	}
	return fmt.Sprintf("start the network's gateways with a free address in %s as --virtual-address, then run %s", p, command("ADDRESS"))
}

// holdersOf returns the live gateways that hold a virtual address or can hold it.
func (in infrastructure) holdersOf(a netip.Addr) []gateway.ID {
	for _, v := range in.virtual {
		if v.Addr == a {
			return slices.DeleteFunc(append(slices.Clone(v.Next), v.Holder), gateway.ID.IsZero)
		}
	}
	return nil
}
