package filter

import (
	"net/netip"
	"slices"
	"sync"
	"testing"
	"time"
)

// udpFlow returns a packet of UDP flow number i.
func udpFlow(i int) *Packet {
	return &Packet{Src: families[0].anna, Dst: netip.AddrFrom4([4]byte{10, 9, 0, byte(i >> 16)}), SrcPort: uint16(i), Protocol: UDP, kind: mayBeReply}
}

// countKnown returns how many of the flows udpFlow(first) to udpFlow(first+n-1) are in t.
func countKnown(t *Flows, first, n int, now time.Duration) (count int) {
	for i := range n {
		if s, _ := t.find(udpFlow(first+i), FromDevice, forReplies, now); s != nil {
			count++
		}
	}
	return count
}

// exhaustSharedSlots lets no table grow beyond ownSlots until the test ends.
func exhaustSharedSlots(t *testing.T) {
	sharedSlots.Add(2 * maxSharedSlots)
	t.Cleanup(func() { sharedSlots.Add(-2 * maxSharedSlots) })
}

// halves reads the inside of a netip.Addr, whose layout a new version of Go may change.
func TestHalves(t *testing.T) {
	for _, a := range []netip.Addr{addr("1.2.3.4"), addr("1:2:3:4:5:6:7:8")} {
		b := a.As16()
		if got, want := *halves(&a), [2]uint64{be.Uint64(b[:]), be.Uint64(b[8:])}; got != want {
			t.Errorf("halves(%v) = %x, want %x", a, got, want)
		}
	}
}

// exitOf returns the exit of the flow of a device's packet.
func exitOf(t *Flows, p *Packet, now time.Duration) Exit {
	pin, _ := t.UsePin(p, FromDevice, now)
	return pin.Exit
}

// A flow keeps its exit, also for its ICMP errors and fragments. Only an established TCP connection does so after a long silence.
func TestPins(t *testing.T) {
	for _, f := range families {
		var flows Flows
		now := start
		check := func(what string, b []byte, want Exit) {
			t.Helper()
			if got := exitOf(&flows, parsed(t, b), now); got != want {
				t.Errorf("%s, at %v: exit %d, want %d", what, f.anna, got, want)
			}
		}
		segment := func(port uint16, flags byte) []byte { return tcp(f.anna, f.server, port, 443, flags) }
		// The connection from port 0 is never established, from port 1 stays open, and from port 2 is closed.
		for port := range uint16(3) {
			flows.Pin(parsed(t, segment(port, tcpSYN)), FromDevice, Pin{Exit: 7}, now)
		}
		check("established", segment(1, tcpACK), 7)
		for _, flags := range []byte{tcpACK, tcpFIN | tcpACK, tcpACK} {
			check("closing", segment(2, flags), 7)
		}

		// The last pin wins, but an ICMP error pins nothing.
		query, answer := udp(f.server, f.anna, 9, 10), udp(f.anna, f.server, 10, 9)
		flows.Pin(parsed(t, query), ToDevice, Pin{Exit: 7}, now)
		flows.Pin(parsed(t, query), ToDevice, Pin{Exit: 8}, now)
		flows.Pin(parsed(t, tooBig(f.router, f.anna, answer)), ToDevice, Pin{Exit: 9}, now)
		check("answer", answer, 8)
		check("error", tooBig(f.anna, f.server, query), 8)
		check("first fragment", fragmentOf(answer, 0, 16), 8)
		check("later fragment", fragmentOf(answer, 2, 8), 8)
		unpinned := udp(f.anna, f.server, 11, 9)
		check("first fragment of another flow", fragmentOf(unpinned, 0, 16), 0)
		check("its later fragment", fragmentOf(unpinned, 2, 8), 0)
		now += shortLife
		check("silent UDP", answer, 0)
		check("never established", segment(0, tcpACK), 0)
		check("closed", segment(2, tcpACK), 0)
		for range 3 {
			now += 23 * time.Hour
			check("silent TCP", segment(1, tcpACK), 7)
		}
	}
}

func TestFlowsGrowToABoundAndShrink(t *testing.T) {
	// The table grows while four goroutines write.
	var flows Flows
	const n = 30000
	var wg sync.WaitGroup
	for part := range 4 {
		wg.Go(func() {
			for i := part; i < n; i += 4 {
				flows.open(udpFlow(i), FromDevice, only(FromDevice), start)
			}
		})
	}
	wg.Wait()
	if got := countKnown(&flows, 0, n, start); got < n-3 { // a window may fill by chance
		t.Errorf("%d flows are known, want at least %d", got, n-3)
	}
	if got := countKnown(&flows, n, n, start); got != 0 {
		t.Errorf("%d flows that were never opened are known, want 0", got)
	}

	// A flood fills the largest table. Later flows displace the flood's flows.
	for i := range 2 * maxSlots {
		flows.open(udpFlow(n+i), FromDevice, only(FromDevice), start)
	}
	const firstLate, late = 1 << 20, 100
	now := start + time.Minute
	for i := range late {
		flows.open(udpFlow(firstLate+i), FromDevice, only(FromDevice), now)
	}
	wantLateFlows := func(when string, wantSlots int) {
		t.Helper()
		if got := countKnown(&flows, firstLate, late, now); got != late {
			t.Errorf("%s, %d of the later flows are known, want %d", when, got, late)
		}
		if got := len(flows.table.Load().slots); got != wantSlots {
			t.Errorf("%s, the table has %d slots, want %d", when, got, wantSlots)
		}
	}
	wantLateFlows("after the flood", maxSlots)

	// The flood's flows expire.
	now = start + shortLife
	flows.Tidy(now)
	wantLateFlows("after Tidy", 512)
}

func TestAllFlowsTogetherAreBounded(t *testing.T) {
	exhaustSharedSlots(t)
	var flows Flows
	for i := range 4 * ownSlots {
		flows.open(udpFlow(i), FromDevice, only(FromDevice), start)
	}
	if slots := len(flows.table.Load().slots); slots != ownSlots {
		t.Errorf("the table has %d slots, want %d", slots, ownSlots)
	}
}

// Each flow is copied once, and again when it changes. The copy keeps the flows' ages although the two clocks differ.
func TestCopies(t *testing.T) {
	var serving, copied, successor Flows
	const skew = -10 * time.Hour // of the successor's clock
	now := start + 9*time.Hour
	send := func(all bool) (flows int) {
		for piece := range serving.Copies(all, 200, now) {
			if err := copied.Merge(piece, now+skew); err != nil || len(piece) > 200 {
				t.Fatalf("Merge of %d bytes = %v, want nil and at most 200 bytes", len(piece), err)
			}
			for b := piece[hashKeySize:]; len(b) > 0; b = b[sizeOfFlow(b):] {
				flows++
			}
		}
		return flows
	}
	segment := parsed(t, tcp(families[0].anna, families[0].server, 1, 443, tcpACK))
	serving.Pin(segment, FromDevice, Pin{Exit: 7}, start)
	for i := range 100 {
		serving.open(udpFlow(i), FromDevice, only(FromDevice), now)
	}
	if !serving.Changed() {
		t.Error("after new flows, Changed = false, want true")
	}
	if n := send(false); n != 101 {
		t.Errorf("the first copy has %d flows, want 101", n)
	}
	if serving.Changed() {
		t.Error("after the copy, Changed = true, want false")
	}
	if n := send(false); n != 0 {
		t.Errorf("the second copy has %d flows, want 0", n)
	}
	if n := send(true); n != 101 {
		t.Errorf("a full copy has %d flows, want 101", n)
	}

	// One flow stays in use for 100 s.
	for range 100 {
		now += time.Second
		serving.open(udpFlow(0), FromDevice, only(FromDevice), now)
	}
	if n := send(false); n != 1 {
		t.Errorf("%d flows have changed, want the one in use", n)
	}
	successor.open(udpFlow(500), FromDevice, only(FromDevice), now+skew) // gives the successor another hash key
	successor.Adopt(&copied, now+skew)
	if n := countKnown(&successor, 0, 200, now+skew); n != 100 {
		t.Errorf("the successor knows %d flows, want 100", n)
	}
	if exit := exitOf(&successor, segment, now+skew); exit != 7 {
		t.Errorf("at the successor, the connection has the exit %d, want 7", exit)
	}
	if n := countKnown(&successor, 0, 200, now+skew+shortLife-100*time.Second); n != 1 {
		t.Errorf("%d flows outlive the silence, want the one that was in use", n)
	}
}

func FuzzMerge(f *testing.F) {
	var flows Flows
	flows.open(udpFlow(1), FromDevice, only(FromDevice), start)
	flows.Pin(udpFlow(2), FromDevice, Pin{Exit: 7}, start)
	for piece := range flows.Copies(true, 1000, start) {
		f.Add(slices.Clone(piece))
	}
	f.Fuzz(func(t *testing.T, piece []byte) {
		var flows, again Flows
		if err := flows.Merge(piece, start); err != nil && flows.table.Load() != nil {
			t.Fatalf("Merge = %v, but has changed the flows", err)
		}
		for b := range flows.Copies(true, max(len(piece), MinCopy), start) {
			if err := again.Merge(b, start); err != nil {
				t.Fatal(err)
			}
		}
		for b := range flows.Copies(true, len(piece), start+longLife) {
			t.Fatalf("after a day, Copies yields %x, want nothing", b)
		}
		flows.Connections(start)
	})
}

func TestAffinityOutlastsAScan(t *testing.T) {
	exhaustSharedSlots(t)
	var flows, successor Flows
	flows.SetAffinity(1, 7, start)
	flows.SetAffinity(2, 8, start)
	now := start + time.Minute
	for i := range 64 * ownSlots {
		flows.Pin(udpFlow(i), FromDevice, Pin{7, true}, now)
	}
	for piece := range flows.Copies(true, 1000, now) {
		if err := successor.Merge(piece, now); err != nil {
			t.Fatal(err)
		}
	}
	for _, table := range []*Flows{&flows, &successor} {
		if got, want := table.PinOf(udpFlow(64*ownSlots-1), FromDevice, now), (Pin{Exit: 7, Inbound: true}); got != want {
			t.Errorf("the last flow has the pin %v, want %v", got, want)
		}
		if slots := len(table.table.Load().slots); slots != ownSlots {
			t.Errorf("the table has %d slots, want %d", slots, ownSlots)
		}
		late := start + 30*time.Minute
		if got := [...]Exit{table.Affinity(1, late), table.Affinity(2, late), table.Affinity(3, late)}; got != [...]Exit{7, 8, 0} {
			t.Errorf("the affinities to the networks 1 to 3 are %v, want [7 8 0]", got)
		}
		if got := table.Affinity(1, start+AffinityLife); got != 0 {
			t.Errorf("after AffinityLife, Affinity = %d, want 0", got)
		}
	}
}
