package admin

import (
	"context"
	"net/netip"
	"strings"
	"sync"
	"testing"
	"time"

	"gatemesh/node/api"
	"gatemesh/node/nodetest"
)

func wantFound(f *nodetest.Fleet, q api.DeviceQuery, want string) {
	f.T.Helper()
	if got := f.Search(f.Gateways[0], q); got != want {
		f.T.Errorf("%+v finds %q, want %q", q, got, want)
	}
}

func addTagged(f *nodetest.Fleet, name string, tags ...string) {
	nodetest.Must(f.Gateways[0].AddDevice(f.T.Context(), api.NewDevice{Name: name, PublicKey: nodetest.NewPublicKey(), Details: api.Details{Tags: tags}}))
}

// waitHook is a context that calls a function when a request first prepares to wait, for example for a lock.
type waitHook struct {
	context.Context
	call func()
}

func (h waitHook) Done() <-chan struct{} {
	h.call()
	return h.Context.Done()
}

func TestDeviceSelection(t *testing.T) {
	t.Parallel()
	all := &api.DeviceQuery{Page: api.Page{Search: "*"}}
	named := func(refs ...string) api.DeviceSelection { return api.DeviceSelection{Devices: refs} }

	nodetest.WithFleet(t, "filters and the rate", 1, 1, func(f *nodetest.Fleet) {
		g, ctx, ownerID := f.Gateways[0], f.T.Context(), strings.Repeat("0", 32)
		addTagged(f, "till", "shop")
		addTagged(f, "laptop", "shops")
		nodetest.Must(g.ChangeDevice(ctx, "laptop", api.DeviceChange{Details: api.Details{Owner: new(ownerID + " anna")}}))
		f.ChangeGateway(g, api.GatewayChange{Site: new("north")})
		for q, want := range map[api.DeviceQuery]string{
			{Tag: "shop"}: "till", {Owner: ownerID}: "laptop", {Owner: "anna"}: "laptop", {Site: "north"}: "d1", {Site: "south"}: "",
			{Seen: "1h"}: "d1", {NotSeen: "1h"}: "laptop till", {Page: api.Page{Search: "*l"}}: "till",
		} {
			wantFound(f, q, want)
		}
		for range 20 {
			f.RepliesWithin(time.Second, f.Devices[0])
		}
		time.Sleep(2 * time.Second)
		busiest, _, err := g.SearchDevices(ctx, api.DeviceQuery{Page: api.Page{Sort: "-rate"}})
		if f.OK(err); busiest[0].Rate == nil || busiest[0].Rate.Rx == 0 || busiest[1].Rate != nil {
			f.T.Errorf("by rate: %+v", busiest)
		}
		nodetest.Must(g.SetDetails(ctx, api.DetailChange{Filter: all, Except: []string{"tag:shop"}, Enabled: new(false)}))
		wantFound(f, api.DeviceQuery{State: "disabled"}, "d1 laptop")
		time.Sleep(10 * time.Minute)
		wantFound(f, api.DeviceQuery{Seen: "1h", NotSeen: "5m"}, "d1")
	})

	nodetest.WithFleet(t, "empty selections, owners and concurrent changes", 1, 0, func(f *nodetest.Fleet) {
		g, admin := f.Gateways[0], f.T.Context()
		addTagged(f, "mine", "admins")
		for _, sel := range []api.DeviceSelection{
			{Filter: &api.DeviceQuery{}},
			{Filter: &api.DeviceQuery{Page: api.Page{Search: " "}}, Except: []string{}},
			{Filter: all, Devices: []string{}},
		} {
			f.WantRefusal(nodetest.ErrorOf(g.RemoveDevices(admin, api.DeviceRemoval{DeviceSelection: sel, DryRun: true})), "no device is selected")
		}

		f.ChangeRules(g, api.RuleChange{Add: []api.NewRule{
			{From: "tag:admins", To: "10.99.0.5"}, {From: "group:staff", To: "10.99.0.6"},
		}, Force: true})
		operator := api.WithCaller(admin, api.Caller{Name: "olga", Role: api.RoleOperator})
		csv := "name,owner_id,public_key\nother," + strings.Repeat("0", 32) + "," + nodetest.NewPublicKey()
		b := api.DeviceBatch{Devices: nodetest.Must(api.ReadDeviceCSV(strings.NewReader(csv), "f"))}
		f.WantRefusal(g.AddDevices(operator, b), "f:2: the role operator may not add other: it may not choose this owner")

		// An administrator removes the tag while the operator's request waits for the lock.
		waiting := waitHook{operator, sync.OnceFunc(func() {
			nodetest.Must(g.SetDetails(admin, api.DetailChange{Devices: []string{"mine"}, Untag: []string{"admins"}}))
		})}
		f.WantRefusal(nodetest.ErrorOf(g.SetDetails(waiting, api.DetailChange{Devices: []string{"mine"}, Tag: []string{"admins"}})), "may not assign")
		wantFound(f, api.DeviceQuery{Tag: "admins"}, "")
	})

	nodetest.WithFleet(t, "expectations, lock-outs and operators", 1, 0, func(f *nodetest.Fleet) {
		g, admin := f.Gateways[0], f.T.Context()
		addTagged(f, "boss", "admins")
		addTagged(f, "till-1", "shop")
		addTagged(f, "till-2", "shop")
		f.ChangeRules(g, api.RuleChange{Defaults: api.RuleDefaults{Networks: api.Deny}, Add: []api.NewRule{
			{From: "tag:admins", To: "gateways:tcp/8443"},
			{From: "tag:shop", To: "10.99.0.5:tcp/443"},
			{From: "tag:shop", To: "10.99.0.5:tcp/443", Expect: api.Allow},
		}})
		f.WantRefusal(nodetest.ErrorOf(g.SetDetails(admin, api.DetailChange{Tag: []string{"x"}})), "no device is selected")
		f.WantRefusal(nodetest.ErrorOf(g.RemoveDevices(admin, api.DeviceRemoval{DeviceSelection: named("till-*")})), "would break")
		f.ChangeRules(g, api.RuleChange{Add: []api.NewRule{{From: "till-2", To: "10.99.0.5:tcp/443", Expect: api.Allow}}})
		f.WantRefusal(nodetest.ErrorOf(g.SetDetails(admin, api.DetailChange{Filter: all, Untag: []string{"shop"}})), "would break")

		address := netip.MustParseAddr(nodetest.Must(g.ShowDevice(admin, "boss")).Addresses[0])
		boss := api.WithCaller(admin, api.Caller{Role: api.RoleAdmin, Address: address, Local: netip.AddrPortFrom(nodetest.Inner, 8443)})
		for _, c := range []api.DetailChange{
			{Filter: all, Untag: []string{"admins"}},
			{Filter: all, Enabled: new(false)},
			{Filter: all, Details: api.Details{Expires: new("1999-01-01T00:00:00Z")}},
		} {
			f.WantRefusal(nodetest.ErrorOf(g.SetDetails(boss, c)), "lock you out")
		}
		f.WantRefusal(nodetest.ErrorOf(g.RemoveDevices(boss, api.DeviceRemoval{DeviceSelection: named("b*")})), "lock you out")
		wantFound(f, api.DeviceQuery{State: "offline"}, "boss till-1 till-2")
		nodetest.Must(g.SetDetails(boss, api.DetailChange{Filter: all, Enabled: new(false), Force: true}))

		operator := api.WithCaller(admin, api.Caller{Name: "olga", Role: api.RoleOperator})
		f.WantRefusal(nodetest.ErrorOf(g.SetDetails(operator, api.DetailChange{Filter: all, Tag: []string{"admins"}, Force: true})), "may not assign")
		f.WantRefusal(nodetest.ErrorOf(g.SetDetails(operator, api.DetailChange{Filter: all, Enabled: new(true)})), "may not change boss")
		for csv, want := range map[string]string{
			"name,tags\nplain,\nmine,admins":                   "f:3: the role operator may not add mine: it may not assign the tag admins",
			"name,networks\nplain,\nmine,10.20.0.0/16":         "f:3: ",
			"name,addresses\nplain,\nmine," + address.String(): "f:3: ",
		} {
			b := api.DeviceBatch{Devices: nodetest.Must(api.ReadDeviceCSV(strings.NewReader(csv), "f"))}
			b.Devices[0].PublicKey, b.Devices[1].PublicKey = nodetest.NewPublicKey(), nodetest.NewPublicKey()
			f.WantRefusal(nodetest.ErrorOf(g.PlanDevices(operator, b)), want)
		}
		wantFound(f, api.DeviceQuery{Tag: "admins", State: "disabled"}, "boss")
		nodetest.Must(g.RemoveDevices(operator, api.DeviceRemoval{DeviceSelection: named("*"), Force: true}))
		f.WantRefusal(nodetest.ErrorOf(g.RestoreDevices(operator, api.DeviceRestoration{Devices: []string{"*"}})), "may not add boss")
		wantFound(f, *all, "")
	})
}
