package failover

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"gatemesh/cluster"
	"gatemesh/internal/testenv"
	"gatemesh/node"
	"gatemesh/node/nodetest"
)

// Devices arrive at one gateway, in the long form 300 in a minute.
func TestGossipAloneSpreadsDevices(t *testing.T) {
	t.Parallel()
	nodetest.WithFleet(t, "no link carries the load", 0, 0, func(f *nodetest.Fleet) {
		for i := range 3 {
			f.Gateways = append(f.Gateways, f.Gateway(i+1, string(rune('a'+i))))
			f.Last().Start(func(c *node.Config) { c.GossipLoadOnly = true })
		}
		f.WaitReady(15*time.Second, f.Gateways...)
		a := f.Gateways[0]
		nodetest.Set(f.T, a, cluster.SettingRebalance, "off") // rebalancing would count the rows of the session table
		devices, pause := testenv.Size(18, 300), testenv.Size(time.Second, 200*time.Millisecond)
		for i := range devices {
			next := time.Now().Add(pause)
			d := f.Device(i+1, fmt.Sprint("d", i+1), a, a)
			if !d.Ping(nodetest.Inner, time.Second) {
				f.T.Fatalf("%s: no reply", d.Name)
			}
			f.Devices = append(f.Devices, d)
			time.Sleep(time.Until(next))
		}
		time.Sleep(time.Second)
		got, share := f.Sessions(), devices/3
		f.T.Logf("the gateways serve %v devices", got)
		if tolerance := max(share/10, 2); slices.Max(got) > share+tolerance || slices.Min(got) < share-tolerance {
			f.T.Errorf("the devices are not spread: want %d each, give or take %d", share, tolerance)
		}
	})
}
