package vpn

import (
	"fmt"
	"net/netip"
	"runtime"
	"testing"
	"time"

	"gatemesh/vpn/vpntest"

	"golang.zx2c4.com/wireguard/conn"
	"golang.zx2c4.com/wireguard/tun"
)

// discardBind and discardTUN drop all that the engine writes, so that a benchmark measures only the engine.
type discardBind struct{ conn.Bind }

func (discardBind) Send([][]byte, conn.Endpoint) error { return nil }
func (discardBind) BatchSize() int                     { return conn.IdealBatchSize }

type discardTUN struct{ tun.Device }

func (discardTUN) Write(bufs [][]byte, _ int) (int, error) { return len(bufs), nil }

func discardEdges(e *Engine) {
	var dev tun.Device = discardTUN{e.tun()}
	e.cfg.Bind = discardBind{e.cfg.Bind}
	e.dev.Store(&dev)
}

// BenchmarkReceive measures one packet from a UDP batch to a TUN batch, including its encryption at the device.
func BenchmarkReceive(b *testing.B) {
	for _, size := range []int{64, 1420} {
		b.Run(fmt.Sprint(size), func(b *testing.B) {
			e := newStoppedEngine(b)
			inner := netip.MustParseAddr("10.0.0.9")
			_, far := addSession(b, e, inner)
			discardEdges(e)
			const batch = conn.IdealBatchSize
			r := &receiver{engine: e, out: make([][]byte, 0, batch)}
			packet := vpntest.Packet(inner, netip.MustParseAddr("10.0.0.1"), 17, make([]byte, size-20))
			buffers := makeBuffers(batch)
			from := &vpntest.Endpoint{AddrPort: netip.MustParseAddrPort("203.0.113.1:9")}
			b.ReportAllocs()
			b.SetBytes(int64(size))
			for i := 0; b.Loop(); i++ {
				buf := buffers[i%batch]
				copy(buf[headerSize:], packet)
				m, _ := sealPacket(far, buf, len(packet), defaultMTU)
				r.datagram(buf, len(m), from, 0)
				if i%batch == batch-1 {
					r.flush(e.now())
				}
			}
		})
	}
}

// BenchmarkTransmit measures one packet from a TUN batch to a UDP batch.
func BenchmarkTransmit(b *testing.B) {
	for _, size := range []int{64, 1420} {
		b.Run(fmt.Sprint(size), func(b *testing.B) {
			e := newStoppedEngine(b)
			inner := netip.MustParseAddr("10.0.0.9")
			addSession(b, e, inner)
			discardEdges(e)
			const batch = conn.IdealBatchSize
			t := &transmitter{engine: e, out: make([][]byte, 0, batch)}
			packet := vpntest.Packet(netip.MustParseAddr("10.0.0.1"), inner, 17, make([]byte, size-20))
			buffers := makeBuffers(batch)
			sizes := make([]int, batch)
			b.ReportAllocs()
			b.SetBytes(int64(size))
			for i := 0; b.Loop(); i++ {
				sizes[i%batch] = copy(buffers[i%batch][headerSize:], packet)
				if i%batch == batch-1 {
					t.sendBatch(buffers, sizes, e.now())
				}
			}
		})
	}
}

// BenchmarkIdleSession reports what a connected device costs.
func BenchmarkIdleSession(b *testing.B) {
	const n = 10000
	for b.Loop() {
		e := newStoppedEngine(b)
		var before, after runtime.MemStats
		runtime.GC()
		runtime.ReadMemStats(&before)
		for i := range n {
			addSession(b, e, netip.AddrFrom4([4]byte{10, 1, byte(i >> 8), byte(i)}))
		}
		runtime.GC()
		runtime.ReadMemStats(&after)
		b.ReportMetric(float64(after.HeapAlloc-before.HeapAlloc)/n, "B/session")
		runtime.KeepAlive(e)
	}
}

// BenchmarkSweep measures the timers of one device among 20,000.
func BenchmarkSweep(b *testing.B) {
	e := newStoppedEngine(b)
	const n = 20000
	for i := range n {
		p, _ := addSession(b, e, netip.AddrFrom4([4]byte{10, 1, byte(i >> 8), byte(i)}))
		e.schedule.at(p, e.now()+time.Duration(i)*time.Microsecond)
	}
	b.ReportAllocs()
	for b.Loop() {
		p, _ := e.schedule.pop(1 << 62)
		e.fireTimers(p, e.now())
	}
}
