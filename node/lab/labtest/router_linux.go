package labtest

import (
	"errors"
	"fmt"
	"net/netip"

	"github.com/vishvananda/netlink"
)

// Router is the kind of NAT or firewall between a home and the internet. Every kind forgets a UDP flow that has been
// idle for 30 s.
type Router string

// Kinds of routers (RFC 4787, sections 4.1 and 5).
const (
	NoRouter  Router = "no NAT"
	PortKept  Router = "port kept" // Linux's masquerade: admits only senders that the device has sent to
	Symmetric Router = "symmetric" // the same, with a random port for each destination
	Carrier   Router = "carrier"   // PortKept behind Symmetric
	FullCone  Router = "full cone" // keeps the port and lets everybody in
	Firewall  Router = "firewall"  // on the device itself: filters like PortKept, translates nothing
	// OpenInput is like PortKept, but the router has no firewall for itself. An unsolicited datagram therefore creates
	// a flow to the router. That flow occupies the port, so the device's packets to the same sender get a different
	// port.
	OpenInput Router = "open input"
)

// Routers lists all kinds.
var Routers = []Router{NoRouter, PortKept, Symmetric, Carrier, FullCone, Firewall, OpenInput}

// Chains of routers.
const (
	keepPort    = "chain out { type nat hook postrouting priority srcnat; oifname eth0 masquerade; }\n"
	randomPort  = "chain out { type nat hook postrouting priority srcnat; oifname eth0 masquerade fully-random; }\n"
	letAllIn    = "chain in { type nat hook prerouting priority dstnat; iifname eth0 meta l4proto udp dnat to 192.168.1.2; }\n"
	dropUnasked = "chain input { type filter hook input priority filter; iifname eth0 ct state new drop; }\n"
)

// Addresses of the routers' inner interfaces. The machine behind a router has the router's address plus one.
var (
	homeRouter    = netip.MustParsePrefix("192.168.1.1/24")
	carrierRouter = netip.MustParsePrefix("10.0.0.1/24")
)

// A Home is a machine for clients behind a router.
type Home struct {
	*Node
	Router  Router
	Outside *Node // has the public address

	routers []*Node
}

// Home creates a home. Its public address is one of the lab's client addresses, and counts towards MaxClients.
func (l *Lab) Home(name string, kind Router) *Home {
	l.tb.Helper()
	outside := l.clientNode(name)
	h := &Home{Node: outside, Router: kind, Outside: outside}
	var err error
	switch kind {
	case PortKept:
		err = h.addRouter(homeRouter, keepPort+dropUnasked)
	case Symmetric:
		err = h.addRouter(homeRouter, randomPort+dropUnasked)
	case Carrier:
		err = errors.Join(h.addRouter(carrierRouter, randomPort+dropUnasked),
			h.addRouter(homeRouter, keepPort+dropUnasked))
	case FullCone:
		err = h.addRouter(homeRouter, keepPort+letAllIn)
	case Firewall:
		err = h.setRules(dropUnasked)
	case OpenInput:
		err = h.addRouter(homeRouter, keepPort)
	}
	if err != nil {
		l.tb.Fatalf("make home %s: %v", name, err)
	}
	return h
}

// setRules gives the home's innermost machine these chains.
func (h *Home) setRules(chains string) error {
	h.routers = append(h.routers, h.Node)
	_, err := h.Try("table ip router {\n"+chains+"}\n", "nft", "-f", "-")
	return errors.Join(err,
		h.Sysctl("net/netfilter/nf_conntrack_udp_timeout", "30"),
		h.Sysctl("net/netfilter/nf_conntrack_udp_timeout_stream", "30"))
}

// addRouter makes the home's innermost machine a router, and puts a new machine behind it.
func (h *Home) addRouter(addr netip.Prefix, chains string) (err error) {
	if err := h.setRules(chains); err != nil {
		return err
	}
	h.Node, err = h.routeFor(h.Name+"-in", addr)
	return err
}

// routeFor creates a machine whose only link leads to n, and makes n its router. The parameter addr is the address of n
// on that link.
func (n *Node) routeFor(name string, addr netip.Prefix) (*Node, error) {
	inside := n.lab.addNode(name)
	veth := netlink.NewVeth(netlink.NewLinkAttrs())
	veth.Name = "home"
	veth.PeerName = internetName
	veth.PeerNamespace = netlink.NsFd(int(inside.fd))
	if err := n.nl.LinkAdd(veth); err != nil {
		return inside, fmt.Errorf("make veth: %w", err)
	}
	return inside, errors.Join(
		n.up(veth.Name), n.AddAddress(veth.Name, addr), n.Sysctl("net/ipv4/ip_forward", "1"),
		inside.up(internetName), inside.AddAddress(internetName, netip.PrefixFrom(addr.Addr().Next(), addr.Bits())),
		inside.routeVia(addr.Addr()),
		// This route keeps the internet reachable when a tunnel replaces the default route.
		inside.nl.RouteAdd(&netlink.Route{Dst: ipNet(address(Internet, 0)), Gw: addr.Addr().AsSlice()}),
	)
}

// RestartRouter makes the home's routers forget all flows.
func (h *Home) RestartRouter() {
	h.lab.tb.Helper()
	for _, r := range h.routers {
		r.ForgetConnections()
	}
}
