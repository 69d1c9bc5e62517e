package vpn

import (
	"net/netip"
	"testing"

	wgtun "golang.zx2c4.com/wireguard/tun"

	"gatemesh/vpn/filter"
	"gatemesh/vpn/packet"
)

var tracedAddr = netip.MustParseAddr("10.0.0.2")

// traced returns a gateway with one device. The function host gets a copy of each packet that the gateway writes to the TUN.
func traced(t *testing.T, policy filter.Policy, host func(e *Engine, pkt []byte)) (*Engine, *peer) {
	e := newStoppedEngine(t)
	p, _ := addSession(t, e, tracedAddr)
	e.SetFilter(filter.Compile(policy), false)
	var dev wgtun.Device = writeFuncTUN{e.tun(), func(pkt []byte) { host(e, append([]byte(nil), pkt...)) }}
	e.dev.Store(&dev)
	return e, p
}

func TestTraceTCP(t *testing.T) {
	const flagsAt, syn, rst, ack = packet.IPv4Header + 13, 0x02, 0x04, 0x10
	var sent []byte // the TCP flags of each packet
	e, p := traced(t, openPolicy(), func(e *Engine, pkt []byte) {
		var request filter.Packet
		request.Parse(pkt)
		sent = append(sent, pkt[flagsAt])
		if !request.SYN {
			return
		}
		reply := packet.SYN(netip.AddrPortFrom(request.Dst, request.DstPort), netip.AddrPortFrom(request.Src, request.SrcPort), 1)
		switch request.DstPort {
		case 1:
			reply[flagsAt] = syn | ack
		case 2:
			reply[flagsAt] = rst | ack
		default:
			reply = packet.Unreachable(pkt, 0)
		}
		e.Send(reply)
	})
	for to, want := range map[string]struct {
		outcome TraceOutcome
		last    byte // the flags of the trace's last packet
	}{
		"192.0.2.9:1": {TraceAnswered, rst},
		"192.0.2.9:2": {TraceRefused, syn},
		"192.0.2.9:3": {TraceUnreachable, syn},
	} {
		r := e.Trace(t.Context(), p.Key, Flow{tracedAddr, netip.MustParseAddrPort(to), filter.TCP}, nil)
		if r.Outcome != want.outcome {
			t.Errorf("Trace(%s) = %+v, want the outcome %v", to, r, want.outcome)
		}
		if last := sent[len(sent)-1]; last != want.last {
			t.Errorf("Trace(%s) ends with the TCP flags %#x, want %#x", to, last, want.last)
		}
	}
	if n := p.txBytes.Load(); n != 0 {
		t.Errorf("the device was sent %d bytes", n)
	}
}

func TestTraceObeysTheFilter(t *testing.T) {
	policy := openPolicy()
	policy.BetweenDevices = false
	policy.Guarded = []netip.AddrPort{netip.MustParseAddrPort("192.0.2.1:7443")}
	e, p := traced(t, policy, func(_ *Engine, pkt []byte) { t.Errorf("the host got %x", pkt) })
	for name, c := range map[string]struct{ from, to string }{
		"another device":       {"10.0.0.2", "10.0.0.3:22"},
		"a guarded port":       {"10.0.0.2", "192.0.2.1:7443"},
		"loopback":             {"10.0.0.2", "127.0.0.1:22"},
		"the metadata service": {"10.0.0.2", "169.254.169.254:80"},
		"a forged source":      {"10.0.0.3", "192.0.2.9:22"},
	} {
		f := Flow{netip.MustParseAddr(c.from), netip.MustParseAddrPort(c.to), filter.TCP}
		if r := e.Trace(t.Context(), p.Key, f, nil); r.Outcome != TraceDenied {
			t.Errorf("%s: Trace = %+v, want the outcome %v", name, r, TraceDenied)
		}
	}
}

func TestDenialsAreBounded(t *testing.T) {
	e := newStoppedEngine(t)
	p, _ := addSession(t, e, tracedAddr)
	const again = MaxDenials + 2
	deny := func(port uint16) {
		p.noteDenial(&filter.Packet{Src: tracedAddr, Dst: tracedAddr.Next(), DstPort: port, Protocol: filter.UDP}, false, e.now())
	}
	for port := range uint16(2 * MaxDenials) {
		deny(port)
	}
	deny(again)
	all := e.Denials(p.Key)
	if len(all) != MaxDenials {
		t.Fatalf("Denials = %+v, want %d", all, MaxDenials)
	}
	WantFields(t, "Denials, newest first", []Field{
		{"the first port", int(all[0].To.Port()), again},
		{"its packets", int(all[0].Packets), 2},
		{"the second port", int(all[1].To.Port()), 2*MaxDenials - 1},
		{"the last port", int(all[MaxDenials-1].To.Port()), MaxDenials},
	})
}
