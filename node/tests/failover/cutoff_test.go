package failover

import (
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"gatemesh/cluster"
	"gatemesh/internal/testenv"
	"gatemesh/node"
	"gatemesh/node/nodetest"
	"gatemesh/vpn/vpntest"
)

// split starts three gateways with devices. Until stop, a host behind the last gateway sends a packet to each of its
// devices every 50 ms.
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
	w.Net.Cut(nodetest.Addrs(s.all[2].Addr), nodetest.Addrs(s.all[0].Addr, s.all[1].Addr))
}

func (s *split) heal(w *nodetest.World) {
	w.Net.Heal(nodetest.Addrs(s.all[2].Addr), nodetest.Addrs(s.all[0].Addr, s.all[1].Addr))
}

// rest heals the split. It fails the test if a device loses its connection, or if the gateways disagree about its
// owner.
func (s *split) rest(t *testing.T, w *nodetest.World) {
	t.Helper()
	s.stop()
	s.heal(w)
	if seen := nodetest.Watch(t, s.devices, 5*time.Second, s.all...); seen.Gap > 300*time.Millisecond {
		t.Errorf("a device was silent for %v after the healing", seen.Gap)
	}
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
		nodetest.Set(t, s.all[0], cluster.SettingRebalance, "off") // so that only the split moves devices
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
		if seen.Gap > 300*time.Millisecond || seen.Lost > 15*len(s.devices) {
			t.Errorf("a device was silent for %v, %d pings lost", seen.Gap, seen.Lost)
		}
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
		if seen.Gap > time.Second || seen.Lost > 50*len(s.mine) { // a second each
			t.Errorf("a device was silent for %v, %d pings lost", seen.Gap, seen.Lost)
		}
		for _, d := range s.mine {
			if n := seen.Moves[d.Name]; n > 6 {
				t.Errorf("%s changed its gateway %d times", d.Name, n)
			}
		}
		s.rest(t, w)
	})
}
