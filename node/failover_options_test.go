package node_test

import (
	"fmt"
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"

	"gatemesh/node"
	"gatemesh/node/api"
	"gatemesh/node/nodetest"
	"gatemesh/vpn/vpntest"
)

// everyKind connects three devices of each kind, all configured for the first gateway.
func (f *fleet) everyKind() {
	nat, fixed := nodetest.Behind(vpntest.Symmetric), nodetest.Roaming(vpntest.FixedEndpoint)
	for _, kind := range []struct {
		name    string
		options []nodetest.Option
	}{
		{"lan", nil},
		{"nat", []nodetest.Option{nat}},
		{"nat-backups", []nodetest.Option{nat, nodetest.NewFile}},
		{"fixed", []nodetest.Option{fixed}},
		{"fixed-backups", []nodetest.Option{fixed, nodetest.NewFile}},
		{"socket", []nodetest.Option{nodetest.Roaming(vpntest.ConnectedSocket)}},
	} {
		for i := range 3 {
			first, single := f.gateways[0], !strings.HasSuffix(kind.name, "backups")
			d := f.Device(len(f.devices)+1, fmt.Sprint(kind.name, i), first, first, kind.options...)
			if _, err := first.RenewDeviceFile(f.t.Context(), d.Name, api.FileOptions{NoBackups: &single}); err != nil {
				f.t.Fatal(err)
			}
			f.devices = append(f.devices, f.repliesWithin(time.Second, d))
		}
	}
	time.Sleep(5 * time.Second)
}

func (f *fleet) shown(at *nodetest.Gateway, d *nodetest.Device) api.Device {
	f.t.Helper()
	shown, err := at.ShowDevice(f.t.Context(), d.Name)
	if err != nil || shown.Reach == nil {
		f.t.Fatalf("%s at %s: %+v, %v", d.Name, at.Name, shown, err)
	}
	return shown
}

// killAsForetold kills a gateway other than the last one, and compares the fate of each device with what all gateways
// said before. It returns how often each outcome was foretold.
func (f *fleet) killAsForetold(victim *nodetest.Gateway) map[string]int {
	foretold, outcomes := map[*nodetest.Device]api.Failure{}, map[string]int{}
	for _, d := range f.devices {
		shown := f.shown(victim, d)
		for _, g := range f.gateways {
			if other := f.shown(g, d).Reach; !reflect.DeepEqual(other, shown.Reach) {
				f.t.Errorf("%s: %s says %+v, %s says %+v", d.Name, g.Name, other, victim.Name, shown.Reach)
			}
		}
		foretold[d] = api.Failure{Outcome: api.Survives, Successor: shown.Gateway}
		for _, failure := range shown.Reach.Failures {
			if failure.Gateway == victim.Name {
				foretold[d] = failure
				outcomes[failure.Outcome]++
			}
		}
	}
	victim.Kill()
	time.Sleep(2 * time.Second)
	for _, d := range f.devices {
		switch said, works := foretold[d], d.Ping(nodetest.Inner, 200*time.Millisecond); {
		case said.Outcome == api.Uncertain, said.Outcome == api.Likely && strings.HasPrefix(d.Name, "fixed"):
		case works == (said.Outcome == api.CutOff):
			f.t.Errorf("%s works: %v; foretold: %+v", d.Name, works, said)
		case works && f.shown(f.last(), d).Gateway != said.Successor:
			f.t.Errorf("%s is at %s; foretold: %+v", d.Name, f.shown(f.last(), d).Gateway, said)
		}
	}
	return outcomes
}

func failoverWarning(t *testing.T, g *nodetest.Gateway) string {
	for _, c := range status(t, g).Problems {
		if c.Name == "devices-dependent" {
			return c.Text
		}
	}
	return ""
}

func TestFailoverOptionsComeTrue(t *testing.T) {
	t.Parallel()
	withFleet(t, "the configured gateway dies, and devices with one peer are untested", 3, 0, func(f *fleet) {
		f.everyKind()
		if n := f.killAsForetold(f.gateways[0]); n[api.Uncertain] < 12 {
			f.t.Errorf("foretold: %v", n)
		}
	})
	withFleet(t, "the configured gateway dies", 3, 0, func(f *fleet) {
		f.steerToAnyAddress()
		f.everyKind()
		warning := failoverWarning(f.t, f.last())
		shown, _ := metric(f.t, api.MetricsQuery{}, "dependent_devices", f.last())
		n := f.killAsForetold(f.gateways[0])
		if int(shown) != n[api.CutOff] {
			f.t.Errorf("the metric had %v dependent devices, want %d", shown, n[api.CutOff])
		}
		if want := fmt.Sprintf("%d devices depend on one gateway, and %d more may", n[api.CutOff], n[api.Uncertain]); warning != want {
			f.t.Errorf("status warned %q, want %q", warning, want)
		}
		for _, d := range f.devices {
			if r := f.shown(f.last(), d).Reach; r != nil && r.Proxy == f.gateways[0].Name && !r.Failures[0].Down {
				f.t.Errorf("%s is not told that its proxy is down: %+v", d.Name, r)
			}
		}
	})
	withLongFleet(t, "another gateway dies", 3, 0, func(f *fleet) {
		f.everyKind()
		if n := f.killAsForetold(f.gateways[1]); n[api.Survives] == 0 || n[api.CutOff] > 0 {
			f.t.Errorf("foretold: %v", n)
		}
	})
	withVirtual(t, "the holder of the virtual address dies", 3, func(f *fleet, holder *nodetest.Gateway) {
		time.Sleep(2 * time.Second)
		warning, virtual := failoverWarning(f.t, holder), f.shown(holder, f.devices[0]).Reach.Virtual
		if n := f.killAsForetold(holder); n[api.Survives] != len(f.devices) || warning != "" || virtual != nodetest.Virtual.String() {
			f.t.Errorf("foretold: %v; warning %q; virtual address %q", n, warning, virtual)
		}
	})
	withLongFleet(t, "a drain names who is left", 3, 0, func(f *fleet) {
		f.steerToAnyAddress()
		f.everyKind()
		drained, err := f.gateways[0].Drain(f.t.Context(), api.Drain{})
		var named []string
		for _, l := range drained.LeftBehind {
			named = append(named, l.Devices...)
		}
		if err != nil || len(named) != drained.Left {
			f.t.Fatalf("%+v, %v", drained, err)
		}
		f.gateways[0].Stop()
		for _, d := range f.devices {
			if works := d.Ping(nodetest.Inner, 200*time.Millisecond); works == slices.Contains(named, d.Name) {
				f.t.Errorf("%s works: %v; left behind: %+v", d.Name, works, drained.LeftBehind)
			}
		}
		if f.Logged("devices left behind") == 0 {
			f.t.Error("the log does not name them")
		}
	})
	withFleet(t, "a single gateway does not warn", 1, 1, func(f *fleet) {
		r := f.shown(f.last(), f.devices[0]).Reach
		if warning := failoverWarning(f.t, f.last()); warning != "" || r.Failures[0].Outcome != api.CutOff {
			f.t.Errorf("warning %q, %+v", warning, r)
		}
	})
}

func TestDoctorOnProxies(t *testing.T) {
	t.Parallel()
	withFleet(t, "a gateway joins", 1, 0, func(f *fleet) {
		f.gateways = append(f.gateways, f.Gateway(2, "b"))
		f.Internet.Cut(f.gateways[0].Addr, f.last().Addr, true) // the first probes get no answer
		f.last().Start()
		for range 250 {
			time.Sleep(20 * time.Millisecond)
			for _, g := range f.gateways {
				s, _ := g.Status(f.t.Context())
				if slices.ContainsFunc(s.Problems, func(c api.Check) bool { return c.Name == "proxy-blocked" }) {
					f.t.Fatalf("a false alarm: %+v", s.Problems)
				}
			}
		}
		if !f.last().Ready(2) {
			f.t.Error("the gateway has not joined yet")
		}
	})
	withFleet(t, "UDP is blocked", 2, 0, func(f *fleet) {
		for _, blocked := range []bool{false, true} {
			f.Internet.Cut(f.gateways[0].Addr, f.last().Addr, blocked)
			f.Wait(fmt.Sprint("doctor warns: ", blocked), time.Minute, func() bool {
				time.Sleep(time.Second)
				checks, _ := f.last().Doctor(f.t.Context())
				return blocked == slices.ContainsFunc(checks, func(c api.Check) bool { return c.Name == "proxy-blocked" })
			})
		}
	})
}

func TestCapacityIsWeight(t *testing.T) {
	t.Parallel()
	withFleet(t, "behind routers", 3, 0, func(f *fleet) {
		f.homes(20, f.gateways...)
		if at := count(f.t, f.devices, f.gateways...); at["c"] < 10 || at["a"] < 3 || at["b"] < 3 {
			f.t.Errorf("devices: %v, want about 4, 4 and 12", at)
		}
	}, func(c *node.Config) { c.Capacity = 3 * 1024 })
}
