package failover

import (
	"flag"
	"fmt"
	"log/slog"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"gatemesh/internal/testenv"
	"gatemesh/node"
	"gatemesh/node/nodetest"
)

var growthGateways = flag.Int("growth.gateways", 0, "size of the cluster in TestCostOfEachGatewayIsBounded")

// A meteredCluster counts the bytes that its gateways send from their mesh ports, with all headers.
type meteredCluster struct {
	*nodetest.World
	t        *testing.T
	gateways []*nodetest.Gateway
	idle     float64 // bytes per second of each gateway
}

// startTogether starts n gateways on a LAN, and waits until they are idle.
func startTogether(t *testing.T, n int) *meteredCluster {
	c := &meteredCluster{World: nodetest.New(t, 1), t: t}
	c.Net.Latency(500*time.Microsecond, 0)
	for i := range n {
		g := c.Gateway(i+1, fmt.Sprint("g", i+1))
		c.gateways = append(c.gateways, g)
		g.Start(func(cfg *node.Config) { cfg.Log = slog.New(slog.DiscardHandler) })
		time.Sleep(7 * time.Millisecond) // spreads the heartbeats over their interval
		if i == 0 {
			c.WaitReady(time.Minute, g)
		}
	}
	waitForLargeCluster(c.World, c.gateways, time.Second)
	time.Sleep(12 * time.Second)
	return c
}

// waitForLargeCluster waits until each gateway is ready and sees all gateways. It polls once in each interval, because
// WaitReady polls too often for many gateways. World.Wait restarts a gateway that has drawn another key.
func waitForLargeCluster(w *nodetest.World, gateways []*nodetest.Gateway, interval time.Duration) {
	n := len(gateways)
	unready := func(g *nodetest.Gateway) bool { return !g.Ready(n) }
	w.Wait(fmt.Sprintf("one cluster of %d gateways", n), time.Minute, func() bool {
		time.Sleep(interval)
		return !slices.ContainsFunc(gateways, unready)
	})
}

// sent returns the mean of the bytes that each gateway has sent.
func (c *meteredCluster) sent() (mean float64) {
	for _, g := range c.gateways {
		mean += float64(c.Net.Sent(g.Addr)) / float64(len(c.gateways))
	}
	return mean
}

// cost repeats an event, and returns the mean bytes that one event costs each gateway, beyond c.idle.
func (c *meteredCluster) cost(what string, limit, times int, pause time.Duration, event func(i int)) float64 {
	before := c.sent()
	began := time.Now()
	for i := range times {
		event(i)
		time.Sleep(pause)
	}
	sent := c.sent() - before
	seconds := time.Since(began).Seconds()
	each := (sent - c.idle*seconds) / float64(times)
	c.t.Logf("%s: %.0f B for each of %d gateways, %.0f kB in all; each sends %.1f kB/s",
		what, each, len(c.gateways), each*float64(len(c.gateways))/1e3, sent/seconds/1e3)
	if each > float64(limit) {
		c.t.Errorf("%s costs each gateway more than %d B", what, limit)
	}
	return each
}

// The limits hold for any size, except that a write carries a version vector, and that all pairs of gateways tell each
// other of a death.
func TestCostOfEachGatewayIsBounded(t *testing.T) {
	t.Parallel()
	n := testenv.Size(6, 60)
	if *growthGateways > 0 {
		n = *growthGateways
	}
	synctest.Test(t, func(t *testing.T) {
		c := startTogether(t, n)
		c.idle = c.cost("an idle second", 6000, 8, time.Second, func(int) {})
		var connect []func() *nodetest.Device
		c.cost("a write", 2500+60*n, 8, 250*time.Millisecond, func(i int) {
			at := c.gateways[i%n]
			key, file := c.Enrol(at, fmt.Sprint("d", i))
			connect = append(connect, func() *nodetest.Device { return c.Connect(i+1, key, file, at, nodetest.AsWritten) })
		})
		var devices []*nodetest.Device
		c.cost("a connect", 15_000, 8, 500*time.Millisecond, func(i int) { devices = append(devices, connect[i]()) })
		time.Sleep(6 * time.Second)
		c.cost("a rekey", 1800, 8, 250*time.Millisecond, func(i int) { devices[i].Handshake(t) })
		c.cost("a late heartbeat", 8000, 2, 1800*time.Millisecond, func(int) {
			c.Net.Congest(c.gateways[n-1].Addr, 150*time.Millisecond)
			time.Sleep(200 * time.Millisecond)
			c.Net.Congest(c.gateways[n-1].Addr, 0)
		})
		c.cost("a death", 25_000+1200*n, 1, 0, func(int) {
			time.AfterFunc(300*time.Millisecond, devices[1].At(t, c.gateways...).Disconnect)
			wantSilence(t, devices, 850*time.Millisecond, 2*time.Second)
		})
	})
}

func wantSilence(t *testing.T, devices []*nodetest.Device, limit, during time.Duration) {
	t.Helper()
	silence := nodetest.LongestSilence(devices, during)
	t.Log("the longest silence of a device:", silence)
	wantAtMost(t, "the longest silence", silence, limit)
}

func TestFailuresAmongThirty(t *testing.T) {
	testenv.SkipUnlessLong(t, "starts 30 gateways")
	synctest.Test(t, func(t *testing.T) {
		c := startTogether(t, 30)
		devices := nodetest.Connected(t, c.World, 30, c.gateways[0])
		time.Sleep(10 * time.Second)
		killed := devices[0].At(t, c.gateways...)
		time.AfterFunc(300*time.Millisecond, killed.Kill)
		wantSilence(t, devices, time.Second, 3*time.Second)

		rest := slices.DeleteFunc(slices.Clone(c.gateways), func(g *nodetest.Gateway) bool { return g == killed })
		for _, g := range rest[len(rest)-10:] {
			time.AfterFunc(300*time.Millisecond, g.Disconnect)
		}
		wantSilence(t, devices, 3*time.Second, 6*time.Second)
	})
}
