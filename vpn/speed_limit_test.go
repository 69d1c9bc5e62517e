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
	e := newStoppedEngine(t)
	p, far := addSession(t, e, heavyAddr)
	l := &limitedLink{engine: e, peer: p, delays: map[uint16][]time.Duration{}}
	var dev wgtun.Device = writeFuncTUN{e.tun(), l.arrive}
	e.dev.Store(&dev)
	e.cfg.Bind = sendFuncBind{discardBind{e.cfg.Bind}, func(messages [][]byte) {
		for _, m := range messages {
			plain, _ := far.opener.open(m)
			l.arrive(plain)
		}
	}}
	src, dst := "192.168.0.1", heavyAddr.String()
	device := Device{DownloadLimit: testLimit}
	if upload {
		src, dst = dst, src
		device = Device{UploadLimit: testLimit}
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
			up := udpPacket("10.0.0.9", "192.168.0.1", byte(port), 7, 0)
			down := udpPacket("192.168.0.1", "10.0.0.9", byte(port), 7, 0)
			return [2]uint16{l.engine.shapers.bucketOf(up), l.engine.shapers.bucketOf(down)}
		}
		for port := uint16(1); len(ports) < 5; port++ { // four bulk flows, of which none shares the queue of the ping
			if bucket(port)[0] != bucket(ping)[0] && bucket(port)[1] != bucket(ping)[1] {
				ports = append(ports, port)
			}
		}
		for i := range seconds * 500 {
			l.send(ports[1+i%4], 1420)
			if i%50 == 49 {
				l.send(ping, 84)
			}
			l.sleep(2 * time.Millisecond)
		}
		_, bytes := l.arrived()
		if share := float64(bytes) * 8 / seconds / testLimit; share < 0.99 || share > 1.02 {
			t.Errorf("%.3f of the limit has passed, want 0.99 to 1.02", share)
		}
		if l.engine.Stats().Limited == 0 {
			t.Error("Stats.Limited = 0, want the packets above the limit")
		}
		l.sleep(time.Second)
		if n := len(l.delays[ping]); n != seconds*10 {
			t.Fatalf("%d pings arrived, want %d", n, seconds*10)
		}
		if d := slices.Max(l.delays[ping]); d > 15*time.Millisecond {
			t.Errorf("a ping waited %v, want at most 15ms", d)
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
		l.sleep(time.Second)
		if len(l.order) != 300 {
			t.Fatalf("%d of 300 packets arrived", len(l.order))
		}
		if !slices.IsSorted(l.order) {
			t.Errorf("the packets arrived in the order %v", l.order)
		}
		if slices.Max(l.delays[1]) == 0 {
			t.Error("no packet waited, so the test shows nothing")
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
		l.sleep(10 * time.Millisecond)
		if len(l.order) != 16 {
			t.Errorf("%d of 16 packets have passed", len(l.order))
		}
	})
}

func TestFragmentsShareAQueue(t *testing.T) {
	all := shapers{seed: maphash.MakeSeed()}
	for port := range byte(4) {
		first := udpPacket("10.0.0.9", "192.168.0.1", port, 7, 64)
		later := slices.Clone(first)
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
		if passed == 12 {
			t.Fatal("no packet waits, so the test shows nothing")
		}
		l.engine.endSession(l.peer, true)
		l.sleep(time.Second)
		if n := len(l.order) - passed; n != 0 {
			t.Errorf("%d packets arrived after the end of the session, want none", n)
		}
		if n := l.engine.shapers.bytes.Load(); n != 0 {
			t.Errorf("%d bytes still count as waiting", n)
		}
	})
}

func TestShapersShareBoundedMemory(t *testing.T) {
	withLimitedLink(t, func(t *testing.T, l *limitedLink) {
		l.engine.shapers.bytes.Store(maxShapedBytes)
		for range 12 {
			l.send(1, 1420)
		}
		if passed, _ := l.arrived(); passed == 0 {
			t.Error("no packet of the burst has passed")
		}
		if n := l.engine.shapers.bytes.Load(); n != maxShapedBytes {
			t.Errorf("%d bytes wait, want the bound of %d", n, maxShapedBytes)
		}
		l.sleep(time.Second)
		before := len(l.order)
		l.send(1, 1420)
		if len(l.order) != before+1 {
			t.Error("a packet within the limit has not passed")
		}
	})
}

// BenchmarkSpeedLimit is the way of a small packet through the engine in both directions, without a limit and within one. The
// device has one packet in each run, which is the most expensive case.
func BenchmarkSpeedLimit(b *testing.B) {
	for name, limit := range map[string]uint64{"none": 0, "100G": 100e9} {
		b.Run(name, func(b *testing.B) {
			e := newStoppedEngine(b)
			p, far := addSession(b, e, heavyAddr)
			discardEdges(e)
			p.setLimit(&p.upload, limit)
			p.setLimit(&p.download, limit)
			up := udpPacket("10.0.0.9", "192.168.0.1", 1, 7, 36)
			down := udpPacket("192.168.0.1", "10.0.0.9", 7, 1, 36)
			r := &receiver{engine: e}
			t := &transmitter{engine: e}
			from := p.endpoint.Load().Endpoint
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
			e.WantCounters(b, "at the end", Counters{"RxPackets": uint64(b.N), "TxPackets": uint64(b.N)})
		})
	}
}
