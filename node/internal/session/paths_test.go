package session

import (
	"log/slog"
	"math"
	"net/netip"
	"runtime"
	"slices"
	"testing"
	"time"

	"github.com/fxamacker/cbor/v2"

	"gatemesh/cluster"
	"gatemesh/internal/gateway"
	"gatemesh/mesh"
)

func TestPathClosesWhenDeviceLeaves(t *testing.T) {
	self, owner, other := gateway.ID{1}, gateway.ID{2}, gateway.ID{3}
	at, k := netip.MustParseAddrPort, cluster.Key{7}
	for name, c := range map[string]struct {
		hasMapping string
		by         gateway.ID
		seen       string // after the owner saw 192.0.2.1:1
		closes     bool
	}{
		"it stays":                        {"192.0.2.1:1", owner, "192.0.2.1:1", false},
		"another network":                 {"192.0.2.1:2", owner, "198.51.100.1:1", true},
		"another port":                    {"192.0.2.1:1", owner, "192.0.2.1:3", true},
		"one mapping of several changes":  {"192.0.2.1:2", owner, "192.0.2.1:3", false},
		"the backup peer moved first":     {"198.51.100.1:2", owner, "198.51.100.1:1", false},
		"another owner sees it elsewhere": {"192.0.2.1:1", other, "[2001:db8::1]:1", false},
	} {
		var paths pathTable
		paths.set(k, self, at(c.hasMapping), time.Time{})
		paths.begin(k, owner, at("192.0.2.1:1"))
		if left := paths.follow(k, c.by, at(c.seen), self); left != c.closes || left != (len(paths.devices) == 0) {
			t.Errorf("%s: closed %v, paths %v", name, left, paths.of(self))
		}
	}
}

func pathManager(tb testing.TB) *Manager {
	self, log := gateway.ID{1}, slog.New(slog.DiscardHandler)
	store, err := cluster.Open(cluster.Config{Node: self, Log: log})
	if err != nil {
		tb.Fatal(err)
	}
	m := newTestManager(tb, self, store, log)
	tb.Cleanup(func() {
		m.engine.Close()
		store.Close()
	})
	return m
}

func TestFormerPathsExpire(t *testing.T) {
	m, k, then := pathManager(t), cluster.Key{7}, time.Now().Add(-formerPathLife)
	away, back := gateway.ID{2}, gateway.ID{3}
	m.reports = newPathReports(m.self, then)
	for _, n := range []gateway.ID{m.self, away, back} {
		m.setPath(k, n, netip.MustParseAddrPort("192.0.2.1:1"))
	}
	m.reports.onMeshEvent(mesh.Event{Kind: mesh.Down, Member: mesh.Member{ID: away}}, then)
	m.reports.onMeshEvent(mesh.Event{Kind: mesh.Down, Member: mesh.Member{ID: back}}, then)
	m.reports.onMeshEvent(mesh.Event{Kind: mesh.Up, Member: mesh.Member{ID: back}}, then)
	if m.expireFormerPaths(); !slices.Equal(m.paths.gateways(k), []gateway.ID{back}) {
		t.Errorf("paths of %v are left, want only that of %v", m.paths.gateways(k), back)
	}
}

func TestPathReportsFit(t *testing.T) {
	longest := reportedPath{Endpoint: netip.MustParseAddrPort("[2001:db8::1]:65535")}
	answer, _ := cbor.Marshal(pathReport{Paths: slices.Repeat([]reportedPath{longest}, maxFormerPaths)})
	longest.Boot = math.MaxInt64
	call, _ := cbor.Marshal(pathReport{Paths: slices.Repeat([]reportedPath{longest}, reportSize)})
	if _, err := mesh.Decode[pathReport](answer); err != nil || len(call) > mesh.MaxMessage || len(answer) > mesh.MaxAnswer {
		t.Errorf("a call has %d bytes, an answer %d: %v", len(call), len(answer), err)
	}
}

// Whatever a gateway has reported, its next first report replaces it.
func FuzzPathReport(f *testing.F) {
	seed, _ := cbor.Marshal(pathReport{Paths: []reportedPath{{cluster.Key{7}, netip.MustParseAddrPort("192.0.2.1:1"), 1}, {}}})
	f.Add(seed)
	m := pathManager(f)
	f.Fuzz(func(t *testing.T, b []byte) {
		r, err := mesh.Decode[pathReport](b)
		if err != nil {
			return
		}
		if _, err := m.onPathReport(t.Context(), gateway.ID{2}, r); err != nil {
			t.Fatal(err)
		}
		had := len(m.paths.devices)
		former, err := m.onPathReport(t.Context(), gateway.ID{2}, pathReport{First: true, Restarted: true})
		if err != nil || !former.Valid() || len(former.Paths) != had || len(m.paths.devices) > 0 {
			t.Errorf("of %d paths %d came back and %d are left: %v", had, len(former.Paths), len(m.paths.devices), err)
		}
	})
}

func TestPresenceDecision(t *testing.T) {
	for name, c := range map[string]struct {
		presenceFacts
		call, again bool
	}{
		"nobody serves it":                  {presenceFacts{}, true, false},
		"it would not follow":               {presenceFacts{booted: true, fixed: true}, false, false},
		"served":                            {presenceFacts{booted: true, served: true}, false, false},
		"its handshake is under way":        {presenceFacts{booted: true, answered: true}, false, true},
		"the response was lost":             {presenceFacts{booted: true, answered: true, age: answeredWait}, true, false},
		"no path to its last gateway yet":   {presenceFacts{awaitsLast: true}, false, true},
		"no path to its last gateway":       {presenceFacts{awaitsLast: true, age: lastPathWait}, true, false},
		"a keepalive on the smaller side":   {presenceFacts{inMinority: true}, false, false},
		"a boot on the smaller side":        {presenceFacts{booted: true, inMinority: true}, true, false},
		"this gateway may not act yet":      {presenceFacts{held: true}, false, true},
		"this gateway may not act for long": {presenceFacts{held: true, age: time.Minute}, false, false},
	} {
		if call, again := c.decide(); call != c.call || again != c.again {
			t.Errorf("%s: call %v, again %v", name, call, again)
		}
	}
}

// BenchmarkPathTable is a keepalive that changes nothing, among 10,000 devices with four paths each.
func BenchmarkPathTable(b *testing.B) {
	const devices = 10_000
	heap := func() uint64 {
		var s runtime.MemStats
		runtime.GC()
		runtime.ReadMemStats(&s)
		return s.HeapAlloc
	}
	var paths pathTable
	before, at := heap(), netip.MustParseAddrPort("192.0.2.1:1")
	for i := range devices {
		for g := range byte(4) {
			paths.set(cluster.Key{byte(i), byte(i >> 8)}, gateway.ID{g}, at, time.Time{})
		}
	}
	size := heap() - before
	for b.Loop() {
		paths.set(cluster.Key{}, gateway.ID{3}, at, time.Time{})
	}
	b.ReportMetric(float64(size)/devices, "B/device")
}
