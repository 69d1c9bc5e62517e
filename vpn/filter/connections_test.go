package filter

import (
	"net/netip"
	"runtime"
	"slices"
	"testing"
	"time"
)

func devicePorts(t *Flows, now time.Duration) (ports []uint16) {
	for _, c := range t.Connections(now) {
		ports = append(ports, c.Device.Port())
	}
	slices.Sort(ports)
	return ports
}

func TestConnections(t *testing.T) {
	for _, f := range families {
		var flows, copied, successor Flows
		segment := func(port uint16, flags byte) *Packet { return parsed(t, tcp(f.anna, f.server, port, 443, flags)) }
		for port := range uint16(4) {
			flows.Pin(segment(port, tcpSYN), FromDevice, Pin{Exit: 7}, start)
		}
		for port := range uint16(3) {
			flows.UsePin(segment(1+port, tcpACK), FromDevice, start)
		}
		flows.UsePin(segment(2, tcpFIN|tcpACK), FromDevice, start)
		flows.End(parsed(t, tcp(f.server, f.anna, 443, 3, tcpRST)), ToDevice, start)
		flows.Pin(parsed(t, udp(f.server, f.anna, 5060, 4)), ToDevice, Pin{Exit: 8}, start)
		flows.Pin(parsed(t, udp(f.server, f.anna, dnsPort, 5)), ToDevice, Pin{Exit: 8}, start)

		for piece := range flows.Copies(false, MinCopy, start) {
			if err := copied.Merge(piece, start); err != nil || len(piece) > MinCopy {
				t.Fatalf("%d bytes: %v", len(piece), err)
			}
		}
		successor.open(udpFlow(500), FromDevice, only(FromDevice), start) // under a key of its own
		successor.Adopt(&copied, start)
		for _, table := range []*Flows{&flows, &successor} {
			if got := devicePorts(table, start); !slices.Equal(got, []uint16{1, 4}) {
				t.Errorf("%v: connections from the ports %v, want the established TCP connection and the UDP flow", f.anna, got)
			}
			want := Connection{netip.AddrPortFrom(f.anna, 1), netip.AddrPortFrom(f.server, 443), TCP, Pin{Exit: 7}}
			if got := table.Connections(start + time.Hour); len(got) != 1 || got[0] != want {
				t.Errorf("after an hour of silence: %v, want %v", got, want)
			}
		}
	}
}

func TestTuplesAreBounded(t *testing.T) {
	var flows Flows
	f, now := families[0], start
	for port := range uint16(5000) { // one connection at a time
		now += time.Minute
		flows.Pin(parsed(t, tcp(f.anna, f.server, port, 443, tcpACK)), FromDevice, Pin{Exit: 7}, now)
		flows.UsePin(parsed(t, tcp(f.anna, f.server, port, 443, tcpRST)), FromDevice, now)
	}
	if n := len(flows.tuples.Load().byHash); n > 8 {
		t.Errorf("%d tuples of closed connections", n)
	}
	sharedSlots.Add(2 * maxSharedSlots)
	defer sharedSlots.Add(-2 * maxSharedSlots)
	for i := range 8 * ownSlots {
		flows.Pin(udpFlow(i), FromDevice, Pin{Exit: 7}, now)
	}
	if n := len(flows.tuples.Load().byHash); n > ownSlots/2 {
		t.Errorf("%d tuples for %d slots", n, ownSlots)
	}
}

// BenchmarkConnectionMemory reports the bytes that an open TCP connection takes at the gateway that serves its device.
func BenchmarkConnectionMemory(b *testing.B) {
	const devices, each = 200, 50
	heap := func() float64 {
		var m runtime.MemStats
		runtime.GC()
		runtime.ReadMemStats(&m)
		return float64(m.HeapAlloc)
	}
	for b.Loop() {
		before, all := heap(), make([]Flows, devices)
		for i := range devices * each {
			p := &Packet{Src: families[0].anna, Dst: families[0].server, SrcPort: uint16(i), DstPort: 443, Protocol: TCP, kind: mayBeReply}
			all[i%devices].open(p, FromDevice, only(FromDevice), start)
			all[i%devices].Pin(p, FromDevice, Pin{Exit: 7}, start)
		}
		b.ReportMetric((heap()-before)/(devices*each), "B/connection")
		runtime.KeepAlive(all)
	}
}

// Ages are whole seconds, so the later of two copies of an entry can seem to be the older one.
func TestLaterCopyWinsDespiteRounding(t *testing.T) {
	const ms = time.Millisecond
	var owner, successor Flows
	p := Packet{Src: netip.MustParseAddr("10.0.0.2"), Dst: netip.MustParseAddr("192.0.2.9"), SrcPort: 1, DstPort: 22, Protocol: TCP, SYN: true}
	copyAt := func(now time.Duration) {
		for piece := range owner.Copies(false, 1000, now) {
			if err := successor.Merge(piece, now+500*ms); err != nil {
				t.Fatal(err)
			}
		}
	}
	owner.Pin(&p, FromDevice, Pin{Exit: 7}, 10950*ms)
	copyAt(10950 * ms)
	p.SYN, p.kind = false, mayBeReply
	owner.UsePin(&p, FromDevice, 10960*ms)
	copyAt(11050 * ms)
	if got := successor.Connections(12 * time.Second); len(got) != 1 {
		t.Errorf("the successor has the connections %v, want one", got)
	}
}
