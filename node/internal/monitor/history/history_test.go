package history

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"gatemesh/cluster/model"
	"gatemesh/internal/gateway"
	"gatemesh/mesh"
	"gatemesh/node/api"
	"gatemesh/node/internal/peers"
	"gatemesh/vpn"
)

// testGateway is a History with a counting engine, on a mesh of function calls.
type testGateway struct {
	*History
	doubted atomic.Int64 // the part of skew that does not count for deletions
	t       testing.TB
	all     *sync.Map // gateway.ID to the *testGateway, while it runs
	id      gateway.ID
	dir     string
	skew    atomic.Int64 // of its clock
	volume  atomic.Int64 // the bytes that the history may take
	stop    func()
	loses   func(kind string) bool // reports whether an outgoing call fails; nil: none does

	mu      sync.Mutex // guards the fields below
	pending []vpn.Usage
	limits  Limits
}

// gateways returns n gateways that do not run yet. They keep 90 days, and the fine intervals of 7 days.
func gateways(t testing.TB, n int) (list []*testGateway) {
	all := new(sync.Map)
	for i := range n {
		g := &testGateway{t: t, all: all, id: gateway.ID{byte(i + 1)}, dir: t.TempDir(), limits: Limits{90, 7, 1e9}, stop: func() {}}
		g.volume.Store(1e12)
		t.Cleanup(func() { g.stop() })
		list = append(list, g)
	}
	return list
}

func (g *testGateway) open() {
	g.History = New(Config{
		Self:   g.id,
		Dir:    g.dir,
		View:   g.view,
		Log:    slog.New(slog.DiscardHandler),
		Limits: func() Limits { g.mu.Lock(); defer g.mu.Unlock(); return g.limits },
		Spare:  func() int64 { return g.volume.Load() - g.Size() },
		Now:    func() time.Time { return time.Now().Add(time.Duration(g.skew.Load())) },

		EarliestNow: func() time.Time { return time.Now().Add(time.Duration(g.skew.Load() - g.doubted.Load())) },
	})
	g.Attach(g, g)
}

func (g *testGateway) start() {
	g.open()
	g.all.Range(func(id, peer any) bool {
		peer.(*testGateway).OnMeshEvent(mesh.Event{Kind: mesh.Synced, Member: mesh.Member{ID: g.id}})
		g.OnMeshEvent(mesh.Event{Kind: mesh.Synced, Member: mesh.Member{ID: id.(gateway.ID)}})
		return true
	})
	g.all.Store(g.id, g)
	ctx, cancel := context.WithCancel(context.Background())
	var running sync.WaitGroup
	running.Go(func() { _ = g.Run(ctx) })
	g.stop = func() {
		g.all.Delete(g.id)
		cancel()
		running.Wait()
		_ = g.Close()
		synctest.Wait()
	}
}

// kill keeps the files as they are now.
func (g *testGateway) kill() {
	synctest.Wait()
	dir := g.t.TempDir()
	if err := os.CopyFS(dir, os.DirFS(g.dir)); err != nil {
		g.t.Fatal(err)
	}
	g.stop()
	g.dir = dir
}

func (g *testGateway) view() (v peers.View) {
	g.all.Range(func(id, _ any) bool {
		if id != g.id {
			member := mesh.Member{ID: id.(gateway.ID), Key: []byte{1}, Status: mesh.Alive, Linked: true}
			v = v.After(time.Now(), peers.Observed{Event: mesh.Event{Kind: mesh.Up, Member: member}})
		}
		return true
	})
	return v
}

func (g *testGateway) Send(to gateway.ID, kind string, payload []byte) error {
	_, err := g.Call(context.Background(), to, kind, payload)
	return err
}

func (g *testGateway) Call(ctx context.Context, to gateway.ID, kind string, payload []byte) ([]byte, error) {
	peer, ok := g.all.Load(to)
	if !ok || (g.loses != nil && g.loses(kind)) {
		return nil, mesh.ErrNotLinked
	}
	if len(payload) > mesh.MaxMessage {
		g.t.Errorf("a message %s has %d bytes, want at most %d", kind, len(payload), mesh.MaxMessage)
	}
	handlers := mux{}
	peer.(*testGateway).Handle(handlers)
	return handlers[kind](ctx, g.id, payload)
}

type mux map[string]mesh.Handler

func (m mux) Handle(kind string, fn mesh.Handler) { m[kind] = fn }

func (g *testGateway) Stats() vpn.Stats { return vpn.Stats{} }
func (g *testGateway) Count() int       { return 0 }

func (g *testGateway) TakeUsage(uint64) []vpn.Usage {
	g.mu.Lock()
	defer g.mu.Unlock()
	defer func() { g.pending = nil }()
	return g.pending
}

func deviceKey(i int) model.Key { return model.Key{1, byte(i >> 8), byte(i)} }

// carry has each of some devices send 100 bytes and receive 200, and waits until that is recorded.
func (g *testGateway) carry(devices int) {
	g.mu.Lock()
	for i := range devices {
		g.pending = append(g.pending, vpn.Usage{Device: deviceKey(i), RxBytes: 100, TxBytes: 200})
	}
	g.mu.Unlock()
	time.Sleep(2 * idlePeriod)
}

// has fails the test unless the history has the first device's traffic of that many calls of carry.
func (g *testGateway) has(times uint64, when string) Answer {
	g.t.Helper()
	a, err := g.Read(Query{Device: new(deviceKey(0)), Since: time.Now().Add(-20 * dayLength), Until: time.Now().Add(time.Hour), Step: FineInterval})
	if err != nil {
		g.t.Errorf("%s, Read at gateway %d: %v", when, g.id[0], err)
	}
	var rx, tx uint64
	for _, s := range a.Traffic {
		rx += s.Rx
		tx += s.Tx
	}
	if rx != 100*times || tx != 200*times {
		g.t.Errorf("%s, gateway %d has %d and %d bytes, want %d and %d", when, g.id[0], rx, tx, 100*times, 200*times)
	}
	return a
}

// skip moves all clocks on, and has the gateways tidy up.
func skip(d time.Duration, all ...*testGateway) {
	for _, g := range all {
		g.skew.Add(int64(d))
		g.LimitsChanged()
	}
	time.Sleep(2 * idlePeriod)
}

// inBubble calls test on a fake clock, with n gateways that have run for ten minutes.
func inBubble(t *testing.T, n int, test func(*testing.T, []*testGateway)) {
	synctest.Test(t, func(t *testing.T) {
		all := gateways(t, n)
		for _, g := range all {
			g.start()
		}
		time.Sleep(10 * time.Minute)
		test(t, all)
	})
}

func TestIntervalSurvivesRestartsAndClockSteps(t *testing.T) {
	inBubble(t, 1, func(t *testing.T, all []*testGateway) {
		g := all[0]
		g.carry(1)
		g.stop()
		g.start()
		g.carry(1)
		g.has(2, "after a stop")
		g.kill()

		// The kill has left a damaged frame at the end of the journal.
		journal, _ := os.OpenFile(filepath.Join(g.dir, "journal_"+g.id.String()), os.O_WRONLY|os.O_APPEND, 0)
		_, err := journal.Write([]byte{0, 0, 0, 2, 1, 2, 3, 4, 5, 6, 7})
		if err := errors.Join(err, journal.Close()); err != nil {
			t.Fatal(err)
		}
		g.start()
		g.carry(1)
		g.kill()
		g.start()
		g.has(3, "after two kills and a torn journal")

		// The clock steps back into an interval that already has traffic.
		time.Sleep(FineInterval)
		g.carry(1)
		skip(-FineInterval, g)
		g.carry(1)
		time.Sleep(FineInterval)
		g.carry(1)
		g.has(6, "after two steps were repeated")
	})
}

func TestHistoryOutlivesItsGateway(t *testing.T) {
	inBubble(t, 3, func(t *testing.T, all []*testGateway) {
		a, b, c := all[0], all[1], all[2]
		c.stop()
		a.carry(3000) // several messages, and several pieces
		b.carry(1)
		a.kill()
		b.has(2, "at once")
		c.start()
		time.Sleep(time.Minute)
		c.has(2, "from a third gateway")
		b.kill()
		a.dir = t.TempDir()
		a.start()
		time.Sleep(time.Minute)
		a.has(2, "with a new disk")
		b.start()
		time.Sleep(time.Minute)
		skip(dayLength, all...)
		time.Sleep(tidyPeriod)
		for _, g := range all {
			g.has(2, "in the end")
			got := g.archive.list(dayFileID{Day: 1 << 20})
			if want := a.archive.list(dayFileID{Day: 1 << 20}); !slices.Equal(got, want) {
				t.Errorf("gateway %d has the day files %v, want those of gateway 1: %v", g.id[0], got, want)
			}
			if want := 2 * len(all); len(got) != want {
				t.Errorf("gateway %d has %d day files, want %d: two days of each gateway", g.id[0], len(got), want)
			}
		}
	})
}

// A link that returns while the last attempt to fetch is failing must cause another attempt.
func TestReconnectionDuringTheLastRetry(t *testing.T) {
	inBubble(t, 2, func(t *testing.T, all []*testGateway) {
		a, b := all[0], all[1]
		a.stop()
		b.carry(1)
		calls := 0
		a.loses = func(kind string) bool {
			if kind != string(kindList) {
				return false
			}
			calls++
			if calls == fetchTries {
				a.OnMeshEvent(mesh.Event{Kind: mesh.Synced, Member: mesh.Member{ID: b.id}})
			}
			return calls <= fetchTries
		}
		a.start()
		time.Sleep(time.Minute)
		a.has(1, "after the reconnection")
	})
}

func TestDamagedDayFilesAreFetchedAgain(t *testing.T) {
	for name, damage := range map[string]func([]byte) []byte{
		"cut short":     func(b []byte) []byte { return b[:len(b)/2] },
		"a bit flipped": func(b []byte) []byte { b[len(b)-trailerSize-entrySize-1] ^= 0x40; return b },
	} {
		t.Run(name, func(t *testing.T) {
			inBubble(t, 2, func(t *testing.T, all []*testGateway) {
				a, b := all[0], all[1]
				a.carry(1)
				skip(0, a, b)
				b.stop()
				path := b.archive.path(slices.Collect(maps.Keys(b.archive.dayFiles))[0])
				data, err := os.ReadFile(path)
				if err != nil {
					t.Fatal(err)
				}
				if err := os.WriteFile(path, damage(data), 0o600); err != nil {
					t.Fatal(err)
				}
				b.start()
				_, _ = b.Read(Query{Device: new(deviceKey(0)), Since: time.Now().Add(-time.Hour), Until: time.Now(), Step: FineInterval})
				skip(dayLength, a, b)
				time.Sleep(tidyPeriod)
				b.has(1, "after the damage")
			})
		})
	}
}

func TestRetention(t *testing.T) {
	inBubble(t, 1, func(t *testing.T, all []*testGateway) {
		g := all[0]
		g.carry(1)
		time.Sleep(FineInterval)
		g.carry(1)

		// A clock that is 100 days ahead for a moment deletes nothing.
		g.doubted.Store(int64(100 * dayLength))
		skip(100*dayLength, g)
		g.Record(Event{Kind: api.EventReady})
		skip(time.Second, g)
		skip(-100*dayLength, g)
		g.doubted.Store(0)
		wantStep := func(want time.Duration, when string) {
			t.Helper()
			if got := g.has(2, when).Step; got != want {
				t.Errorf("%s, the traffic has steps of %v, want %v", when, got, want)
			}
		}
		wantStep(FineInterval, "after a clock was wrong")

		// Days that really pass make the traffic coarse, and then delete it.
		live := func(days int) {
			for range days {
				skip(dayLength, g)
				g.Record(Event{Kind: api.EventReady})
				synctest.Wait()
				skip(0, g)
			}
		}
		live(7)
		wantStep(FineInterval, "after a week")
		live(1)
		wantStep(CoarseInterval, "after eight days")
		live(82)
		g.has(2, "after 90 days")
		live(1)
		g.has(0, "after 91 days")
		if alive, stopped := g.LastRun(); alive.IsZero() || stopped {
			t.Errorf("LastRun = %v, %v; want a run that has not stopped, although its start is deleted", alive, stopped)
		}
	})
}

// When the disk fills up, the history deletes its own files, oldest first. With room again it fetches them from a peer.
func TestHistoryGoesFirst(t *testing.T) {
	inBubble(t, 2, func(t *testing.T, all []*testGateway) {
		a, b := all[0], all[1]
		skip(-4*dayLength, a, b)
		for range 4 {
			a.carry(100)
			skip(dayLength, a, b)
		}
		a.volume.Store(a.Size()/2 + 400) // with room for the records of today
		time.Sleep(2 * tidyPeriod)       // it does not fetch them back
		a.has(2, "with room for half")
		if len(a.Check()) == 0 {
			t.Error("no warning about deleted days")
		}
		a.volume.Store(-1)
		time.Sleep(2 * idlePeriod)
		a.carry(100)
		if files, _ := os.ReadDir(a.dir); len(files) > 0 {
			t.Errorf("on a full disk the history keeps the files %v, want none", files)
		}
		if len(a.Check()) == 0 {
			t.Error("Check has no warning about a full disk")
		}
		a.has(1, "on a full disk")
		b.has(5, "elsewhere")
		a.volume.Store(1e9)
		time.Sleep(time.Minute)
		a.has(5, "with room again")
		if got := a.Check(); len(got) > 0 {
			t.Errorf("with room again Check = %v, want nothing", got)
		}
	})
}

func TestUnwritableDirectory(t *testing.T) {
	inBubble(t, 1, func(t *testing.T, all []*testGateway) {
		g := all[0]
		g.stop()
		if err := errors.Join(os.RemoveAll(g.dir), os.WriteFile(g.dir, nil, 0o600)); err != nil {
			t.Fatalf("put a file in place of the directory: %v", err)
		}
		g.start()
		g.carry(1)
		g.has(1, "in memory")
		if len(g.Check()) == 0 {
			t.Error("Check has no warning about the directory")
		}
		_ = os.Remove(g.dir)
		time.Sleep(2 * retryPeriod)
		g.kill()
		g.start()
		g.has(1, "after the repair")
		if got := g.Check(); len(got) > 0 {
			t.Errorf("after the repair Check = %v, want nothing", got)
		}
	})
}

// Events that two gateways record at nearly the same time become one, with the sum of their devices and the longer gap.
func TestViewsAreJoined(t *testing.T) {
	a, b, c := gateway.ID{1}, gateway.ID{2}, gateway.ID{3}
	at := func(by gateway.ID, events ...Event) dayRow {
		return dayRow{dayFileID: dayFileID{Gateway: by}, row: row{Events: events}}
	}
	failed := func(ms int64) Event { return Event{Time: ms, Kind: api.EventFailed, Gateway: a} }
	took := func(ms int64, n int) Event {
		return Event{Time: ms, Kind: api.MoveFailover, Gateway: a, Devices: n, Gap: time.Duration(n)}
	}
	var got []string
	for _, e := range joinEvents([]dayRow{
		at(b, failed(1000), took(1001, 2), failed(5000), took(5001, 0)),
		at(c, failed(1200), took(1300, 3), failed(5010), failed(65_010)),
	}) {
		got = append(got, fmt.Sprintf("%d ms: %s, seen by %d, %d devices, gap %d", e.Time, e.Kind, len(e.By), e.Devices, e.Gap))
	}
	want := []string{
		"1000 ms: failed, seen by 2, 0 devices, gap 0",
		"1001 ms: failover, seen by 2, 5 devices, gap 3",
		"5000 ms: failed, seen by 2, 0 devices, gap 0",
		"65010 ms: failed, seen by 1, 0 devices, gap 0",
	}
	if !slices.Equal(got, want) {
		t.Errorf("joinEvents = %q, want %q", got, want)
	}
}

// After a gateway has started, all its peers ask for its day files at the same moment.
func TestOverlappingListsIncludeTheHead(t *testing.T) {
	g := gateways(t, 1)[0]
	g.open() // writes the first row to the head
	defer g.Close()
	g.OnMeshEvent(mesh.Event{Kind: mesh.Up})
	list := func(call string) {
		if page, err := g.onList(t.Context(), gateway.ID{2}, dayFileID{Day: dayOf(time.Now()) + 2}); len(page) != 1 || err != nil {
			t.Errorf("the %s call lists %d day files, want 1; %v", call, len(page), err)
		}
	}
	limits := g.cfg.Limits
	overlapped := false
	g.cfg.Limits = func() Limits { // the first call is about to compact
		if !overlapped {
			overlapped = true
			list("second")
		}
		return limits()
	}
	list("first")
	if !overlapped {
		t.Error("the calls did not overlap")
	}
}

func TestKillAfterPauseInTrafficLosesOnePass(t *testing.T) {
	inBubble(t, 1, func(_ *testing.T, all []*testGateway) {
		g := all[0]
		send := func() {
			g.mu.Lock()
			defer g.mu.Unlock()
			g.pending = append(g.pending, vpn.Usage{Device: deviceKey(0), RxBytes: 100, TxBytes: 200})
		}
		recorded := func() bool {
			synctest.Wait()
			g.mu.Lock()
			defer g.mu.Unlock()
			return len(g.pending) == 0
		}
		send()
		for !recorded() {
			time.Sleep(busyPeriod)
		}
		time.Sleep(2 * busyPeriod) // passes that find nothing
		send()
		time.Sleep(busyPeriod)
		g.kill()
		g.start()
		g.has(2, "after the kill")
	})
}
