package traffic

import (
	"slices"
	"strings"
	"testing"
	"time"

	"gatemesh/node/api"
	"gatemesh/node/nodetest"
)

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
			return nodetest.Must(other.ListFlows(ctx, q))
		}
		f.RepliesWithin(time.Second, d)
		if found := search(api.FlowQuery{}); found.On || len(found.Flows) > 0 {
			f.T.Errorf("by default: %+v", found)
		}

		nodetest.Must(other.ChangeSettings(ctx, map[string]string{"flow-log": "on"}))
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

		nodetest.Must(other.ChangeRules(ctx, api.RuleChange{Defaults: api.RuleDefaults{Devices: api.Allow}}))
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
		f.WantRefusal(nodetest.ErrorOf(other.ListFlows(operator, api.FlowQuery{})), "may not read")
		nodetest.Must(other.ChangeSettings(ctx, map[string]string{"flow-log-roles": "operator"}))
		nodetest.Must(other.ListFlows(operator, api.FlowQuery{}))
		f.WantRefusal(nodetest.ErrorOf(other.ListFlows(api.WithCaller(ctx, api.Caller{Role: api.RoleViewer}), api.FlowQuery{})), "may not read")
		f.WantRefusal(nodetest.ErrorOf(other.ListFlows(ctx, api.FlowQuery{From: "server"})), "not an address")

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
