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
			q.waiting = q.waiting[1:]
			q.reads++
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
		s.sent++
		if len(q.waiting) == kernelPlaces {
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
	batch[0].N = len(m)
	batch[0].Size = len(m)
	batch[0].From = &vpntest.Endpoint{AddrPort: s.peer.endpoint.Load().addr}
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

// trafficDirection says whether the simulated packets come from the devices, or go to them.
type trafficDirection string

const (
	fromDevices trafficDirection = "from a device"
	toDevices   trafficDirection = "to a device"
)

// overload runs the loop of one socket, or of one TUN queue, until it has handled the senders' packets.
func overload(t *testing.T, direction trafficDirection, senders []*trafficSource) Stats {
	e := newStoppedEngine(t)
	discardEdges(e)
	for i, s := range senders {
		device := netip.AddrFrom4([4]byte{10, 0, 1, byte(i)})
		s.peer, s.far = addSession(t, e, device)
		s.packet = udpPacket(device.String(), "192.168.0.1", 1, 7, 4)
		if direction == toDevices {
			s.packet = udpPacket("192.168.0.1", device.String(), 7, 1, 4)
		}
	}
	q := &kernelQueue{engine: e, senders: senders, random: rand.New(rand.NewPCG(1, 2))}
	if direction == toDevices {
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
	for _, direction := range []trafficDirection{fromDevices, toDevices} {
		for _, flooders := range []int{1, 3} {
			floods := equalSenders(flooders, 3/float64(flooders))
			others := append(equalSenders(20, 0.002), &trafficSource{load: 0.04})
			overload(t, direction, slices.Concat(floods, others))
			for _, s := range others {
				if s.served() != s.sent {
					t.Errorf("%d floods %s: a device with load %v got %d of %d packets through", flooders, direction, s.load, s.served(), s.sent)
				}
			}
			for _, s := range floods { // the reads take half of the time
				if least := overloadTime / serveTime / 3 / flooders; s.served() < least {
					t.Errorf("%d floods %s: only %d packets of a flood were served, want %d", flooders, direction, s.served(), least)
				}
			}
		}
	}
}

func TestForgeriesThrottleNoDevice(t *testing.T) {
	victim := &trafficSource{load: 0.5}
	stats := overload(t, fromDevices, []*trafficSource{victim, {load: 2, forged: true}})
	if victim.lost == 0 {
		t.Error("the kernel's queue lost no packet of the device, so there was no overload")
	}
	if served := victim.served(); served < 4*minHeavy {
		t.Errorf("%d packets of the device were served, want at least %d", served, 4*minHeavy)
	}
	if stats.Throttled != 0 {
		t.Errorf("%d packets were throttled, want none", stats.Throttled)
	}
}

// Reading packets only to drop them would take time from devices that all deserve it equally.
func TestEqualDevicesAreNotThrottled(t *testing.T) {
	senders := equalSenders(150, 0.01)
	if stats := overload(t, fromDevices, senders); stats.Throttled != 0 {
		t.Errorf("%d packets were throttled, want none", stats.Throttled)
	}
	if senders[0].lost == 0 {
		t.Error("the kernel's queue lost no packet of the first device, so there was no overload")
	}
}

func TestBusyDeviceLosesNothingWithoutCongestion(t *testing.T) {
	for _, direction := range []trafficDirection{fromDevices, toDevices} {
		s := &trafficSource{load: 0.8}
		overload(t, direction, []*trafficSource{s})
		if s.served() != s.sent {
			t.Errorf("%d of %d packets %s were served", s.served(), s.sent, direction)
		}
	}
}

// A download that saturates the goroutine keeps the TUN queue from becoming empty, while single packets arrive in between.
func TestBulkTCPIsNotThrottled(t *testing.T) {
	e := newStoppedEngine(t)
	discardEdges(e)
	p, _ := addSession(t, e, heavyAddr)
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
	ip[9] = 6          // the protocol
	ip[20+12] = 5 << 4 // the length of the TCP header

	for i := range 2 * standingQueue {
		if throttles(super) || throttles(single) {
			t.Fatalf("the download was throttled after %d single packets", i)
		}
	}
	for range standingQueue {
		throttles(single)
	}
	if !throttles(single) {
		t.Error("a flood of single packets is not throttled")
	}
	if throttles(super) {
		t.Error("a TCP super-packet is throttled during the flood")
	}
}

func TestThrottledDeviceConfirmsNewKeys(t *testing.T) {
	e := newStoppedEngine(t)
	discardEdges(e)
	p, far := addSession(t, e, heavyAddr)
	next := nextKeys(e, p)
	r := &receiver{engine: e}
	r.fair.setCongested(true)
	r.fair.served(p, minHeavy)
	for _, kp := range []*keypair{far, next} {
		m, _ := kp.sealer.seal(make([]byte, keepaliveSize), 0)
		r.datagram(m, len(m), &vpntest.Endpoint{AddrPort: p.endpoint.Load().addr}, e.now())
	}
	e.WantCounters(t, "after one message under the old keys and one under the new", Counters{"Throttled": 1})
	if p.current.Load().local != next.sealer.remote {
		t.Error("the new keys are not in use")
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
