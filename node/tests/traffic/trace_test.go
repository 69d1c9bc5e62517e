package traffic

import (
	"net/netip"
	"slices"
	"strings"
	"testing"
	"time"

	"gatemesh/node/api"
	"gatemesh/node/nodetest"
)

func TestTrace(t *testing.T) {
	t.Parallel()
	nodetest.WithFleet(t, "names the first step that fails", 2, 2, func(f *nodetest.Fleet) {
		ctx, from, to, g := f.T.Context(), f.Devices[0], f.Devices[1], f.Gateways[0]
		want := func(destination, result, step, text string) (trace api.Trace) {
			f.T.Helper()
			time.Sleep(300 * time.Millisecond)
			for _, g := range f.Gateways {
				trace = nodetest.Must(g.API().Trace.TraceDevice(ctx, from.Name, api.TraceRequest{To: destination}))
				found := false
				for _, s := range trace.Steps {
					found = found || ((step == "" || s.Name == step) && strings.Contains(s.Text, text))
				}
				if trace.Result != result || trace.Step != step || !found {
					f.T.Fatalf("to %s at %s: %+v\nwant %s at %q with %q", destination, g.Name, trace, result, step, text)
				}
			}
			return trace
		}
		renew := func(name string, o api.FileOptions) { nodetest.Must(g.API().Fleet.RenewDeviceFile(ctx, name, o)) }

		from.Ping(to.Inner, 100*time.Millisecond)
		received := to.Received()
		denied := want(to.Name+":22", api.Fail, "rule", "default between devices").Denied
		if len(denied) != 1 || denied[0].To != to.Inner.String()+":icmp" || denied[0].Packets != 1 || to.Received() != received {
			f.T.Errorf("denied flows: %+v; the destination got %d packets", denied, to.Received()-received)
		}

		f.ChangeRules(g, api.RuleChange{Add: []api.NewRule{{From: from.Name, To: to.Name}}})
		received = from.Received()
		want(to.Name, api.OK, "", "answers through")
		want(nodetest.Inner.String(), api.OK, "", "answers through")
		want(to.Name+":22", api.Fail, "probe", "does not answer")
		want(to.Name+":udp/7", api.Warn, "probe", "does not answer")
		want("100.64.0.99", api.Fail, "rule", "denied")
		want("nowhere.example.org", api.Fail, "dns", "no resolver in the tunnel")

		nodetest.Must(g.API().Settings.ChangeSettings(ctx, map[string]string{"dns": "on"}))
		want(to.Name+".gatemesh.internal", api.Fail, "dns", "no resolver in the tunnel")
		renew(from.Name, api.FileOptions{AllowCluster: true})
		want(to.Name+".gatemesh.internal", api.OK, "", "resolves "+to.Name+".gatemesh.internal to "+to.Inner.String())
		want("nobody.gatemesh.internal", api.Fail, "dns", "knows no address")
		if n := from.Received() - received; n != 0 {
			f.T.Errorf("the device got %d replies to probes", n)
		}

		want("10.99.0.5:443", api.Fail, "file", "no route")
		servers := []netip.Prefix{netip.MustParsePrefix("10.99.0.0/24")}
		nodetest.Must(g.API().Gateways.AddNetwork(ctx, api.NewNetwork{Name: "servers", Prefixes: servers, Via: []string{g.Name}}))
		trace := want("10.99.0.5:443", api.Fail, "file", "no route")
		if exit := trace.Steps[5]; !strings.Contains(exit.Text, "exits are "+g.Name+": ") {
			f.T.Errorf("the exit is described as %+v", exit)
		}
		renew(to.Name, api.FileOptions{AllowedIPs: servers, DNS: new("none")})
		want(to.Name, api.Fail, "exit", "has no route to "+from.Inner.String())

		nodetest.Must(g.API().Fleet.ChangeDevice(ctx, to.Name, api.DeviceChange{Enabled: new(false)}))
		want(to.Name, api.Fail, "exit", "is disabled")
		nodetest.Must(g.API().Fleet.SetDetails(ctx, api.DetailChange{Devices: []string{from.Name}, Tag: []string{"desk"}}))
		nodetest.Must(g.API().Rulebook.RequireLogin(ctx, api.LoginRequirementChange{Devices: "tag:desk", Lifetime: 3600, Force: true}))
		want(to.Name, api.Fail, "login", "is locked")
		nodetest.Must(g.API().Fleet.ChangeDevice(ctx, from.Name, api.DeviceChange{Enabled: new(false)}))
		want(to.Name, api.Fail, "device", "is disabled")

		for _, bad := range []api.TraceRequest{{}, {To: "a b"}, {To: "a:0"}, {To: "a:99999"}, {To: "[::ffff:1.2.3.4]"}, {To: "a", From: to.Inner.String()}} {
			if trace, err := g.API().Trace.TraceDevice(ctx, from.Name, bad); err == nil {
				f.T.Errorf("%+v is accepted: %+v", bad, trace)
			}
		}
		f.OK(g.API().Fleet.RemoveDevice(ctx, to.Name))
		if _, err := g.API().Trace.TraceDevice(ctx, to.Name, api.TraceRequest{To: from.Name}); !nodetest.Refused(err, "was removed") {
			f.T.Errorf("the trace of a removed device: %v", err)
		}
	})
}

func TestFlowLog(t *testing.T) {
	t.Parallel()
	nodetest.WithFleet(t, "off, on, between devices, roles, and a gateway that is down", 2, 3, func(f *nodetest.Fleet) {
		ctx, d := f.T.Context(), f.Devices[0]
		owner, other := f.Gateways[0], f.Gateways[1]
		if d.At(f.T, other) == other {
			owner, other = other, owner
		}
		search := func(q api.FlowQuery) api.Flows {
			time.Sleep(2 * time.Second)
			return nodetest.Must(other.API().Activity.ListFlows(ctx, q))
		}
		f.RepliesWithin(time.Second, d)
		if found := search(api.FlowQuery{}); found.On || len(found.Flows) > 0 {
			f.T.Errorf("by default: %+v", found)
		}

		nodetest.Must(other.API().Settings.ChangeSettings(ctx, map[string]string{"flow-log": "on"}))
		time.Sleep(time.Second)
		f.RepliesWithin(time.Second, d)
		found := search(api.FlowQuery{Device: d.Name, To: nodetest.Inner.String()})
		if len(found.Flows) != 1 || len(found.Missing) > 0 {
			f.T.Fatalf("after a ping: %+v", found)
		}
		if x := found.Flows[0]; x.Gateway != owner.Name || x.State != api.FlowOpen || x.Protocol != "icmp" || x.From.Device != d.Name ||
			x.From.Packets != 1 || x.To.Bytes != x.From.Bytes || x.Rule != "built in" {
			f.T.Errorf("after a ping: %+v", x)
		}

		nodetest.Must(other.API().Rulebook.ChangeRules(ctx, api.RuleChange{Defaults: api.RuleDefaults{Devices: api.Allow}}))
		time.Sleep(time.Minute)
		for i, from := range f.Devices { // in both orders of addresses, and at one gateway and at two
			to := f.Devices[(i+1)%len(f.Devices)]
			if !from.Ping(to.Inner, time.Second) {
				f.T.Fatalf("%s does not reach %s", from.Name, to.Name)
			}
			all := search(api.FlowQuery{To: to.Inner.String()}).Flows
			if len(all) != 1 || all[0].From.Device != from.Name || all[0].To.Device != to.Name || all[0].From.Packets != 1 || all[0].To.Packets != 1 {
				f.T.Errorf("from %s to %s: %+v", from.Name, to.Name, all)
			}
		}
		first := search(api.FlowQuery{Limit: 3})
		if rest := search(api.FlowQuery{After: first.Next}); len(first.Flows) != 3 || len(rest.Flows) != 1 || rest.Next != "" {
			f.T.Errorf("pages: %+v, %+v", first, rest)
		}

		operator := api.WithCaller(ctx, api.Caller{Role: api.RoleOperator})
		f.WantRefusal(nodetest.ErrorOf(other.API().Activity.ListFlows(operator, api.FlowQuery{})), "may not read")
		nodetest.Must(other.API().Settings.ChangeSettings(ctx, map[string]string{"flow-log-roles": "operator"}))
		nodetest.Must(other.API().Activity.ListFlows(operator, api.FlowQuery{}))
		f.WantRefusal(nodetest.ErrorOf(other.API().Activity.ListFlows(api.WithCaller(ctx, api.Caller{Role: api.RoleViewer}), api.FlowQuery{})), "may not read")
		f.WantRefusal(nodetest.ErrorOf(other.API().Activity.ListFlows(ctx, api.FlowQuery{From: "server"})), "not an address")

		f.RepliesWithin(time.Second, d)
		owner.Stop()
		if missing := search(api.FlowQuery{}).Missing; !slices.Equal(missing, []string{owner.Name}) {
			f.T.Errorf("missing: %q", missing)
		}
		owner.Start()
		f.WaitReady(time.Minute, f.Gateways...)
		var states []string
		for _, x := range search(api.FlowQuery{Device: d.Name, To: nodetest.Inner.String()}).Flows {
			states = append(states, x.State)
		}
		if strings.Join(states, " ") != "interrupted ended" {
			f.T.Errorf("after a restart: %q", states)
		}
	})
}
