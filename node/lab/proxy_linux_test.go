//go:build lab

package lab_test

import (
	"slices"
	"testing"
	"time"

	"gatemesh/node/lab/labtest"
)

// TestLabProxyCost sends TCP streams from behind a router through a proxy, and compares its CPU time with the serving
// gateway's.
func TestLabProxyCost(t *testing.T) {
	lab := newLab(t)
	gws := threeGateways(t, lab)
	proxy, serving := gws[0], gws[1]
	host := lab.Host("host")
	home := lab.Home("home", labtest.Symmetric)
	client := home.Stock(labtest.Module, proxy.AddDevice("device", "--no-backup-gateways"))
	proxy.CLI("drain")
	gws[2].CLI("drain")
	lab.Observe(time.Second) // the other gateways learn of the change
	client.Up()
	lab.Eventually(30*time.Second, "the device is served through its proxy", func() bool {
		_, err := home.PingOnce(host.LAN, time.Second)
		devices := serving.Devices()
		return err == nil && len(devices) == 1 && devices[0].Gateway == serving.Name && client.Endpoint() == proxy.Public()
	})
	lab.Observe(time.Second) // the serving gateway ends its trial of the direct way

	median := func(values []float64) float64 { return slices.Sorted(slices.Values(values))[len(values)/2] }
	var table labtest.Table
	table.Row("stream", "Mb/s", "proxy s/GB", "serving s/GB", "ratio")
	for name, flags := range map[string][]string{"up": nil, "down": {"-R"}} {
		var rates, passing, servingCosts []float64
		for range size(1, 5) {
			proxyBefore, servingBefore := proxy.Process.Usage().CPU, serving.Process.Usage().CPU
			s, err := home.Stream(host, 3*time.Second, flags...)
			if err != nil {
				t.Fatal(err)
			}
			gigabytes := float64(s.Bytes) / 1e9
			rates = append(rates, s.Bits/1e6)
			passing = append(passing, (proxy.Process.Usage().CPU-proxyBefore).Seconds()/gigabytes)
			servingCosts = append(servingCosts, (serving.Process.Usage().CPU-servingBefore).Seconds()/gigabytes)
		}
		ratio := median(passing) / median(servingCosts)
		table.Row(name, int(median(rates)), median(passing), median(servingCosts), ratio)
		lab.Report(ratio <= 0.7, "%s: passing on costs at most 0.7 of serving: %.2f", name, ratio)
	}
	t.Log(&table)
}
