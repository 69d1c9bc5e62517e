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

func TestOwnersFollowTableAndStore(t *testing.T) {
	// The table writes only rows of its own gateway, so that one plays the other.
	other, anna, ben := gateway.ID{2}, model.Key{8}, model.Key{9}
	one, two := netip.MustParsePrefix("100.64.0.2/32"), netip.MustParsePrefix("10.20.0.0/16")
	table, lookups := placement.NewTable(other, 1, nil), 0
	stored := map[model.Key][]netip.Prefix{anna: {one, two}, ben: {two}}
	routes := map[netip.Prefix]bool{}
	o := NewOwners(OwnersConfig{
		Self: gateway.ID{1}, Table: table,
		Lookup: func(k vpn.Key) (vpn.Device, bool) { lookups++; return vpn.Device{Addresses: stored[k]}, true },
		Set: func(changes ...vpn.Owner) {
			for _, c := range changes {
				for _, p := range c.Prefixes {
					if routes[p] = true; c.Gateway != other {
						delete(routes, p)
					}
				}
			}
		},
	})
	want := func(when string, reads int, prefixes ...netip.Prefix) {
		t.Helper()
		lookups = 0
		o.update()
		wanted := map[netip.Prefix]bool{}
		for _, p := range prefixes {
			wanted[p] = true
		}
		if !maps.Equal(routes, wanted) || lookups != reads {
			t.Errorf("%s: %v after %d lookups, want %v after %d", when, routes, lookups, prefixes, reads)
		}
	}
	now := time.Now()
	table.Confirm(placement.Session{Device: anna, Handshake: now}, 1)
	table.WatchMoves()
	want("the owner has no trunk", 0)
	o.SetRoutable([]gateway.ID{other})
	want("it has one", 1, one, two)
	table.Confirm(placement.Session{Device: anna, Handshake: now}, 2)
	want("new keys", 0, one, two)
	o.SetRoutable(nil)
	want("it is dead", 0)
	o.SetRoutable([]gateway.ID{other})
	want("it is back", 0, one, two)

	table.Confirm(placement.Session{Device: ben, Handshake: now}, 3)
	want("ben connects with a network that was anna's", 1, one, two)
	stored[anna] = []netip.Prefix{one}
	o.OnChange([]cluster.Ref{{Kind: "device", ID: model.KeyString(anna)}})
	want("the news of her loss comes late", 1, one, two)
	table.Put(placement.Session{Device: ben, Handshake: now, Released: true})
	want("ben is released", 0, one)
	table.Expire(now.Add(time.Hour))
	if want("the rows expire", 0); len(o.devices) != 0 {
		t.Errorf("%d devices are remembered", len(o.devices))
	}
}
