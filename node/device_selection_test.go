package node_test

import (
	"context"
	"errors"
	"net/netip"
	"strings"
	"sync"
	"testing"
	"time"

	"gatemesh/node/api"
	"gatemesh/node/nodetest"
)

// wantRefusal fails the test unless err is an API error with a hint whose message contains the text.
func (f *fleet) wantRefusal(err error, text string) {
	f.t.Helper()
	if e, ok := errors.AsType[*api.Error](err); !ok || !strings.Contains(e.Message, text) || e.Hint == "" {
		f.t.Errorf("got the error %v, want %q", err, text)
	}
}

func (f *fleet) wantFound(q api.DeviceQuery, want string) {
	f.t.Helper()
	if got := f.search(f.gateways[0], q); got != want {
		f.t.Errorf("%+v finds %q, want %q", q, got, want)
	}
}

func (f *fleet) addTagged(name string, tags ...string) {
	succeeds(f.gateways[0].AddDevice(f.t.Context(), api.NewDevice{Name: name, PublicKey: newPublicKey(), Details: api.Details{Tags: tags}}))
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

	withFleet(t, "filters and the rate", 1, 1, func(f *fleet) {
		g, ctx, ownerID := f.gateways[0], f.t.Context(), strings.Repeat("0", 32)
		f.addTagged("till", "shop")
		f.addTagged("laptop", "shops")
		succeeds(g.ChangeDevice(ctx, "laptop", api.DeviceChange{Details: api.Details{Owner: new(ownerID + " anna")}}))
		f.changeGateway(g, api.GatewayChange{Site: new("north")})
		for q, want := range map[api.DeviceQuery]string{
			{Tag: "shop"}: "till", {Owner: ownerID}: "laptop", {Owner: "anna"}: "laptop", {Site: "north"}: "d1", {Site: "south"}: "",
			{Seen: "1h"}: "d1", {NotSeen: "1h"}: "laptop till", {Page: api.Page{Search: "*l"}}: "till",
		} {
			f.wantFound(q, want)
		}
		for range 20 {
			f.repliesWithin(time.Second, f.devices[0])
		}
		time.Sleep(2 * time.Second)
		busiest, _, err := g.SearchDevices(ctx, api.DeviceQuery{Page: api.Page{Sort: "-rate"}})
		if f.ok(err); busiest[0].Rate == nil || busiest[0].Rate.Rx == 0 || busiest[1].Rate != nil {
			f.t.Errorf("by rate: %+v", busiest)
		}
		succeeds(g.SetDetails(ctx, api.DetailChange{Filter: all, Except: []string{"tag:shop"}, Enabled: new(false)}))
		f.wantFound(api.DeviceQuery{State: "disabled"}, "d1 laptop")
		time.Sleep(10 * time.Minute)
		f.wantFound(api.DeviceQuery{Seen: "1h", NotSeen: "5m"}, "d1")
	})

	withFleet(t, "empty selections, owners and concurrent changes", 1, 0, func(f *fleet) {
		g, admin := f.gateways[0], f.t.Context()
		f.addTagged("mine", "admins")
		for _, sel := range []api.DeviceSelection{
			{Filter: &api.DeviceQuery{}},
			{Filter: &api.DeviceQuery{Page: api.Page{Search: " "}}, Except: []string{}},
			{Filter: all, Devices: []string{}},
		} {
			f.wantRefusal(errorOf(g.RemoveDevices(admin, api.DeviceRemoval{DeviceSelection: sel, DryRun: true})), "no device is selected")
		}

		f.changeRules(g, api.RuleChange{Add: []api.NewRule{
			{From: "tag:admins", To: "10.99.0.5"}, {From: "group:staff", To: "10.99.0.6"},
		}, Force: true})
		operator := api.WithCaller(admin, api.Caller{Name: "olga", Role: api.RoleOperator})
		csv := "name,owner_id,public_key\nother," + strings.Repeat("0", 32) + "," + newPublicKey()
		b := api.DeviceBatch{Devices: succeeds(api.ReadDeviceCSV(strings.NewReader(csv), "f"))}
		f.wantRefusal(g.AddDevices(operator, b), "f:2: the role operator may not add other: it may not choose this owner")

		// An administrator removes the tag while the operator's request waits for the lock.
		waiting := waitHook{operator, sync.OnceFunc(func() {
			succeeds(g.SetDetails(admin, api.DetailChange{Devices: []string{"mine"}, Untag: []string{"admins"}}))
		})}
		f.wantRefusal(errorOf(g.SetDetails(waiting, api.DetailChange{Devices: []string{"mine"}, Tag: []string{"admins"}})), "may not assign")
		f.wantFound(api.DeviceQuery{Tag: "admins"}, "")
	})

	withFleet(t, "expectations, lock-outs and operators", 1, 0, func(f *fleet) {
		g, admin := f.gateways[0], f.t.Context()
		f.addTagged("boss", "admins")
		f.addTagged("till-1", "shop")
		f.addTagged("till-2", "shop")
		f.changeRules(g, api.RuleChange{Defaults: api.RuleDefaults{Networks: api.Deny}, Add: []api.NewRule{
			{From: "tag:admins", To: "gateways:tcp/8443"},
			{From: "tag:shop", To: "10.99.0.5:tcp/443"},
			{From: "tag:shop", To: "10.99.0.5:tcp/443", Expect: api.Allow},
		}})
		f.wantRefusal(errorOf(g.SetDetails(admin, api.DetailChange{Tag: []string{"x"}})), "no device is selected")
		f.wantRefusal(errorOf(g.RemoveDevices(admin, api.DeviceRemoval{DeviceSelection: named("till-*")})), "would break")
		f.changeRules(g, api.RuleChange{Add: []api.NewRule{{From: "till-2", To: "10.99.0.5:tcp/443", Expect: api.Allow}}})
		f.wantRefusal(errorOf(g.SetDetails(admin, api.DetailChange{Filter: all, Untag: []string{"shop"}})), "would break")

		address := netip.MustParseAddr(succeeds(g.ShowDevice(admin, "boss")).Addresses[0])
		boss := api.WithCaller(admin, api.Caller{Role: api.RoleAdmin, Address: address, Local: netip.AddrPortFrom(nodetest.Inner, 8443)})
		for _, c := range []api.DetailChange{
			{Filter: all, Untag: []string{"admins"}},
			{Filter: all, Enabled: new(false)},
			{Filter: all, Details: api.Details{Expires: new("1999-01-01T00:00:00Z")}},
		} {
			f.wantRefusal(errorOf(g.SetDetails(boss, c)), "lock you out")
		}
		f.wantRefusal(errorOf(g.RemoveDevices(boss, api.DeviceRemoval{DeviceSelection: named("b*")})), "lock you out")
		f.wantFound(api.DeviceQuery{State: "offline"}, "boss till-1 till-2")
		succeeds(g.SetDetails(boss, api.DetailChange{Filter: all, Enabled: new(false), Force: true}))

		operator := api.WithCaller(admin, api.Caller{Name: "olga", Role: api.RoleOperator})
		f.wantRefusal(errorOf(g.SetDetails(operator, api.DetailChange{Filter: all, Tag: []string{"admins"}, Force: true})), "may not assign")
		f.wantRefusal(errorOf(g.SetDetails(operator, api.DetailChange{Filter: all, Enabled: new(true)})), "may not change boss")
		for csv, want := range map[string]string{
			"name,tags\nplain,\nmine,admins":                   "f:3: the role operator may not add mine: it may not assign the tag admins",
			"name,networks\nplain,\nmine,10.20.0.0/16":         "f:3: ",
			"name,addresses\nplain,\nmine," + address.String(): "f:3: ",
		} {
			b := api.DeviceBatch{Devices: succeeds(api.ReadDeviceCSV(strings.NewReader(csv), "f"))}
			b.Devices[0].PublicKey, b.Devices[1].PublicKey = newPublicKey(), newPublicKey()
			f.wantRefusal(errorOf(g.PlanDevices(operator, b)), want)
		}
		f.wantFound(api.DeviceQuery{Tag: "admins", State: "disabled"}, "boss")
		succeeds(g.RemoveDevices(operator, api.DeviceRemoval{DeviceSelection: named("*"), Force: true}))
		f.wantRefusal(errorOf(g.RestoreDevices(operator, api.DeviceRestoration{Devices: []string{"*"}})), "may not add boss")
		f.wantFound(*all, "")
	})
}
