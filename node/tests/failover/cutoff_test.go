package failover

import (
	"fmt"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"gatemesh/cluster/model"
	"gatemesh/internal/testenv"
	"gatemesh/node"
	"gatemesh/node/nodetest"
	"gatemesh/vpn/vpntest"
)

// split is a cluster of three gateways with devices. Until stop, a host behind the last gateway sends a packet to each of
// that gateway's devices every 50 ms.
type split struct {
	all     []*nodetest.Gateway
	devices []*nodetest.Device
	mine    []*nodetest.Device // of the last gateway
	stop    func()
}

func newSplit(t *testing.T, w *nodetest.World) *split {
	t.Helper()
	s := &split{all: []*nodetest.Gateway{w.Gateway(1, "a"), w.Gateway(2, "b"), w.Gateway(3, "c")}}
	lan := vpntest.NewEchoTUN(0)
	for _, g := range s.all {
		g.Start(func(cfg *node.Config) {
			if g.Name == "c" {
				cfg.TUN = lan
			}
		})
		time.Sleep(300 * time.Millisecond)
	}
	w.WaitReady(6*time.Second, s.all...)
	nodetest.AllowLAN(t, s.all[0])
	s.devices = nodetest.Connected(t, w, 12, s.all[0])
	var pokes [][]byte
	for _, d := range s.devices {
		if d.At(t, s.all...) == s.all[2] {
			s.mine = append(s.mine, d)
			pokes = append(pokes, nodetest.DatagramTo(d, nodetest.LANAddr))
		}
	}
	if len(s.mine) == 0 {
		t.Fatal("the last gateway has no device")
	}
	end := make(chan struct{})
	var poking sync.WaitGroup
	poking.Go(func() {
		for {
			select {
			case <-end:
				return
			case <-time.After(50 * time.Millisecond):
			}
			for _, p := range pokes {
				lan.Inject(p)
			}
		}
	})
	s.stop = func() {
		close(end)
		poking.Wait()
	}
	before := s.mine[0].Received()
	time.Sleep(100 * time.Millisecond)
	if s.mine[0].Received() == before {
		t.Error("the host's packets do not reach the devices")
	}
	return s
}

func (s *split) cut(w *nodetest.World) {
	w.Split(nodetest.Addrs(s.all[2].Addr), nodetest.Addrs(s.all[0].Addr, s.all[1].Addr))
}

func (s *split) heal(w *nodetest.World) {
	w.Unsplit(nodetest.Addrs(s.all[2].Addr), nodetest.Addrs(s.all[0].Addr, s.all[1].Addr))
}

// rest heals the split. It fails the test if a device loses its connection, or if the gateways disagree about its
// serving gateway.
func (s *split) rest(t *testing.T, w *nodetest.World) {
	t.Helper()
	s.stop()
	s.heal(w)
	seen := nodetest.Watch(t, s.devices, 5*time.Second, s.all...)
	wantAtMost(t, "the longest silence after the healing", seen.Gap, 300*time.Millisecond)
	w.WaitReady(15*time.Second, s.all...)
	nodetest.AtRest(t, s.devices, s.all...)
}

// A gateway is cut off from the other gateways, but not from the devices or from hosts behind it. The larger side takes
// over its devices and keeps its own. A gateway that receives nothing from a device any more does not take it back.
func TestCutOff(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w := nodetest.New(t, 61)
		s := newSplit(t, w)
		nodetest.Set(t, s.all[0], model.SettingRebalance, "off") // so that only the split moves devices
		time.AfterFunc(time.Second, func() { s.cut(w) })
		seen := nodetest.Watch(t, s.devices, testenv.Size(20*time.Second, 50*time.Second), s.all...)
		t.Logf("longest gap %v, %d pings lost", seen.Gap, seen.Lost)
		for _, d := range s.devices {
			want := 0
			if slices.Contains(s.mine, d) {
				want = 1
			}
			if n := seen.Moves[d.Name]; n != want {
				t.Errorf("%s changed its gateway %d times, want %d", d.Name, n, want)
			}
		}
		wantAtMost(t, "the longest silence", seen.Gap, 300*time.Millisecond)
		wantAtMost(t, "the number of lost pings", seen.Lost, 15*len(s.devices))
		s.rest(t, w)
	})
}

// A device makes new keys with a gateway that is cut off already. The successor, which has only the old keys, starts a
// handshake. Packets under the keys of the cut-off gateway are still in flight and must not move the device back.
func TestKeysMadeAfterTheCut(t *testing.T) {
	testenv.SkipUnlessLong(t, "a slow variant of TestCutOff")
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w := nodetest.New(t, 62)
		s := newSplit(t, w)
		time.Sleep(5 * time.Second) // after which a client may initiate again
		s.cut(w)
		for _, d := range s.mine {
			d.Handshake(t)
		}
		seen := nodetest.Watch(t, s.mine, 50*time.Second, s.all...)
		t.Logf("longest gap %v, %d pings lost, moves %v", seen.Gap, seen.Lost, seen.Moves)
		wantAtMost(t, "the longest silence", seen.Gap, time.Second)
		wantAtMost(t, "the number of lost pings", seen.Lost, 50*len(s.mine)) // a second each
		for _, d := range s.mine {
			wantAtMost(t, "the number of moves of "+d.Name, seen.Moves[d.Name], 6)
		}
		s.rest(t, w)
	})
}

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
				w.CutOneWay(nodetest.Addrs(a.Addr), nodetest.Addrs(b.Addr))
			} else {
				w.CutOneWay(nodetest.Addrs(b.Addr), nodetest.Addrs(a.Addr))
			}
			seen := nodetest.Watch(t, devices, testenv.Size(35*time.Second, 45*time.Second), a, b, c)
			// A new device is served at both, although they cannot reach each other.
			for j, g := range []*nodetest.Gateway{a, b} {
				d := w.Device(20+j, fmt.Sprintf("new%d", j), c, g)
				w.Wait("a new device is served", 11*time.Second, func() bool {
					return d.Ping(nodetest.Inner, 100*time.Millisecond)
				})
			}
			w.Unsplit(nodetest.Addrs(a.Addr), nodetest.Addrs(b.Addr))
			after := nodetest.Watch(t, devices, testenv.Size(10*time.Second, 20*time.Second), a, b, c)
			if len(seen.Moves)+len(after.Moves) > 0 {
				t.Errorf("the devices at %v moved: %v, and %v after the healing; want no move", before, seen.Moves, after.Moves)
			}
			wantEqual(t, "the number of pings lost during the cut", seen.Lost, 0)
			wantEqual(t, "the number of pings lost after the healing", after.Lost, 0)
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
		w.CutOneWay(nodetest.Addrs(c.Addr), nodetest.Addrs(a.Addr, b.Addr))
		seen := nodetest.Watch(t, devices, 45*time.Second, a, b, c)
		for name, n := range seen.Moves {
			wantAtMost(t, "the number of moves of "+name, n, 2)
		}
		wantAtMost(t, "the longest silence", seen.Gap, time.Second)
		w.Unsplit(nodetest.Addrs(c.Addr), nodetest.Addrs(a.Addr, b.Addr))
		after := nodetest.Watch(t, devices, 20*time.Second, a, b, c)
		wantAtMost(t, "the longest silence after the healing", after.Gap, time.Second)
		t.Logf("moves %v, then %v; longest gap %v, then %v", seen.Moves, after.Moves, seen.Gap, after.Gap)
		w.WaitReady(5*time.Second, a, b, c)
		nodetest.AtRest(t, devices, a, b, c)
	})
}
