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

// Connections lists only what a user would miss, and a successor lists the same from its copy.
func TestConnections(t *testing.T) {
	const (
		onlySYN = iota // the device's ports
		open
		finished
		reset
		voice
		query
	)
	for _, f := range families {
		var flows, copied, successor Flows
		segment := func(port uint16, flags byte) *Packet { return parsed(t, tcp(f.anna, f.server, port, 443, flags)) }
		for _, port := range []uint16{onlySYN, open, finished, reset} {
			flows.Pin(segment(port, tcpSYN), FromDevice, Pin{Exit: 7}, start)
		}
		for _, port := range []uint16{open, finished, reset} {
			flows.UsePin(segment(port, tcpACK), FromDevice, start)
		}
		flows.UsePin(segment(finished, tcpFIN|tcpACK), FromDevice, start)
		flows.End(parsed(t, tcp(f.server, f.anna, 443, reset, tcpRST)), ToDevice, start)
		flows.Pin(parsed(t, udp(f.server, f.anna, 5060, voice)), ToDevice, Pin{Exit: 8}, start)
		flows.Pin(parsed(t, udp(f.server, f.anna, dnsPort, query)), ToDevice, Pin{Exit: 8}, start)

		for piece := range flows.Copies(false, MinCopy, start) {
			if err := copied.Merge(piece, start); err != nil || len(piece) > MinCopy {
				t.Fatalf("Merge of %d bytes = %v, want nil and at most %d bytes", len(piece), err, MinCopy)
			}
		}
		successor.open(udpFlow(500), FromDevice, only(FromDevice), start) // gives the successor another hash key
		successor.Adopt(&copied, start)

		for name, table := range map[string]*Flows{"original": &flows, "successor": &successor} {
			if got, want := devicePorts(table, start), []uint16{open, voice}; !slices.Equal(got, want) {
				t.Errorf("%v, %s: connections from the ports %v, want %v", f.anna, name, got, want)
			}
			want := []Connection{{netip.AddrPortFrom(f.anna, open), netip.AddrPortFrom(f.server, 443), TCP, Pin{Exit: 7}}}
			if got := table.Connections(start + time.Hour); !slices.Equal(got, want) {
				t.Errorf("%s: after an hour of silence, Connections = %v, want %v", name, got, want)
			}
		}
	}
}

func TestTuplesAreBounded(t *testing.T) {
	var flows Flows
	f := families[0]
	now := start
	for port := range uint16(5000) { // one connection at a time
		now += time.Minute
		flows.Pin(parsed(t, tcp(f.anna, f.server, port, 443, tcpACK)), FromDevice, Pin{Exit: 7}, now)
		flows.UsePin(parsed(t, tcp(f.anna, f.server, port, 443, tcpRST)), FromDevice, now)
	}
	if n := len(flows.tuples.Load().byHash); n > 8 {
		t.Errorf("%d tuples of closed connections are kept, want at most 8", n)
	}

	exhaustSharedSlots(t)
	for i := range 8 * ownSlots {
		flows.Pin(udpFlow(i), FromDevice, Pin{Exit: 7}, now)
	}
	if n := len(flows.tuples.Load().byHash); n > ownSlots/2 {
		t.Errorf("a table of %d slots has %d tuples, want at most half as many", ownSlots, n)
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
		before := heap()
		all := make([]Flows, devices)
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
	var serving, successor Flows
	p := Packet{Src: netip.MustParseAddr("10.0.0.2"), Dst: netip.MustParseAddr("192.0.2.9"), SrcPort: 1, DstPort: 22, Protocol: TCP, SYN: true}
	copyAt := func(now time.Duration) {
		for piece := range serving.Copies(false, 1000, now) {
			if err := successor.Merge(piece, now+500*ms); err != nil {
				t.Fatal(err)
			}
		}
	}
	// The SYN and the ACK fall into one second, and the second copy into the next second.
	serving.Pin(&p, FromDevice, Pin{Exit: 7}, 10950*ms)
	copyAt(10950 * ms)
	p.SYN = false
	p.kind = mayBeReply
	serving.UsePin(&p, FromDevice, 10960*ms)
	copyAt(11050 * ms)
	if got := successor.Connections(12 * time.Second); len(got) != 1 {
		t.Errorf("the successor has the connections %v, want one", got)
	}
}
