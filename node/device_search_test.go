package node_test

import (
	"fmt"
	"net/netip"
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"

	"gatemesh/cluster"
	"gatemesh/node/api"
	"gatemesh/node/nodetest"
	"gatemesh/vpn/vpntest"
)

// search returns the names that a query finds.
func (f *fleet) search(at *nodetest.Gateway, q api.DeviceQuery) string {
	f.t.Helper()
	page, total, err := at.SearchDevices(f.t.Context(), q)
	if err != nil || (q.Limit == 0 && total != len(page)) {
		f.t.Fatalf("%+v: %d of %d, %v", q, len(page), total, err)
	}
	var names []string
	for _, d := range page {
		names = append(names, d.Name)
	}
	return strings.Join(names, " ")
}

func TestSearchDevices(t *testing.T) {
	t.Parallel()
	words := func(s string) api.DeviceQuery { return api.DeviceQuery{Page: api.Page{Search: s}} }
	sorted := func(s string) api.DeviceQuery { return api.DeviceQuery{Page: api.Page{Sort: s}} }
	withFleet(t, "queries", 2, 0, func(f *fleet) {
		a, b, ctx := f.gateways[0], f.last(), f.t.Context()
		f.search(a, api.DeviceQuery{}) // the index follows from here on
		add := func(name string, details map[string]string) api.Device {
			_, public := vpntest.NewKey()
			e, err := a.AddDevice(ctx, api.NewDevice{Name: name, PublicKey: cluster.KeyString(public), Details: succeeds(api.DetailsOf(details))})
			if err != nil {
				f.t.Fatal(err)
			}
			return e.Device
		}
		in := func(d time.Duration) string { return time.Now().Add(d).Format(time.RFC3339) }
		printer := add("printer", map[string]string{"note": "Zürich, 2nd floor"})
		add("guest", map[string]string{"expires": in(2 * time.Second)})
		add("intern", map[string]string{"expires": in(time.Hour)})
		add("lost", map[string]string{"owner": strings.Repeat("0", 32) + " Anna"})
		if _, err := a.ChangeDevice(ctx, "lost", api.DeviceChange{Enabled: new(false)}); err != nil {
			f.t.Fatal(err)
		}
		phone := f.repliesWithin(time.Second, f.Device(1, "phone", a, a, nodetest.NewFile))
		time.Sleep(2 * time.Second)
		laptop := f.repliesWithin(time.Second, f.Device(2, "laptop", a, b, nodetest.NewFile))
		if got := f.search(a, api.DeviceQuery{State: "connected"}); got != "laptop phone" {
			f.t.Errorf("connected: %q", got)
		}
		for range 20 {
			f.repliesWithin(time.Second, phone)
		}
		time.Sleep(11 * time.Second)
		for q, want := range map[api.DeviceQuery]string{
			{}:                          "guest intern laptop lost phone printer",
			words("ZÜR  print"):         "printer",
			words("anna"):               "lost",
			words("print phone"):        "",
			words(printer.ID[:8]):       "printer",
			words(printer.ID[2:10]):     "",
			words(printer.Addresses[0]): "printer",
			sorted("-name"):             "printer phone lost laptop intern guest",
			sorted("-expires"):          "intern guest laptop lost phone printer",
			sorted("-traffic"):          "phone laptop guest intern lost printer",
			sorted("gateway"):           "phone laptop guest intern lost printer",
			sorted("-last_handshake"):   "laptop phone guest intern lost printer",
			{State: "offline"}:          "intern printer",
			{State: "disabled"}:         "lost",
			{State: "expired"}:          "guest",
			{State: "problems"}:         "intern",
			{Gateway: "b"}:              "laptop",
			{Gateway: "nobody"}:         "",

			{Page: api.Page{Limit: 2}}:            "guest intern",
			{Page: api.Page{Offset: 1, Limit: 2}}: "intern laptop",
		} {
			if got := f.search(a, q); got != want {
				f.t.Errorf("%+v finds %q, want %q", q, got, want)
			}
		}
		found, _, _ := a.SearchDevices(ctx, sorted("address"))
		if !slices.IsSortedFunc(found, func(a, b api.Device) int {
			return netip.MustParseAddr(a.Addresses[0]).Compare(netip.MustParseAddr(b.Addresses[0]))
		}) {
			f.t.Errorf("by address: %+v", found)
		}
		found, _, _ = a.SearchDevices(ctx, api.DeviceQuery{})
		listed, _ := b.ListDevices(ctx)
		for i, d := range found {
			if shown, _ := a.ShowDevice(ctx, d.ID); !reflect.DeepEqual(d, shown) || !reflect.DeepEqual(d, listed[i]) {
				f.t.Errorf("found %+v\nshown %+v\nlisted %+v", d, shown, listed[i])
			}
		}
		for _, q := range []api.DeviceQuery{{State: "asleep"}, sorted("-colour"), words(strings.Repeat("x ", 17))} {
			if _, _, err := a.SearchDevices(ctx, q); err == nil {
				f.t.Errorf("%+v is accepted", q)
			}
		}

		connected := f.shown(a, laptop).Since
		b.Kill()
		time.Sleep(time.Second)
		f.repliesWithin(time.Second, laptop)
		if moved := f.shown(a, laptop).Since; connected == nil || moved == nil || moved.Sub(*connected) < 10*time.Second {
			f.t.Errorf("since %v, then since %v", connected, moved)
		}
	})
	withFleet(t, "each write is found at once", 1, 0, func(f *fleet) {
		a, ctx := f.last(), f.t.Context()
		var want []string
		for i := range 30 {
			name := fmt.Sprintf("d%02d", i*7%30)
			f.Enrol(a, "new")
			_, err := a.ChangeDevice(ctx, "new", api.DeviceChange{Name: &name})
			if want = append(want, name); i%3 == 2 && err == nil {
				err, want = a.RemoveDevice(ctx, want[1]), slices.Delete(want, 1, 2)
			}
			if i == 20 {
				time.Sleep(7 * time.Minute) // the index is dropped
			}
			slices.Sort(want)
			if got := f.search(a, api.DeviceQuery{}); err != nil || got != strings.Join(want, " ") {
				f.t.Fatalf("found %q, want %q; %v", got, want, err)
			}
		}
	})
	withFleet(t, "conflicts", 2, 0, func(f *fleet) {
		a, b := f.gateways[0], f.last()
		f.Enrol(a, "twofold2")
		b.Disconnect()
		time.Sleep(2 * time.Second)
		_, e := f.Enrol(a, "twofold")
		f.Enrol(b, "twofold")
		f.search(a, api.DeviceQuery{})
		b.Reconnect()
		f.WaitReady(time.Minute, a, b)
		all, _ := a.ListConflicts(f.t.Context())
		shown, _ := a.ShowDevice(f.t.Context(), e.Device.ID)
		i := slices.IndexFunc(all, func(c api.Conflict) bool { return c.Reason == "same name" })
		if i < 0 || !slices.Contains(shown.Conflicts, all[i].ID) || f.overview(a).Conflicts != len(all) {
			f.t.Errorf("%+v of %+v", shown, all)
		}
		if got := f.search(a, api.DeviceQuery{State: "problems"}); got != "twofold twofold" {
			f.t.Errorf("problems: %q", got)
		}
	})
}
