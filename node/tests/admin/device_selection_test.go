package admin

import (
	"strings"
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

func TestSelectConnectedDevices(t *testing.T) {
	t.Parallel()
	all := &api.DeviceQuery{Page: api.Page{Search: "*"}}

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
}
