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

	"gatemesh/internal/testenv/seeded"
	"gatemesh/node/api"
	"gatemesh/vpn/vpntest"
)

// A quantile is at most 1 % too high, and each duration is counted in its bin.
func TestHistogram(t *testing.T) {
	seeded.Check(t, func(t *rapid.T) {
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
			if want := len(slices.DeleteFunc(slices.Clone(all), outside)); b.Count != want {
				t.Fatalf("the bin from %v to %v ms counts %d durations, want %d", b.From, b.To, b.Count, want)
			}
			sum += b.Count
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
		f.receive(d, early) // serves the device, but its ping was sent before the counting
		for i := range 20 {
			request := f.ping(d, make([]byte, MaxSize))
			time.Sleep(2 * time.Millisecond)
			f.receive(d, request) // a request is no answer
			if i < 10 || i >= 15 {
				f.receive(d, vpntest.EchoReply(request))
				f.receive(d, vpntest.EchoReply(request))
			}
			time.Sleep(8 * time.Millisecond)
		}
		if got := p.answered.Load(); got != 15 {
			t.Errorf("%d pings count as answered, want 15", got)
		}
		if want := 60 * time.Millisecond; d.gap != want {
			t.Errorf("the longest gap is %v, want %v", d.gap, want)
		}
		if want := 2 * time.Millisecond; p.roundTrips.max != want {
			t.Errorf("the longest round trip is %v, want %v", p.roundTrips.max, want)
		}
		if got := f.served.Load(); got != 1 {
			t.Errorf("%d devices count as served, want 1", got)
		}
		if f.untilServed.max != time.Second {
			t.Errorf("the device was served after %v, want 1s", f.untilServed.max)
		}
		step, rates := p.answers.rates(p.from, f.now())
		if want := []float64{100, 100, 100, 100, 100, 0, 0, 50, 100, 100}; step != tick || !slices.Equal(rates, want) {
			t.Errorf("rates = %v, %v; want %v, %v", step, rates, tick, want)
		}
	})
}

func FuzzAnswer(f *testing.F) {
	address := netip.MustParseAddr("10.0.0.1")
	f.Add(vpntest.EchoReply((&fleet{origin: time.Now(), target: address}).ping(&fleetDevice{address: address}, make([]byte, MinSize))))
	f.Fuzz(func(t *testing.T, packet []byte) {
		all := &fleet{origin: time.Now().Add(-time.Second)}
		d := &fleetDevice{}
		p := all.countPings()
		p.from = 1
		d.sent.Store(1)
		all.receive(d, packet)
		all.receive(d, packet)
		if got := p.answered.Load(); got > 1 {
			t.Errorf("one ping counts as answered %d times", got)
		}
		if p.roundTrips.max > all.now() {
			t.Errorf("a round trip of %v is longer than the whole run", p.roundTrips.max)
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
			slow := cost > 0
			if (g.Unsent > 0) != slow {
				t.Errorf("at %v for a ping, the unsent share is %v, want some: %v", cost, g.Unsent, slow)
			}
			if strings.Contains(g.Bottleneck, "could not send") != slow {
				t.Errorf("at %v for a ping, the bottleneck is %q, want unsent pings named: %v", cost, g.Bottleneck, slow)
			}
			if got := r.result.Seconds; got < 9.99 || got > 10.3 {
				t.Errorf("at %v for a ping, the run takes %v s, want 10", cost, got)
			}
		})
	}
}

// Each run lasts 10 s on two cores, so it has 20 s of CPU time. Only a temporary cluster shares those cores.
func TestBottleneck(t *testing.T) {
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
		c.Seconds = 10
		c.Generator.Cores = 2
		got := bottleneck(&c.Result)
		if !strings.Contains(got, c.want) || (c.want == "" && got != "") {
			t.Errorf("bottleneck with the generator %+v = %q, want %q", c.Generator, got, c.want)
		}
	}
}

// mixedGateways have room for 90 devices at a, and for 45 at b.
var mixedGateways = []api.Gateway{
	{Name: "a", State: api.Alive, Serving: true, Capacity: 100, Sessions: 10},
	{Name: "b", State: api.Alive, Serving: true, Capacity: 50, Sessions: 5},
	{Name: "drained", State: api.Alive, Serving: true, Draining: true, Capacity: 1000},
	{Name: "dead", State: api.Failed, Serving: true, Capacity: 1000},
}

// A run that takes a gateway out needs room for all devices at the other gateways.
func TestRoomWithoutTheTarget(t *testing.T) {
	for _, c := range []Config{
		{Kind: Connect, Devices: 135},
		{Kind: Drain, Devices: 35},
		{Kind: Failover, Devices: 85, Target: "b"},
	} {
		if err := checkRoom(c, mixedGateways); err != nil {
			t.Errorf("checkRoom(%s, %d devices) = %v, want nil", c.Kind, c.Devices, err)
		}
		c.Devices++
		if checkRoom(c, mixedGateways) == nil {
			t.Errorf("checkRoom(%s, %d devices) = nil, want an error", c.Kind, c.Devices)
		}
	}
}

// At its end the run would undo somebody else's drain.
func TestDrainedTargetIsRefused(t *testing.T) {
	if checkRoom(Config{Kind: Drain, Devices: 1, Target: "drained"}, mixedGateways) == nil {
		t.Error("checkRoom accepts a drained gateway as the target, want an error")
	}
}

func TestTargetIsNotTheAskedGateway(t *testing.T) {
	serving := map[string]string{"1": "a", "2": "a", "3": "b", "4": "drained", "5": "drained", "6": "drained"}
	for asked, want := range map[string]string{"a": "b", "b": "a"} {
		if g, err := chooseTarget(mixedGateways, serving, "", asked); g.Name != want {
			t.Errorf("chooseTarget when %s is asked = %q, %v; want %q", asked, g.Name, err, want)
		}
	}
}

func TestHostileTextIsHarmless(t *testing.T) {
	const evil = "\"><script>\x1b[2J%s"
	var h histogram
	h.add(time.Millisecond)
	r := &Result{
		Kind:      evil,
		Title:     evil,
		Summary:   evil,
		Failure:   evil,
		Version:   evil,
		Notes:     []string{evil + "."},
		Figures:   Figures{{evil, 1, evil, evil}},
		Times:     Distributions{h.summary(evil, evil), new(histogram).summary("", "")},
		Timelines: []Timeline{{evil, 1, []float64{0, 0}}},
		Trials:    []Trial{{Devices: 1, Loss: 100, Failure: evil}},
		Gateways:  []Gateway{{Name: evil}},
		Generator: Generator{System: evil, Bottleneck: evil},
		Events:    []Event{{1, evil}},
		Own:       true,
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
			t.Errorf("%d bytes are queued, want at most %d and one line", p.queue.Len(), maxQueued)
		}
	})
}

// A run measures a failover only if its target has failed, and had devices.
func TestNoFailoverIsReported(t *testing.T) {
	for _, c := range []struct {
		name         string
		state        string
		moved, notes int
		fails        bool
	}{
		{name: "failed", state: api.Failed, moved: 1},
		{name: "failed without devices", state: api.Failed, fails: true},
		{name: "left", state: api.Left, moved: 1, fails: true},
		{name: "stopped", state: api.Stopped, moved: 1, fails: true},
		{name: "alive again", state: api.Alive, moved: 1, notes: 1},
	} {
		t.Run(c.name, func(t *testing.T) {
			r := &run{cluster: &Cluster{}}
			err := r.checkFailover(outage{gateway: "a", moved: c.moved}, []api.Gateway{{Name: "a", State: c.state}})
			if (err != nil) != c.fails {
				t.Errorf("checkFailover = %v, want an error: %v", err, c.fails)
			}
			if len(r.result.Notes) != c.notes {
				t.Errorf("checkFailover adds the notes %q, want %d", r.result.Notes, c.notes)
			}
		})
	}
}

// The device's last reply comes at 1 s, and the run stops at 3 s.
func TestTrailingGapCounts(t *testing.T) {
	o := outage{stopped: 3 * time.Second}
	o.sortDevices([]*fleetDevice{{record: record{heard: time.Second, answered: time.Second, gap: time.Millisecond}}}, nil, 1)
	if o.gaps.Max != 2000 {
		t.Errorf("the longest gap is %v ms, want 2000", o.gaps.Max)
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
		err := r.checkRecovery(o)
		if (err != nil) != c.silent {
			t.Errorf("%s: checkRecovery = %v, want an error: %v", c.name, err, c.silent)
		}
		if want := "answers 5 s after"; err != nil && !strings.Contains(err.Error(), want) {
			t.Errorf("%s: checkRecovery = %v, want %q in it", c.name, err, want)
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
			if err != nil {
				t.Fatalf("awaitRecovery with a gap of %v: %v", gap, err)
			}
			o := outage{gone: 1, stopped: r.fleet.now()}
			o.sortDevices([]*fleetDevice{d}, nil, settling)
			if o.silent != want {
				t.Errorf("with a gap of %v, %d devices count as silent, want %d", gap, o.silent, want)
			}
		})
	}
}

// A terminal gets one line that is redrawn, cut to its width and erased. Any other output gets whole lines, less often.
func TestProgress(t *testing.T) {
	for width, want := range map[int]string{0: "note\nworking\nworking\n", 5: "\rwork\r    \rnote\n" + strings.Repeat("\rwork", 15) + "\r    \r"} {
		synctest.Test(t, func(t *testing.T) {
			var out bytes.Buffer
			p := NewProgress(&out, width)
			p.show(func() string { return "working" })
			p.say("note")
			ctx, stop := context.WithTimeout(t.Context(), 3100*time.Millisecond)
			defer stop()
			p.Run(ctx)
			if out.String() != want {
				t.Errorf("Run with the width %d writes %q, want %q", width, &out, want)
			}
		})
	}
}
