package vpn

import (
	"maps"
	"net/netip"
	"slices"
	"testing"
	"time"

	"gatemesh/internal/testenv/seeded"
	"gatemesh/vpn/vpntest"

	"pgregory.net/rapid"
)

// from is an initiation from that address, identified by number.
func from(addr netip.AddrPort, number uint32) *handshakeMessage {
	var m [initiationSize]byte
	le.PutUint32(m[:], typeInitiation)
	le.PutUint32(m[4:], number)
	return newHandshakeMessage(m[:], &vpntest.Endpoint{AddrPort: addr})
}

func number(d *handshakeMessage) uint32 { return le.Uint32(d.bytes[4:]) }

// TestFairQueue compares the queue with a model: a list for each source address, served in turn. When the queue is full,
// a longest list loses its oldest message.
func TestFairQueue(t *testing.T) {
	seeded.Check(t, func(t *rapid.T) {
		const limit = 12
		q := newFairQueue(limit)
		lists := map[netip.Addr][]*handshakeMessage{}
		var turns []netip.Addr
		size := 0
		for n := range uint32(rapid.IntRange(1, 200).Draw(t, "steps")) {
			if rapid.IntRange(0, 2).Draw(t, "pop") == 0 {
				d := q.pop()
				if len(turns) == 0 {
					if d != nil {
						t.Fatal("pop returns a message from an empty queue")
					}
					continue
				}
				s := turns[0]
				if d != lists[s][0] {
					t.Fatalf("pop returns a message from %v, want the oldest from %v", d.addr, s)
				}
				turns = turns[1:]
				lists[s] = lists[s][1:]
				size--
				if len(lists[s]) > 0 {
					turns = append(turns, s)
				}
				continue
			}
			source := rapid.IntRange(1, 16).Draw(t, "source")
			s := netip.AddrFrom4([4]byte{203, 0, 113, byte(source)})
			d := from(netip.AddrPortFrom(s, uint16(rapid.IntRange(1, 2).Draw(t, "port"))), n)
			full := size == limit
			longest := 0
			for _, l := range lists {
				longest = max(longest, len(l))
			}
			if q.push(d) == full {
				t.Fatalf("with %d of %d waiting, push = %v", size, limit, full)
			}
			if full && longest == 1 && len(lists[s]) == 0 {
				continue // refused
			}
			if len(lists[s]) == 0 {
				turns = append(turns, s)
			}
			lists[s] = append(lists[s], d)
			size++
			if !full {
				continue
			}
			// One of the longest lists has lost its oldest message.
			size--
			longest = max(longest, len(lists[s]))
			lost := slices.IndexFunc(turns, func(a netip.Addr) bool { return len(q.sources[a].waiting) < len(lists[a]) })
			a := turns[lost]
			if len(lists[a]) != longest {
				t.Fatalf("%v with %d messages has lost one, want a source with %d", a, len(lists[a]), longest)
			}
			if q.sources[a].waiting[0] != lists[a][1] {
				t.Fatalf("%v has lost another message than its oldest", a)
			}
			lists[a] = lists[a][1:]
		}
		if q.size != size || len(q.newest) > size {
			t.Fatalf("the queue has %d messages of %d senders, want %d messages", q.size, len(q.newest), size)
		}
		if len(q.sources) != len(turns) || len(q.longest) != len(turns) {
			t.Fatalf("the queue has %d sources, %d of them in the heap; want %d", len(q.sources), len(q.longest), len(turns))
		}
	})
}

// A source is an IPv4 address or an IPv6 /64.
func TestSources(t *testing.T) {
	for _, c := range []struct {
		a, b string
		same bool
	}{
		{"203.0.113.1", "203.0.113.1", true},
		{"203.0.113.1", "203.0.113.2", false},
		{"2001:db8::1", "2001:db8::ffff:0:0:1", true},
		{"2001:db8::1", "2001:db8:0:1::1", false},
		{"fe80::1%a", "fe80::2%b", true},
	} {
		if same := sourceOf(netip.MustParseAddr(c.a)) == sourceOf(netip.MustParseAddr(c.b)); same != c.same {
			t.Errorf("%s and %s are one source: %v, want %v", c.a, c.b, same, c.same)
		}
	}
}

// Under load, a sender's newer initiation replaces its older one. So an attacker cannot crowd out a device behind the same NAT.
func TestSenderHasOnePlaceUnderLoad(t *testing.T) {
	q := newHandshakeQueue()
	nat := netip.MustParseAddr("203.0.113.1")
	attacker, device := netip.AddrPortFrom(nat, 1), netip.AddrPortFrom(nat, 2)
	for i := range uint32(loadThreshold) {
		if q.underLoad(1) {
			t.Fatalf("under load with %d waiting", i)
		}
		q.put(&q.regular, from(attacker, i), 1)
	}
	wantLoadUntil := func(end time.Duration) {
		t.Helper()
		if !q.underLoad(end-1) || q.underLoad(end) {
			t.Fatalf("the queue is under load until %v, want %v", q.loadedUntil, end)
		}
	}
	wantLoadUntil(1 + loadLatch)
	for taken(q) != nil {
	}
	q.put(&q.regular, from(attacker, 1), 2)
	q.put(&q.regular, from(device, 2), 2)
	for i := range uint32(1000) {
		if replaced, dropped := q.put(&q.regular, from(attacker, 3+i), 2); !replaced || dropped {
			t.Fatal("the newer one did not take the older one's place")
		}
	}
	var numbers []uint32
	for d := taken(q); d != nil; d = taken(q) {
		numbers = append(numbers, number(d))
	}
	if want := []uint32{1002, 2}; !slices.Equal(numbers, want) {
		t.Errorf("the initiations %v are left, want %v: the attacker's last, and the device's", numbers, want)
	}
	if got := q.timeLoaded(loadLatch / 2); got != loadLatch/2-1 {
		t.Errorf("timeLoaded = %v, want %v", got, loadLatch/2-1)
	}

	// Initiations without a cookie prolong the load.
	for range loadThreshold {
		q.put(&q.needCookie, from(attacker, 1), loadLatch/2)
	}
	wantLoadUntil(loadLatch * 3 / 2)
	if got, want := q.timeLoaded(time.Hour), loadLatch*3/2-1; got != want {
		t.Errorf("in the end, timeLoaded = %v, want %v", got, want)
	}
}

// While all queues are full, each gets its share of the turns.
func TestNoQueueStarves(t *testing.T) {
	q := newHandshakeQueue()
	for i, queue := range []*fairQueue{&q.priority, &q.regular, &q.steered, &q.backup} {
		for j := range uint32(1000) {
			q.put(queue, from(netip.AddrPortFrom(netip.AddrFrom4([4]byte{10, byte(i), byte(j >> 8), byte(j)}), 1), 0), 1)
		}
	}
	got := map[byte]int{}
	for range 850 {
		d, _ := q.take(1)
		got[d.addr.Addr().As4()[1]]++
	}
	if want := map[byte]int{0: 600, 1: 100, 2: 100, 3: 50}; !maps.Equal(got, want) {
		t.Errorf("the priority, regular, steered and backup queues got the turns %v, want %v", got, want)
	}
}

func TestWorkersLeaveAProcessor(t *testing.T) {
	for processors, want := range map[int]int{1: 1, 2: 1, 3: 2, 9: 8, 64: 63} {
		if got := workers(processors); got != want {
			t.Errorf("%d workers on %d processors, want %d", got, processors, want)
		}
	}
}

func taken(q *handshakeQueue) *handshakeMessage {
	d, _ := q.take(2)
	return d
}

// initiationFrom is an initiation from the nth port of one address.
func initiationFrom(n int) *handshakeMessage {
	d := from(netip.AddrPortFrom(netip.MustParseAddr("203.0.113.1"), uint16(n)), 0)
	d.size = initiationSize
	le.PutUint32(d.bytes[:], typeInitiation)
	return d
}

// TestReconnectBurstIsNoFlood has initiations arrive three times as fast as a worker takes them.
func TestReconnectBurstIsNoFlood(t *testing.T) {
	for _, c := range []struct {
		forged int // of ten
		loaded bool
	}{{0, false}, {4, false}, {6, true}, {10, true}} {
		q := newHandshakeQueue()
		for n := range 30_000 {
			q.put(&q.regular, initiationFrom(n), 1)
			if n%3 == 2 && taken(q) != nil && n/3%10 >= c.forged {
				q.authentic()
			}
			if n == 3*loadThreshold && q.underLoad(1) != c.loaded {
				t.Errorf("%d of ten are forged: early on, underLoad = %v, want %v", c.forged, !c.loaded, c.loaded)
			}
		}
		if q.underLoad(1) != c.loaded {
			t.Errorf("%d of ten are forged: in the end, underLoad = %v, want %v", c.forged, !c.loaded, c.loaded)
		}
	}
}

func TestOldFloodIsForgotten(t *testing.T) {
	q := newHandshakeQueue()
	for n := range loadThreshold / 2 {
		q.put(&q.regular, initiationFrom(n), 1)
	}
	for taken(q) != nil {
	}
	for n := range 2 * loadThreshold {
		q.put(&q.regular, initiationFrom(n), 1)
	}
	if q.underLoad(1) {
		t.Error("a reconnect burst needs cookies because of an earlier flood")
	}
}

// TestAuthenticFloodNeedsCookies comes from somebody who has a device's key, and forges its sources.
func TestAuthenticFloodNeedsCookies(t *testing.T) {
	q := newHandshakeQueue()
	for n := range queueSize + 1 {
		if q.underLoad(1) {
			t.Fatalf("under load with %d waiting", n)
		}
		q.put(&q.backup, initiationFrom(n), 1)
	}
	if !q.underLoad(1) {
		t.Error("not under load with a full queue")
	}

	// On a slow machine, initiations expire before the queue is full.
	q = newHandshakeQueue()
	for n := range loadThreshold {
		q.put(&q.regular, initiationFrom(n), 1)
	}
	fresh := initiationFrom(loadThreshold)
	late := 2 + maxWait
	q.put(&q.regular, fresh, 2)
	if d, expired := q.take(late); d != fresh || expired != loadThreshold {
		t.Errorf("take skips %d expired initiations, want %d and then the fresh one", expired, loadThreshold)
	}
	q.put(&q.regular, initiationFrom(0), late)
	if !q.underLoad(late) {
		t.Error("not under load although initiations expire")
	}
}

// Without priority messages, devices that other gateways have steered here get 10 of 17 turns, and devices that come
// directly get the rest.
func TestSteeredAndRegularInitiationsShareTheTurns(t *testing.T) {
	q := newHandshakeQueue()
	for n := range 500 {
		q.put(&q.regular, initiationFrom(n), 1)
		q.put(&q.steered, initiationFrom(n), 1)
	}
	for range 340 {
		taken(q)
	}
	if steered := 500 - q.steered.size; steered != 200 {
		t.Errorf("%d of 340 turns went to steered initiations, want 200", steered)
	}
}

// Another gateway has authenticated a steered initiation, so a second one from the same sender is no sign of a flood.
func TestRepeatedSteeredInitiationsAreNoFlood(t *testing.T) {
	q := newHandshakeQueue()
	for range 2 * floodSuspects {
		q.put(&q.steered, initiationFrom(1), 1)
	}
	for n := range 2 * loadThreshold { // a reconnect burst
		q.put(&q.regular, initiationFrom(n), 1)
	}
	if q.underLoad(1) {
		t.Error("a reconnect burst needs cookies because steered initiations were repeated")
	}
}
