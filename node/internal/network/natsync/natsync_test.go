package natsync

import (
	"bytes"
	"context"
	"errors"
	"log/slog"
	"maps"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"golang.org/x/sync/errgroup"

	"gatemesh/internal/gateway"
	"gatemesh/internal/testenv"
	"gatemesh/node/api"
	"gatemesh/vpn/conntrack"
)

var natAddress = netip.MustParseAddr("10.99.0.250")

func nthMapping(i int) conntrack.Mapping {
	return conntrack.Mapping{
		Protocol: conntrack.TCP,
		Device:   netip.AddrPortFrom(netip.AddrFrom4([4]byte{100, 64, 1, byte(i >> 16)}), uint16(i)),
		NAT:      netip.AddrPortFrom(natAddress, conntrack.OrdinaryPorts.First|uint16(i)),
		Remote:   netip.MustParseAddrPort("10.99.0.5:22"),
	}
}

// natGateway is a Syncer with its kernel and its end of the mesh.
type natGateway struct {
	*Syncer
	id  gateway.ID
	all natCluster

	mu        sync.Mutex                      // guards the fields below
	entries   map[conntrack.Mapping]time.Time // with the end of a copy's lifetime; zero for an original
	visit     func(conntrack.Change)          // nil unless Watch runs
	missed    func()
	takeOvers int
	received  int // bytes
	faults    natFaults
}

// natFaults are the errors that the kernel's methods return, and the error of calls to the gateway.
type natFaults struct{ watch, dump, apply, call error }

type natCluster []*natGateway

// withNATCluster runs a test with three gateways that have no NAT address yet.
func withNATCluster(t *testing.T, test func(t *testing.T, c natCluster)) {
	synctest.Test(t, func(t *testing.T) {
		var running errgroup.Group
		c := make(natCluster, 3)
		for i := range c {
			g := &natGateway{id: gateway.ID{byte(i + 1)}, all: c, entries: map[conntrack.Mapping]time.Time{}}
			g.Syncer = New(Config{Table: g, Mesh: g, Log: slog.New(slog.DiscardHandler)})
			c[i] = g
			running.Go(func() error { return g.Run(t.Context()) })
		}
		t.Cleanup(func() { _ = running.Wait() })
		test(t, c)
	})
}

// elect tells the gateways that the first of them holds the address.
func elect(gateways ...*natGateway) {
	for i, g := range slices.Backward(gateways) {
		a := Address{Address: natAddress, Holds: i == 0}
		for _, peer := range gateways {
			if peer != g {
				a.Peers = append(a.Peers, peer.id)
			}
		}
		g.Set([]Address{a})
	}
	synctest.Wait()
}

func (g *natGateway) locked(f func()) {
	g.mu.Lock()
	defer g.mu.Unlock()
	f()
}

func (g *natGateway) fail(f natFaults) { g.locked(func() { g.faults = f }) }

func (g *natGateway) Watch(ctx context.Context, _ []netip.Addr, visit func(conntrack.Change), missed func()) (err error) {
	g.locked(func() { err = g.faults.watch })
	if err != nil {
		return err
	}
	g.locked(func() { g.visit, g.missed = visit, missed })
	missed()
	<-ctx.Done()
	g.locked(func() { g.visit = nil })
	return nil
}

func (g *natGateway) Dump(_ netip.Addr, takeOver bool) ([]conntrack.Mapping, error) {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.faults.dump != nil {
		return nil, g.faults.dump
	}
	maps.DeleteFunc(g.entries, func(_ conntrack.Mapping, end time.Time) bool { return hasExpired(end) })
	if takeOver {
		g.takeOvers++
		for m := range g.entries {
			g.entries[m] = time.Time{}
		}
	}
	return slices.Collect(maps.Keys(g.entries)), nil
}

func hasExpired(end time.Time) bool { return !end.IsZero() && time.Now().After(end) }

func (g *natGateway) Apply(changes []conntrack.Change, holds func(netip.Addr) bool) error {
	g.mu.Lock()
	defer g.mu.Unlock()
	for _, c := range changes {
		_, exists := g.entries[c.Mapping]
		switch {
		case g.faults.apply != nil, holds(c.NAT.Addr()) && exists:
		case c.Ended:
			delete(g.entries, c.Mapping)
		default:
			g.entries[c.Mapping] = time.Now().Add(conntrack.CopyLifetime)
		}
	}
	return g.faults.apply
}

func (g *natGateway) Call(ctx context.Context, to gateway.ID, _ string, payload []byte) (_ []byte, err error) {
	peer := g.all[to[0]-1]
	peer.locked(func() {
		err = peer.faults.call
		peer.received += len(payload)
	})
	if errors.Is(err, context.DeadlineExceeded) {
		<-ctx.Done()
	}
	if err != nil {
		return nil, err
	}
	return nil, peer.OnMappings(g.id, payload)
}

// traffic opens or ends the connections with the numbers from first up to, but not including, end.
func (g *natGateway) traffic(first, end int, ended bool) {
	for i := first; i < end; i++ {
		c := conntrack.Change{Mapping: nthMapping(i), Ended: ended}
		var visit func(conntrack.Change)
		g.locked(func() {
			visit = g.visit
			g.entries[c.Mapping] = time.Time{}
			if ended {
				delete(g.entries, c.Mapping)
			}
		})
		if visit != nil {
			visit(c)
		}
	}
}

func (g *natGateway) open(first, end int)  { g.traffic(first, end, false) }
func (g *natGateway) close(first, end int) { g.traffic(first, end, true) }

// has returns how many of the connections from first up to end the gateway's kernel has.
func (g *natGateway) has(first, end int) (n int) {
	synctest.Wait()
	g.mu.Lock()
	defer g.mu.Unlock()
	for i := first; i < end; i++ {
		if expiry, ok := g.entries[nthMapping(i)]; ok && !hasExpired(expiry) {
			n++
		}
	}
	return n
}

func (g *natGateway) expect(t *testing.T, when string, first, end, want int) {
	t.Helper()
	if got := g.has(first, end); got != want {
		t.Errorf("%s: gateway %d has %d of the mappings %d to %d, want %d", when, g.id[0], got, first, end-1, want)
	}
}

// expectCheck wants a warning whose text and hint contain the words, or no warning for "".
func (g *natGateway) expectCheck(t *testing.T, when, words string) {
	t.Helper()
	synctest.Wait()
	got := g.Check()
	switch {
	case words == "":
		if len(got) > 0 {
			t.Errorf("%s: gateway %d reports %v, want nothing", when, g.id[0], got)
		}
	case len(got) == 0:
		t.Errorf("%s: gateway %d reports nothing, want %q", when, g.id[0], words)
	case got[0].Result != api.Warn || !strings.Contains(got[0].Text+got[0].Hint, words):
		t.Errorf("%s: gateway %d reports %v, want a warning with %q", when, g.id[0], got, words)
	}
}

// natSettle is enough for a dump that is requested, and too short for a periodic dump.
const natSettle = 3 * natRetry

func TestNATSyncCopiesChanges(t *testing.T) {
	withNATCluster(t, func(t *testing.T, c natCluster) {
		elect(c...)
		time.Sleep(natSettle)
		c[0].open(0, 1)
		c[1].expect(t, "at once", 0, 1, 1)
		c[0].open(1, 1000)
		c[0].close(500, 1000) // before they are sent
		time.Sleep(natSettle)
		c[0].close(400, 500)
		for _, wait := range []time.Duration{10 * natPause, 3 * conntrack.CopyLifetime} {
			time.Sleep(wait)
			for _, g := range c {
				g.expect(t, "open", 0, 400, 400)
				g.expect(t, "closed", 400, 1000, 0)
				g.expectCheck(t, "without faults", "")
			}
		}

		c[1].close(0, 1) // the timeout of a copy
		c[1].open(1000, 1001)
		time.Sleep(10 * natPause)
		c[2].expect(t, "after a copy has expired elsewhere", 0, 1, 1)
		c[0].expect(t, "after a late packet at a former holder", 1000, 1001, 1)
	})
}

func TestNATSyncDumpsForPeers(t *testing.T) {
	withNATCluster(t, func(t *testing.T, c natCluster) {
		c[0].open(0, 1000)
		elect(c[0], c[1])
		time.Sleep(natSettle)
		c[1].expect(t, "at the start", 0, 1000, 1000)
		elect(c...)
		time.Sleep(natSettle)
		c[2].expect(t, "after joining", 0, 1000, 1000)

		elect(c[0], c[1])
		c[0].open(1000, 1100)
		time.Sleep(natSettle)
		c[2].expect(t, "while down", 1000, 1100, 0)
		elect(c...)
		time.Sleep(natSettle)
		c[2].expect(t, "after returning", 0, 1100, 1100)

		c[0].locked(func() { c[0].entries[nthMapping(1100)] = time.Time{}; c[0].missed() })
		time.Sleep(natSettle)
		c[2].expect(t, "after lost events", 1100, 1101, 1)

		c[0].Set(nil)
		time.Sleep(conntrack.CopyLifetime + natSettle)
		c[2].expect(t, "without a holder", 0, 1101, 0)
	})
}

func TestNATSyncTakeOver(t *testing.T) {
	withNATCluster(t, func(t *testing.T, c natCluster) {
		elect(c...)
		c[0].open(0, 100)
		time.Sleep(natSettle)
		c[0].Set(nil)
		c[1].fail(natFaults{dump: errors.New("no memory")})
		elect(c[1], c[2])
		time.Sleep(natSettle)
		c[1].expectCheck(t, "after a failed dump", "no memory")
		c[1].fail(natFaults{})
		time.Sleep(3 * conntrack.CopyLifetime)
		c[2].expect(t, "long after the takeover", 0, 100, 100)
		c[1].locked(func() {
			if c[1].takeOvers != 1 { // each extends the lifetime of connections that are about to time out
				t.Errorf("%d dumps with takeOver, want 1", c[1].takeOvers)
			}
		})
	})
}

func TestNATSyncAfterLostCalls(t *testing.T) {
	for _, failure := range []error{errors.New("no connection"), context.DeadlineExceeded} {
		withNATCluster(t, func(t *testing.T, c natCluster) {
			elect(c...)
			c[0].open(0, 10)
			time.Sleep(natSettle)
			c[1].fail(natFaults{call: failure})
			c[0].close(0, 10)
			c[0].open(10, 20)
			time.Sleep(natSettle)
			c[2].expect(t, "beside a failing peer", 0, 20, 10)
			c[0].expectCheck(t, "after a few lost calls", "")
			c[1].fail(natFaults{})
			time.Sleep(natTimeout + natSettle)
			c[1].expect(t, "after lost calls", 10, 20, 10)
			time.Sleep(conntrack.CopyLifetime)
			c[1].expect(t, "after lost ends", 0, 10, 0)

			c[1].fail(natFaults{call: failure})
			time.Sleep(3 * natRefresh)
			c[0].expectCheck(t, "while all calls fail", failure.Error())
			c[1].fail(natFaults{})
			time.Sleep(3 * natRefresh)
			c[0].expectCheck(t, "after the calls have recovered", "")
		})
	}
}

// Connections open and end at twice the rate that calls can carry. The idle connections must still reach a peer that lacks them.
func TestNATSyncUnderFlood(t *testing.T) {
	withNATCluster(t, func(t *testing.T, c natCluster) {
		const idle, step = 5000, 2 * natBatch
		flood := testenv.Size(4*time.Second, conntrack.CopyLifetime+natRefresh)
		elect(c[0], c[1])
		c[0].open(0, idle)
		time.Sleep(natSettle)
		next := idle
		backlog := 0
		c[1].locked(func() { c[1].received = 0 })
		for i := range flood / natPause {
			c[0].open(next, next+step)
			c[0].close(next, next+step)
			next += step
			if i == 1500*time.Millisecond/natPause { // the queue is full by now
				c[1].locked(func() { clear(c[1].entries) })
			}
			c[0].Syncer.mu.Lock()
			q := c[0].queues[c[1].id]
			backlog = max(backlog, len(q.order), len(q.ended))
			if len(q.dumps) > 2 {
				t.Errorf("%d dumps wait, want at most 2", len(q.dumps))
			}
			c[0].Syncer.mu.Unlock()
			time.Sleep(natPause)
		}
		c[1].expect(t, "during the flood", 0, idle, idle)
		if backlog != natBacklog {
			t.Errorf("the backlog has reached %d changes, want %d", backlog, natBacklog)
		}
		c[1].locked(func() {
			if rate := float64(c[1].received) / flood.Seconds(); rate > 1.5e6 {
				t.Errorf("the peer receives %.0f bytes a second, want at most 1.5 million", rate)
			}
		})
		c[0].open(next, next+step) // some do not fit into the queue
		time.Sleep(natSettle)
		c[1].expect(t, "after the flood", next, next+step, step)
	})
}

func TestNATSyncReportsFullTable(t *testing.T) {
	withNATCluster(t, func(t *testing.T, c natCluster) {
		c[1].fail(natFaults{apply: conntrack.ErrFull})
		elect(c...)
		c[0].open(0, 10)
		for range 20 {
			time.Sleep(natRefresh / 3)
			c[1].expectCheck(t, "with a full table", "nf_conntrack_max")
		}
		c[0].expectCheck(t, "at the holder", "")
		c[2].expect(t, "beside a full table", 0, 10, 10)
		c[1].fail(natFaults{})
		time.Sleep(2 * natRefresh)
		c[1].expectCheck(t, "with room again", "")
		c[1].expect(t, "with room again", 0, 10, 10)
	})
}

func TestNATSyncWatchesAgain(t *testing.T) {
	withNATCluster(t, func(t *testing.T, c natCluster) {
		c[0].fail(natFaults{watch: errors.New("no events")})
		elect(c...)
		time.Sleep(5*natRefresh + natSettle)
		c[0].expectCheck(t, "without events", "no events")
		c[0].open(0, 10)
		c[0].fail(natFaults{})
		time.Sleep(natSettle)
		c[1].expect(t, "with events again", 0, 10, 10)
		c[0].Set(nil)
		c[0].expectCheck(t, "without addresses", "")
	})
}

// A peer may learn of a NAT address later than the holder.
func TestNATSyncRefusesUnknownAddress(t *testing.T) {
	withNATCluster(t, func(t *testing.T, c natCluster) {
		c[1].Set([]Address{{Address: natAddress.Next()}})
		c[0].Set([]Address{{Address: natAddress, Holds: true, Peers: []gateway.ID{c[1].id}}})
		c[0].open(0, 10)
		time.Sleep(natSettle)
		c[1].expect(t, "with another address", 0, 10, 0)
		elect(c[0], c[1])
		time.Sleep(natSettle)
		c[1].expect(t, "with the address", 0, 10, 10)
	})
}

// Whatever is accepted is valid, bounded, and has only one encoding.
func FuzzDecodeChanges(f *testing.F) {
	at := netip.MustParseAddrPort
	want := []conntrack.Change{
		{Mapping: nthMapping(1)},
		{Mapping: conntrack.Mapping{Protocol: conntrack.UDP, Device: at("[fd00::2]:1"), NAT: at("[fd99::250]:40000"), Remote: at("[fd99::5]:7")}, Ended: true},
	}
	b := encodeChanges(want)
	got, err := decodeChanges(b)
	if err != nil {
		f.Fatalf("decodeChanges(%x): %v", b, err)
	}
	if !slices.Equal(got, want) {
		f.Fatalf("decodeChanges(%x) = %v, want %v", b, got, want)
	}
	for _, seed := range [][]byte{b, b[1:], bytes.Repeat(b, natBatch), make([]byte, changeSize), append([]byte{2}, b[1:]...)} {
		f.Add(seed)
	}
	f.Fuzz(func(t *testing.T, b []byte) {
		changes, err := decodeChanges(b)
		if err != nil {
			return
		}
		for _, c := range changes {
			if !c.Valid() {
				t.Errorf("decodeChanges(%x) returns the invalid change %v", b, c)
			}
		}
		if len(changes) > natBatch {
			t.Errorf("decodeChanges returns %d changes, want at most %d", len(changes), natBatch)
		}
		if again := encodeChanges(changes); !bytes.Equal(again, b) {
			t.Errorf("the changes of %x are encoded as %x", b, again)
		}
	})
}
