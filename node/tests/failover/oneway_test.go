package failover

import (
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"gatemesh/internal/testenv"
	"gatemesh/node/nodetest"
)

// One gateway receives nothing from another, while a third reaches both. None is considered dead, no device changes its
// gateway, and every ping is answered.
func TestOneWayCut(t *testing.T) {
	testenv.SkipUnlessLong(t, "a variant of TestRelayedGateways")
	t.Parallel()
	for i := range testenv.Size(1, 2) {
		synctest.Test(t, func(t *testing.T) {
			w := nodetest.New(t, 70+uint64(i))
			a, b, c := nodetest.Three(t, w)
			devices := nodetest.Connected(t, w, testenv.Size(3, 9), a)
			before := nodetest.Count(t, devices, a, b, c)
			if i == 0 {
				w.Net.CutOneWay(nodetest.Addrs(a.Addr), nodetest.Addrs(b.Addr))
			} else {
				w.Net.CutOneWay(nodetest.Addrs(b.Addr), nodetest.Addrs(a.Addr))
			}
			seen := nodetest.Watch(t, devices, testenv.Size(35*time.Second, 45*time.Second), a, b, c)
			// A new device is served at both, although they cannot reach each other.
			for j, g := range []*nodetest.Gateway{a, b} {
				d := w.Device(20+j, fmt.Sprintf("new%d", j), c, g)
				w.Wait("a new device is served", 11*time.Second, func() bool {
					return d.Ping(nodetest.Inner, 100*time.Millisecond)
				})
			}
			w.Net.Heal(nodetest.Addrs(a.Addr), nodetest.Addrs(b.Addr))
			after := nodetest.Watch(t, devices, testenv.Size(10*time.Second, 20*time.Second), a, b, c)
			if len(seen.Moves)+len(after.Moves) > 0 || seen.Lost+after.Lost > 0 {
				t.Errorf("devices at %v moved: %v, %v after the healing; %d and %d pings lost",
					before, seen.Moves, after.Moves, seen.Lost, after.Lost)
			}
			w.WaitReady(5*time.Second, a, b, c)
			nodetest.AtRest(t, devices, a, b, c)
		})
	}
}

// A gateway receives from the others, but its own messages get lost. All consider it dead and take over its devices
// once; meanwhile it sends nothing to them.
func TestOutgoingCut(t *testing.T) {
	testenv.SkipUnlessLong(t, "a variant of TestCutOff")
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w := nodetest.New(t, 73)
		a, b, c := nodetest.Three(t, w)
		devices := nodetest.Connected(t, w, 9, a)
		w.Net.CutOneWay(nodetest.Addrs(c.Addr), nodetest.Addrs(a.Addr, b.Addr))
		seen := nodetest.Watch(t, devices, 45*time.Second, a, b, c)
		for name, n := range seen.Moves {
			if n > 2 {
				t.Errorf("%s changed its gateway %d times", name, n)
			}
		}
		if seen.Gap > time.Second {
			t.Errorf("a device was silent for %v, %d pings lost", seen.Gap, seen.Lost)
		}
		w.Net.Heal(nodetest.Addrs(c.Addr), nodetest.Addrs(a.Addr, b.Addr))
		after := nodetest.Watch(t, devices, 20*time.Second, a, b, c)
		if after.Gap > time.Second {
			t.Errorf("a device was silent for %v after the healing", after.Gap)
		}
		t.Logf("moves %v, then %v; longest gap %v, then %v", seen.Moves, after.Moves, seen.Gap, after.Gap)
		w.WaitReady(5*time.Second, a, b, c)
		nodetest.AtRest(t, devices, a, b, c)
	})
}
