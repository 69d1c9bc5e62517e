package vpn

import (
	"context"
	"hash/maphash"
	"net/netip"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	wgtun "golang.zx2c4.com/wireguard/tun"
)

// limitedLink is one direction of a device with a limit of 2 Mb/s. A packet carries the time at which it was sent.
type limitedLink struct {
	engine *Engine
	peer   *peer
	send   func(port uint16, size int)

	mu     sync.Mutex // guards the fields below
	bytes  int        // of the messages that have arrived
	delays map[uint16][]time.Duration
	order  []uint32
}

const testLimit = 2_000_000

func withLimitedLink(t *testing.T, test func(*testing.T, *limitedLink)) {
	for _, direction := range []string{"upload", "download"} {
		t.Run(direction, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) { test(t, newLimitedLink(t, direction == "upload")) })
		})
	}
}

func newLimitedLink(t *testing.T, upload bool) *limitedLink {
	e := idle(t)
	p, far := live(t, e, heavyAddr)
	l := &limitedLink{engine: e, peer: p, delays: map[uint16][]time.Duration{}}
	var dev wgtun.Device = writeFuncTUN{e.tun(), l.arrive}
	e.dev.Store(&dev)
	e.cfg.Bind = sendFuncBind{discardBind{e.cfg.Bind}, func(messages [][]byte) {
		for _, m := range messages {
			plain, _ := far.opener.open(m)
			l.arrive(plain)
		}
	}}
	src, dst, device := "192.168.0.1", heavyAddr.String(), Device{DownloadLimit: testLimit}
	if upload {
		src, dst, device = dst, src, Device{UploadLimit: testLimit}
	}
	device.Addresses = []netip.Prefix{netip.PrefixFrom(heavyAddr, 32)}
	p.setDevice(device)
	var number uint32
	l.send = func(port uint16, size int) {
		pkt := udpPacket(src, dst, byte(port), 7, size-28)
		number++
		be.PutUint32(pkt[28:], number)
		be.PutUint64(pkt[32:], uint64(e.now()))
		if !upload {
			(&transmitter{engine: e}).sendBatch([][]byte{withRoom(pkt)}, []int{size}, e.now())
			return
		}
		m, _ := sealPacket(far, withRoom(pkt), size, defaultMTU)
		r := &receiver{engine: e}
		r.datagram(m, len(m), p.endpoint.Load(), e.now())
		r.flush(e.now())
	}
	ctx, cancel := context.WithCancel(t.Context())
	t.Cleanup(cancel)
	go e.runShapers(ctx, nil)
	return l
}

func (l *limitedLink) arrive(pkt []byte) {
	l.mu.Lock()
	defer l.mu.Unlock()
	port := be.Uint16(pkt[20:])
	l.bytes += len(pkt) + keepaliveSize
	l.delays[port] = append(l.delays[port], l.engine.now()-time.Duration(be.Uint64(pkt[32:])))
	l.order = append(l.order, be.Uint32(pkt[28:]))
}

// arrived may be called while packets still wait.
func (l *limitedLink) arrived() (packets, bytes int) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return len(l.order), l.bytes
}

func (l *limitedLink) sleep(d time.Duration) {
	time.Sleep(d)
	synctest.Wait()
}

func TestSpeedLimitHoldsAndSparesSmallFlows(t *testing.T) {
	withLimitedLink(t, func(t *testing.T, l *limitedLink) {
		const ping, seconds = 100, 2
		ports := []uint16{ping}
		bucket := func(port uint16) [2]uint16 {
			return [2]uint16{l.engine.shapers.bucketOf(udpPacket("10.0.0.9", "192.168.0.1", byte(port), 7, 0)), l.engine.shapers.bucketOf(udpPacket("192.168.0.1", "10.0.0.9", byte(port), 7, 0))}
		}
		for port := uint16(1); len(ports) < 5; port++ { // four bulk flows, of which none shares the queue of the ping
			if bucket(port)[0] != bucket(ping)[0] && bucket(port)[1] != bucket(ping)[1] {
				ports = append(ports, port)
			}
		}
		for i := range seconds * 500 {
			if l.send(ports[1+i%4], 1420); i%50 == 49 {
				l.send(ping, 84)
			}
			l.sleep(2 * time.Millisecond)
		}
		_, bytes := l.arrived()
		if share := float64(bytes) * 8 / seconds / testLimit; share < 0.99 || share > 1.02 || l.engine.Stats().Limited == 0 {
			t.Errorf("%.3f of the limit has passed, and %d packets were dropped", share, l.engine.Stats().Limited)
		}
		l.sleep(time.Second)
		if d := l.delays[ping]; len(d) != seconds*10 || slices.Max(d) > 15*time.Millisecond {
			t.Errorf("delays of the pings: %v", d)
		}
		if n := l.engine.shapers.bytes.Load(); n != 0 {
			t.Errorf("%d bytes still count as waiting", n)
		}
	})
}

func TestSpeedLimitKeepsTheOrderOfAFlow(t *testing.T) {
	withLimitedLink(t, func(t *testing.T, l *limitedLink) {
		for i := range 300 { // bursts that fit the queue, at a mean rate below the limit
			l.send(1, 100+i%7*200)
			l.sleep(time.Duration(i%10/9*50+i%2) * time.Millisecond)
		}
		if l.sleep(time.Second); len(l.order) != 300 || !slices.IsSorted(l.order) || slices.Max(l.delays[1]) == 0 {
			t.Errorf("packets %v", l.order)
		}
	})
}

func TestRemovedSpeedLimitReleasesItsPackets(t *testing.T) {
	withLimitedLink(t, func(t *testing.T, l *limitedLink) {
		for range 16 {
			l.send(1, 1420)
		}
		l.peer.setLimit(&l.peer.upload, 0)
		l.peer.setLimit(&l.peer.download, 0)
		if l.sleep(10 * time.Millisecond); len(l.order) != 16 {
			t.Errorf("%d of 16 packets have passed", len(l.order))
		}
	})
}

func TestFragmentsShareAQueue(t *testing.T) {
	all := shapers{seed: maphash.MakeSeed()}
	for port := range byte(4) {
		first, later := udpPacket("10.0.0.9", "192.168.0.1", port, 7, 64), udpPacket("10.0.0.9", "192.168.0.1", port, 7, 64)
		be.PutUint16(first[6:], 1<<13) // more fragments
		be.PutUint16(later[6:], 9)     // at 72 bytes
		if all.bucketOf(first) != all.bucketOf(later) {
			t.Errorf("port %d: a later fragment can overtake the first", port)
		}
	}
}

func TestWaitingPacketsEndWithTheSession(t *testing.T) {
	withLimitedLink(t, func(t *testing.T, l *limitedLink) {
		for range 12 {
			l.send(1, 1420)
		}
		passed, _ := l.arrived()
		l.engine.endSession(l.peer, true)
		if l.sleep(time.Second); passed == 12 || len(l.order) != passed || l.engine.shapers.bytes.Load() != 0 {
			t.Errorf("%d packets before the end, %d after it; %d bytes wait", passed, len(l.order), l.engine.shapers.bytes.Load())
		}
	})
}

func TestShapersShareBoundedMemory(t *testing.T) {
	withLimitedLink(t, func(t *testing.T, l *limitedLink) {
		l.engine.shapers.bytes.Store(maxShapedBytes)
		for range 12 {
			l.send(1, 1420)
		}
		passed, _ := l.arrived()
		if n := l.engine.shapers.bytes.Load(); n != maxShapedBytes || passed == 0 {
			t.Errorf("%d bytes above the bound; %d packets have passed", n-maxShapedBytes, passed)
		}
		l.sleep(time.Second)
		before := len(l.order)
		if l.send(1, 1420); len(l.order) != before+1 {
			t.Error("a packet within the limit has not passed")
		}
	})
}

// BenchmarkSpeedLimit is the way of a small packet through the engine in both directions, without a limit and within one. The
// device has one packet in each run, which is the most expensive case.
func BenchmarkSpeedLimit(b *testing.B) {
	for name, limit := range map[string]uint64{"none": 0, "100G": 100e9} {
		b.Run(name, func(b *testing.B) {
			e := idle(b)
			p, far := live(b, e, heavyAddr)
			discardEdges(e)
			p.setLimit(&p.upload, limit)
			p.setLimit(&p.download, limit)
			up, down := udpPacket("10.0.0.9", "192.168.0.1", 1, 7, 36), udpPacket("192.168.0.1", "10.0.0.9", 7, 1, 36)
			r, t, from := &receiver{engine: e}, &transmitter{engine: e}, p.endpoint.Load().Endpoint
			buffers, sizes := [][]byte{withRoom(up)}, []int{0}
			b.ReportAllocs()
			for b.Loop() {
				now := e.now()
				m, _ := sealPacket(far, buffers[0], copy(buffers[0][headerSize:], up), defaultMTU)
				r.datagram(m, len(m), from, now)
				r.flush(now)
				sizes[0] = copy(buffers[0][headerSize:], down)
				t.sendBatch(buffers, sizes, now)
			}
			if s := e.Stats(); s.RxPackets != uint64(b.N) || s.TxPackets != uint64(b.N) {
				b.Errorf("not all packets have passed: %+v", s)
			}
		})
	}
}
