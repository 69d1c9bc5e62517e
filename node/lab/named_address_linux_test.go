//go:build lab

package lab_test

import (
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"testing"
	"time"

	"gatemesh/node/lab/labtest"
)

// steerToAnyAddress lets the gateways send directly to devices whose files do not name them.
func steerToAnyAddress(g *labtest.Gateway) { g.CLI("cluster", "set", "steering-addresses", "any") }

// awaitReplies waits until every client reaches its gateway through the tunnel, and returns how long that took.
func awaitReplies(lab *labtest.Lab, clients []*labtest.Client, what string) time.Duration {
	left := slices.Clone(clients)
	return lab.Eventually(recoverLimit, what, func() bool {
		left = slices.DeleteFunc(left, func(c *labtest.Client) bool {
			_, err := c.PingOnce(inner, 300*time.Millisecond)
			return err == nil
		})
		return len(left) == 0
	})
}

// mustSendTo checks the endpoints of the clients.
func mustSendTo(lab *labtest.Lab, clients []*labtest.Client, want netip.Addr, when string) {
	var got []netip.Addr
	for _, c := range clients {
		got = append(got, c.Endpoint().Addr())
	}
	lab.Must(slices.Equal(got, slices.Repeat([]netip.Addr{want}, len(got))), "%s: all clients send to %v: %v", when, want, got)
}

// mustAllServe checks that each gateway serves a device.
func mustAllServe(lab *labtest.Lab, gws []*labtest.Gateway) {
	var serving []string
	lab.Within(5*time.Second, func() bool {
		serving = slices.Sorted(maps.Values(servingNames(gws[0])))
		return !slices.ContainsFunc(gws, func(g *labtest.Gateway) bool { return !slices.Contains(serving, g.Name) })
	})
	lab.Must(len(slices.Compact(slices.Clone(serving))) == len(gws), "each gateway serves devices: %v", serving)
}

// TestLabFullTunnelRouter runs routers as OpenWrt configures them: the default route leads into the tunnel, and a host route to the
// endpoint in the file. No firewall keeps the other gateways' messages away.
func TestLabFullTunnelRouter(t *testing.T) {
	lab := newLab(t)
	gws := threeGateways(t, lab)
	var routers []*labtest.Client
	for i := range 4 {
		name := fmt.Sprint("router", i+1)
		r := lab.Client(name, gws[0].AddDevice(name, "--no-backup-gateways", "--allowed-ips", "0.0.0.0/0"))
		r.Run("ip", "route", "flush", "dev", "eth0")
		r.Run("ip", "route", "add", gws[0].Addr.String(), "dev", "eth0")
		routers = append(routers, r)
	}
	waitEnrolled(lab, gws)
	for i, r := range routers {
		r.Up()
		awaitReplies(lab, routers[i:i+1], r.Name+" connects")
	}
	mustAllServe(lab, gws)
	lab.Observe(2 * time.Second)
	mustSendTo(lab, routers, gws[0].Addr, "after steering")

	gws[1].Kill()
	took := awaitReplies(lab, routers, "the routers work without a serving gateway")
	lab.Measure(took <= 2*time.Second, "the routers work %v after a serving gateway was killed; target 2 s", labtest.Round(took))
	drainAsFarAsPossible(t, gws[0])
	awaitReplies(lab, routers, "the routers work after a drain")
	mustSendTo(lab, routers, gws[0].Addr, "after a drain")

	gws[0].Stop()
	gws[0].Start()
	gws[0].WaitReady()
	took = awaitReplies(lab, routers, "the routers work after a restart of their gateway")
	lab.Measure(took <= 3*time.Second, "the routers work %v after their gateway has restarted; target 3 s", labtest.Round(took))
}

// TestLabOnePeerAtVirtualAddress cuts the power of all gateways. The holder of the virtual address does not return.
func TestLabOnePeerAtVirtualAddress(t *testing.T) {
	lab := newLab(t)
	gws := virtualGateways(lab, 3, "--virtual-address", virtual4.String())
	holder := soleHolder(lab, gws, virtual4)
	var clients []*labtest.Client
	for i := range 6 {
		name := fmt.Sprint("device", i+1)
		clients = append(clients, lab.Client(name, gws[0].AddDevice(name, "--no-backup-gateways")))
	}
	waitEnrolled(lab, gws)
	for i, c := range clients {
		c.Up()
		awaitReplies(lab, clients[i:i+1], c.Name+" connects")
	}
	mustAllServe(lab, gws)
	lab.Observe(3 * time.Second) // the gateways store the devices' routes
	mustSendTo(lab, clients, virtual4.Addr(), "after steering")

	for _, g := range gws {
		g.Freeze()
	}
	for _, g := range gws {
		g.Kill()
	}
	lab.Observe(3 * time.Second) // the virtual address expires
	for _, g := range gws {
		if g != holder {
			g.Start()
		}
	}
	t.Logf("all devices work %v after two gateways were started", labtest.Round(awaitReplies(lab, clients, "the devices work after the power cut")))
	mustSendTo(lab, clients, virtual4.Addr(), "after the power cut")
}

// TestLabSyncConf reloads the files with `wg syncconf` after the gateway in the files has died.
func TestLabSyncConf(t *testing.T) {
	lab := newLab(t)
	gws := threeGateways(t, lab)
	clients := addClients(t, lab, gws[0], 3)
	waitEnrolled(lab, gws)
	connect(t, lab, clients)
	lab.Observe(3 * time.Second) // the successors get the keys
	gws[0].Kill()
	awaitReplies(lab, clients, "the devices fail over")
	lab.Observe(5 * time.Second) // the successors renew the keys
	for _, c := range clients {
		if _, err := c.Try(c.Config.Setconf(), "wg", "syncconf", c.Interface, "/dev/stdin"); err != nil {
			t.Fatal(err)
		}
	}
	mustSendTo(lab, clients, gws[0].Addr, "after the reload")
	took := awaitReplies(lab, clients, "the devices work after the reload")
	lab.Measure(took <= 27*time.Second, "the devices work %v after the reload; target: the next keepalive, 27 s", labtest.Round(took))
}
