//go:build lab

package lab_test

import (
	"fmt"
	"net/netip"
	"strings"
	"testing"
	"time"

	"gatemesh/node/lab/labtest"
)

// provider makes a router with some addresses, and the default route of the gateways. The first is their next hop.
func provider(lab *labtest.Lab, gws []*labtest.Gateway, addresses ...string) *labtest.Node {
	n := lab.Node("provider", labtest.Internet, 40)
	for _, a := range addresses {
		n.Run("ip", "addr", "add", a+"/32", "dev", "eth0")
	}
	for _, g := range gws {
		g.Run("ip", "route", "replace", "default", "via", addresses[0], "dev", "eth0", "onlink")
	}
	return n
}

func answersPing(n *labtest.Node, address string) bool {
	_, err := n.PingOnce(netip.MustParseAddr(address), time.Second)
	return err == nil
}

// waitStatusLine waits until `gatemesh status` prints a text, or no longer does.
func waitStatusLine(t *testing.T, lab *labtest.Lab, g *labtest.Gateway, text string, want bool) {
	t.Helper()
	var out string
	lab.Eventually(recoverLimit, fmt.Sprintf("status of %s has %q: %v", g.Name, text, want), func() bool {
		out, _ = g.TryCLI("status")
		return out != "" && strings.Contains(out, text) == want
	})
	if at := strings.Index(out, text); want {
		t.Log(out[strings.LastIndex(out[:at], "\n")+1:])
	}
}

// The hosts have name servers, their next hop and the peer of a connection within the pool. They keep all of them when
// a gateway creates the cluster, joins it and restarts, and no device gets one.
func TestLabPoolSparesHost(t *testing.T) {
	const (
		hop        = "100.64.0.2"
		direct     = "100.64.0.5" // a name server in resolv.conf
		behindStub = "100.64.0.7" // a name server behind systemd-resolved
		peer       = "100.64.0.9"
		late       = "100.64.0.12" // a name server that is added while the gateway runs
	)
	lab := newLab(t)
	a, b := lab.Gateway("gw1"), lab.Gateway("gw2")
	gws := []*labtest.Gateway{a, b}
	server := netip.MustParseAddrPort(peer + ":7")
	provider(lab, gws, hop, direct, behindStub, peer, late).Echo(server)
	conn, err := b.Dial(server, recoverLimit)
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	start := func(g *labtest.Gateway, needs []string, flags ...string) {
		g.Start(append(flags, "--name", g.Name)...)
		g.WaitReady()
		for _, address := range needs {
			if !answersPing(g.Node, address) {
				t.Errorf("%s is cut off from %s", g.Name, address)
			}
		}
	}
	a.NameServers(direct, "")
	b.NameServers("127.0.0.53", behindStub)
	start(a, []string{hop, direct}, "--pool", "100.64.0.0/28")
	start(b, []string{hop, behindStub, peer}, "--key", a.Key(), "--join", a.Addr.String())
	b.Kill()
	start(b, []string{hop, behindStub, peer})
	waitOneCluster(lab, gws)

	// A name server is added.
	a.NameServers(direct, late)
	took := lab.Eventually(recoverLimit, "a name server that came late answers", func() bool { return answersPing(a.Node, late) })
	lab.Measure(took <= 5*time.Second, "a name server that came late answers within 5 s: %v", took)

	// Devices fill the pool, except for the five addresses above.
	b.AddDevice("marker") // it arrives after what b has reserved
	lab.Eventually(recoverLimit, "gw1 has what gw2 wrote", func() bool { return len(a.Devices()) == 1 })
	a.CLI("device", "remove", "marker")
	var last labtest.Config
	const poolSize, reserved = 13, 5
	for i := range poolSize - reserved {
		last = a.AddDevice(fmt.Sprint("d", i))
	}
	if _, err := a.TryCLI("device", "add", "surplus"); err == nil || !strings.Contains(err.Error(), "cluster set pool") {
		t.Errorf("device add with only the hosts' addresses left = %v, want a refusal that names `cluster set pool`", err)
	}
	c := lab.Client("d7", last)
	connect(t, lab, []*labtest.Client{c})

	// A name server gets an address that a device already has.
	a.NameServers(last.Addresses[0].Addr().String(), "")
	waitStatusLine(t, lab, a, `device "d7" has no IPv4`, true)
	a.CLI("device", "remove", "d7")
	waitStatusLine(t, lab, a, `device "d7"`, false)
}

// A cloud has its package mirror and metadata service behind the default route. The host keeps them, also when the pool grows.
// The pool cannot grow into a route of the host.
func TestLabPoolLeavesCloudServices(t *testing.T) {
	const mirror, metadata = "100.100.2.148", "100.100.100.200"
	lab := newLab(t)
	g := lab.Gateway("gw1")
	provider(lab, []*labtest.Gateway{g}, "203.0.113.1", mirror, metadata)
	g.Start()
	g.WaitReady()
	clients := []*labtest.Client{lab.Client("first", g.AddDevice("first"))}
	check := func() {
		connect(t, lab, clients)
		for _, address := range []string{mirror, metadata} {
			lab.Must(lab.Within(5*time.Second, func() bool { return answersPing(g.Node, address) }), "the host reaches %s", address)
		}
	}
	check()
	g.CLI("cluster", "set", "pool", "100.64.0.0/11")
	clients = append(clients, lab.Client("second", g.AddDevice("second")))
	lab.Eventually(recoverLimit, "the host routes the wider pool", func() bool { return strings.Contains(g.Run("ip", "route"), "100.64.0.0/11") })
	check()
	g.Run("ip", "route", "add", "100.112.0.0/24", "dev", "eth0")
	_, err := g.TryCLI("cluster", "set", "pool", "100.64.0.0/10")
	lab.Must(err != nil && strings.Contains(err.Error(), "100.112.0.0/24"), "a pool that cannot grow says why: %v", err)
	lab.Must(!strings.Contains(g.CLI("status", "--verbose"), "100.64.0.0/10"), "the pool is unchanged")
}

// The host has the route and the firewall rule that Tailscale sets up.
func TestLabPoolBesideTailscale(t *testing.T) {
	lab := newLab(t)
	g := lab.Gateway("gw1")
	g.Run("sh", "-ec", "ip route add 100.100.100.100 dev eth0 table 52; ip rule add pref 5270 lookup 52; "+
		nftRule("input", `iifname != "tailscale0" ip saddr 100.64.0.0/10 drop`))
	g.Start()
	g.WaitReady()
	c := lab.Client("laptop", g.AddDevice("laptop"))
	c.Up()
	lab.Eventually(recoverLimit, "the device reaches the gateway's host", func() bool { return answersPing(c.Node, "10.71.0.1") })
}

// The gateways' own address cannot be kept outside. A gateway whose host needs it says so, and joins once the pool has
// moved.
func TestLabPoolRefused(t *testing.T) {
	lab := newLab(t)
	a, b := lab.Gateway("gw1"), lab.Gateway("gw2")
	a.Start()
	a.WaitReady()
	provider(lab, []*labtest.Gateway{b}, "100.64.0.1")
	starts := []struct {
		name  string
		flags []string
	}{
		{name: "create", flags: []string{"--pool", "100.64.0.0/16"}},
		{name: "join", flags: []string{"--key", a.Key(), "--join", a.Addr.String()}},
		{name: "restart"},
	}
	for i, start := range starts {
		b.Start(start.flags...)
		b.Process.MayEnd()
		lab.Eventually(recoverLimit, "gw2 decides", func() bool { return b.Process.Ended() || b.Ready() })
		if log := b.Process.Log(); strings.Count(log, "collides with this host's next hop 100.64.0.1") != i+1 {
			t.Fatalf("%s is not refused for the next hop:\n%s", start.name, log)
		}
	}
	t.Log(b.Process.Log())

	// The userspace data plane needs no route, so the gateway can start and move the pool.
	b.Start("--dataplane", "userspace")
	b.WaitReady()
	b.CLI("cluster", "set", "pool", "10.77.0.0/16")
	b.Stop()
	b.Start("--dataplane", "tun")
	b.WaitReady()
	lab.Eventually(recoverLimit, "gw1 gives up the empty prefix", func() bool {
		return !strings.Contains(a.Run("ip", "route"), "100.64.")
	})
}

// Running gateways of both data planes serve the devices of a new prefix, and those of the old one as before.
func TestLabPoolGrows(t *testing.T) {
	for _, plane := range []string{"tun", "userspace"} {
		t.Run(plane, func(t *testing.T) {
			lab := newLab(t)
			a, b := lab.Gateway("gw1"), lab.Gateway("gw2")
			server := netip.AddrPortFrom(lab.Host("host").LAN, labtest.EchoPort)
			flags := []string{"--dataplane", plane, "--pool", "100.64.0.0/24"}
			a.Start(flags...)
			a.WaitReady()
			b.Start("--key", a.Key(), "--join", a.Addr.String(), "--standby")
			b.WaitReady()
			waitOneCluster(lab, []*labtest.Gateway{a, b})
			clients := addClients(t, lab, a, 1)
			connect(t, lab, clients)
			p := startPings(lab, clients)
			begin := time.Now()
			for i, prefix := range []string{"10.77.0.0/16", "100.64.0.0/16"} {
				pool := netip.MustParsePrefix(prefix)
				name := fmt.Sprint("new", i)
				b.CLI("cluster", "set", "pool", prefix)
				at := time.Now()
				conf := b.AddDevice(name)
				if !pool.Contains(conf.Addresses[0].Addr()) {
					t.Errorf("a new device has the addresses %v, want the first in %s", conf.Addresses, pool)
				}
				c := lab.Client(name, conf.Toward(a.Public()))
				c.Up()
				waitAnswer(lab, c, server)
				lab.Eventually(recoverLimit, "the gateway answers in "+prefix, func() bool { return answersPing(c.Node, pool.Addr().Next().String()) })
				t.Logf("a device of %s is served %v after the change", pool, labtest.Round(time.Since(at)))
				clients = append(clients, c)
			}
			p.waitBack(time.Now(), everyClient)
			end := time.Now()
			gap, _ := p.stop()[0].Gap(begin, end)
			lab.Measure(gap <= time.Second, "the earlier device is silent for ≤ 1 s: %v", gap)

			// A restart with the old --pool keeps the new prefixes.
			a.Stop()
			a.Start(flags...)
			a.WaitReady()
			b.Stop()
			for _, c := range clients {
				waitAnswer(lab, c, server)
			}
		})
	}
}

// A prefix that is the network of one host is refused anywhere. If that gateway was away, it keeps its network and says
// that it cannot route the prefix.
func TestLabPoolCollidesElsewhere(t *testing.T) {
	lab := newLab(t)
	a, b := lab.Gateway("gw1"), lab.Gateway("gw2")
	b.Run("ip", "route", "add", "10.0.0.0/8", "dev", "eth1")
	a.Start("--name", a.Name)
	a.WaitReady()
	a.AddDevice("old")
	b.Start("--name", b.Name, "--key", a.Key(), "--join", a.Addr.String())
	b.WaitReady()
	waitOneCluster(lab, []*labtest.Gateway{a, b})
	_, err := a.TryCLI("cluster", "set", "pool", "10.77.0.0/16")
	t.Log(err)
	if err == nil || !strings.Contains(err.Error(), "10.0.0.0/8 dev eth1") {
		t.Fatalf("cluster set pool = %v, want a refusal that names the route of gw2", err)
	}
	b.Stop()
	a.CLI("cluster", "set", "pool", "10.77.0.0/16")
	b.Start()
	b.WaitReady()
	waitStatusLine(t, lab, b, "collides with this host's 10.0.0.0/8 dev eth1", true)
	if route := b.Run("ip", "route", "get", "10.77.0.9"); !strings.Contains(route, "eth1") {
		t.Errorf("the host has lost its network: %s", route)
	}
	a.CLI("cluster", "set", "pool", "172.20.0.0/16")
	waitStatusLine(t, lab, b, "collides", false)
}
