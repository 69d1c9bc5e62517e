package labtest

import (
	"errors"
	"net/netip"
	"strconv"
	"strings"

	"github.com/vishvananda/netlink"
)

// A Segment is an additional LAN. Only the nodes that are plugged into it can reach it.
type Segment struct {
	name     string // name of the bridge, and of each member's interface
	prefixes []netip.Prefix
	network  int
	lab      *Lab
	ports    map[*Node]string // names of the members' switch ports
}

// Segment makes a LAN with one prefix or more.
func (l *Lab) Segment(name string, prefixes ...netip.Prefix) *Segment {
	l.tb.Helper()
	snooping := false
	bridge := &netlink.Bridge{LinkAttrs: netlink.NewLinkAttrs(), MulticastSnooping: &snooping}
	bridge.Name = name
	if err := errors.Join(l.sw.nl.LinkAdd(bridge), l.sw.nl.LinkSetUp(bridge)); err != nil {
		l.tb.Fatalf("make bridge %s: %v", name, err)
	}
	s := &Segment{
		name:     name,
		prefixes: prefixes,
		network:  1 << len(l.bridges), // the next bit after Internet, LAN and earlier segments
		lab:      l,
		ports:    map[*Node]string{},
	}
	l.bridges[s.network] = bridge.Index
	return s
}

// Plug connects a node, and returns its addresses: the n-th of each prefix.
func (s *Segment) Plug(node *Node, n int) (addresses []netip.Addr) {
	s.lab.tb.Helper()
	// DAD would delay the link-local address, and so neighbour discovery
	err := node.Sysctl("net/ipv6/conf/default/accept_dad", "0")
	for i, p := range s.prefixes {
		a := p.Addr()
		for range n {
			a = a.Next()
		}
		addresses = append(addresses, a)
		if i == 0 {
			err = errors.Join(err, s.lab.plug(node, s.network, s.name, netip.PrefixFrom(a, p.Bits())))
		} else {
			err = errors.Join(err, node.AddAddress(s.name, netip.PrefixFrom(a, p.Bits())))
		}
	}
	if err != nil {
		s.lab.tb.Fatalf("connect %s to %s: %v", node.Name, s.name, err)
	}
	s.ports[node] = node.lanPort
	return addresses
}

// Cut is like [Lab.Drop] for all IP packets, but only on this segment.
func (s *Segment) Cut(a, b []*Node) {
	s.lab.tb.Helper()
	s.lab.cut(AllIP.rules(s.portsOf(a), s.portsOf(b)) + AllIP.rules(s.portsOf(b), s.portsOf(a)))
}

// portsOf returns the switch ports of some members, as a list for nft.
func (s *Segment) portsOf(nodes []*Node) string {
	var names []string
	for _, n := range nodes {
		names = append(names, strconv.Quote(s.ports[n]))
	}
	return strings.Join(names, ", ")
}
