package node_test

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

func (f *fleet) overview(at *nodetest.Gateway) api.Overview {
	f.t.Helper()
	o, err := at.Overview(f.t.Context())
	if err != nil {
		f.t.Fatal(err)
	}
	return o
}

// wantAssessment checks the assessment of some gateways; none: of all.
func (f *fleet) wantAssessment(yes bool, because string, at ...*nodetest.Gateway) {
	f.t.Helper()
	if len(at) == 0 {
		at = f.gateways
	}
	for _, g := range at {
		if o := f.overview(g); o.CanLoseOne != yes || !strings.Contains(o.Because, because) || yes != (o.Hint == "") {
			f.t.Errorf("%s says %v, because %q, hint %q; want %v, because %q", g.Name, o.CanLoseOne, o.Because, o.Hint, yes, because)
		}
	}
}

func (f *fleet) unanswered() (names []string) {
	for _, d := range f.devices {
		if !d.Ping(nodetest.Inner, 200*time.Millisecond) {
			names = append(names, d.Name)
		}
	}
	return names
}

func TestAssessmentComesTrue(t *testing.T) {
	t.Parallel()
	for victim := range testenv.Size(1, 3) {
		withFleet(t, fmt.Sprint("yes, and gateway ", victim, " dies"), 3, 0, func(f *fleet) {
			f.homes(6, f.gateways...)
			time.Sleep(2 * time.Second)
			f.wantAssessment(true, "would serve 6 devices at 1 % of their capacity")
			dead, loss := f.gateways[victim], f.overview(f.last()).Losses[victim]
			dead.Kill()
			time.Sleep(2 * time.Second)
			if names := f.unanswered(); len(names) > 0 {
				f.t.Errorf("cut off: %v", names)
			}
			rest := slices.Delete(slices.Clone(f.gateways), victim, victim+1)
			f.wantAssessment(true, dead.Name+" is down already", rest...)
			o := f.overview(rest[0])
			if len(o.Moves) != 1 || !reflect.DeepEqual(o.Moves, f.overview(rest[1]).Moves) {
				f.t.Fatalf("moves: %+v and %+v", o.Moves, f.overview(rest[1]).Moves)
			}
			if m := o.Moves[0]; m.Cause != api.MoveFailover || m.From != dead.Name || m.Devices != loss.Devices || m.Gap == nil || *m.Gap > 700 {
				f.t.Errorf("%+v after %+v", m, loss)
			}
			if len(o.Problems) == 0 || o.Problems[0].Subject != dead.Name || o.Problems[0].Result != api.Fail {
				f.t.Errorf("problems: %+v", o.Problems)
			}
		})
	}
	withFleet(t, "a file with backups whose paths are blocked", 3, 0, func(f *fleet) {
		a := f.gateways[0]
		f.devices = append(f.devices, f.repliesWithin(time.Second, f.Device(1, "blocked", a, a, nodetest.Behind(vpntest.Symmetric))))
		time.Sleep(4 * time.Second)
		f.wantAssessment(false, "1 device might be cut off (blocked) if a failed")
		if got := f.search(f.last(), api.DeviceQuery{State: "dependent"}); got != "blocked" {
			f.t.Errorf("dependent: %q", got)
		}
		a.Kill()
		time.Sleep(2 * time.Second)
		if len(f.unanswered()) != 1 {
			f.t.Error("it was not cut off")
		}
		time.Sleep(20 * time.Second)
		if moves := f.overview(f.last()).Moves; len(moves) > 0 {
			f.t.Errorf("it did not move: %+v", moves)
		}
	})
	withFleet(t, "a device that is switched off", 2, 0, func(f *fleet) {
		f.homes(1, f.gateways...)
		f.Internet.Down(f.devices[0].Addr, true)
		for range 14 {
			time.Sleep(5 * time.Second)
			f.wantAssessment(true, "1 device")
		}
	})
	withFleet(t, "too little room", 2, 0, func(f *fleet) {
		f.homes(3, f.gateways...)
		f.wantAssessment(false, "b would have 3 devices but capacity for only 2 if a failed")
	}, capacity(2))
	withFleet(t, "one host", 2, 0, func(f *fleet) {
		f.wantAssessment(false, "a and b run on one host")
	}, func(c *node.Config) { c.Host = "10.0.0.1" })
	withFleet(t, "drained, then split", 2, 0, func(f *fleet) {
		f.wantAssessment(true, "would have room")
		if _, err := f.last().Drain(f.t.Context(), api.Drain{}); err != nil {
			f.t.Fatal(err)
		}
		time.Sleep(300 * time.Millisecond) // less than an overview is kept
		f.wantAssessment(false, "b is drained or not ready")
		f.last().Disconnect()
		time.Sleep(3 * time.Second)
		f.wantAssessment(false, "a cannot see b", f.gateways[0])
	})
}

func TestMovesOutliveRestarts(t *testing.T) {
	t.Parallel()
	withFleet(t, "rolling update", 2, 0, func(f *fleet) {
		f.homes(4, f.gateways...)
		first := f.overview(f.last()).Losses[0].Devices
		for _, g := range f.gateways {
			g.Stop()
			g.Start()
			f.WaitReady(15*time.Second, f.gateways...)
		}
		for _, g := range f.gateways {
			var got []string
			for _, m := range f.overview(g).Moves {
				got = append(got, fmt.Sprint(m.Cause, " ", m.From, m.To, m.Devices, m.Gap))
			}
			if want := []string{"drain b[a] 4 <nil>", fmt.Sprintf("drain a[b] %d <nil>", first)}; !slices.Equal(got, want) {
				f.t.Errorf("%s has %q, want %q", g.Name, got, want)
			}
		}
	})
	withFleet(t, "a gateway joins", 1, 6, func(f *fleet) {
		f.grow()
		time.Sleep(10 * time.Second)
		if m := f.overview(f.gateways[0]).Moves; len(m) != 1 || m[0].Cause != api.MoveSpread || m[0].Devices != 3 {
			f.t.Errorf("%+v", m)
		}
	})
}

func TestProblemsAndLoadOfOtherGateways(t *testing.T) {
	t.Parallel()
	withFleet(t, "clock and traffic", 2, 4, func(f *fleet) {
		a := f.gateways[0]
		o := f.overview(a)
		clock := func(a api.GatewayProblem) bool { return problem.ClockDiffers.Is(a.Check) && a.Gateway == "b" }
		if !slices.ContainsFunc(o.Problems, clock) {
			f.t.Errorf("problems: %+v", o.Problems)
		}
		stop := steadily(f.devices)
		for range 3 {
			time.Sleep(2 * time.Second)
			o = f.overview(a)
		}
		stop()
		load, err := a.Load(f.t.Context())
		if o.Now.Sessions != 4 || o.Traffic[0].Rx == 0 || o.Traffic[1].Tx == 0 || o.Now.Rx != o.Traffic[0].Rx+o.Traffic[1].Rx {
			f.t.Errorf("now %+v of %+v", o.Now, o.Traffic)
		}
		if err != nil || len(load) < 2 || load[len(load)-1].Rx == 0 {
			f.t.Errorf("load: %+v, %v", load, err)
		}
		time.Sleep(2 * time.Second)
		f.overview(a)
		time.Sleep(2 * time.Second)
		if quiet := f.overview(a).Now; quiet.Rx > o.Now.Rx/10 {
			f.t.Errorf("%+v after %+v", quiet, o.Now)
		}
	}, func(c *node.Config) { c.Now = func() time.Time { return time.Now().Add(10 * time.Second) } })
}

func TestLinksAndSharesAfterAFailure(t *testing.T) {
	t.Parallel()
	withFleet(t, "c fails", 3, 3, func(f *fleet) {
		a := f.gateways[0]
		want := func(states []string, devices int, gateways ...string) {
			f.t.Helper()
			links, err := a.ListLinks(f.t.Context())
			var got []string
			for _, l := range links {
				got = append(got, l.State)
			}
			if slices.Sort(got); err != nil || !slices.Equal(got, states) {
				f.t.Errorf("links: %+v, %v; want %q", links, err, states)
			}
			now := f.overview(a).Now.ByGateway.Devices
			if !slices.Equal(slices.Sorted(maps.Keys(now)), gateways) || now["a"]+now["b"]+now["c"] != float64(devices) {
				f.t.Errorf("got %v, want %d devices at %q", now, devices, gateways)
			}
		}
		time.Sleep(2 * time.Second)
		want([]string{api.LinkDirect, api.LinkDirect, api.LinkDirect}, 3, "a", "b", "c")
		f.last().Kill()
		time.Sleep(12 * time.Second) // a cached reply is discarded after 10 s
		want([]string{api.LinkDirect, api.LinkDown, api.LinkDown}, 3, "a", "b")

		time.Sleep(time.Minute)
		intervals := f.history(a, "").Traffic
		mean := intervals[len(intervals)-1].ByGateway.Devices // c has run in this interval, which is not over
		if sum := mean["a"] + mean["b"] + mean["c"]; len(mean) != 3 || sum < 1.5 || sum > 3.2 {
			f.t.Errorf("averages so far: %v; want nearly 3 devices at three gateways", mean)
		}

		time.Sleep(time.Until(time.Now().Truncate(5 * time.Minute).Add(5*time.Minute + 3*time.Second)))
		intervals = f.history(a, "").Traffic
		if got := intervals[len(intervals)-1].ByGateway.Devices; len(got) != 2 || got["a"]+got["b"] != 3 {
			f.t.Errorf("3 s into an interval: %v; want 3 devices at two gateways", got)
		}
	})
}

func TestWatch(t *testing.T) {
	t.Parallel()
	withFleet(t, "topics", 2, 0, func(f *fleet) {
		a, b := f.gateways[0], f.last()
		var mu sync.Mutex
		var changes []api.Change
		ended := make(chan error)
		go func() {
			ended <- a.Watch(context.Background(), func(c api.Change) error {
				mu.Lock()
				defer mu.Unlock()
				changes = append(changes, c)
				return nil
			})
		}()
		after := func(wait time.Duration, want string) (n int) {
			f.t.Helper()
			time.Sleep(wait)
			mu.Lock()
			defer mu.Unlock()
			var topics []string
			for _, c := range changes {
				topics = append(topics, c.Topics...)
			}
			slices.Sort(topics)
			if got := strings.Join(slices.Compact(topics), " "); got != want {
				f.t.Errorf("topics %q, want %q", got, want)
			}
			n, changes = len(changes), nil
			return n
		}
		if n := after(4100*time.Millisecond, ""); n != 3 {
			f.t.Errorf("%d changes in 4.1 quiet seconds", n)
		}
		private, e := f.Enrol(b, "first")
		for i := range 10 {
			f.Enrol(b, fmt.Sprint("d", i))
		}
		if n := after(500*time.Millisecond, "devices"); n > 2 {
			f.t.Errorf("%d changes in half a second", n)
		}
		f.repliesWithin(time.Second, f.Connect(1, private, e, b))
		after(500*time.Millisecond, "sessions")
		b.Kill()
		after(time.Second, "gateways sessions")
		a.Stop()
		if err := <-ended; err != nil {
			f.t.Error(err)
		}
	})
}
