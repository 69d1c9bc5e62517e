package network

import (
	"maps"
	"net/netip"
	"testing"
	"time"

	"gatemesh/cluster"
	"gatemesh/cluster/model"
	"gatemesh/cluster/placement"
	"gatemesh/internal/gateway"
	"gatemesh/vpn"
)

func TestDeviceRoutesFollowTableAndStore(t *testing.T) {
	other := gateway.ID{2}
	anna, ben := model.Key{8}, model.Key{9}
	address := netip.MustParsePrefix("100.64.0.2/32")
	branch := netip.MustParsePrefix("10.20.0.0/16")
	table := placement.NewTable(other, 1, nil) // a table writes only rows of its own gateway
	lookups := 0
	stored := map[model.Key][]netip.Prefix{anna: {address, branch}, ben: {branch}}
	routes := map[netip.Prefix]bool{}
	o := NewDeviceRoutes(DeviceRoutesConfig{
		Self:  gateway.ID{1},
		Table: table,
		Lookup: func(k vpn.Key) (vpn.Device, bool) {
			lookups++
			return vpn.Device{Addresses: stored[k]}, true
		},
		Set: func(changes ...vpn.DeviceRoute) {
			for _, c := range changes {
				for _, p := range c.Prefixes {
					if c.Gateway == other {
						routes[p] = true
					} else {
						delete(routes, p)
					}
				}
			}
		},
	})
	update := func(when string, wantLookups int, wantRoutes ...netip.Prefix) {
		t.Helper()
		lookups = 0
		o.update()
		wanted := map[netip.Prefix]bool{}
		for _, p := range wantRoutes {
			wanted[p] = true
		}
		if !maps.Equal(routes, wanted) {
			t.Errorf("%s: the routes are %v, want %v", when, routes, wantRoutes)
		}
		if lookups != wantLookups {
			t.Errorf("%s: update looks up %d devices, want %d", when, lookups, wantLookups)
		}
	}
	now := time.Now()
	table.ConfirmBatched(placement.Session{Device: anna, Handshake: now}, 1)
	table.Publish()
	table.WatchMoves()
	update("the serving gateway has no trunk", 0)
	o.SetRoutable([]gateway.ID{other})
	update("the serving gateway has a trunk", 1, address, branch)
	table.ConfirmBatched(placement.Session{Device: anna, Handshake: now}, 2)
	table.Publish()
	update("new keys", 0, address, branch)
	o.SetRoutable(nil)
	update("the serving gateway is dead", 0)
	o.SetRoutable([]gateway.ID{other})
	update("the serving gateway is back", 0, address, branch)

	table.ConfirmBatched(placement.Session{Device: ben, Handshake: now}, 3)
	table.Publish()
	update("ben connects with a network that was anna's", 1, address, branch)
	stored[anna] = []netip.Prefix{address}
	o.OnChange([]cluster.Ref{{Kind: "device", ID: model.KeyString(anna)}})
	update("the news of her loss comes late", 1, address, branch)
	table.Put(placement.Session{Device: ben, Handshake: now, Released: true})
	update("ben is released", 0, address)
	table.Expire(now.Add(time.Hour))
	update("the rows expire", 0)
	if o.devices.Len() != 0 {
		t.Errorf("%d devices are remembered", o.devices.Len())
	}
}
