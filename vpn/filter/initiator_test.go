package filter

import (
	"net/netip"
	"testing"
	"time"

	"gatemesh/vpn/vpntest"
)

// between returns a filter for anna and bob with some of the rules annaToBob and bobToAnna.
func between(rules ...Rule) *Filter {
	return Compile(Policy{
		Devices: officePolicy().Devices, Rules: rules,
		Sets: []Set{{Prefixes: prefixes("100.64.0.2/32", "fd00::2/128")}, {Prefixes: prefixes("100.64.0.3/32", "fd00::3/128")}},
	})
}

var (
	annaToBob = Rule{From: 0, To: 1, Ports: []Ports{{TCP, 22, 22}, {UDP, 22, 22}}}
	bobToAnna = Rule{From: 1, To: 0}
)

// deviceGateway is the gateway of one device.
type deviceGateway struct {
	t      *testing.T
	device netip.Addr
	filter *Filter
	flows  *Flows
	now    time.Duration
}

// atEachGateway runs a test at anna's gateway and at bob's, for IPv4 and IPv6.
func atEachGateway(t *testing.T, test func(*deviceGateway, family)) {
	for _, f := range families {
		for _, device := range []netip.Addr{f.anna, f.bob} {
			test(&deviceGateway{t: t, device: device, flows: new(Flows), now: start}, f)
		}
	}
}

// wantPass checks the verdict of each packet, in the direction that follows from its source.
func (s *deviceGateway) wantPass(what string, want bool, packets ...[]byte) {
	s.t.Helper()
	for _, b := range packets {
		p := parsed(s.t, b)
		d := ToDevice
		if p.Src == s.device {
			d = FromDevice
		}
		if got := s.filter.passes(p, d, s.flows, s.now); got != want {
			s.t.Errorf("%s, from %v at the gateway of %v: Pass = %v, want %v", what, p.Src, s.device, got, want)
		}
	}
}

func TestConnectionEndsWithItsRule(t *testing.T) {
	for name, first := range map[string][]Rule{"reverse rule first": {annaToBob, bobToAnna}, "reverse rule later": {annaToBob}} {
		t.Run(name, func(t *testing.T) {
			atEachGateway(t, func(s *deviceGateway, f family) {
				there, back := tcp(f.anna, f.bob, 40000, 22, tcpACK), tcp(f.bob, f.anna, 22, 40000, tcpACK)
				s.filter = between(first...)
				s.wantPass("handshake", true, tcp(f.anna, f.bob, 40000, 22, tcpSYN), tcp(f.bob, f.anna, 22, 40000, tcpSYN|tcpACK), there, back)
				s.filter = between(annaToBob, bobToAnna)
				bobs := [][]byte{tcp(f.bob, f.anna, 22, 40001, tcpSYN), tcp(f.anna, f.bob, 40001, 22, tcpACK), tcp(f.bob, f.anna, 22, 40001, tcpACK)}
				s.wantPass("bob's own connection", true, bobs...)

				// The device fails over, and Anna's rule is removed.
				s.now += time.Hour
				successor := new(Flows)
				for piece := range s.flows.Copies(true, 1000, s.now) {
					if err := successor.Merge(piece, s.now); err != nil {
						t.Fatal(err)
					}
				}
				s.filter = between(bobToAnna)
				s.flows = successor
				s.wantPass("without its rule", false, back, there, fragmentOf(there, 0, 24), tcp(f.anna, f.bob, 40000, 22, tcpFIN|tcpACK))
				s.wantPass("bob's own connection, later", true, bobs[1:]...)
				s.now += time.Hour
				s.wantPass("an hour later", false, there, back)
				s.wantPass("bob uses the same ports", true, tcp(f.bob, f.anna, 22, 40000, tcpSYN), there, back)
			})
		})
	}
}

// After a restart nobody knows who has opened a connection.
func TestUnknownConnectionEndsWithEitherRule(t *testing.T) {
	atEachGateway(t, func(s *deviceGateway, f family) {
		there, back := tcp(f.anna, f.bob, 40000, 22, tcpACK), tcp(f.bob, f.anna, 22, 40000, tcpACK)
		s.filter = between(annaToBob)
		s.wantPass("with one rule", true, back, there)
		s.filter = between(annaToBob, bobToAnna)
		s.flows = new(Flows)
		s.wantPass("with both rules", true, back, there)
		s.filter = between(bobToAnna)
		s.wantPass("without anna's rule", false, back, there)
	})
}

// A connection must not depend on its entry, however long it is silent: with a plain WireGuard server it does not.
func TestSilentConnectionsSurvive(t *testing.T) {
	for _, f := range families {
		s := &deviceGateway{t: t, device: f.anna, filter: Compile(officePolicy()), flows: new(Flows), now: start + time.Hour}
		in := func(port uint16, flags byte) []byte { return tcp(f.server, f.anna, 443, port, flags) }
		out := func(port uint16, flags byte) []byte { return tcp(f.anna, f.server, port, 443, flags) }
		s.wantPass("an hour after a restart", true, in(1, tcpACK), fragmentOf(in(1, tcpACK), 0, 24))
		if s.flows.table.Load() != nil {
			t.Error("segments from outside have added entries, want none")
		}
		s.wantPass("a new connection", false, in(22, tcpSYN))
		s.wantPass("a request", true, out(2, tcpSYN), in(2, tcpSYN|tcpACK), out(2, tcpACK), out(2, tcpFIN|tcpACK))
		s.now += time.Hour
		s.wantPass("the late answer on a half-closed connection", true, in(2, tcpACK))
	}
}

// A device that only sends on a connection that the other side has opened needs the errors about its segments.
func TestErrorsAboutAnUnknownConnection(t *testing.T) {
	for _, f := range families {
		s := &deviceGateway{t: t, device: f.bob, filter: between(annaToBob), flows: new(Flows), now: start}
		data := tcp(f.bob, f.anna, 22, 40000, tcpACK)
		s.wantPass("segment and error", true, data, tooBig(f.router, f.bob, data))
	}
}

// The other end ignores a segment that is outside its window, and the filter cannot tell.
func TestInitiatorCannotShedItsEntry(t *testing.T) {
	for name, flags := range map[string]byte{"RST": tcpRST, "FIN": tcpFIN | tcpACK, "SYN": tcpSYN, "SYN and ACK": tcpSYN | tcpACK} {
		atEachGateway(t, func(s *deviceGateway, f family) {
			there := func(flags byte) []byte { return tcp(f.anna, f.bob, 40000, 22, flags) }
			back := func(flags byte) []byte { return tcp(f.bob, f.anna, 22, 40000, flags) }
			s.filter = between(annaToBob, bobToAnna)
			s.wantPass("handshake", true, there(tcpSYN), back(tcpSYN|tcpACK), there(tcpACK))
			s.now += time.Minute
			s.wantPass(name, true, there(flags))
			s.filter = between(bobToAnna)
			s.now += time.Hour
			s.wantPass("without its rule, after "+name, false, back(tcpACK), there(tcpACK))
		})
	}
}

func TestOnlyEstablishedConnectionsLast(t *testing.T) {
	f := families[0]
	there := func(flags byte) []byte { return tcp(f.anna, f.bob, 40000, 22, flags) }
	back := func(flags byte) []byte { return tcp(f.bob, f.anna, 22, 40000, flags) }
	syn, synAck, ack := there(tcpSYN), back(tcpSYN|tcpACK), there(tcpACK)
	for name, c := range map[string]struct {
		segments [][]byte
		lasts    bool
	}{
		"ACKs":         {[][]byte{ack, ack}, false},
		"SYN and ACK":  {[][]byte{syn, ack}, false},
		"half open":    {[][]byte{syn, synAck, synAck}, false},
		"handshake":    {[][]byte{syn, synAck, ack}, true},
		"answered ACK": {[][]byte{ack, back(tcpACK)}, true},
		"closed":       {[][]byte{syn, synAck, ack, there(tcpFIN | tcpACK), back(tcpFIN | tcpACK), ack}, false},
		"reset":        {[][]byte{syn, synAck, ack, back(tcpRST)}, false},
	} {
		for _, rules := range [][]Rule{{annaToBob}, {annaToBob, bobToAnna}} {
			s := &deviceGateway{t: t, device: f.anna, filter: between(rules...), flows: new(Flows), now: start}
			for _, b := range c.segments {
				s.now += 2 * time.Second
				s.wantPass(name, true, b)
			}
			if slot, _ := s.flows.find(parsed(t, ack), FromDevice, forReplies, s.now+shortLife); (slot != nil) != c.lasts {
				t.Errorf("%s, with %d rules: the entry outlasts shortLife: %v, want %v", name, len(rules), slot != nil, c.lasts)
			}
		}
	}
}

func TestUDPFlowEndsWithItsRule(t *testing.T) {
	atEachGateway(t, func(s *deviceGateway, f family) {
		there, back := udp(f.anna, f.bob, 40000, 22), udp(f.bob, f.anna, 22, 40000)
		s.filter = between(annaToBob, bobToAnna)
		s.wantPass("with its rule", true, there, back)
		s.filter = between(bobToAnna)
		s.wantPass("what bob may send anyway", true, back)
		s.wantPass("without its rule", false, there)
	})
}

func TestICMPErrorsNeedAFlow(t *testing.T) {
	p := officePolicy()
	p.BetweenDevices, p.WithNetworks = true, true
	for _, f := range families {
		s := &deviceGateway{t: t, device: f.anna, filter: Compile(p), flows: new(Flows), now: start}
		ping := vpntest.EchoRequest(f.bob, f.anna, 7, 1, nil)
		for name, b := range map[string][]byte{
			"TCP": tcp(f.anna, f.server, 1, 443, tcpSYN), "UDP": udp(f.anna, f.server, 1, 5000),
			"TCP to a device": tcp(f.anna, f.bob, 1, 443, tcpACK), "UDP to a device": udp(f.anna, f.bob, 1, 5000),
		} {
			s.wantPass("error about "+name+" that was not sent", false, tooBig(f.router, f.anna, b))
			s.wantPass("error about "+name, true, b, tooBig(f.router, f.anna, b))
		}
		s.wantPass("error about a reply that was not sent", false, tooBig(f.router, f.anna, vpntest.EchoReply(ping)))
		s.wantPass("error about a ping that has not arrived", false, tooBig(f.anna, f.bob, ping))
		s.wantPass("errors about a ping", true, ping, tooBig(f.anna, f.bob, ping), tooBig(f.router, f.anna, vpntest.EchoReply(ping)))

		others := udp(f.gateway, f.server, 51820, 51820)
		redirect := tooBig(f.anna, f.inner, others)
		_, _, _, message, _ := vpntest.Parse(redirect)
		message[0] = 137 // the type of a redirect in ICMPv6
		if f.anna.Is4() {
			message[0] = 5
		}
		s.wantPass("error about a packet of the host", false, tooBig(f.anna, f.inner, others), tooBig(f.anna, f.gateway, others))
		s.wantPass("the same in a fragment", false, fragmentOf(tooBig(f.anna, f.inner, others), 0, 8))
		s.wantPass("redirect", false, redirect)
	}
}
