package node_test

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
	withFleet(t, "no link carries the load", 0, 0, func(f *fleet) {
		for i := range 3 {
			f.gateways = append(f.gateways, f.Gateway(i+1, string(rune('a'+i))))
			f.last().Start(func(c *node.Config) { c.GossipLoadOnly = true })
		}
		f.WaitReady(15*time.Second, f.gateways...)
		a := f.gateways[0]
		set(f.t, a, cluster.SettingRebalance, "off") // rebalancing would count the rows of the session table
		devices, pause := testenv.Size(18, 300), testenv.Size(time.Second, 200*time.Millisecond)
		for i := range devices {
			next := time.Now().Add(pause)
			d := f.Device(i+1, fmt.Sprint("d", i+1), a, a)
			if !d.Ping(nodetest.Inner, time.Second) {
				f.t.Fatalf("%s: no reply", d.Name)
			}
			f.devices = append(f.devices, d)
			time.Sleep(time.Until(next))
		}
		time.Sleep(time.Second)
		got, share := f.sessions(), devices/3
		f.t.Logf("the gateways serve %v devices", got)
		if tolerance := max(share/10, 2); slices.Max(got) > share+tolerance || slices.Min(got) < share-tolerance {
			f.t.Errorf("the devices are not spread: want %d each, give or take %d", share, tolerance)
		}
	})
}
