package vpn

import (
	"net/netip"
	"slices"
	"testing"
	"time"

	"gatemesh/vpn/packet"
	"gatemesh/vpn/vpntest"
)

// A router that is not active has none of its LAN's addresses. Probes pass through it nevertheless, and nothing else does.
func TestLANProbeThroughAnInactiveRouter(t *testing.T) {
	const tag = 1
	gateway := netip.MustParseAddr("10.0.0.1")
	target := netip.MustParseAddr("192.168.7.1")
	e := newStoppedEngine(t)
	out := record(e)
	router, far := addSession(t, e, netip.MustParseAddr("10.0.0.9"))
	type reply struct {
		through Key
		tag     uint8
	}
	var replies []reply
	e.cfg.LANProbeReply = func(through Key, tag uint8) { replies = append(replies, reply{through, tag}) }
	answer := func(request []byte) {
		t.Helper()
		response := packet.EchoRequest(target, gateway, be.Uint32(request[packet.IPv4Header+packet.EchoID:]), len(request), 0)
		response[packet.IPv4Header] = packet.EchoReplyOf(target)
		packet.SetICMPChecksum(target, gateway, response[packet.IPv4Header:])
		e.receiveOne(sealed(t, far, string(response)), deviceAddr)
	}

	answer(packet.EchoRequest(gateway, target, lanProbeID|tag, LANProbeSize, 0))
	e.WantCounters(t, "after a reply from a device that was never probed", Counters{"BadSource": 1})

	e.ProbeLAN(router.Key, gateway, target, tag)
	probes := packetsIn(out.contentsFor(far)...)
	if len(probes) != 1 {
		t.Fatalf("the router got the packets %x, want one probe", probes)
	}
	answer(probes[0])
	answer(packet.EchoRequest(gateway, target, 7, LANProbeSize, 0))
	if want := []reply{{router.Key, tag}}; !slices.Equal(replies, want) {
		t.Errorf("LANProbeReply got %x, want %x", replies, want)
	}
	e.WantCounters(t, "after the reply to the probe, and the reply to another ping", Counters{"BadSource": 2})
	if n := len(e.tun().(*vpntest.TUN).Packets()); n != 0 {
		t.Errorf("%d packets have reached the TUN, want none", n)
	}
}

// A router's connection tracking keeps a flow for as long as its packets come, also one that began before a NAT rule.
func TestLANProbesKeepNoFlowAlive(t *testing.T) {
	const flowTimeout = time.Minute
	gateway := netip.MustParseAddr("10.0.0.1")
	target := netip.MustParseAddr("192.168.7.1")
	e := newStoppedEngine(t)
	out := record(e)
	router, far := addSession(t, e, netip.MustParseAddr("10.0.0.9"))
	replies := 0
	e.cfg.LANProbeReply = func(Key, uint8) { replies++ }
	const seconds = 100
	for range seconds {
		e.ProbeLAN(router.Key, gateway, target, 1)
		e.clockAdvance.Add(int64(time.Second))
	}

	type flow struct{ first, last time.Duration }
	flows := map[uint16]flow{}
	for i, probe := range packetsIn(out.contentsFor(far)...) {
		now := time.Duration(i) * time.Second
		id := be.Uint32(probe[packet.IPv4Header+packet.EchoID:])
		f, ok := flows[uint16(id>>16)]
		if !ok || now-f.last > flowTimeout {
			f.first = now
		}
		f.last = now
		flows[uint16(id>>16)] = f
		if f.last-f.first > 15*time.Second {
			t.Fatalf("the flow of probe %d is %v old, want at most 15s", i, f.last-f.first)
		}
		reply := packet.EchoRequest(target, gateway, id, len(probe), 0)
		reply[packet.IPv4Header] = packet.EchoReplyOf(target)
		e.takeLANProbeReply(router, reply)
	}
	if replies != seconds {
		t.Errorf("LANProbeReply got %d replies, want %d", replies, seconds)
	}
}
