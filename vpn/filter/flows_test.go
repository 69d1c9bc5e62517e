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

// countKnown counts the open ones of n flows from number first on.
func countKnown(t *Flows, first, n int, now time.Duration) (count int) {
	for i := range n {
		if s, _ := t.find(udpFlow(first+i), FromDevice, forReplies, now); s != nil {
			count++
		}
	}
	return count
}

func TestHalves(t *testing.T) {
	for _, a := range []netip.Addr{addr("1.2.3.4"), addr("1:2:3:4:5:6:7:8")} {
		if b := a.As16(); *halves(&a) != [2]uint64{be.Uint64(b[:]), be.Uint64(b[8:])} {
			t.Errorf("%v: %x", a, *halves(&a))
		}
	}
}

// exitOf returns the exit of the flow of a device's packet.
func exitOf(t *Flows, p *Packet, now time.Duration) Exit {
	pin, _ := t.UsePin(p, FromDevice, now)
	return pin.Exit
}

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
		for port := range uint16(3) {
			flows.Pin(parsed(t, segment(port, tcpSYN)), FromDevice, Pin{Exit: 7}, now)
		}
		check("established", segment(1, tcpACK), 7)
		for _, flags := range []byte{tcpACK, tcpFIN | tcpACK, tcpACK} {
			check("closing", segment(2, flags), 7)
		}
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
	if got, others := countKnown(&flows, 0, n, start), countKnown(&flows, n, n, start); got < n-3 || others != 0 { // a window may fill by chance
		t.Errorf("%d of %d flows are known, and %d others", got, n, others)
	}
	for i := range 2 * maxSlots {
		flows.open(udpFlow(n+i), FromDevice, only(FromDevice), start)
	}
	now := start + time.Minute
	for i := range 100 {
		flows.open(udpFlow(1<<20+i), FromDevice, only(FromDevice), now)
	}
	if got, slots := countKnown(&flows, 1<<20, 100, now), len(flows.table.Load().slots); got != 100 || slots != maxSlots {
		t.Errorf("after a flood: %d of 100 new flows are known, %d slots", got, slots)
	}
	now = start + shortLife
	flows.Tidy(now)
	if got, slots := countKnown(&flows, 1<<20, 100, now), len(flows.table.Load().slots); got != 100 || slots != 512 {
		t.Errorf("tidied: %d of 100 flows are known, %d slots", got, slots)
	}
}

func TestAllFlowsTogetherAreBounded(t *testing.T) {
	sharedSlots.Add(2 * maxSharedSlots)
	defer sharedSlots.Add(-2 * maxSharedSlots)
	var flows Flows
	for i := range 4 * ownSlots {
		flows.open(udpFlow(i), FromDevice, only(FromDevice), start)
	}
	if slots := len(flows.table.Load().slots); slots != ownSlots {
		t.Errorf("%d slots", slots)
	}
}

func TestCopies(t *testing.T) {
	var owner, copied, successor Flows
	now, skew := start+9*time.Hour, -10*time.Hour
	send := func(all bool) (flows int) {
		for piece := range owner.Copies(all, 200, now) {
			if err := copied.Merge(piece, now+skew); err != nil || len(piece) > 200 {
				t.Fatalf("%d bytes: %v", len(piece), err)
			}
			for b := piece[hashKeySize:]; len(b) > 0; b = b[sizeOfFlow(b):] {
				flows++
			}
		}
		return flows
	}
	segment := parsed(t, tcp(families[0].anna, families[0].server, 1, 443, tcpACK))
	owner.Pin(segment, FromDevice, Pin{Exit: 7}, start)
	for i := range 100 {
		owner.open(udpFlow(i), FromDevice, only(FromDevice), now)
	}
	if !owner.Changed() || send(false) != 101 || owner.Changed() || send(false) != 0 || send(true) != 101 {
		t.Error("not each flow is copied once")
	}
	for range 100 {
		now += time.Second
		owner.open(udpFlow(0), FromDevice, only(FromDevice), now)
	}
	if n := send(false); n != 1 {
		t.Errorf("%d flows have changed, want the one in use", n)
	}
	successor.open(udpFlow(500), FromDevice, only(FromDevice), now+skew) // under a key of its own
	successor.Adopt(&copied, now+skew)
	if n, e := countKnown(&successor, 0, 200, now+skew), exitOf(&successor, segment, now+skew); n != 100 || e != 7 {
		t.Errorf("%d flows, exit %d", n, e)
	}
	if n := countKnown(&successor, 0, 200, now+skew+80*time.Second); n != 1 {
		t.Errorf("%d flows outlive the silence", n)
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
			t.Fatalf("changed in spite of %v", err)
		}
		for b := range flows.Copies(true, max(len(piece), MinCopy), start) {
			if err := again.Merge(b, start); err != nil {
				t.Fatal(err)
			}
		}
		for b := range flows.Copies(true, len(piece), start+longLife) {
			t.Fatalf("%x lives for ever", b)
		}
		flows.Connections(start)
	})
}

func TestAffinityOutlastsAScan(t *testing.T) {
	sharedSlots.Add(2 * maxSharedSlots)
	defer sharedSlots.Add(-2 * maxSharedSlots)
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
		if pin := table.PinOf(udpFlow(64*ownSlots-1), FromDevice, now); pin != (Pin{7, true}) || len(table.table.Load().slots) != ownSlots {
			t.Errorf("the last flow has the pin %v, in a table of %d slots", pin, len(table.table.Load().slots))
		}
		late := start + 30*time.Minute
		if got := [...]Exit{table.Affinity(1, late), table.Affinity(2, late), table.Affinity(3, late)}; got != [...]Exit{7, 8, 0} {
			t.Errorf("the affinities are %v", got)
		}
		if got := table.Affinity(1, start+AffinityLife); got != 0 {
			t.Errorf("an idle device keeps its affinity for %d", got)
		}
	}
}
