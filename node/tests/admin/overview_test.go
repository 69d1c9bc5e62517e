package admin

import (
	"context"
	"fmt"
	"maps"
	"reflect"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"gatemesh/internal/testenv"
	"gatemesh/node"
	"gatemesh/node/api"
	"gatemesh/node/internal/problem"
	"gatemesh/node/nodetest"
	"gatemesh/vpn/vpntest"
)

func TestAssessmentComesTrue(t *testing.T) {
	t.Parallel()
	for victim := range testenv.Size(1, 3) {
		nodetest.WithFleet(t, fmt.Sprint("yes, and gateway ", victim, " dies"), 3, 0, func(f *nodetest.Fleet) {
			f.AddHomes(6, f.Gateways...)
			time.Sleep(2 * time.Second)
			f.WantAssessment(true, "would serve 6 devices at 1 % of their capacity")
			dead, loss := f.Gateways[victim], f.Overview(f.Last()).Losses[victim]
			dead.Kill()
			time.Sleep(2 * time.Second)
			if names := f.Unanswered(); len(names) > 0 {
				f.T.Errorf("cut off: %v", names)
			}
			rest := slices.Delete(slices.Clone(f.Gateways), victim, victim+1)
			f.WantAssessment(true, dead.Name+" is down already", rest...)
			o := f.Overview(rest[0])
			if len(o.Moves) != 1 || !reflect.DeepEqual(o.Moves, f.Overview(rest[1]).Moves) {
				f.T.Fatalf("moves: %+v and %+v", o.Moves, f.Overview(rest[1]).Moves)
			}
			if m := o.Moves[0]; m.Cause != api.MoveFailover || m.From != dead.Name || m.Devices != loss.Devices || m.Gap == nil || *m.Gap > 700 {
				f.T.Errorf("%+v after %+v", m, loss)
			}
			if len(o.Problems) == 0 || o.Problems[0].Subject != dead.Name || o.Problems[0].Result != api.Fail {
				f.T.Errorf("problems: %+v", o.Problems)
			}
		})
	}
	nodetest.WithFleet(t, "a file with backups whose paths are blocked", 3, 0, func(f *nodetest.Fleet) {
		a := f.Gateways[0]
		f.Devices = append(f.Devices, f.RepliesWithin(time.Second, f.Device(1, "blocked", a, a, nodetest.Behind(vpntest.Symmetric))))
		time.Sleep(4 * time.Second)
		f.WantAssessment(false, "1 device might be cut off (blocked) if a failed")
		if got := f.Search(f.Last(), api.DeviceQuery{State: "dependent"}); got != "blocked" {
			f.T.Errorf("dependent: %q", got)
		}
		a.Kill()
		time.Sleep(2 * time.Second)
		if len(f.Unanswered()) != 1 {
			f.T.Error("it was not cut off")
		}
		time.Sleep(20 * time.Second)
		if moves := f.Overview(f.Last()).Moves; len(moves) > 0 {
			f.T.Errorf("it did not move: %+v", moves)
		}
	})
	nodetest.WithFleet(t, "a device that is switched off", 2, 0, func(f *nodetest.Fleet) {
		f.AddHomes(1, f.Gateways...)
		f.Internet.Down(f.Devices[0].Addr, true)
		for range 14 {
			time.Sleep(5 * time.Second)
			f.WantAssessment(true, "1 device")
		}
	})
	nodetest.WithFleet(t, "too little room", 2, 0, func(f *nodetest.Fleet) {
		f.AddHomes(3, f.Gateways...)
		f.WantAssessment(false, "b would have 3 devices but capacity for only 2 if a failed")
	}, nodetest.Capacity(2))
	nodetest.WithFleet(t, "one host", 2, 0, func(f *nodetest.Fleet) {
		f.WantAssessment(false, "a and b run on one host")
	}, func(c *node.Config) { c.Host = "10.0.0.1" })
	nodetest.WithFleet(t, "drained, then split", 2, 0, func(f *nodetest.Fleet) {
		f.WantAssessment(true, "would have room")
		if _, err := f.Last().API().Gateways.Drain(f.T.Context(), api.Drain{}); err != nil {
			f.T.Fatal(err)
		}
		time.Sleep(300 * time.Millisecond) // less than an overview is kept
		f.WantAssessment(false, "b is drained or not ready")
		f.Last().Disconnect()
		time.Sleep(3 * time.Second)
		f.WantAssessment(false, "a cannot see b", f.Gateways[0])
	})
}

func TestMovesOutliveRestarts(t *testing.T) {
	t.Parallel()
	nodetest.WithLongFleet(t, "rolling update", 2, 0, func(f *nodetest.Fleet) {
		f.AddHomes(4, f.Gateways...)
		first := f.Overview(f.Last()).Losses[0].Devices
		for _, g := range f.Gateways {
			g.Stop()
			g.Start()
			f.WaitReady(15*time.Second, f.Gateways...)
		}
		time.Sleep(5 * time.Second) // a gateway fetches the history that it has missed
		for _, g := range f.Gateways {
			var got []string
			for _, m := range f.Overview(g).Moves {
				got = append(got, fmt.Sprint(m.Cause, " ", m.From, m.To, m.Devices, m.Gap))
			}
			if want := []string{"drain b[a] 4 <nil>", fmt.Sprintf("drain a[b] %d <nil>", first)}; !slices.Equal(got, want) {
				f.T.Errorf("%s has %q, want %q", g.Name, got, want)
			}
		}
	})
	nodetest.WithFleet(t, "a gateway joins", 1, 6, func(f *nodetest.Fleet) {
		f.Grow()
		time.Sleep(10 * time.Second)
		if m := f.Overview(f.Gateways[0]).Moves; len(m) != 1 || m[0].Cause != api.MoveSpread || m[0].Devices != 3 {
			f.T.Errorf("%+v", m)
		}
	})
}

func TestProblemsAndLoadOfOtherGateways(t *testing.T) {
	t.Parallel()
	nodetest.WithFleet(t, "clock and traffic", 2, 4, func(f *nodetest.Fleet) {
		a := f.Gateways[0]
		o := f.Overview(a)
		clock := func(a api.GatewayProblem) bool { return problem.ClockDiffers.Is(a.Check) && a.Gateway == "b" }
		if !slices.ContainsFunc(o.Problems, clock) {
			f.T.Errorf("problems: %+v", o.Problems)
		}
		stop := nodetest.PingSteadily(f.Devices)
		for range 3 {
			time.Sleep(2 * time.Second)
			o = f.Overview(a)
		}
		stop()
		load, err := a.API().Report.Load(f.T.Context())
		if o.Now.Sessions != 4 || o.Traffic[0].Rx == 0 || o.Traffic[1].Tx == 0 || o.Now.Rx != o.Traffic[0].Rx+o.Traffic[1].Rx {
			f.T.Errorf("now %+v of %+v", o.Now, o.Traffic)
		}
		if err != nil || len(load) < 2 || load[len(load)-1].Rx == 0 {
			f.T.Errorf("load: %+v, %v", load, err)
		}
		time.Sleep(2 * time.Second)
		f.Overview(a)
		time.Sleep(2 * time.Second)
		if quiet := f.Overview(a).Now; quiet.Rx > o.Now.Rx/10 {
			f.T.Errorf("%+v after %+v", quiet, o.Now)
		}
	}, func(c *node.Config) { c.Now = func() time.Time { return time.Now().Add(10 * time.Second) } })
}

func TestLinksAndSharesAfterAFailure(t *testing.T) {
	t.Parallel()
	nodetest.WithFleet(t, "c fails", 3, 3, func(f *nodetest.Fleet) {
		a := f.Gateways[0]
		want := func(states []string, devices int, gateways ...string) {
			f.T.Helper()
			links, err := a.API().Gateways.ListLinks(f.T.Context())
			var got []string
			for _, l := range links {
				got = append(got, l.State)
			}
			if slices.Sort(got); err != nil || !slices.Equal(got, states) {
				f.T.Errorf("links: %+v, %v; want %q", links, err, states)
			}
			now := f.Overview(a).Now.ByGateway.Devices
			if !slices.Equal(slices.Sorted(maps.Keys(now)), gateways) || now["a"]+now["b"]+now["c"] != float64(devices) {
				f.T.Errorf("got %v, want %d devices at %q", now, devices, gateways)
			}
		}
		time.Sleep(2 * time.Second)
		want([]string{api.LinkDirect, api.LinkDirect, api.LinkDirect}, 3, "a", "b", "c")
		f.Last().Kill()
		time.Sleep(12 * time.Second) // a cached reply is discarded after 10 s
		want([]string{api.LinkDirect, api.LinkDown, api.LinkDown}, 3, "a", "b")

		time.Sleep(time.Minute)
		intervals := f.History(a, "").Traffic
		mean := intervals[len(intervals)-1].ByGateway.Devices // c has run in this interval, which is not over
		if sum := mean["a"] + mean["b"] + mean["c"]; len(mean) != 3 || sum < 1.5 || sum > 3.2 {
			f.T.Errorf("averages so far: %v; want nearly 3 devices at three gateways", mean)
		}

		time.Sleep(time.Until(time.Now().Truncate(5 * time.Minute).Add(5*time.Minute + 3*time.Second)))
		intervals = f.History(a, "").Traffic
		if got := intervals[len(intervals)-1].ByGateway.Devices; len(got) != 2 || got["a"]+got["b"] != 3 {
			f.T.Errorf("3 s into an interval: %v; want 3 devices at two gateways", got)
		}
	})
}

func TestWatch(t *testing.T) {
	t.Parallel()
	nodetest.WithFleet(t, "topics", 2, 0, func(f *nodetest.Fleet) {
		a, b := f.Gateways[0], f.Last()
		var mu sync.Mutex
		var changes []api.ChangedTopics
		ended := make(chan error)
		go func() {
			ended <- a.API().Changes.Watch(context.Background(), func(c api.ChangedTopics) error {
				mu.Lock()
				defer mu.Unlock()
				changes = append(changes, c)
				return nil
			})
		}()
		after := func(wait time.Duration, want string) (n int) {
			f.T.Helper()
			time.Sleep(wait)
			mu.Lock()
			defer mu.Unlock()
			var topics []string
			for _, c := range changes {
				topics = append(topics, c.Topics...)
			}
			slices.Sort(topics)
			if got := strings.Join(slices.Compact(topics), " "); got != want {
				f.T.Errorf("topics %q, want %q", got, want)
			}
			n, changes = len(changes), nil
			return n
		}
		if n := after(4100*time.Millisecond, ""); n != 3 {
			f.T.Errorf("%d changes in 4.1 quiet seconds", n)
		}
		private, e := f.Enrol(b, "first")
		for i := range 10 {
			f.Enrol(b, fmt.Sprint("d", i))
		}
		if n := after(500*time.Millisecond, "devices"); n > 2 {
			f.T.Errorf("%d changes in half a second", n)
		}
		f.RepliesWithin(time.Second, f.Connect(1, private, e, b))
		after(500*time.Millisecond, "sessions")
		b.Kill()
		after(time.Second, "gateways sessions")
		a.Stop()
		if err := <-ended; err != nil {
			f.T.Error(err)
		}
	})
}
