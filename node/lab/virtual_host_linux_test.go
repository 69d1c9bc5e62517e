//go:build lab

package lab_test

import (
	"errors"
	"fmt"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"gatemesh/node/lab/labtest"
)

var (
	virtual4   = netip.MustParsePrefix("192.0.2.251/24")
	virtual6   = netip.MustParsePrefix("2001:db8::251/64")
	virtualLAN = netip.MustParsePrefix("198.51.100.251/24")
)

// giveIPv6 gives a node on the internet an address beside virtual6.
func giveIPv6(n *labtest.Node) {
	n.Run("ip", "address", "add", fmt.Sprintf("2001:db8::%d/64", n.Addr.As4()[3]), "dev", "eth0", "nodad")
}

// virtualGateways starts a cluster of n gateways with the same flags.
func virtualGateways(lab *labtest.Lab, n int, flags ...string) (gws []*labtest.Gateway) {
	for i := range n {
		g := lab.Gateway(fmt.Sprintf("gw%d", i+1))
		giveIPv6(g.Node)
		g.Start(append([]string{"--name", g.Name}, flags...)...)
		gws = append(gws, g)
		if i == 0 {
			g.WaitReady()
			flags = append(flags, "--key", g.Key(), "--join", g.Addr.String())
		}
	}
	waitOneCluster(lab, gws)
	return gws
}

// hostsWith returns the gateways whose kernel has an address.
func hostsWith(gws []*labtest.Gateway, p netip.Prefix) []*labtest.Gateway {
	return slices.DeleteFunc(slices.Clone(gws), func(g *labtest.Gateway) bool { return !g.HasAddress(p.Addr()) })
}

// soleHolder waits until exactly one of the gateways has an address, and returns that gateway.
func soleHolder(lab *labtest.Lab, gws []*labtest.Gateway, p netip.Prefix) *labtest.Gateway {
	var have []*labtest.Gateway
	lab.Eventually(recoverLimit, "one holder of "+p.String(), func() bool {
		have = hostsWith(gws, p)
		return len(have) == 1
	})
	return have[0]
}

// TestLabVirtualRefused starts gateways with virtual addresses that they cannot use. Each gateway says why.
func TestLabVirtualRefused(t *testing.T) {
	patient(t)
	lab := newLab(t)
	foreign := lab.Node("foreign", labtest.Internet, 251)
	foreign.Run("ip", "link", "set", "eth0", "address", "02:00:00:00:00:fb")
	giveIPv6(foreign)
	const inUse = "in use by the host with MAC 02:00:00:00:00:fb"
	cases := []struct {
		address      string
		unprivileged bool
		want         string
	}{
		{address: "192.0.2.1/24", want: "this host's own address"},
		{address: virtual4.String(), want: inUse},
		{address: virtual6.String(), want: inUse},
		{address: "203.0.113.9/24", want: "outside the prefixes"},
		{address: "192.0.2.252/24", unprivileged: true, want: "no permission"},
	}
	var gws []*labtest.Gateway
	for i, c := range cases {
		g := lab.Gateway(fmt.Sprintf("gw%d", i+1))
		if c.unprivileged {
			g = g.Node.Gateway("nobody", nobody)
		}
		giveIPv6(g.Node)
		g.Start("--virtual-address", c.address)
		g.Process.MayEnd()
		gws = append(gws, g)
	}
	for i, c := range cases {
		g := gws[i]
		if c.want == inUse { // another host cannot stop a start
			g.WaitReady()
			lab.Eventually(recoverLimit, "status shows the problem", func() bool { return strings.Contains(g.CLI("status"), c.want) })
			lab.Must(!strings.Contains(g.CLI("cluster", "show"), c.address), "%s is not added", c.address)
			continue
		}
		lab.Eventually(recoverLimit, "the refusal of "+c.address, g.Process.Ended)
		log := g.Process.Log()
		for _, want := range []string{c.want, "hint: "} {
			if !strings.Contains(log, want) {
				t.Errorf("with --virtual-address %s, the log lacks %q:\n%s", c.address, want, log)
			}
		}
	}
}

// TestLabVirtualSetting takes an address over from another host, at running gateways, and removes it again.
func TestLabVirtualSetting(t *testing.T) {
	patient(t)
	lab := newLab(t)
	foreign := lab.Node("foreign", labtest.Internet, 251)
	gws := virtualGateways(lab, 2)
	set := []string{"cluster", "set", "virtual-addresses", virtual4.String() + "," + virtual6.String()}
	out, err := gws[0].TryCLI(set...)
	lab.Must(strings.Contains(fmt.Sprint(out, err), "in use by the host"), "an address in use is refused: %v", err)
	gws[0].CLI(append(set, "--force")...)
	soleHolder(lab, gws, virtual6)
	lab.Must(len(hostsWith(gws, virtual4)) == 0, "no gateway takes an address for which a host answers")
	foreign.Run("ip", "address", "flush", "dev", "eth0")
	holder := soleHolder(lab, gws, virtual4)
	next := gws[1-slices.Index(gws, holder)]
	lab.Eventually(recoverLimit, "a next holder", func() bool {
		return strings.Contains(next.CLI("status"), "192.0.2.251 held by "+holder.Name+"; next: "+next.Name)
	})
	holder.Kill()
	soleHolder(lab, []*labtest.Gateway{next}, virtual4)
	next.CLI("cluster", "set", "virtual-addresses", "none")
	lab.Eventually(recoverLimit, "the removal", func() bool {
		return len(hostsWith(gws, virtual4))+len(hostsWith(gws, virtual6)) == 0 &&
			!strings.Contains(next.CLI("status"), virtual4.Addr().String())
	})
}

// TestLabVirtualBeforeLease starts a gateway before its host has an address. The gateway waits, and then takes the virtual address.
func TestLabVirtualBeforeLease(t *testing.T) {
	patient(t)
	lab := newLab(t)
	g := unplugged(lab, "a", 1)
	g.Start("--virtual-address", virtual4.String())
	lab.Eventually(recoverLimit, "the gateway waits", func() bool { return strings.Contains(g.Process.Log(), "waiting for the network") })
	g.Run("ip", "link", "set", "eth0", "up")
	lease(g, 1)
	g.WaitReady()
	soleHolder(lab, []*labtest.Gateway{g}, virtual4)
}

// TestLabVirtualAddressLapses removes the address until its holder has sent to a client from another address. The client's firewall
// then drops all that the client sends, so only a message from the virtual address can bring the client back.
func TestLabVirtualAddressLapses(t *testing.T) {
	patient(t)
	lab := newLab(t)
	g := soleHolder(lab, virtualGateways(lab, 1, "--virtual-address", virtual4.String()), virtual4)
	d := lab.Device("device", g.AddDevice("device"))
	d.Run("sh", "-ec", nftRule("output", "ip daddr "+g.Addr.String()+" meta l4proto udp counter drop"))
	if err := d.Up(); err != nil {
		t.Fatal(err)
	}
	ping := d.Ping(inner, 10*time.Millisecond)
	lab.Eventually(recoverLimit, "the device is served", func() bool { return ping.Answered(d.Started) > 0 })
	host := lab.Host("host")
	g.CLI("rule", "allow", "--from", host.LAN.String(), "--to", "devices:icmp")
	defer host.PingAll(g.LAN, []netip.Addr{d.Inner()}, 10*time.Millisecond)()
	lab.Eventually(recoverLimit, "the device sends to the gateway's own address", func() bool {
		_, _ = g.Try("", "ip", "address", "del", virtual4.Addr().String()+"/32", "dev", "eth0") // fails until the gateway has renewed the address
		return !strings.Contains(d.Run("nft", "list", "ruleset"), "packets 0 ")
	})
	lapsed := time.Now()
	took := lab.Eventually(recoverLimit, "the device is served again", func() bool { return ping.Answered(lapsed) > 0 })
	t.Logf("served again after %v", labtest.Round(took))
}

// TestLabVirtualHost: what the addresses mean to the host of their holder, and to the LAN.
func TestLabVirtualHost(t *testing.T) {
	patient(t)
	lab := newLab(t)
	all := []netip.Prefix{virtual4, virtual6, virtualLAN}
	gws := virtualGateways(lab, 1, "--virtual-address", virtual4.String()+","+virtual6.String(), "--virtual-address", virtualLAN.String())
	g := gws[0]
	soleHolder(lab, gws, virtual4)
	g.Kill()
	g.Start() // finds its flags, and its leftovers
	g.WaitReady()
	for _, p := range all {
		soleHolder(lab, gws, p)
		if route := g.Run("ip", "route", "get", p.Addr().Prev().String()); strings.Contains(route, p.Addr().String()) {
			t.Errorf("the host's own traffic leaves from the virtual address: %s", route)
		}
	}
	lab.Eventually(recoverLimit, "the holder in status and list", func() bool {
		return strings.Contains(g.CLI("status"), "192.0.2.251 held by gw1") &&
			strings.Contains(g.CLI("gateway", "list"), "192.0.2.1:51820 (holds 192.0.2.251, ")
	})

	// A host on the LAN reaches a device through the virtual address.
	d := lab.Device("device", g.AddDevice("device"))
	host := lab.Host("host")
	g.CLI("rule", "allow", "--from", host.LAN.String(), "--to", "devices:icmp")
	if err := d.Up(); err != nil {
		t.Fatal(err)
	}
	defer host.PingAll(virtualLAN.Addr(), []netip.Addr{d.Inner()}, 50*time.Millisecond)()
	lab.Eventually(recoverLimit, "a packet by the LAN's next hop", func() bool { return d.Received(host.LAN) > 0 })
	if at := d.Endpoint().Addr(); at != virtual4.Addr() {
		t.Errorf("the device sends to %v, want %v", at, virtual4.Addr())
	}

	// The LAN's interface is down for a while, and then the gateway stops.
	g.Run("ip", "link", "set", "eth1", "down")
	lab.Eventually(recoverLimit, "a warning", func() bool { return strings.Contains(g.CLI("status"), "eth1: the interface is down") })
	g.Run("ip", "link", "set", "eth1", "up")
	soleHolder(lab, gws, virtualLAN)
	g.Stop()
	for _, p := range all {
		if g.HasAddress(p.Addr()) {
			t.Errorf("%v outlasts the gateway", p)
		}
	}
}

// TestLabVirtualDeaf: a deaf gateway takes no address, although it has no devices that would tell it of its deafness.
func TestLabVirtualDeaf(t *testing.T) {
	patient(t)
	lab := newLab(t)
	gws := virtualGateways(lab, 2, "--virtual-address", virtual4.String())
	deaf := gws[1-slices.Index(gws, soleHolder(lab, gws, virtual4))]
	deaf.Loss(100, 0)
	lab.Eventually(recoverLimit, "the deaf gateway gives up its devices and has no address", func() bool {
		return strings.Contains(deaf.Process.Log(), "leaving the devices to the other gateways") && !deaf.HasAddress(virtual4.Addr())
	})
}

// TestLabVirtualHook: a hook that fails is shown, and run until it succeeds.
func TestLabVirtualHook(t *testing.T) {
	patient(t)
	lab := newLab(t)
	hook := filepath.Join(t.TempDir(), "hook")
	write := func(script string) {
		if err := errors.Join(os.WriteFile(hook+".new", []byte(script), 0o600), os.Rename(hook+".new", hook)); err != nil {
			t.Fatal(err)
		}
	}
	write(`echo "cannot move $1 to $2" >&2; exit 1`)
	g := virtualGateways(lab, 1, "--virtual-address", "203.0.113.9/32", "--virtual-address-hook", "sh "+hook)[0]
	shown := func() bool { return strings.Contains(g.CLI("status"), "cannot move 203.0.113.9 to eth0") }
	lab.Eventually(recoverLimit, "the hook's failure", shown)
	write("true")
	lab.Eventually(recoverLimit, "the hook's success", func() bool { return !shown() })
}
