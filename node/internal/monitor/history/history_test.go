package history

import (
	"context"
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
	doubted      atomic.Int64 // the part of skew that does not count for deletions
	t            testing.TB
	all          *sync.Map // gateway.ID to the *testGateway, while it runs
	id           gateway.ID
	dir          string
	skew, volume atomic.Int64 // of its clock; the bytes that the history may take
	stop         func()
	loses        func(kind string) bool // reports whether an outgoing call fails; nil: none does

	mu      sync.Mutex // guards the fields below
	pending []vpn.Usage
	limits  Limits
}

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
		Self: g.id, Dir: g.dir, View: g.view, Log: slog.New(slog.DiscardHandler),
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
		g.t.Errorf("a message of %d bytes", len(payload))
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

// has fails the test unless the first device has carried that many times.
func (g *testGateway) has(times uint64, when string) Answer {
	g.t.Helper()
	a, err := g.Read(Query{Device: new(deviceKey(0)), Since: time.Now().Add(-20 * dayLength), Until: time.Now().Add(time.Hour), Step: FineInterval})
	var rx, tx uint64
	for _, s := range a.Traffic {
		rx, tx = rx+s.Rx, tx+s.Tx
	}
	if err != nil || rx != 100*times || tx != 200*times {
		g.t.Errorf("%s, gateway %d has %d and %d bytes, want %d and %d; %v", when, g.id[0], rx, tx, 100*times, 200*times, err)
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
		journal, _ := os.OpenFile(filepath.Join(g.dir, "journal_"+g.id.String()), os.O_WRONLY|os.O_APPEND, 0)
		if _, err := journal.Write([]byte{0, 0, 0, 2, 1, 2, 3, 4, 5, 6, 7}); err != nil || journal.Close() != nil {
			t.Fatal(err)
		}
		g.start()
		g.carry(1)
		g.kill()
		g.start()
		g.has(3, "after two kills and a torn journal")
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
			if got, want := g.archive.list(dayFileID{Day: 1 << 20}), a.archive.list(dayFileID{Day: 1 << 20}); !slices.Equal(got, want) || len(got) != 2*len(all) { // two days
				t.Errorf("blocks differ: %v, %v", got, want)
			}
		}
	})
}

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
			if calls++; calls == fetchTries {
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
				if data, err := os.ReadFile(path); err != nil || os.WriteFile(path, damage(data), 0o600) != nil {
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
		g.doubted.Store(int64(100 * dayLength))
		skip(100*dayLength, g)
		g.Record(Event{Kind: api.EventReady})
		skip(time.Second, g)
		skip(-100*dayLength, g)
		g.doubted.Store(0)
		if a := g.has(2, "after a clock was wrong"); a.Step != FineInterval {
			t.Errorf("steps of %v after a clock was wrong", a.Step)
		}
		live := func(days int) {
			for range days {
				skip(dayLength, g)
				g.Record(Event{Kind: api.EventReady})
				synctest.Wait()
				skip(0, g)
			}
		}
		live(7)
		if a := g.has(2, "after a week"); a.Step != FineInterval {
			t.Errorf("steps of %v after a week", a.Step)
		}
		live(1)
		if a := g.has(2, "after eight days"); a.Step != CoarseInterval {
			t.Errorf("steps of %v after eight days", a.Step)
		}
		live(82)
		g.has(2, "after 90 days")
		live(1)
		g.has(0, "after 91 days")
		if alive, stopped := g.LastRun(); alive.IsZero() || stopped {
			t.Error("a run whose start is forgotten does not count")
		}
	})
}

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
		if files, _ := os.ReadDir(a.dir); len(files) > 0 || len(a.Check()) == 0 {
			t.Errorf("on a full disk: files %v, warnings %v", files, a.Check())
		}
		a.has(1, "on a full disk")
		b.has(5, "elsewhere")
		a.volume.Store(1e9)
		time.Sleep(time.Minute)
		if a.has(5, "with room again"); len(a.Check()) > 0 {
			t.Errorf("with room again: %v", a.Check())
		}
	})
}

func TestUnwritableDirectory(t *testing.T) {
	inBubble(t, 1, func(t *testing.T, all []*testGateway) {
		g := all[0]
		g.stop()
		if os.RemoveAll(g.dir) != nil || os.WriteFile(g.dir, nil, 0o600) != nil {
			t.Fatal("cannot put a file in its place")
		}
		g.start()
		g.carry(1)
		if g.has(1, "in memory"); len(g.Check()) == 0 {
			t.Error("no warning")
		}
		_ = os.Remove(g.dir)
		time.Sleep(2 * retryPeriod)
		g.kill()
		g.start()
		if g.has(1, "after the repair"); len(g.Check()) > 0 {
			t.Errorf("after the repair: %v", g.Check())
		}
	})
}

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
		got = append(got, fmt.Sprint(e.Time, " ", e.Kind, " ", len(e.By), e.Devices, int(e.Gap)))
	}
	want := []string{"1000 failed 2 0 0", "1001 failover 2 5 3", "5000 failed 2 0 0", "65010 failed 1 0 0"}
	if !slices.Equal(got, want) {
		t.Errorf("got %q, want %q", got, want)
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
	limits, overlapped := g.cfg.Limits, false
	g.cfg.Limits = func() Limits { // the first call is about to compact
		if !overlapped {
			overlapped = true
			list("second")
		}
		return limits()
	}
	if list("first"); !overlapped {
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
		for send(); !recorded(); {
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
