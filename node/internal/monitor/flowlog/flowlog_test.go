package flowlog

import (
	"context"
	"encoding/binary"
	"encoding/json"
	"errors"
	"hash/crc32"
	"log/slog"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"gatemesh/node/api"
	"gatemesh/vpn"
	"gatemesh/vpn/conntrack"
	"gatemesh/vpn/filter"
	"gatemesh/vpn/vpntest"
)

var (
	laptop = netip.MustParseAddr("100.64.0.2")
	server = netip.MustParseAddrPort("10.0.0.5:443")
	exit   = netip.MustParseAddr("10.0.0.1")
)

const fin, syn, ack = 0x01, 0x02, 0x10

// world is a Log whose passes the test makes by hand. The laptop may reach everything, and nothing may reach the laptop.
type world struct {
	serverName string // makes the server's address synthetic
	*Log
	t        testing.TB
	clock    time.Duration
	count    vpn.CountFunc
	settings Settings
	spare    int64
}

func (w *world) CountFlows(f vpn.CountFunc) { w.count = f }
func (w *world) Clock() time.Duration       { return w.clock }
func (w *world) now() time.Time             { return time.Unix(1_800_000_000, 0).Add(w.clock) }

func newWorld(t testing.TB) *world {
	w := &world{t: t, settings: Settings{On: true, MaxAge: 24 * time.Hour, Bytes: 1 << 30}, spare: 1 << 40}
	w.start(filepath.Join(t.TempDir(), "flows"))
	return w
}

// start replaces the Log without stopping it, as a crash and a restart do.
func (w *world) start(dir string) {
	w.Log = New(Config{
		Dir: dir, Engine: w, Settings: func() Settings { return w.settings }, Spare: func() int64 { return w.spare },
		Name: func() string { return "gw" }, Now: w.now, EarliestNow: w.now, Log: slog.New(slog.DiscardHandler),
		Identify: func(a netip.Addr) Identity { return map[netip.Addr]Identity{laptop: {7, "laptop", "anna"}}[a] },
		HostName: func(a netip.Addr) (string, bool) { return w.serverName, a == server.Addr() && w.serverName != "" },
		Grant: func(from netip.Addr, _ netip.AddrPort, _ uint8) string {
			return map[netip.Addr]string{laptop: "default"}[from]
		},
		Translate: func(flows []conntrack.Mapping) error {
			for i, m := range flows {
				flows[i].NAT = netip.AddrPortFrom(exit, m.Device.Port()+1000)
			}
			return nil
		},
	})
	w.Start()
	w.recover()
}

// send counts a packet of 100 bytes between a port of the laptop and the server. Flags of 0 mean UDP.
func (w *world) send(d filter.Direction, port uint16, flags byte) {
	from, to := netip.AddrPortFrom(laptop, port), server
	if d == filter.ToDevice {
		from, to = to, from
	}
	header, protocol := make([]byte, 20), byte(filter.UDP)
	binary.BigEndian.PutUint32(header, uint32(from.Port())<<16|uint32(to.Port()))
	if header[13] = flags; flags != 0 {
		protocol = filter.TCP
	}
	var p filter.Packet
	p.Parse(vpntest.Packet(from.Addr(), to.Addr(), protocol, header))
	w.count(&p, d, 1, 100, w.clock)
}

func (w *world) connect(port uint16) {
	w.send(filter.FromDevice, port, syn)
	w.send(filter.ToDevice, port, syn|ack)
	w.send(filter.FromDevice, port, ack)
}

func (w *world) disconnect(port uint16) {
	w.send(filter.FromDevice, port, fin|ack)
	w.send(filter.ToDevice, port, fin|ack)
}

func (w *world) after(d time.Duration) { w.clock += d; w.pass() }

func (w *world) find(q Query) []Record {
	w.t.Helper()
	if q.Limit == 0 {
		q.Limit = api.MaxFlows
	}
	a, err := w.Search(w.t.Context(), q)
	if err != nil || !a.Valid() {
		w.t.Fatalf("search: %v", err)
	}
	return a.Records()
}

func (w *world) only(state State) Record {
	w.t.Helper()
	all := w.find(Query{})
	if len(all) != 1 || all[0].State != state {
		w.t.Fatalf("want one record in state %d: %+v", state, all)
	}
	return all[0]
}

func TestConnectionHasOneRecord(t *testing.T) {
	w := newWorld(t)
	began := w.now().UnixMilli()
	w.connect(5000)
	w.after(time.Second)
	w.after(time.Hour)
	w.send(filter.ToDevice, 5000, ack)
	if r := w.only(Open); r.End != w.now().UnixMilli() || r.To.Bytes != 200 {
		t.Errorf("open: %+v", r)
	}
	w.disconnect(5000)
	ended := w.now().UnixMilli()
	w.after(closedIdle)
	w.send(filter.ToDevice, 5000, fin|ack) // a late retransmission
	w.after(time.Second)
	w.start(w.cfg.Dir)
	r := w.only(Ended)
	want := Record{
		Position: Position{began, r.ID}, End: ended, State: Ended, Protocol: filter.TCP, Translated: netip.AddrPortFrom(exit, 6000), Rule: "default",
		From: End{netip.AddrPortFrom(laptop, 5000), Identity{7, "laptop", "anna"}, 3, 300}, To: End{Addr: server, Packets: 3, Bytes: 300},
	}
	if r != want {
		t.Errorf("got  %+v\nwant %+v", r, want)
	}
}

// A synthetic address is later given to another name, so the record itself must have the whole name.
func TestRecordKeepsTheNameOfASyntheticAddress(t *testing.T) {
	w := newWorld(t)
	longest := strings.Repeat("a.", 121) + "crm.example"
	w.serverName = longest
	w.connect(5000)
	w.disconnect(5000)
	w.after(time.Second)
	w.serverName = "other.example"
	w.after(closedIdle)
	w.start(w.cfg.Dir)
	r := w.only(Ended)
	if got := r.Flow("gw").Name; got != longest {
		t.Errorf("the flow has the name %q, want %q", got, longest)
	}
}

func TestReusedPortIsAnotherFlow(t *testing.T) {
	w := newWorld(t)
	w.connect(5000)
	w.disconnect(5000)
	w.connect(5000)
	w.send(filter.FromDevice, 5000, 0)
	w.clock += shortIdle
	w.send(filter.FromDevice, 5000, 0)
	if w.pass(); len(w.find(Query{})) != 4 || w.Stats().Open != 2 {
		t.Errorf("%+v: %+v", w.Stats(), w.find(Query{}))
	}
}

func TestDeniedPacketIsNoFlowOfTheDevice(t *testing.T) {
	w := newWorld(t)
	w.send(filter.ToDevice, 5000, 0)
	if w.after(time.Second); len(w.find(Query{})) != 0 {
		t.Errorf("recorded: %+v", w.find(Query{}))
	}
	w.send(filter.FromDevice, 5000, 0) // so the first packet was a reply
	if w.after(time.Second); w.only(Open).From.Device != "laptop" {
		t.Errorf("wrong direction: %+v", w.only(Open))
	}
}

func TestTranslationOfTheUserspaceStack(t *testing.T) {
	w := newWorld(t)
	w.cfg.Translate = func([]conntrack.Mapping) error { return nil }
	source := netip.AddrPortFrom(exit, 77)
	w.send(filter.FromDevice, 5000, syn)
	for range 5 { // a slow dial
		w.after(time.Second)
	}
	w.Translated(filter.TCP, netip.AddrPortFrom(laptop, 5000), server, func() netip.AddrPort { return source })
	w.after(time.Second)
	if w.start(w.cfg.Dir); w.only(Interrupted).Translated != source {
		t.Errorf("%+v", w.only(Interrupted))
	}
}

func TestCrashKeepsOpenFlows(t *testing.T) {
	w := newWorld(t)
	w.pass()
	w.connect(5000)
	w.after(time.Second)
	w.after(time.Minute)
	alive := w.now().UnixMilli()
	w.clock += 10 * time.Hour
	w.start(w.cfg.Dir)
	w.start(w.cfg.Dir)
	if r := w.only(Interrupted); r.Translated.Port() != 6000 || r.End < alive || r.End > alive+checkpointPeriod.Milliseconds() {
		t.Errorf("%+v; the process was alive at %d", r, alive)
	}
}

func TestSwitchingOffEndsFlows(t *testing.T) {
	w := newWorld(t)
	w.connect(5000)
	w.settings.On = false
	w.apply(w.settings)
	if w.after(time.Second); w.count != nil || w.only(Interrupted).End != w.now().UnixMilli() || w.Stats().Open != 0 {
		t.Errorf("%+v", w.Stats())
	}
}

func TestSearch(t *testing.T) {
	w := newWorld(t)
	began := w.now()
	for i := range uint16(30) { // ten minutes apart; every third stays open, and the others end within their ten minutes
		if w.connect(5000 + i); i%3 != 0 {
			w.disconnect(5000 + i)
		}
		w.after(10 * time.Minute)
	}
	address := func(text string) Address {
		a, ok := ParseAddress(text)
		if !ok {
			t.Fatalf("cannot parse %q", text)
		}
		return a
	}
	at := began.Add(10 * time.Minute).UnixMilli()
	for _, c := range []struct {
		q    Query
		want int
	}{
		{Query{From: address("10.0.0.1:6004")}, 1},
		{Query{From: address("[::ffff:10.0.0.1]:6004")}, 1},
		{Query{From: address("100.64.0.2:5004")}, 1},
		{Query{From: address("100.64.0.2:6004")}, 0},
		{Query{To: address("10.0.0.0/24:443")}, 30},
		{Query{To: address(":22")}, 0},
		{Query{To: address("fd00::1")}, 0},
		{Query{Device: "laptop", Person: "Anna"}, 30},
		{Query{Device: "renamed", DeviceID: 7}, 30},
		{Query{Device: "other"}, 0},
		{Query{Person: "bob"}, 0},
		{Query{Since: at, Until: at}, 1},
		{Query{Since: w.now().UnixMilli()}, 4}, // the idle connections that have not expired
	} {
		if got := w.find(c.q); len(got) != c.want {
			t.Errorf("%+v: %d records, want %d", c.q, len(got), c.want)
		}
	}
	var paged []Record
	for q := (Query{Limit: 4}); len(w.find(q)) > 0; q.After = paged[len(paged)-1].Position {
		paged = append(paged, w.find(q)...)
	}
	if !slices.Equal(paged, w.find(Query{})) || paged[0].From.Addr.Port() != 5029 {
		t.Errorf("pages: %+v", paged)
	}
	for _, bad := range []string{"server", "10.0.0.1:0", "10.0.0.1:65536", "10.0.0.1:", "443"} {
		if _, ok := ParseAddress(bad); ok {
			t.Errorf("%q is accepted", bad)
		}
	}
}

func TestLimitsOfAgeAndSize(t *testing.T) {
	w := newWorld(t)
	for i := range uint16(40) {
		w.send(filter.FromDevice, 5000+i, 0)
		w.after(time.Hour)
	}
	if n := len(w.find(Query{})); n < 24 || n > 26 {
		t.Errorf("%d hours are kept", n)
	}
	if a, _ := w.Search(t.Context(), Query{Since: 1, Limit: 1}); len(a.Warnings) != 1 || !strings.Contains(a.Warnings[0], "goes back only to") {
		t.Errorf("warnings: %q", a.Warnings)
	}
	w.settings.Bytes = w.Stats().Size / 2
	w.apply(w.settings)
	w.pass()
	if all := w.find(Query{}); w.Stats().Size > w.settings.Bytes || len(all) < 12 || len(all) > 13 || all[0].From.Addr.Port() != 5039 {
		t.Errorf("%+v: %d records", w.Stats(), len(all))
	}
}

func TestFailingDisk(t *testing.T) {
	for name, set := range map[string]func(w *world, broken bool){
		"full": func(w *world, broken bool) { w.spare = map[bool]int64{true: -1, false: 1 << 40}[broken] },
		"unwritable": func(w *world, broken bool) {
			if os.Remove(w.cfg.Dir); broken {
				_ = os.WriteFile(w.cfg.Dir, nil, 0o600)
			}
		},
	} {
		w := newWorld(t)
		set(w, true)
		w.connect(5000)
		w.send(filter.FromDevice, 5001, 0)
		if w.after(shortIdle); w.Stats().Dropped != 1 || len(w.Check()) != 1 || !strings.Contains(w.Check()[0].Text, "has stopped") {
			t.Errorf("%s: %+v, %+v", name, w.Stats(), w.Check())
		}
		set(w, false)
		w.after(time.Second)
		if a, _ := w.Search(t.Context(), Query{Limit: 1}); len(a.Warnings) != 2 || !strings.Contains(a.Warnings[1], "dropped records until") {
			t.Errorf("%s, repaired: %q", name, a.Warnings)
		}
		w.clock += time.Second
		w.start(w.cfg.Dir)
		w.only(Interrupted)
		if a, _ := w.Search(t.Context(), Query{Limit: 1}); len(a.Warnings) != 1 || !strings.HasSuffix(a.Warnings[0], "UTC: 1") {
			t.Errorf("%s, after a restart: %q", name, a.Warnings)
		}
	}
}

func TestUnsolicitedSegmentNamesNobody(t *testing.T) {
	const rst = 0x04
	w := newWorld(t)
	w.send(filter.ToDevice, 5000, syn|ack)
	w.send(filter.ToDevice, 5001, ack)
	w.send(filter.FromDevice, 5001, rst)
	if w.after(time.Hour); len(w.find(Query{})) != 0 {
		t.Errorf("recorded: %+v", w.find(Query{}))
	}
}

func TestPortReusedAfterPowerCut(t *testing.T) {
	w := newWorld(t)
	w.connect(5000)
	w.after(time.Minute)
	w.connect(5000)
	if w.pass(); len(w.find(Query{})) != 2 {
		t.Errorf("%+v", w.find(Query{}))
	}
}

func TestLateTranslationSurvivesCrashOnFullDisk(t *testing.T) {
	w := newWorld(t)
	translate := w.cfg.Translate
	w.cfg.Translate = func([]conntrack.Mapping) error { return nil }
	w.connect(5000)
	w.after(time.Second)
	w.cfg.Translate = translate
	w.after(time.Second)
	w.spare = -1
	if w.start(w.cfg.Dir); w.only(Interrupted).Translated.Port() != 6000 {
		t.Errorf("%+v", w.only(Interrupted))
	}
}

func TestOneHostCannotFillTheTable(t *testing.T) {
	var flows table
	p := filter.Packet{Src: laptop, Dst: server.Addr(), Protocol: filter.UDP}
	for p.SrcPort = range maxFlowsPerHost + 3 {
		flows.count(&p, filter.FromDevice, 1, 1, 0)
	}
	p.Src = netip.MustParseAddr("100.64.0.66") // in the same shard
	if flows.count(&p, filter.FromDevice, 1, 1, 0); flows.refused.Load() != 3 || flows.size.Load() != maxFlowsPerHost+1 {
		t.Errorf("%d flows, %d refused", flows.size.Load(), flows.refused.Load())
	}
}

func TestDamagedSegment(t *testing.T) {
	for warnings, damage := range []func(b []byte) []byte{
		func(b []byte) []byte { return b[:len(b)-1] },
		func(b []byte) []byte { b[len(b)-1]++; return b },
	} {
		w := newWorld(t)
		w.send(filter.FromDevice, 5000, 0)
		w.send(filter.FromDevice, 5001, 0)
		w.after(shortIdle)
		segments, _ := listSegments(w.cfg.Dir)
		b, _ := os.ReadFile(segments[0].path)
		if err := os.WriteFile(segments[0].path, damage(b), 0o600); err != nil {
			t.Fatal(err)
		}
		if a, _ := w.Search(t.Context(), Query{Limit: 9}); len(a.Records()) != 1 || len(a.Warnings) != warnings {
			t.Errorf("%d records, warnings %q", len(a.Records()), a.Warnings)
		}
	}
}

func TestSyslog(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t)
		var mu sync.Mutex
		var got []string
		failure := errors.New("refused")
		w.cfg.Send = func(_ context.Context, _ string, lines []string) error {
			mu.Lock()
			defer mu.Unlock()
			if failure == nil {
				got = append(got, lines...)
			}
			return failure
		}
		w.settings.Syslog = "siem"
		w.apply(w.settings)
		w.send(filter.FromDevice, 5000, 0)
		w.connect(5001)
		w.clock += shortIdle
		ctx, stop := context.WithCancel(t.Context())
		var running sync.WaitGroup
		running.Go(func() { _ = w.Run(ctx) })
		if time.Sleep(time.Minute); len(w.Check()) != 1 || !strings.Contains(w.Check()[0].Text, "refused") {
			t.Errorf("%+v", w.Check())
		}
		mu.Lock()
		failure = nil
		mu.Unlock()
		stop()
		running.Wait()
		var states []string
		for _, line := range got {
			var f api.Flow
			_, text, _ := strings.Cut(line, " gw gatemesh - flow - ")
			if json.Unmarshal([]byte(text), &f) == nil && f.From.Person == "anna" {
				states = append(states, f.State)
			}
		}
		if !slices.Equal(states, []string{api.FlowEnded, api.FlowInterrupted}) || len(w.Check()) != 0 {
			t.Errorf("sent %q; %+v", got, w.Check())
		}
		if w.export.add(make([]Record, maxQueued+2)...); w.Stats().Unsent != 2 || len(w.Check()) != 1 {
			t.Errorf("%+v", w.Stats())
		}
	})
}

func FuzzRecords(f *testing.F) {
	r := Record{
		Position: Position{1_800_000_000_000, 1}, Protocol: filter.TCP, Translated: server, Rule: "default",
		From: End{netip.MustParseAddrPort("[fd00::2]:9"), Identity{7, "laptop", "anna"}, 1, 2}, To: End{Addr: server},
	}
	f.Add(r.appendTo(nil)[frameHeader:])
	f.Add(r.appendTo(r.appendTo(nil)))
	r.Name = "app.crm.example"
	f.Add(r.appendTo(nil)[frameHeader:])
	f.Fuzz(func(t *testing.T, b []byte) {
		frame := binary.BigEndian.AppendUint32(binary.BigEndian.AppendUint16(nil, uint16(len(b))), crc32.Checksum(b, castagnoli))
		for _, frames := range [][]byte{b, append(frame, b...)} {
			for _, r := range (&Answer{Frames: frames}).Records() {
				if again := (&Answer{Frames: r.appendTo(nil)}).Records(); len(again) != 1 || again[0] != r {
					t.Errorf("%+v becomes %+v", r, again)
				}
				if _, err := json.Marshal(r.Flow("gw")); err != nil {
					t.Error(err)
				}
			}
		}
	})
}

// BenchmarkCount is the cost of one run of packets, among 1,000 flows.
func BenchmarkCount(b *testing.B) {
	var flows table
	p := filter.Packet{Src: laptop, Dst: server.Addr(), Protocol: filter.UDP}
	for b.Loop() {
		p.SrcPort = (p.SrcPort + 1) % 1000
		flows.count(&p, filter.FromDevice, 1, 100, 0)
	}
}

// BenchmarkSearch reads 100,000 records, of which none matches.
func BenchmarkSearch(b *testing.B) {
	w := newWorld(b)
	for i := range 100_000 {
		if w.send(filter.FromDevice, uint16(i%10_000), 0); i%10_000 == 9999 {
			w.after(shortIdle)
		}
	}
	for b.Loop() {
		w.find(Query{Person: "bob"})
	}
	b.ReportMetric(float64(w.Stats().Size)/100_000, "bytes/record")
}
