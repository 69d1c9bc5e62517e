package node_test

import (
	"context"
	"net"
	"net/netip"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"gatemesh/node"
	"gatemesh/node/api"
	"gatemesh/node/nodetest"
	"gatemesh/vpn/vpntest"
)

// problemNamed returns the text of a problem in a gateway's status; "" if it has none of that name.
func (f *fleet) problemNamed(g *nodetest.Gateway, name string) string {
	for _, c := range status(f.t, g).Problems {
		if c.Name == name {
			return c.Text
		}
	}
	return ""
}

func (f *fleet) wantMark(when, device, mark string, want bool) {
	f.t.Helper()
	if d := succeeds(f.last().ShowDevice(f.t.Context(), device)); slices.Contains(d.Problems, mark) != want {
		f.t.Errorf("%s: %s has the problems %q; want %q: %v", when, device, d.Problems, mark, want)
	}
}

func TestUnresolvablePublicName(t *testing.T) {
	t.Parallel()
	var exists atomic.Bool
	mistyped := func(c *node.Config) {
		c.Public = "vnp.example.org:51820"
		c.Resolve = func(_ context.Context, _, host string) ([]netip.Addr, error) {
			if exists.Load() {
				return []netip.Addr{netip.MustParseAddr("10.0.0.3")}, nil
			}
			return nil, &net.DNSError{Err: "no such host", Name: host, IsNotFound: true}
		}
	}
	withFleet(t, "it stays out of files", 3, 0, func(f *fleet) {
		c := f.last()
		want := func(device string, named bool) {
			f.t.Helper()
			_, e := f.Enrol(c, device)
			if warning := f.problemNamed(c, "name-unresolved"); strings.Contains(e.Text, "example.org") != named || (warning == "") != named {
				f.t.Errorf("warning %q, file:\n%s", warning, e.Text)
			}
		}
		want("mistyped", false)
		if _, err := c.ChangeGateway(f.t.Context(), "a", api.GatewayChange{Public: new("typo.example.org:1")}); !refused(err, "does not resolve") {
			f.t.Errorf("another typo: %v", err)
		}
		exists.Store(true)
		time.Sleep(time.Minute)
		want("created", true)
		exists.Store(false)
		changeSettings(f.t, c, map[string]string{"dns-public-name": "vpn.example.org"})
		want("deleted", false)
	}, mistyped)
}

func TestStrandedDevices(t *testing.T) {
	t.Parallel()
	withFleet(t, "their only gateway is removed", 1, 0, func(f *fleet) {
		a, ctx := f.gateways[0], f.t.Context()
		var connect []func()
		for i, name := range []string{"anna", "bob", "carl", "dora"} {
			private, file := f.Enrol(a, name)
			connect = append(connect, func() {
				f.repliesWithin(time.Second, f.Connect(i+1, private, file, a, nodetest.Behind(vpntest.Symmetric)))
			})
		}
		f.grow()
		for _, c := range connect { // some stay at a, some have it as their proxy
			c()
		}
		b := f.last()
		f.repliesWithin(time.Second, f.Device(9, "new", a, a, nodetest.Behind(vpntest.Symmetric), nodetest.NewFile))
		time.Sleep(5 * time.Second)
		a.Kill()
		time.Sleep(30 * time.Second)
		if got := f.search(b, api.DeviceQuery{State: "stranded"}); got != "anna bob carl dora" || f.problemNamed(b, "devices-stranded") != "" {
			f.t.Errorf("stranded before the removal: %q; problem %q", got, f.problemNamed(b, "devices-stranded"))
		}
		f.wantMark("before the removal", "anna", api.FileStranded, true)
		succeeds(b.RemoveGateway(ctx, "a"))
		if got := f.search(b, api.DeviceQuery{State: "connected"}); got != "new" {
			f.t.Errorf("connected: %q", got)
		}
		for _, d := range succeeds(b.ListDevices(ctx)) {
			if (d.Gateway != "") != (d.Name == "new") {
				f.t.Errorf("%s is listed at gateway %q", d.Name, d.Gateway)
			}
		}
		f.Wait("an alert", 2*time.Minute, func() bool { return f.Logged("devices-stranded") > 0 })
		succeeds(b.RenewDeviceFile(ctx, "anna", api.FileOptions{}))
		if got := f.problemNamed(b, "devices-stranded"); !strings.HasPrefix(got, "3 devices cannot connect") {
			f.t.Errorf("problem: %q", got)
		}
	})
}

func TestRenewedFileNotLoaded(t *testing.T) {
	t.Parallel()
	withFleet(t, "the marks stay until it is", 1, 0, func(f *fleet) {
		a, router := f.gateways[0], nodetest.Behind(vpntest.Symmetric)
		private, file := f.Enrol(a, "anna")
		d := f.repliesWithin(time.Second, f.Connect(1, private, file, a, router))
		f.grow()
		want := func(when string, atRisk bool) {
			f.t.Helper()
			time.Sleep(11 * time.Second) // counts are kept for so long
			if r, warning := f.shown(f.last(), d).Reach, failoverWarning(f.t, f.last()); r.Dependent != atRisk || (warning != "") != atRisk {
				f.t.Errorf("%s: %+v, warning %q", when, r, warning)
			}
		}
		want("the old file", true)
		file = succeeds(a.RenewDeviceFile(f.t.Context(), "anna", api.FileOptions{}))
		want("renewed", true)
		f.wantMark("renewed", "anna", api.FileNotInUse, true)
		if got := f.search(f.last(), api.DeviceQuery{State: "problems"}); got != "anna" {
			f.t.Errorf("with problems: %q", got)
		}
		d.Close()
		d = f.repliesWithin(time.Second, f.Connect(2, private, file, a, router, nodetest.NewFile))
		want("loaded", false)
		f.wantMark("loaded", "anna", api.FileNotInUse, false)
	})
}

func TestSettingsMarkFiles(t *testing.T) {
	t.Parallel()
	withFleet(t, "DNS and MTU", 1, 0, func(f *fleet) {
		a := f.last()
		f.Enrol(a, "anna")
		f.Enrol(a, "own")
		succeeds(a.RenewDeviceFile(f.t.Context(), "own", api.FileOptions{DNS: new("10.0.0.53"), MTU: new(1300)}))
		for _, change := range [][2]string{
			{"dns", "on"}, {"dns-domain", "vpn.example"}, {"dns", "off"}, {"device-dns", "10.0.0.54"}, {"device-mtu", "1380"},
		} {
			f.wantMark("before "+change[0], "anna", api.FileOldSettings, false)
			changeSettings(f.t, a, map[string]string{change[0]: change[1]})
			f.wantMark("after "+change[0], "anna", api.FileOldSettings, true)
			if got := f.search(a, api.DeviceQuery{State: "problems"}); got != "anna" {
				f.t.Errorf("with problems after %s: %q", change[0], got)
			}
			succeeds(a.RenewDeviceFile(f.t.Context(), "anna", api.FileOptions{}))
		}
	})
}

func TestStoppedIsNotFailed(t *testing.T) {
	t.Parallel()
	withFleet(t, "one is stopped, one is killed", 3, 0, func(f *fleet) {
		f.gateways[0].Stop()
		f.gateways[1].Kill()
		time.Sleep(time.Second)
		a, b, s := role(f.t, f.last(), "a"), role(f.t, f.last(), "b"), status(f.t, f.last())
		if a.State != api.Stopped || b.State != api.Failed || !slices.Equal(s.Stopped, []string{"a"}) || !slices.Equal(s.Failed, []string{"b"}) {
			f.t.Errorf("a is %s, b is %s; stopped %v, failed %v", a.State, b.State, s.Stopped, s.Failed)
		}
	})
}

func TestHistoryCountsDevicesOnce(t *testing.T) {
	t.Parallel()
	withLongFleet(t, "a gateway is cut off", 3, 6, func(f *fleet) {
		f.last().Disconnect()
		time.Sleep(time.Minute)
		f.last().Reconnect()
		time.Sleep(4*time.Minute + 10*time.Second) // until the first step of the history has ended
		most := 0.0
		for _, step := range f.history(f.gateways[0], "").Traffic {
			most = max(most, step.Devices)
		}
		if most > 6.1 || most < 5.5 {
			f.t.Errorf("the history has up to %v devices, want 6", most)
		}
	})
}
