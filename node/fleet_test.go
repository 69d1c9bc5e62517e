package node_test

import (
	"context"
	"net/netip"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"gatemesh/internal/gateway"
	"gatemesh/internal/testenv"
	"gatemesh/node"
	"gatemesh/node/api"
	"gatemesh/node/nodetest"
)

// fleet is gateways with connected devices.
type fleet struct {
	*nodetest.World
	t        *testing.T
	gateways []*nodetest.Gateway
	devices  []*nodetest.Device
}

// withFleet runs a subtest on the fake clock. last alters the configuration of the last gateway.
func withFleet(t *testing.T, name string, gateways, devices int, test func(*fleet), last ...func(*node.Config)) {
	t.Run(name, func(t *testing.T) {
		t.Parallel()
		synctest.Test(t, func(t *testing.T) {
			f := &fleet{World: nodetest.New(t, 12), t: t}
			for i := range gateways {
				g := f.Gateway(i+1, string(rune('a'+i)))
				if f.gateways = append(f.gateways, g); i == gateways-1 {
					g.Start(last...)
				} else {
					g.Start()
				}
			}
			if gateways > 0 {
				f.WaitReady(15*time.Second, f.gateways...)
				f.devices = connected(t, f.World, devices, f.gateways[0])
			}
			test(f)
		})
	})
}

// withLongFleet is withFleet for a further case of a test, which only a long run has.
func withLongFleet(t *testing.T, name string, gateways, devices int, test func(*fleet), last ...func(*node.Config)) {
	if !testenv.Long() {
		t.Run(name, func(t *testing.T) { testenv.SkipUnlessLong(t, "a further case") })
		return
	}
	withFleet(t, name, gateways, devices, test, last...)
}

func (f *fleet) last() *nodetest.Gateway { return f.gateways[len(f.gateways)-1] }

func meshID(g *nodetest.Gateway) gateway.ID {
	s, _ := g.Status(context.Background())
	id, _ := gateway.ParseID(s.ID)
	return id
}

// sides returns the addresses of some gateways, and those of the others.
func (f *fleet) sides(some ...*nodetest.Gateway) (these, others []netip.Addr) {
	for _, g := range f.gateways {
		if slices.Contains(some, g) {
			these = append(these, g.Addr)
		} else {
			others = append(others, g.Addr)
		}
	}
	return these, others
}

func (f *fleet) deafen(g *nodetest.Gateway) {
	it, others := f.sides(g)
	f.Net.CutOneWay(others, it)
	f.Internet.Deafen(g.Addr, true)
}

// cutOneWay drops all that some gateways send to others: mesh, trunks and the frames of the segment. See healAll.
func (f *fleet) cutOneWay(from, to []netip.Addr) {
	f.Net.CutOneWay(from, to)
	for _, a := range from {
		for _, b := range to {
			f.Internet.CutOneWay(a, b, true)
		}
	}
}

// healAll is like heal, and also restores the datagrams between all gateways.
func (f *fleet) healAll() {
	f.heal()
	for _, g := range f.gateways {
		f.cutTrunks(g, false)
	}
}

func (f *fleet) heal() {
	for _, g := range f.gateways {
		f.Net.Heal(f.sides(g))
		f.Internet.Deafen(g.Addr, false)
	}
}

// suffer runs a fault of a gateway while the devices ping. It fails the test if a device of that gateway is silent for
// longer than its, or another device for longer than others.
func (f *fleet) suffer(g *nodetest.Gateway, its, others time.Duration, fault func()) {
	f.t.Helper()
	const pause = 100 * time.Millisecond
	end, gaps, limits := make(chan struct{}), make([]chan time.Duration, len(f.devices)), map[int]time.Duration{}
	for i, d := range f.devices {
		if gaps[i], limits[i] = make(chan time.Duration, 1), others; d.At(f.t, g) == g {
			limits[i] = its
		}
		go func() {
			for last, gap := time.Now(), time.Duration(0); ; {
				ok := d.Ping(nodetest.Inner, pause/2)
				if gap = max(gap, time.Since(last)); ok {
					last = time.Now()
					time.Sleep(pause)
				}
				select {
				case <-end:
					gaps[i] <- gap
					return
				default:
				}
			}
		}()
	}
	func() {
		defer close(end)
		time.Sleep(2 * time.Second)
		fault()
	}()
	var seen []time.Duration
	for i, d := range f.devices {
		if seen = append(seen, <-gaps[i]); seen[i] > limits[i] {
			f.t.Errorf("%s was silent for %v, want at most %v", d.Name, seen[i], limits[i])
		}
	}
	f.t.Logf("longest silences: %v", seen)
}

// unharmed is the silence of a device that loses no ping.
const unharmed = 110 * time.Millisecond

func asStandby(c *node.Config) { c.Standby = true }

// withAnna runs a test with two gateways and their administrator, who is logged in at the first.
func withAnna(t *testing.T, test func(t *testing.T, w *nodetest.World, a, b *nodetest.Gateway, l api.NewLogin)) {
	synctest.Test(t, func(t *testing.T) {
		w := nodetest.New(t, 1)
		a, b := w.Gateway(1, "a"), w.Gateway(2, "b")
		a.Start()
		b.Start()
		w.WaitReady(15*time.Second, a, b)
		if _, err := a.AddUser(t.Context(), api.NewUser{Name: "anna", Role: api.RoleAdmin, Password: "korrekt pferd"}); err != nil {
			t.Fatal(err)
		}
		test(t, w, a, b, annaAt(t, a))
	})
}

func annaAt(t *testing.T, g *nodetest.Gateway) api.NewLogin {
	t.Helper()
	l, err := g.Login(t.Context(), api.Credentials{Name: "anna", Password: "korrekt pferd"})
	if err != nil {
		t.Fatal(err)
	}
	return l
}
