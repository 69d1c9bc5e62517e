package bench

import (
	"bytes"
	"context"
	"io"
	"math"
	"net/netip"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"pgregory.net/rapid"

	"gatemesh/node/api"
	"gatemesh/vpn/vpntest"
)

func TestHistogram(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		var h histogram
		var all []time.Duration
		for _, n := range rapid.SliceOfN(rapid.Int64Range(0, MaxDuration.Microseconds()), 1, 200).Draw(t, "µs") {
			all = append(all, time.Duration(n)*time.Microsecond)
			h.add(all[len(all)-1])
		}
		slices.Sort(all)
		for _, q := range []float64{0.5, 0.9, 0.99, 1} {
			want := all[int(math.Ceil(q*float64(len(all))))-1]
			if got := h.quantile(q); got < want || got > want+max(want/100, time.Microsecond) {
				t.Fatalf("quantile %v is %v, want %v", q, got, want)
			}
		}
		sum := 0
		for _, b := range h.summary("", "").Histogram {
			outside := func(d time.Duration) bool { return milliseconds(d) < b.From || milliseconds(d) >= b.To }
			if sum += b.Count; b.Count != len(slices.DeleteFunc(slices.Clone(all), outside)) {
				t.Fatalf("%+v", b)
			}
		}
		if sum != len(all) {
			t.Fatalf("the bins hold %d of %d", sum, len(all))
		}
	})
}

// TestAnswersAreCounted has a device ping every 10 ms. Each answer takes 2 ms and comes twice, but for five that are lost.
func TestAnswersAreCounted(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := &fleet{origin: time.Now(), target: netip.MustParseAddr("10.0.0.1")}
		d := &fleetDevice{address: netip.MustParseAddr("10.0.0.2"), record: record{initiated: time.Second}}
		time.Sleep(time.Second)
		early := vpntest.EchoReply(f.ping(d, make([]byte, MinSize)))
		time.Sleep(time.Second)
		p := f.countPings()
		f.receive(d, early)
		for i := range 20 {
			request := f.ping(d, make([]byte, MaxSize))
			time.Sleep(2 * time.Millisecond)
			if f.receive(d, request); i < 10 || i >= 15 {
				f.receive(d, vpntest.EchoReply(request))
				f.receive(d, vpntest.EchoReply(request))
			}
			time.Sleep(8 * time.Millisecond)
		}
		if p.answered.Load() != 15 || d.gap != 60*time.Millisecond || p.roundTrips.max != 2*time.Millisecond {
			t.Errorf("%d answers, gap %v, round trip %v", p.answered.Load(), d.gap, p.roundTrips.max)
		}
		if f.served.Load() != 1 || f.untilServed.max != time.Second {
			t.Errorf("%d served after %v", f.served.Load(), f.untilServed.max)
		}
		if step, rates := p.answers.rates(p.from, f.now()); step != tick || !slices.Equal(rates, []float64{100, 100, 100, 100, 100, 0, 0, 50, 100, 100}) {
			t.Errorf("%v in steps of %v", rates, step)
		}
	})
}

func FuzzAnswer(f *testing.F) {
	address := netip.MustParseAddr("10.0.0.1")
	f.Add(vpntest.EchoReply((&fleet{origin: time.Now(), target: address}).ping(&fleetDevice{address: address}, make([]byte, MinSize))))
	f.Fuzz(func(t *testing.T, packet []byte) {
		all, d := &fleet{origin: time.Now().Add(-time.Second)}, &fleetDevice{}
		p := all.countPings()
		p.from = 1
		d.sent.Store(1)
		all.receive(d, packet)
		if all.receive(d, packet); p.answered.Load() > 1 || p.roundTrips.max > all.now() {
			t.Errorf("%d answers to one ping, after %v", p.answered.Load(), p.roundTrips.max)
		}
	})
}

func TestSlowGeneratorSaysSo(t *testing.T) {
	for _, cost := range []time.Duration{0, 100 * time.Millisecond} {
		synctest.Test(t, func(t *testing.T) {
			r := &run{Config: Config{Progress: NewProgress(new(bytes.Buffer), 0)}, cluster: &Cluster{}}
			r.begin(t.Context())
			r.meter.pace(t.Context(), 100_000, 1e5, true, func() func(int64) { return func(int64) { time.Sleep(cost) } })
			r.end(t.Context())
			g := r.result.Generator
			if (g.Unsent > 0) != (cost > 0) || strings.Contains(g.Bottleneck, "could not send") != (cost > 0) || r.result.Seconds < 9.99 || r.result.Seconds > 10.3 {
				t.Errorf("%v for a ping: %v s, %+v", cost, r.result.Seconds, g)
			}
		})
	}
	gateways := []Gateway{{CPU: new(7.0)}, {CPU: new(7.0)}, {}}
	for _, c := range []struct {
		Result
		want string
	}{
		{Result{Gateways: gateways, Generator: Generator{CPU: 4, Lag: 19}}, ""},
		{Result{Gateways: gateways, Generator: Generator{CPU: 4}, Own: true}, "busy nearly all the time"},
		{Result{Generator: Generator{CPU: 18}}, "busy nearly all the time"},
		{Result{Generator: Generator{Lag: 30}}, "waited 30 ms"},
		{Result{Generator: Generator{Lag: 6}, Limits: Limits{Latency: 10}}, "waited 6 ms"},
		{Result{Generator: Generator{Lag: 6}, Limits: Limits{Latency: 100}}, ""},
		{Result{Kind: Connect, Generator: Generator{Lag: 30}}, "spreads out the handshakes"},
	} {
		c.Seconds, c.Generator.Cores = 10, 2
		if got := bottleneck(&c.Result); !strings.Contains(got, c.want) || (c.want == "" && got != "") {
			t.Errorf("%+v: %q", c.Generator, got)
		}
	}
}

func TestRoomWithoutTheTarget(t *testing.T) {
	gateways := []api.Gateway{
		{Name: "a", State: api.Alive, Serving: true, Capacity: 100, Sessions: 10},
		{Name: "b", State: api.Alive, Serving: true, Capacity: 50, Sessions: 5},
		{Name: "drained", State: api.Alive, Serving: true, Draining: true, Capacity: 1000},
		{Name: "dead", State: api.Failed, Serving: true, Capacity: 1000},
	}
	for _, c := range []Config{{Kind: Connect, Devices: 135}, {Kind: Drain, Devices: 35}, {Kind: Failover, Devices: 85, Target: "b"}} {
		fits := checkRoom(c, gateways)
		if c.Devices++; fits != nil || checkRoom(c, gateways) == nil {
			t.Errorf("%+v: one less should just fit: %v", c, fits)
		}
	}
	if checkRoom(Config{Kind: Drain, Devices: 1, Target: "drained"}, gateways) == nil {
		t.Error("it would undo somebody's drain")
	}
	owners := map[string]string{"1": "a", "2": "a", "3": "b", "4": "drained", "5": "drained", "6": "drained"}
	for asked, want := range map[string]string{"a": "b", "b": "a"} {
		if g, err := chooseTarget(gateways, owners, "", asked); g.Name != want {
			t.Errorf("asking %s it chooses %q, %v", asked, g.Name, err)
		}
	}
}

func TestHostileTextIsHarmless(t *testing.T) {
	const evil = "\"><script>\x1b[2J%s"
	var h histogram
	h.add(time.Millisecond)
	r := &Result{
		Kind: evil, Title: evil, Summary: evil, Failure: evil, Version: evil, Notes: []string{evil + "."}, Figures: Figures{{evil, 1, evil, evil}},
		Times:     Distributions{h.summary(evil, evil), new(histogram).summary("", "")},
		Timelines: []Timeline{{evil, 1, []float64{0, 0}}}, Trials: []Trial{{Devices: 1, Loss: 100, Failure: evil}},
		Gateways: []Gateway{{Name: evil}}, Generator: Generator{System: evil, Bottleneck: evil}, Events: []Event{{1, evil}}, Own: true,
	}
	for _, bad := range []string{"<script", "\x1b", "%!", "NaN", "Inf", "src=", "href="} {
		if strings.Contains(r.HTML(), bad) {
			t.Errorf("the page has %q", bad)
		}
	}
	if strings.Contains(r.Text(), "\x1b") {
		t.Error("the text has an escape sequence")
	}
}

func TestBlockedOutputHoldsNobodyUp(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		unread, out := io.Pipe()
		defer unread.Close()
		p := NewProgress(out, 0)
		go p.Run(t.Context())
		for range 100 {
			p.say("%1000s", "")
			synctest.Wait()
		}
		if p.queue.Len() > maxQueued+1001 {
			t.Errorf("%d bytes wait", p.queue.Len())
		}
	})
}

func TestNoFailoverIsReported(t *testing.T) {
	for _, c := range []struct {
		state        string
		moved, notes int
		fails        bool
	}{{api.Failed, 1, 0, false}, {api.Failed, 0, 0, true}, {api.Left, 1, 0, true}, {api.Stopped, 1, 0, true}, {api.Alive, 1, 1, false}} {
		r := &run{cluster: &Cluster{}}
		err := r.checkFailover(outage{gateway: "a", moved: c.moved}, []api.Gateway{{Name: "a", State: c.state}})
		if (err != nil) != c.fails || len(r.result.Notes) != c.notes {
			t.Errorf("%+v: %v, %q", c, err, r.result.Notes)
		}
	}
}

func TestTrailingGapCounts(t *testing.T) {
	o := outage{stopped: 3 * time.Second}
	o.sortDevices([]*fleetDevice{{record: record{heard: time.Second, answered: time.Second, gap: time.Millisecond}}}, nil, 1)
	if o.gaps.Max != 2000 {
		t.Errorf("%v ms", o.gaps.Max)
	}
}

// The gateway goes down at 10 s, and the devices are observed from 14 s to 15 s.
func TestSilenceAfterOutage(t *testing.T) {
	const s = time.Second
	for _, c := range []struct {
		name   string
		seen   record
		silent bool
	}{
		{"prompt replies", record{answered: 15 * s, heard: 15 * s}, false},
		{"late replies", record{answered: 11 * s, heard: 15 * s}, false},
		{"replies only to pings from before the outage", record{answered: 9 * s, heard: 15 * s}, true},
		{"second outage", record{answered: 13 * s, heard: 13 * s}, true},
	} {
		r := &run{Config: Config{Devices: 1, Timeout: 30 * s}, cluster: &Cluster{}}
		r.fleet.served.Store(1)
		o := outage{gone: 10 * s, stopped: 15 * s}
		o.sortDevices([]*fleetDevice{{record: c.seen}}, nil, 14*s)
		if err := r.checkRecovery(o); (err != nil) != c.silent || (c.silent && !strings.Contains(err.Error(), "answers 5 s after")) {
			t.Errorf("%s: error %v, want silent = %v", c.name, err, c.silent)
		}
	}
}

// A device is served again after the outage, and then gets no reply for longer than the time to settle.
func TestSecondGapIsNoSilence(t *testing.T) {
	const settle, timeout = time.Second, 30 * time.Second
	for gap, want := range map[time.Duration]int{3 * settle: 0, 2 * timeout: 1} {
		synctest.Test(t, func(t *testing.T) {
			r := &run{Config: Config{Timeout: timeout}}
			r.fleet.origin = time.Now().Add(-time.Minute)
			d := &fleetDevice{record: record{answered: 2, heard: 3}}
			defer time.AfterFunc(gap, func() {
				d.mu.Lock()
				defer d.mu.Unlock()
				d.heard = r.fleet.now()
			}).Stop()
			settling, err := r.awaitRecovery(t.Context(), []*fleetDevice{d}, 1, settle)
			o := outage{gone: 1, stopped: r.fleet.now()}
			o.sortDevices([]*fleetDevice{d}, nil, settling)
			if err != nil || o.silent != want {
				t.Errorf("gap of %v: %d silent devices, want %d; error %v", gap, o.silent, want, err)
			}
		})
	}
}

func TestProgress(t *testing.T) {
	for width, want := range map[int]string{0: "note\nworking\nworking\n", 5: "\rwork\r    \rnote\n" + strings.Repeat("\rwork", 15) + "\r    \r"} {
		synctest.Test(t, func(t *testing.T) {
			var out bytes.Buffer
			p := NewProgress(&out, width)
			p.show(func() string { return "working" })
			p.say("note")
			ctx, stop := context.WithTimeout(t.Context(), 3100*time.Millisecond)
			defer stop()
			if p.Run(ctx); out.String() != want {
				t.Errorf("%q", out.String())
			}
		})
	}
}
