package filter

import (
	"net/netip"
	"slices"
	"testing"
	"time"

	"pgregory.net/rapid"

	"gatemesh/internal/testenv/seeded"
	"gatemesh/vpn/vpntest"
)

// reference reads a Policy as its documentation does, rule by rule.
type reference struct {
	Policy
	records map[flow]record
}

// record says in which directions a flow counts as opened, and when it was last used.
type record struct {
	opened      [2]bool
	established bool
	used        time.Duration
}

type flow struct {
	device, other netip.AddrPort
	protocol      uint8
}

// longest returns the length of the longest prefix that contains a; -1: none does.
func longest(a netip.Addr, lists ...[]netip.Prefix) int {
	n := -1
	for _, p := range slices.Concat(lists...) {
		if p.Contains(a) {
			n = max(n, p.Bits())
		}
	}
	return n
}

// host is an address, and whether it counts as a device.
type host struct {
	netip.Addr
	device bool
}

func (r *reference) host(a netip.Addr) host {
	return host{a, longest(a, r.Devices) > longest(a, r.Outside) && !slices.Contains(r.Inner, a)}
}

func (r *reference) has(s Set, h host) bool {
	internet := !h.device && longest(h.Addr, public) >= 0 && !slices.Contains(r.Inner, h.Addr) &&
		longest(h.Addr, private, anyHost, linkLocal, metadata, s.Except) < 0
	return longest(h.Addr, s.Prefixes) >= 0 || (s.Devices && h.device) || (s.Internet && internet)
}

func (r *reference) explain(src, dst host, protocol uint8, port uint16) Decision {
	dns := hasPorts(protocol) && port == 53
	d := Decision{Allowed: r.WithNetworks, Reason: ByNetworks}
	switch {
	case slices.Contains(r.Inner, dst.Addr) && !dst.device && (dns || protocol == ICMP):
		return Decision{Allowed: true, Reason: ByInner}
	case hasPorts(protocol) && slices.ContainsFunc(r.Guarded, func(g netip.AddrPort) bool {
		return g.Port() == port && (g.Addr() == dst.Addr || longest(dst.Addr, anyHost) >= 0)
	}):
		d = Decision{Reason: ByGuard}
	case dst.IsLinkLocalUnicast(), dst.IsLoopback(), longest(dst.Addr, metadata) >= 0 && !dst.device && !dns:
		d = Decision{Reason: ByLinkLocal}
	case src.device && dst.device:
		d = Decision{Allowed: r.BetweenDevices, Reason: ByDevices}
	case dst.device && longest(src.Addr, r.Routed) < 0:
		d = Decision{Reason: ByInbound}
	}
	for i, rule := range r.Rules {
		if rule.From == 0 { // the empty set
			continue
		}
		ports := len(rule.Ports) == 0 || slices.ContainsFunc(rule.Ports, func(p Ports) bool {
			return p.Protocol == protocol && (!hasPorts(protocol) || (p.First <= port && port <= p.Last))
		})
		if ports && (rule.Names || !d.guarded()) && r.has(r.Sets[rule.From], src) && r.has(r.Sets[rule.To], dst) {
			return Decision{Allowed: true, Reason: ByRule, Rule: i}
		}
	}
	return d
}

// pass returns the verdict for a packet of flow f, and updates the flow's record. opens says that the packet is a bare
// SYN or an echo request.
func (r *reference) pass(f flow, d Direction, opens bool, now time.Duration) bool {
	src, dst := host{f.device.Addr(), true}, r.host(f.other.Addr())
	from, to := f.device.Port(), f.other.Port()
	if d == ToDevice {
		src, dst = dst, src
		from, to = to, from
	}
	forth, back := r.explain(src, dst, f.protocol, to), r.explain(dst, src, f.protocol, from)
	var allowed, own [2]bool // by Direction: a flow may start so; this packet goes so
	allowed[d], allowed[d.opposite()] = forth.Allowed, back.Allowed
	own[d] = true
	was := r.records[f]
	known := now < was.used+shortLife || (was.established && now < was.used+longLife)
	stands := known && (allowed[0] || !was.opened[0]) && (allowed[1] || !was.opened[1]) // the recorded flow is still allowed
	switch {
	case forth.guarded():
		return false
	case opens:
		if forth.Allowed {
			r.records[f] = record{own, known && was.established && was.opened == own, now}
		}
	case stands, known && f.protocol == TCP:
		r.records[f] = record{was.opened, f.protocol == TCP && (was.established || was.opened[FromDevice] != own[FromDevice] || !stands), now}
		return stands
	case f.protocol == TCP:
		passes := forth.Allowed || back.Allowed
		if forth.Allowed || (passes && d == FromDevice) {
			r.records[f] = record{allowed, false, now}
		}
		return passes
	case forth.Allowed && !known && f.protocol != ICMP:
		r.records[f] = record{own, false, now}
	}
	return forth.Allowed
}

func (f flow) packet(d Direction, opens bool) []byte {
	src, dst := f.device, f.other
	if d == ToDevice {
		src, dst = dst, src
	}
	switch {
	case f.protocol == TCP && opens:
		return tcp(src.Addr(), dst.Addr(), src.Port(), dst.Port(), tcpSYN)
	case f.protocol == TCP:
		return tcp(src.Addr(), dst.Addr(), src.Port(), dst.Port(), tcpACK)
	case f.protocol == UDP:
		return udp(src.Addr(), dst.Addr(), src.Port(), dst.Port())
	case f.protocol != ICMP:
		return vpntest.Packet(src.Addr(), dst.Addr(), f.protocol, nil)
	case opens:
		return vpntest.EchoRequest(src.Addr(), dst.Addr(), 1, 1, nil)
	}
	return vpntest.EchoReply(vpntest.EchoRequest(dst.Addr(), src.Addr(), 1, 1, nil))
}

var (
	somePorts     = rapid.SampledFrom([]uint16{0, 52, 53, 54, 443, 65534, 65535})
	someProtocols = rapid.SampledFrom([]uint8{TCP, UDP, ICMP, 47})
	someFamilies  = rapid.SampledFrom([][]string{
		{"100.64.0.1", "100.64.0.2", "100.64.1.2", "10.9.0.5", "8.8.8.8", "8.8.4.4", "169.254.0.1", "100.100.100.200", "224.0.0.1"},
		{"fd00::1", "fd00::2", "fd00::1:2", "fd09::5", "2001:db8::1", "2001:db8:1::1", "fe80::1", "fd00:ec2::254", "::1"},
	})
)

func somePolicy(t *rapid.T, addrs *rapid.Generator[netip.Addr]) Policy {
	prefixes := rapid.SliceOfN(rapid.Custom(func(t *rapid.T) netip.Prefix {
		a := addrs.Draw(t, "address")
		return netip.PrefixFrom(a, a.BitLen()*rapid.SampledFrom([]int{8, 8, 7, 4, 2, 0}).Draw(t, "eighths")/8)
	}), 0, 3)
	p := Policy{
		Devices:        prefixes.Draw(t, "devices"),
		Outside:        prefixes.Draw(t, "outside"),
		Inner:          []netip.Addr{addr("100.64.0.1"), addr("fd00::1")},
		BetweenDevices: rapid.Bool().Draw(t, "between"),
		WithNetworks:   rapid.Bool().Draw(t, "networks"),
		Routed:         prefixes.Draw(t, "routed"),
		Sets:           []Set{{}},
	}
	for range rapid.IntRange(0, 3).Draw(t, "guarded") {
		p.Guarded = append(p.Guarded, netip.AddrPortFrom(addrs.Draw(t, "gateway"), somePorts.Draw(t, "port")))
	}
	for range 4 {
		p.Sets = append(p.Sets, Set{prefixes.Draw(t, "set"), rapid.Bool().Draw(t, "devices"), rapid.Bool().Draw(t, "internet"), prefixes.Draw(t, "except")})
	}
	ports := rapid.SliceOfN(rapid.Custom(func(t *rapid.T) Ports {
		return Ports{someProtocols.Draw(t, "protocol"), somePorts.Draw(t, "first"), somePorts.Draw(t, "last")}
	}), 0, 3)
	for range rapid.IntRange(0, 6).Draw(t, "rules") {
		// Rules that match nothing push the next rule into another word of the bit sets.
		idle := make([]Rule, rapid.SampledFrom([]int{0, 0, 0, 0, 0, 0, 0, 63, 63, 63, 63, 4100}).Draw(t, "idle"))
		p.Rules = append(append(p.Rules, idle...), Rule{
			From:     rapid.IntRange(1, 4).Draw(t, "from"),
			To:       rapid.IntRange(1, 4).Draw(t, "to"),
			Ports:    ports.Draw(t, "ports"),
			Names:    rapid.Bool().Draw(t, "names"),
			Resolves: rapid.Bool().Draw(t, "resolves"),
		})
	}
	return p
}

// packetAt identifies a packet and its time. The filter remembers for a second that a packet has passed, so its repetition
// passes without changing the flow's record. The test's pauses are either zero or longer than that second.
type packetAt struct {
	flow
	asked Direction
	opens bool
	now   time.Duration
}

// The compiled filter gives the same verdicts as the reference, for random policies and packets.
func TestAgainstReference(t *testing.T) {
	seeded.Check(t, func(t *rapid.T) {
		family := someFamilies.Draw(t, "family")
		addrs := rapid.Map(rapid.SampledFrom(family), addr)
		devices := rapid.Map(rapid.SampledFrom(family[1:]), addr)
		var some []flow
		for range 5 {
			f := flow{protocol: someProtocols.Draw(t, "protocol")}
			ports := somePorts
			if !hasPorts(f.protocol) {
				ports = rapid.Just[uint16](0)
			}
			f.device = netip.AddrPortFrom(devices.Draw(t, "device"), ports.Draw(t, "port"))
			f.other = netip.AddrPortFrom(addrs.Draw(t, "other"), ports.Draw(t, "port"))
			some = append(some, f)
		}
		r := reference{records: map[flow]record{}}
		flows := new(Flows)
		now := start
		for range 2 { // flows outlast a policy
			r.Policy = somePolicy(t, addrs)
			filter := Compile(r.Policy)
			passed := map[packetAt]bool{}
			for range 30 {
				f := rapid.SampledFrom(some).Draw(t, "flow")
				d := Direction(rapid.IntRange(0, 1).Draw(t, "direction"))
				src, dst := r.host(f.device.Addr()), r.host(f.other.Addr())
				got, want := filter.Explain(src.Addr, dst.Addr, f.protocol, f.other.Port()), r.explain(src, dst, f.protocol, f.other.Port())
				if got != want {
					t.Fatalf("Explain(%v) = %+v, want %+v", f, got, want)
				}
				if got := filter.IsDevice(dst.Addr); got != dst.device {
					t.Fatalf("IsDevice(%v) = %v, want %v", dst.Addr, got, dst.device)
				}

				opens := (f.protocol == TCP || f.protocol == ICMP) && rapid.Bool().Draw(t, "opens")
				now += rapid.SampledFrom([]time.Duration{0, 0, 0, refreshAfter, 3 * refreshAfter}).Draw(t, "pause")
				var p Packet
				p.Parse(f.packet(d, opens))
				if d == ToDevice && filter.PassesWithoutFlows(&p) != filter.pass(&p, d, new(Flows), now) {
					t.Fatalf("PassesWithoutFlows(%+v) = %v, want the verdict of pass", p, filter.PassesWithoutFlows(&p))
				}
				asked := d
				if d == ToDevice && rapid.Bool().Draw(t, "from a network") {
					asked = FromNetwork
				}
				this := packetAt{f, asked, opens, now}
				passes := passed[this] || ((asked != FromNetwork || !dst.device) && r.pass(f, d, opens, now))
				passed[this] = passes
				for range 2 { // the second time from memory
					if got, facts := filter.Evaluate(&p, asked, flows, now); got != passes || facts.WithDevice != dst.device {
						t.Fatalf("Evaluate(%+v, %d) = %v, WithDevice %v; want %v, %v", p, asked, got, facts.WithDevice, passes, dst.device)
					}
				}
			}
		}
	})
}
