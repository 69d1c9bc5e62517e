package filter

import (
	"fmt"
	"net/netip"
	"testing"
	"time"

	"gatemesh/vpn/vpntest"
)

const start = time.Hour

// family has the addresses of the tests in one IP version. Anna and Bob are devices.
type family struct {
	anna, bob               netip.Addr
	inner                   netip.Addr // the gateways' address inside the tunnel
	gateway, server, router netip.Addr // in the network behind the gateways
	linkLocal, broadcast    netip.Addr
}

var families = []family{
	{
		anna:      addr("100.64.0.2"),
		bob:       addr("100.64.0.3"),
		inner:     addr("100.64.0.1"),
		gateway:   addr("10.9.0.1"),
		server:    addr("10.9.0.5"),
		router:    addr("10.9.0.254"),
		linkLocal: addr("169.254.169.254"),
		broadcast: addr("255.255.255.255"),
	},
	{
		anna:      addr("fd00::2"),
		bob:       addr("fd00::3"),
		inner:     addr("fd00::1"),
		gateway:   addr("fd09::1"),
		server:    addr("fd09::5"),
		router:    addr("fd09::fe"),
		linkLocal: addr("fe80::1"),
		broadcast: addr("ff02::1"),
	},
}

const meshPort = 7946

// officePolicy lets anna ping the server, and reach its ports 443 and 5000.
func officePolicy() Policy {
	p := Policy{
		Devices: prefixes("100.64.0.0/16", "fd00::/64"),
		Sets:    []Set{{Prefixes: prefixes("100.64.0.2/32", "fd00::2/128")}, {Prefixes: prefixes("10.9.0.5/32", "fd09::5/128")}},
		Rules:   []Rule{{From: 0, To: 1, Ports: []Ports{{TCP, 443, 443}, {UDP, 5000, 5000}, {Protocol: ICMP}}}},
	}
	for _, f := range families {
		p.Inner = append(p.Inner, f.inner)
		p.Guarded = append(p.Guarded, netip.AddrPortFrom(f.gateway, meshPort))
	}
	return p
}

// guardCase is a packet from Anna with the two verdicts that it must get.
type guardCase struct {
	name   string
	packet []byte
	office bool // the packet passes under officePolicy
	open   bool // the packet passes if the defaults allow everything
}

func (f family) guardCases() []guardCase {
	web := tcp(f.anna, f.server, 40000, 443, tcpSYN)
	ssh := tcp(f.anna, f.server, 40000, 22, tcpSYN)
	mesh := tcp(f.anna, f.gateway, 40000, meshPort, tcpSYN)
	all := []guardCase{
		{"allowed port", web, true, true},
		{"other port", ssh, false, true},
		{"guarded port", mesh, false, false},
		{"guarded port, as an answer", tcp(f.anna, f.gateway, 40000, meshPort, tcpACK), false, false},
		{"guarded port, by broadcast", udp(f.anna, f.broadcast, 40000, meshPort), false, false},
		{"other port, by broadcast", udp(f.anna, f.broadcast, 40000, 5353), false, true},
		{"link-local, as an answer", tcp(f.anna, f.linkLocal, 40000, 80, tcpACK), false, false},
		{"first fragment", fragmentOf(web, 0, 24), true, true},
		{"first fragment, other port", fragmentOf(ssh, 0, 24), false, true},
		{"first fragment, guarded", fragmentOf(mesh, 0, 24), false, false},
		{"tiny fragment", fragmentOf(web, 0, 8), false, true},
		{"tiny fragment, guarded", fragmentOf(mesh, 0, 0), false, false},
		{"fragment over the flags", fragmentOf(web, 1, 16), false, true},
		{"later fragment", fragmentOf(ssh, 3, 16), true, true},
		{"later fragment, other host", fragmentOf(mesh, 3, 16), false, true},
		{"later fragment, link-local", fragmentOf(udp(f.anna, f.linkLocal, 1, 1), 3, 16), false, false},
		{"DNS inside", udp(f.anna, f.inner, 40000, 53), true, true},
		{"SSH inside", tcp(f.anna, f.inner, 40000, 22, tcpSYN), false, true},
	}
	if f.anna.Is4() {
		return append(all, []guardCase{
			{"loopback", tcp(f.anna, addr("127.0.0.53"), 40000, 80, tcpSYN), false, false},
			{"options", withOptions(web, 1, 1, 1, 0), true, true},
			{"options that look like ports", withOptions(ssh, 148, 4, 443>>8, 443&0xff), false, true},
			{"options, guarded", withOptions(mesh, 148, 4, 0, 0), false, false},
			{"loose source route", withOptions(web, 1, 131, 7, 4, 169, 254, 169, 254), false, false},
			{"strict source route", withOptions(web, 137, 7, 4, 169, 254, 169, 254, 0), false, false},
			{"option without end", withOptions(web, 7, 0, 131, 3), false, false},
		}...)
	}
	return append(all, []guardCase{
		{"options", extended(extended(web, destinationOptions, 0), hopByHop, 0), true, true},
		{"options, other port", extended(ssh, destinationOptions, 0), false, true},
		{"options, guarded", extended(mesh, hopByHop, 0), false, false},
		{"routing header", extended(extended(web, routingHeader, 1), hopByHop, 0), false, false},
		{"options behind the fragment header", extended(extended(web, destinationOptions, 0), fragmentHeader, 1), false, false},
		{"two fragment headers", extended(fragmentOf(web, 3, 8), fragmentHeader, 1), false, false},
		{"chain without end", vpntest.Packet(f.anna, f.server, destinationOptions, []byte{TCP, 1, 0, 0, 0, 0, 0, 0}), false, false},
		{"ICMP of IPv4", vpntest.Packet(f.anna, f.server, ICMP, []byte{128, 0, 0, 0, 0, 0, 0, 0}), false, true},
	}...)
}

func TestNothingGetsRoundRulesAndGuards(t *testing.T) {
	p := officePolicy()
	strict := Compile(p)
	p.BetweenDevices, p.WithNetworks = true, true
	open := Compile(p)
	for _, f := range families {
		for _, c := range f.guardCases() {
			t.Run(f.anna.String()+"/"+c.name, func(t *testing.T) {
				p := parsed(t, c.packet)
				if got := strict.passes(p, FromDevice, new(Flows), start); got != c.office {
					t.Errorf("under the office's rules, Pass = %v, want %v", got, c.office)
				}
				if got := open.passes(p, FromDevice, new(Flows), start); got != c.open {
					t.Errorf("with open defaults, Pass = %v, want %v", got, c.open)
				}
				if got := open.Guards(p); got == c.open {
					t.Errorf("with open defaults, Guards = %v, want %v", got, !c.open)
				}
			})
		}
	}
}

// Replies and ICMP errors pass without a rule of their own, but only for a flow that the rules still allow.
func TestAnswers(t *testing.T) {
	for _, f := range families {
		filter := Compile(officePolicy())
		flows := new(Flows)
		now := start
		check := func(what string, b []byte, d Direction, want bool) {
			t.Helper()
			if got := filter.passes(parsed(t, b), d, flows, now); got != want {
				t.Errorf("%v, %s: Pass = %v, want %v", f.anna, what, got, want)
			}
		}
		// A TCP segment without a flow passes unless it could open a connection. 0xc8 is CWR, ECE and PSH.
		for flags, want := range map[byte]bool{
			tcpSYN | tcpACK: true, tcpACK: true, tcpRST: true, tcpFIN | tcpACK: true,
			tcpSYN: false, tcpSYN | tcpFIN: false, tcpSYN | 0xc8: false, tcpSYN | tcpACK | tcpRST: false,
		} {
			check(fmt.Sprintf("TCP with the flags %#x", flags), tcp(f.server, f.anna, 443, 22, flags), ToDevice, want)
		}
		check("TCP from another port", tcp(f.server, f.anna, 444, 22, tcpACK), ToDevice, false)
		check("SYN", tcp(f.anna, f.server, 1, 443, tcpSYN), FromDevice, true)
		check("error about TCP", tooBig(f.router, f.anna, tcp(f.anna, f.server, 1, 443, 0)), ToDevice, true)
		check("error about TCP to another port", tooBig(f.router, f.anna, tcp(f.anna, f.server, 1, 22, 0)), ToDevice, false)
		check("error to somebody else", tooBig(f.router, f.bob, tcp(f.anna, f.server, 1, 443, 0)), ToDevice, false)

		query, answer := udp(f.anna, f.server, 40000, 5000), udp(f.server, f.anna, 5000, 40000)
		ping := vpntest.EchoRequest(f.anna, f.server, 7, 1, nil)
		answers := func(when string, want bool) {
			t.Helper()
			check("UDP "+when, answer, ToDevice, want)
			check("echo "+when, vpntest.EchoReply(ping), ToDevice, want)
			check("error about UDP "+when, tooBig(f.router, f.anna, query), ToDevice, want)
			check("error about an echo "+when, tooBig(f.router, f.anna, ping), ToDevice, want)
			check("first fragment "+when, fragmentOf(answer, 0, 16), ToDevice, want)
			check("later fragment "+when, fragmentOf(answer, 2, 8), ToDevice, want)
		}
		flows.Pin(parsed(t, answer), ToDevice, Pin{Exit: 1}, now) // a pin must admit nothing
		answers("unasked", false)
		check("query", query, FromDevice, true)
		check("ping", ping, FromDevice, true)
		check("later fragment without a first", fragmentOf(answer, 2, 8), ToDevice, false)
		check("UDP to another port", udp(f.server, f.anna, 5000, 40001), ToDevice, false)
		check("ping back", vpntest.EchoRequest(f.server, f.anna, 7, 1, nil), ToDevice, false)
		check("other echo", vpntest.EchoReply(vpntest.EchoRequest(f.anna, f.server, 8, 1, nil)), ToDevice, false)
		for range 5 {
			answers("in time", true)
			now += shortLife - refreshAfter - time.Second // the longest silence that a flow is sure to survive
		}
		filter = Compile(Policy{})
		answers("without the rule", false)
		filter = Compile(officePolicy())
		now += shortLife
		answers("too late", false)
	}
}

func TestMetadataIsLinkLocal(t *testing.T) {
	f := Compile(Policy{Devices: prefixes("100.64.0.0/16"), WithNetworks: true})
	anna := families[0].anna
	for _, a := range []netip.Addr{addr("fd00:ec2::254"), addr("100.100.100.200"), addr("168.63.129.16")} {
		if got := f.Explain(anna, a, TCP, 80); got != (Decision{Reason: ByLinkLocal}) {
			t.Errorf("Explain(HTTP to %v) = %+v, want a denial as link-local", a, got)
		}
		if got := f.Explain(anna, a, UDP, 53); !got.Allowed {
			t.Errorf("Explain(DNS to %v) = %+v, want allowed", a, got)
		}
	}
}

func TestUnassignedAddressesAreClosed(t *testing.T) {
	anna := families[0].anna
	f := Compile(Policy{
		Devices:      prefixes("100.64.0.0/16"),
		WithNetworks: true,
		Unassigned:   prefixes("198.18.4.0/22"),
		Sets:         []Set{{Devices: true}, {Prefixes: prefixes("0.0.0.0/0", "::/0", "198.18.4.1/32")}},
		Rules:        []Rule{{From: 0, To: 1, Names: true}},
	})
	for to, want := range map[string]bool{
		"198.18.0.1":          true,
		"198.18.4.1":          false,
		"198.18.7.255":        false,
		"64:ff9b::198.18.4.1": false,
	} {
		if got := f.Explain(anna, addr(to), TCP, 443).Allowed; got != want {
			t.Errorf("a flow to %s is allowed: %v, want %v", to, got, want)
		}
	}
}

func TestPassDoesNotAllocate(t *testing.T) {
	filter := Compile(officePolicy())
	flows := new(Flows)
	now := start
	var packets [][]byte
	for _, f := range families {
		query := udp(f.anna, f.server, 40000, 5000)
		packets = append(packets, query, udp(f.server, f.anna, 5000, 40000), tooBig(f.router, f.anna, query))
		packets = append(packets, udp(families[1].anna, addr("64:ff9b::10.9.0.5"), 40000, 5000))
		for _, c := range f.guardCases() {
			packets = append(packets, c.packet)
		}
	}
	if n := testing.AllocsPerRun(20, func() {
		now += refreshAfter
		for _, b := range packets {
			var p Packet
			p.Parse(b)
			filter.passes(&p, FromDevice, flows, now)
			filter.passes(&p, ToDevice, flows, now)
			filter.Guards(&p)
			filter.IsDevice(p.Dst)
			flows.Pin(&p, FromDevice, Pin{Exit: exitOf(flows, &p, now) + 1}, now)
		}
	}); n != 0 {
		t.Errorf("filtering the packets makes %v allocations, want 0", n)
	}
}

func BenchmarkPacket(b *testing.B) {
	filter := Compile(officePolicy())
	flows := new(Flows)
	for i, f := range families {
		packet := udp(f.anna, f.server, 40000, 5000)
		p := parsed(b, packet)
		for name, step := range map[string]func(){
			"parse":      func() { p.Parse(packet) },
			"first":      func() { filter.pass(p, FromDevice, flows, start) },
			"remembered": func() { filter.passes(p, FromDevice, flows, start) },
			"is device":  func() { filter.IsDevice(p.Dst) },
		} {
			b.Run([]string{"IPv4/", "IPv6/"}[i]+name, func(b *testing.B) {
				for b.Loop() {
					step()
				}
			})
		}
	}
}

// passes returns the verdict of Evaluate.
func (f *Filter) passes(p *Packet, d Direction, flows *Flows, now time.Duration) bool {
	passes, _ := f.Evaluate(p, d, flows, now)
	return passes
}
