package vpn

import (
	"bytes"
	"net/netip"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"gatemesh/vpn/filter"
	"gatemesh/vpn/packet"
	"gatemesh/vpn/vpntest"
)

// unroutedRig is a gateway with a trunk whose packets take the fallback, and a clock that the test advances.
type unroutedRig struct {
	*testing.T
	transmitter
	now  time.Duration
	sent [][]byte // through the trunk
}

func newUnroutedRig(t *testing.T) *unroutedRig {
	e := newStoppedEngine(t)
	r := &unroutedRig{T: t, transmitter: transmitter{engine: e}, now: e.now()}
	policy := openPolicy()
	policy.Devices = []netip.Prefix{netip.MustParsePrefix("10.0.0.0/8"), netip.MustParsePrefix("fd00::/64")}
	e.SetFilter(filter.Compile(policy), false)
	to := e.trunkTo(firstExit)
	e.setMember(to, Trunk{Key: Key{9}, Alive: true, Fallback: func(p []byte) bool {
		r.sent = append(r.sent, slices.Clone(p))
		return true
	}})
	e.trunks.index.Store(&trunkIndex{byKey: map[Key]*trunk{{9}: to}})
	return r
}

func (r *unroutedRig) fromHost(pkt []byte) {
	r.sendBatch([][]byte{withRoom(pkt)}, []int{len(pkt)}, r.now)
}

func (r *unroutedRig) route(prefix string) {
	r.engine.SetDeviceRoutes(DeviceRoute{Prefixes: []netip.Prefix{netip.MustParsePrefix(prefix)}, Gateway: firstExit})
}

func (r *unroutedRig) sleep(d time.Duration) {
	r.now += d
	r.expireUnrouted(r.now)
}

func (r *unroutedRig) wantSent(when string, want ...[]byte) {
	r.Helper()
	if !slices.EqualFunc(r.sent, want, bytes.Equal) {
		r.Errorf("%s: the trunk has carried %x, want %x", when, r.sent, want)
	}
	r.sent = nil
}

func (r *unroutedRig) wantErrors(when string, want uint64) {
	r.Helper()
	if got := r.engine.Stats().Unreachable; got != want {
		r.Errorf("%s: the host has got %d ICMP errors, want %d", when, got, want)
	}
}

func TestRepliesWaitForTheirRoute(t *testing.T) {
	for prefix, replies := range map[string][][]byte{
		"10.0.0.7/32": {tcpPacket(rigServer, "10.0.0.7", 22, 1, flagSYN|flagACK), udpPacket(rigServer, "10.0.0.7", dnsPort, 1, 9)},
		"10.7.0.0/16": {udpPacket(rigServer, "10.7.1.2", 7, 1, 0)},
		"fd00::7/128": {udpPacket("2001:db8::9", "fd00::7", 7, 1, 0)},
	} {
		r := newUnroutedRig(t)
		for _, pkt := range replies {
			r.fromHost(pkt)
		}
		r.sleep(routeWait - 1)
		r.route("10.0.1.7/32")
		r.wantSent("another device's route")
		r.route(prefix)
		r.wantSent(prefix, replies...)
		r.sleep(routeWait)
		r.wantErrors(prefix, 0)
	}
}

func TestReplyOfADeviceWaitsForItsRoute(t *testing.T) {
	r := newUnroutedRig(t)
	anna, far := addSession(t, r.engine, netip.MustParseAddr(rigDevice))
	out := record(r.engine)
	early := udpPacket(rigDevice, "10.0.0.7", 7, 1, 0)
	lost := udpPacket(rigDevice, "10.0.0.8", 7, 1, 0)
	receiver := &receiver{engine: r.engine}
	for _, pkt := range [][]byte{early, lost} {
		receiver.fromPeer(anna, withRoom(pkt), r.now)
	}
	r.route("10.0.0.7/32")
	r.wantSent("the route has come", early)
	r.sleep(routeWait)
	got := out.contentsFor(far)
	if len(got) != 1 || !bytes.HasPrefix(got[0], packet.Unreachable(lost, 0)) {
		t.Errorf("the device has got %x, want only the error about %x", got, lost)
	}
}

func TestWaitingPacketIsCheckedAgain(t *testing.T) {
	for name, change := range map[string]func(*unroutedRig, *peer){
		"the sender is revoked":                 func(r *unroutedRig, p *peer) { r.engine.Drop(p.Key) },
		"its address belongs to another device": func(r *unroutedRig, _ *peer) { addSession(t, r.engine, netip.MustParseAddr(rigDevice)) },
		"the rule is removed": func(r *unroutedRig, _ *peer) {
			policy := openPolicy()
			policy.BetweenDevices = false
			r.engine.SetFilter(filter.Compile(policy), false)
		},
	} {
		r := newUnroutedRig(t)
		anna, _ := addSession(t, r.engine, netip.MustParseAddr(rigDevice))
		(&receiver{engine: r.engine}).fromPeer(anna, withRoom(udpPacket(rigDevice, "10.0.0.7", 7, 1, 0)), r.now)
		change(r, anna)
		r.route("10.0.0.7/32")
		r.wantSent(name)
	}
}

// Whichever comes first, the reply or its route, the reply is sent once.
func TestReplyRacesWithItsRoute(t *testing.T) {
	const devices = 250
	r := newUnroutedRig(t)
	var sent atomic.Int64
	r.engine.setMember(r.engine.trunkTo(firstExit), Trunk{Key: Key{9}, Alive: true, Fallback: func([]byte) bool {
		sent.Add(1)
		return true
	}})
	for i := range devices {
		address := netip.AddrFrom4([4]byte{10, 1, 0, byte(i)}).String()
		var all sync.WaitGroup
		all.Go(func() { r.fromHost(udpPacket(rigServer, address, 7, 1, 0)) })
		all.Go(func() { r.route(address + "/32") })
		all.Go(func() { (&transmitter{engine: r.engine}).expireUnrouted(r.now) })
		all.Wait()
	}
	if got := sent.Load(); got != devices {
		t.Errorf("%d replies were sent, want %d", got, devices)
	}
}

func TestSendersLearnOfAnAbsentDevice(t *testing.T) {
	r := newUnroutedRig(t)
	r.fromHost(tcpPacket(rigServer, "10.0.0.7", 1, 22, flagSYN))
	r.fromHost(pingOf(rigServer, "10.0.0.7"))
	r.wantErrors("a SYN and a ping", 2)

	r.fromHost(udpPacket(rigServer, "10.0.0.7", 7, 1, 0))
	r.fromHost(udpPacket(rigServer, "10.0.0.8", 7, 1, 0))
	addSession(t, r.engine, netip.MustParseAddr("10.0.0.8"))
	r.sleep(routeWait)
	r.wantErrors("two datagrams, and one device has connected here", 3)
	r.route("10.0.0.7/32")
	r.wantSent("a late route")

	r.engine.SetTrunks()
	r.fromHost(udpPacket(rigServer, "10.0.0.9", 7, 1, 0))
	r.wantErrors("a gateway without trunks", 4)
}

func TestFirstRepliesOfAReconnectBurst(t *testing.T) {
	const devices = 10_000
	r := newUnroutedRig(t)
	address := func(i int) string { return netip.AddrFrom4([4]byte{10, 1, byte(i >> 8), byte(i)}).String() }
	for i := range devices {
		r.fromHost(udpPacket(rigServer, address(i), 7, 1, 100))
	}
	for i := range devices {
		r.route(address(i) + "/32")
	}
	if len(r.sent) != devices {
		t.Errorf("%d replies were sent, want %d", len(r.sent), devices)
	}
}

func TestFloodKeepsNoReplyOut(t *testing.T) {
	for name, target := range map[string]func(int) netip.Addr{
		"to one address":    func(int) netip.Addr { return netip.MustParseAddr("10.0.0.7") },
		"to many addresses": func(i int) netip.Addr { return netip.AddrFrom4([4]byte{10, 1, byte(i >> 8), byte(i)}) },
	} {
		r := newUnroutedRig(t)
		flood := func(n int) {
			for i := range n {
				r.fromHost(vpntest.Packet(netip.MustParseAddr(rigServer), target(i), filter.UDP, make([]byte, 1000)))
			}
		}
		flood(2 * unroutedBytes / 1000)
		reply := udpPacket(rigServer, "10.0.0.7", 7, 1, 0)
		r.fromHost(reply)
		flood(unroutedPerAddress - 1)
		q := &r.engine.unrouted
		if held := q.byAge.Len() + len(q.abandoned); held > unroutedBytes/1000 {
			t.Errorf("%s: the queue holds %d packets of 1000 bytes, want at most %d bytes", name, held, unroutedBytes)
		}
		r.route("10.0.0.7/32")
		if len(r.sent) > unroutedPerAddress {
			t.Errorf("%s: %d packets have waited for one address, want at most %d", name, len(r.sent), unroutedPerAddress)
		}
		if !slices.ContainsFunc(r.sent, func(p []byte) bool { return bytes.Equal(p, reply) }) {
			t.Errorf("%s: the reply is lost", name)
		}
	}
}
