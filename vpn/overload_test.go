package vpn

import (
	"context"
	"encoding/binary"
	"math/rand/v2"
	"net"
	"net/netip"
	"os"
	"slices"
	"testing"

	"gatemesh/vpn/packet"
	"gatemesh/vpn/tun"
	"gatemesh/vpn/udp"
	"gatemesh/vpn/vpntest"
)

// Times of the simulation, in the time that one read takes.
const (
	serveTime    = 6 // of a packet that is not dropped, including its read
	overloadTime = 100_000
	kernelPlaces = 4096
)

// trafficSource sends packets from or to one device.
type trafficSource struct {
	load   float64 // multiple of what the goroutine can serve
	forged bool    // its messages have the receiver index of the first sender, but are not authentic

	peer       *peer
	far        *keypair
	packet     []byte
	sent, lost int // lost: in the kernel's queue
}

// kernelQueue is a socket or a TUN queue that drops at its tail. Its clock advances with the work of the gateway.
type kernelQueue struct {
	tun.Queue
	engine  *Engine
	senders []*trafficSource
	random  *rand.Rand
	waiting []*trafficSource
	reads   int
	idle    int
	now     int
}

// next returns the sender of the next packet. It returns nil if the queue is empty and wait is false, or if the simulation has ended.
func (q *kernelQueue) next(wait bool) *trafficSource {
	for {
		served := q.engine.count.forged.Load()
		for i := range q.engine.count.stripes {
			t := &q.engine.count.stripes[i]
			served += t.rxPackets.Load() + t.txPackets.Load()
		}
		for end := q.idle + q.reads + (serveTime-1)*int(served); q.now < min(end, overloadTime); q.now++ {
			q.arrive()
		}
		if len(q.waiting) > 0 {
			s := q.waiting[0]
			q.waiting, q.reads = q.waiting[1:], q.reads+1
			return s
		}
		if !wait || q.now == overloadTime {
			return nil
		}
		q.idle++
	}
}

func (q *kernelQueue) arrive() {
	for _, s := range q.senders {
		if q.random.Float64() >= s.load/serveTime {
			continue
		}
		if s.sent++; len(q.waiting) == kernelPlaces {
			s.lost++
		} else {
			q.waiting = append(q.waiting, s)
		}
	}
}

func (q *kernelQueue) Congested() bool { return len(q.waiting) > kernelPlaces/4 }

func (q *kernelQueue) Receive(batch []udp.Segments) (int, error) {
	s := q.next(true)
	if s == nil {
		return 0, net.ErrClosed
	}
	b := batch[0].Buffer
	m, _ := sealPacket(s.far, b, copy(b[headerSize:], s.packet), defaultMTU)
	if s.forged {
		le.PutUint32(m[4:], q.senders[0].far.sealer.remote)
	}
	batch[0].N, batch[0].Size, batch[0].From = len(m), len(m), &vpntest.Endpoint{AddrPort: s.peer.endpoint.Load().addr}
	return 1, nil
}

func (q *kernelQueue) ReadSuper(b []byte, wait bool) (int, error) {
	switch s := q.next(wait); {
	case s != nil:
		return packet.VnetSize + copy(b[packet.VnetSize:], s.packet), nil
	case wait:
		return 0, os.ErrClosed
	}
	return 0, nil
}

// overload runs the loop of one socket, or of one TUN queue, until it has handled the senders' packets.
func overload(t *testing.T, down bool, senders []*trafficSource) Stats {
	e := idle(t)
	discardEdges(e)
	for i, s := range senders {
		device := netip.AddrFrom4([4]byte{10, 0, 1, byte(i)})
		s.peer, s.far = live(t, e, device)
		if s.packet = udpPacket(device.String(), "192.168.0.1", 1, 7, 4); down {
			s.packet = udpPacket("192.168.0.1", device.String(), 7, 1, 4)
		}
	}
	q := &kernelQueue{engine: e, senders: senders, random: rand.New(rand.NewPCG(1, 2))}
	if down {
		e.transmitSupers(context.Background(), q, nil)
	} else {
		e.receiveSegments(context.Background(), q, make([]*tun.BatchWriter, 1), nil)
	}
	return e.Stats()
}

// served returns the number of the sender's packets that the gateway has passed on.
func (s *trafficSource) served() int {
	return int(s.peer.rxBytes.Load()+s.peer.txBytes.Load()) / vpntest.SealedSize(len(s.packet))
}

func equalSenders(n int, load float64) (senders []*trafficSource) {
	for range n {
		senders = append(senders, &trafficSource{load: load})
	}
	return senders
}

func TestFloodCostsOtherDevicesNothing(t *testing.T) {
	for name, down := range map[string]bool{"from a device": false, "to a device": true} {
		for _, flooders := range []int{1, 3} {
			floods, others := equalSenders(flooders, 3/float64(flooders)), append(equalSenders(20, 0.002), &trafficSource{load: 0.04})
			overload(t, down, slices.Concat(floods, others))
			for _, s := range others {
				if s.served() != s.sent {
					t.Errorf("%d floods %s: a device with load %v got %d of %d packets through", flooders, name, s.load, s.served(), s.sent)
				}
			}
			for _, s := range floods { // the reads take half of the time
				if least := overloadTime / serveTime / 3 / flooders; s.served() < least {
					t.Errorf("%d floods %s: only %d packets of a flood were served, want %d", flooders, name, s.served(), least)
				}
			}
		}
	}
}

func TestForgeriesThrottleNoDevice(t *testing.T) {
	victim := &trafficSource{load: 0.5}
	stats := overload(t, false, []*trafficSource{victim, {load: 2, forged: true}})
	if stats.Throttled != 0 || victim.lost == 0 || victim.served() < 4*minHeavy {
		t.Errorf("%d packets throttled; the device has %d served and %d lost in the kernel", stats.Throttled, victim.served(), victim.lost)
	}
}

// Reading packets only to drop them would take time from devices that all deserve it equally.
func TestEqualDevicesAreNotThrottled(t *testing.T) {
	senders := equalSenders(150, 0.01)
	if stats := overload(t, false, senders); stats.Throttled != 0 || senders[0].lost == 0 {
		t.Errorf("%d packets throttled; a device has lost %d in the kernel", stats.Throttled, senders[0].lost)
	}
}

func TestBusyDeviceLosesNothingWithoutCongestion(t *testing.T) {
	for _, down := range []bool{false, true} {
		s := &trafficSource{load: 0.8}
		if overload(t, down, []*trafficSource{s}); s.served() != s.sent {
			t.Errorf("down %v: %d of %d packets were served", down, s.served(), s.sent)
		}
	}
}

// A download that saturates the goroutine keeps the TUN queue from becoming empty, while single packets arrive in between.
func TestBulkTCPIsNotThrottled(t *testing.T) {
	e := idle(t)
	discardEdges(e)
	p, _ := live(t, e, heavyAddr)
	tx := &superTransmitter{transmitter: transmitter{engine: e}}
	tx.fair.setCongested(true)
	tx.fair.served(p, fairWindow)
	throttles := func(b []byte) bool {
		if err := tx.splitter.Begin(b); err != nil {
			t.Fatal(err)
		}
		return tx.throttles(b[packet.VnetSize:])
	}
	single := append(make([]byte, packet.VnetSize), udpPacket("192.168.0.1", heavyAddr.String(), 7, 1, 4)...)
	super := make([]byte, packet.VnetSize+20+20+4*1000)
	super[1] = 1                  // TCP over IPv4
	le.PutUint16(super[4:], 1000) // segment size
	le.PutUint16(super[6:], 20)   // start of the TCP header
	le.PutUint16(super[8:], 16)   // offset of the checksum
	ip := super[packet.VnetSize:]
	copy(ip, single[packet.VnetSize:][:20])
	binary.BigEndian.PutUint16(ip[2:], uint16(len(ip)))
	ip[9], ip[20+12] = 6, 5<<4 // protocol, and length of the TCP header

	for i := range 2 * standingQueue {
		if throttles(super) || throttles(single) {
			t.Fatalf("the download was throttled after %d single packets", i)
		}
	}
	for range standingQueue {
		throttles(single)
	}
	if !throttles(single) || throttles(super) {
		t.Error("a flood must lose its single packets, and no TCP super-packet")
	}
}

func TestThrottledDeviceConfirmsNewKeys(t *testing.T) {
	e := idle(t)
	discardEdges(e)
	p, far := live(t, e, heavyAddr)
	next, r := nextKeys(e, p), &receiver{engine: e}
	r.fair.setCongested(true)
	r.fair.served(p, minHeavy)
	for _, kp := range []*keypair{far, next} {
		m, _ := kp.sealer.seal(make([]byte, keepaliveSize), 0)
		r.datagram(m, len(m), &vpntest.Endpoint{AddrPort: p.endpoint.Load().addr}, e.now())
	}
	if throttled := e.Stats().Throttled; throttled != 1 || p.current.Load().local != next.sealer.remote {
		t.Errorf("%d messages were throttled, want only the message under the old keys", throttled)
	}
}

func TestCountingEndsAfterCongestion(t *testing.T) {
	var f fairness
	f.setCongested(true)
	f.setCongested(false)
	for range calmWindows + 1 {
		f.served(new(peer), fairWindow)
		f.endBatch(fairWindow)
	}
	if f.counts != nil {
		t.Errorf("%d devices are still counted", len(f.counts))
	}
}
