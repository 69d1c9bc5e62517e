package admin

import (
	"net/netip"
	"slices"
	"strings"
	"testing"
	"time"

	"gatemesh/internal/testenv"
	"gatemesh/node/api"
	"gatemesh/node/internal/monitor/alert/notify"
	"gatemesh/node/nodetest"
	"gatemesh/vpn/vpntest"
)

func (a *alerted) wantListed(q api.DeviceQuery, want ...string) {
	a.T.Helper()
	for _, g := range a.Gateways {
		found, _, err := g.SearchDevices(a.T.Context(), q)
		var names []string
		for _, d := range found {
			names = append(names, d.Name)
		}
		if err != nil || !slices.Equal(names, want) {
			a.T.Errorf("%s lists %v, %v for %+v; want %v", g.Name, names, err, q, want)
		}
	}
}

func TestSilence(t *testing.T) {
	t.Parallel()
	const limit = 90 * time.Second
	firing := func(rule string) string { return about(notify.Firing, rule, "") }
	resolved := func(rule string) string { return about(notify.Resolved, rule, "") }
	switchOff := func(a *alerted, off bool, some ...*nodetest.Device) {
		for _, d := range some {
			a.Internet.Down(d.Addr, off)
		}
	}
	shop := api.DeviceChange{Networks: []api.BranchNetwork{{Prefix: netip.MustParsePrefix("10.77.1.0/24")}}}

	withAlerts(t, "all devices are cut off", 2, func(a *alerted) {
		a.Devices = nodetest.Connected(a.T, a.World, 5, a.Last())
		switchOff(a, true, a.Devices...)
		text := a.want(limit, firing("devices-silent"))[0].Alerts[0].Text
		if !strings.Contains(text, "5 of 5") || !strings.Contains(text, "10.1.0.0/24") {
			a.T.Errorf("the alert says %q", text)
		}
		a.wantListed(api.DeviceQuery{State: "silent"}, "d1", "d2", "d3", "d4", "d5")
		if o := nodetest.Must(a.Last().Overview(a.T.Context())); o.Alerts != 1 {
			a.T.Errorf("the overview counts %d alerts", o.Alerts)
		}
		if testenv.Long() {
			a.want(15 * time.Minute) // the sessions end meanwhile
			switchOff(a, false, a.Devices...)
			a.want(3*time.Minute, resolved("devices-silent"))
		}
	})
	withAlerts(t, "a branch without keepalives is idle, and then dies", testenv.Size(1, 3), func(a *alerted) {
		g := a.Last()
		d := a.Device(1, "shop", g, g, func(_ *nodetest.Device, c *vpntest.ClientConfig) { c.Keepalive = 0 })
		laptop := a.Device(2, "laptop", g, g)
		a.Enrol(g, "spare") // never connects
		a.must(g.ChangeDevice(a.T.Context(), "shop", shop))
		a.must(g.ChangeDevice(a.T.Context(), "spare", api.DeviceChange{Details: api.Details{AlwaysOn: new("yes")}}))
		if !d.Ping(nodetest.Inner, 10*time.Second) {
			a.T.Fatal("the branch does not connect")
		}
		switchOff(a, true, laptop)
		a.want(testenv.Size(limit, time.Hour))
		a.wantListed(api.DeviceQuery{Page: api.Page{Search: "10.77.1.23"}}, "shop")
		a.wantListed(api.DeviceQuery{State: "always-on"}, "shop", "spare")

		switchOff(a, true, d)
		a.want(limit, firing("device-offline"))
		a.wantListed(api.DeviceQuery{State: "silent"}, "shop")
		for name, want := range map[string]bool{"shop": true, "laptop": false} {
			events := nodetest.Must(g.History(a.T.Context(), api.HistoryQuery{Of: name})).Events
			if slices.ContainsFunc(events, func(e api.HistoryEvent) bool { return e.Kind == api.EventFiring }) != want {
				a.T.Errorf("the history of %s has %+v", name, events)
			}
		}
		if o := nodetest.Must(g.Overview(a.T.Context())); o.Branches != (api.Presence{Total: 1, Offline: 1}) || o.AlwaysOn != (api.Presence{Total: 1}) {
			a.T.Errorf("the overview counts %+v and %+v", o.Branches, o.AlwaysOn)
		}
		if testenv.Long() {
			a.want(15 * time.Minute)
			for _, g := range a.Gateways {
				g.Stop()
			}
			a.start(a.Gateways...)
			a.want(5 * time.Minute)
		}
		a.must(g.ChangeDevice(a.T.Context(), "shop", api.DeviceChange{Details: api.Details{AlwaysOn: new("no")}}))
		a.want(100*time.Second, resolved("device-offline"))
	})
	if !testenv.Long() {
		return
	}
	withAlerts(t, "a branch returns, and survives a failover", 3, func(a *alerted) {
		a.Devices = nodetest.Connected(a.T, a.World, 6, a.Last())
		d := a.Devices[0]
		a.must(a.Last().ChangeDevice(a.T.Context(), d.Name, shop))
		switchOff(a, true, d)
		a.want(limit, firing("device-offline"))
		switchOff(a, false, d)
		a.want(2*time.Minute, resolved("device-offline"))
		owner := d.At(a.T, a.Gateways...)
		a.kill(owner)
		a.want(4*time.Minute, down(owner.Name))
	})
}
