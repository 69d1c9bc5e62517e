//go:build lab

package lab_test

import (
	"errors"
	"net/netip"
	"regexp"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"gatemesh/internal/testenv"
	"gatemesh/node/lab/labtest"
)

// hostLimit ends a test whose gateway does not notice a change of its host.
const hostLimit = 20 * time.Second

// gatewayWithClient starts a gateway alone, and connects a client.
func gatewayWithClient(t *testing.T, lab *labtest.Lab, g *labtest.Gateway, flags ...string) *labtest.Client {
	t.Helper()
	g.Start(append(flags, "--name", g.Name, "--public", g.Public().String())...)
	g.WaitReady()
	clients := addClients(t, lab, g, 1)
	connect(t, lab, clients)
	return clients[0]
}

// waitEcho waits until a new TCP connection of a client is answered, and returns how long that took.
func waitEcho(lab *labtest.Lab, c *labtest.Client, at netip.Addr, when string) time.Duration {
	return lab.Eventually(hostLimit, c.Name+" reaches the LAN "+when, func() bool {
		_, err := c.Ask(netip.AddrPortFrom(at, labtest.EchoPort), 200*time.Millisecond)
		return err == nil
	})
}

// waitPrints waits until a command prints a text, and logs all that it prints.
func waitPrints(t *testing.T, lab *labtest.Lab, g *labtest.Gateway, command, text string) {
	t.Helper()
	var out string
	lab.Eventually(hostLimit, command+" says "+text, func() bool {
		out, _ = g.TryCLI(strings.Fields(command)...)
		return strings.Contains(out, text)
	})
	t.Logf("%s:\n%s", command, out)
}

// TestLabSetupTaken takes away each part of what a gateway has set up on its host.
func TestLabSetupTaken(t *testing.T) {
	lab := newLab(t)
	g, host := lab.Gateway("gw1"), lab.Host("host")
	c := gatewayWithClient(t, lab, g)
	// Counters are no part of the set-up: a late reply that arrives while a route is missing is dropped and counted.
	state := func() string {
		out, _ := g.Try("", "sh", "-c", `nft --terse --stateless list ruleset; ip -br address show gatemesh0; ip link show gatemesh0 | grep -o 'mtu [0-9]*'
			ip route show dev gatemesh0; ip -6 route show dev gatemesh0; grep . /proc/sys/net/ipv?/conf/all/forwarding`)
		return out
	}
	want := state()
	defer func() {
		if t.Failed() {
			t.Logf("the set-up was:\n%s\nand is:\n%s", want, state())
		}
	}()
	for _, fault := range []string{
		"nft flush ruleset",
		"nft flush chain inet gatemesh0 postrouting",
		"nft 'flush chain inet gatemesh0 forward; delete chain inet gatemesh0 forward'",
		"nft 'add table inet gatemesh0 { flags dormant; }'",
		"ip address flush dev gatemesh0",
		"ip route flush dev gatemesh0; ip -6 route flush dev gatemesh0",
		"ip link set gatemesh0 mtu 1000",
		"sysctl net.ipv4.ip_forward=0",
		"sysctl net.ipv4.conf.gatemesh0.forwarding=0",
		"sysctl net.ipv6.conf.all.forwarding=0",
	} {
		lab.Observe(200 * time.Millisecond) // so that only this change wakes the gateway
		g.Run("sh", "-ec", fault)
		took := lab.Eventually(hostLimit, "set-up after "+fault, func() bool { return state() == want })
		took += waitEcho(lab, c, host.LAN, "after "+fault)
		t.Logf("%s: back after %v", fault, labtest.Round(took))
		lab.Measure(took <= time.Second, "set-up is back within 1 s: %v", took)
	}

	// A flow that begins while there is no NAT, and that the kernel tracks for a firewall.
	g.Run("nft", "table inet theirs { chain c { type nat hook postrouting priority 0; ct state new counter; }; }")
	g.Freeze()
	g.Run("nft", "delete table inet gatemesh0")
	ping := c.Ping(host.LAN, pingEvery)
	lab.Observe(200 * time.Millisecond)
	g.Resume()
	lab.Eventually(hostLimit, "a flow from the gap is answered", func() bool { return len(ping.Log().Replies) > 0 })
	ping.Stop()
}

// TestLabSetupLost keeps a gateway from putting its set-up back. It hands its devices over, and serves again afterwards.
func TestLabSetupLost(t *testing.T) {
	lab := newLab(t)
	gws, host := threeGateways(t, lab), lab.Host("host")
	clients := addClients(t, lab, gws[0], 3)
	connect(t, lab, clients)
	for reason, begin := range map[string]func(*labtest.Gateway) (end func()){
		"keeps changing the nft table": func(g *labtest.Gateway) func() {
			p := g.Node.Start("rival", nil, "timeout", "120", "sh", "-c", "while sleep 0.05; do nft flush ruleset; done")
			return func() { p.Kill() }
		},
		"another route to 100.64.0.0/12": func(g *labtest.Gateway) func() {
			g.Run("ip", "route", "replace", "blackhole", "100.64.0.0/12")
			return func() { g.Run("ip", "route", "del", "blackhole", "100.64.0.0/12") }
		},
	} {
		counts, _ := servingGateways(t, gws, clients)
		i := largest(counts)
		end := begin(gws[i])
		moved := lab.Eventually(hostLimit, "devices leave: "+reason, func() bool {
			counts, _ := servingGateways(t, gws, clients)
			return counts[i] == 0
		})
		for _, c := range clients {
			waitEcho(lab, c, host.LAN, "by another gateway")
		}
		waitPrints(t, lab, gws[i], "status", reason)
		if _, err := gws[i].TryCLI("doctor"); err == nil {
			t.Errorf("%s: doctor succeeds, want a failure", reason)
		}
		if gws[i].Status().Ready {
			t.Errorf("%s: status says that the gateway is ready", reason)
		}
		end()
		back := waitOneCluster(lab, gws)
		t.Logf("%s: devices moved after %v, gateway back after %v", reason, labtest.Round(moved), labtest.Round(back))
		lab.Measure(moved <= 3*time.Second && back <= 5*time.Second, "moved ≤ 3 s, back ≤ 5 s: %v, %v", moved, back)
	}
}

// TestLabFirewall starts a gateway behind firewalld's rules, without and with --open-firewall.
func TestLabFirewall(t *testing.T) {
	testenv.NeedPrograms(t, "conntrack")
	lab := newLab(t)
	g, host := lab.Gateway("gw1"), lab.Host("host")
	const rules = "../../vpn/kernel/testdata/"
	reload := func(command string) { g.Run("sh", "-ec", "nft flush ruleset; "+command) }
	reload("nft -f " + rules + "firewalld.nft")
	c := gatewayWithClient(t, lab, g)
	waitPrints(t, lab, g, "doctor", "inet firewalld filter_FORWARD")
	lab.Eventually(hostLimit, "up warns", func() bool { return strings.Contains(g.Process.Log(), "firewall blocks devices") })
	reload("iptables-nft-restore " + rules + "ufw.iptables")
	waitPrints(t, lab, g, "status", "ip filter FORWARD")
	g.Run("iptables-nft", "-A", "ufw-user-forward", "-i", "gatemesh0", "-j", "ACCEPT")
	lab.Eventually(hostLimit, "the alarm ends", func() bool { return !strings.Contains(g.CLI("status"), "firewall") })
	waitEcho(lab, c, host.LAN, "by the administrator's rule")

	g.Stop()
	g.Start("--open-firewall")
	g.WaitReady()
	c.Configure(c.Config) // a new handshake
	connect(t, lab, []*labtest.Client{c})
	for _, command := range []string{"nft -f " + rules + "firewalld.nft", "iptables-nft-restore " + rules + "docker.iptables"} {
		reload(command)
		took := waitEcho(lab, c, host.LAN, "after "+command)
		t.Logf("%s: open after %v", command, labtest.Round(took))
		lab.Measure(took <= time.Second, "firewall is open again within 1 s: %v", took)
	}
	// While a connection is open, a gateway that stops leaves a table behind on purpose.
	open := regexp.MustCompile(`ESTABLISHED|FIN_WAIT|CLOSE_WAIT`)
	lab.Eventually(hostLimit, "the client's connections have closed", func() bool {
		return !open.MatchString(g.Run("conntrack", "-L", "-p", "tcp", "--dport", strconv.Itoa(labtest.EchoPort)))
	})
	g.Stop()
	if left := g.Run("nft", "list", "ruleset"); strings.Contains(left, "gatemesh") {
		t.Errorf("the stopped gateway has left its rules in the firewall:\n%s", left)
	}
}

// TestLabNoIPv6 starts a gateway on a host without IPv6, which then gets it, a route, and loses both.
func TestLabNoIPv6(t *testing.T) {
	for _, plane := range []string{"tun", "userspace"} {
		t.Run(plane, func(t *testing.T) {
			lab := newLab(t)
			g := lab.Gateway("gw1")
			far := lab.Node("far", labtest.Internet, 40)
			server := netip.AddrPortFrom(ipv6(40), labtest.EchoPort)
			if err := far.AddAddress("eth0", netip.PrefixFrom(server.Addr(), 64)); err != nil {
				t.Fatal(err)
			}
			far.Echo(server)
			g.Run("sysctl", "net.ipv6.conf.all.disable_ipv6=1")
			c := gatewayWithClient(t, lab, g, "--dataplane", plane)
			refused := func(when string) {
				t.Helper()
				took := lab.Eventually(hostLimit, "a burst of connections is refused "+when, func() bool {
					for range 30 {
						// Shorter than the time after which TCP tries again.
						if _, err := c.Ask(server, 900*time.Millisecond); !errors.Is(err, syscall.EHOSTUNREACH) && !errors.Is(err, syscall.ENETUNREACH) {
							return false
						}
					}
					return true
				})
				t.Logf("%s: 30 connections refused after %v", when, labtest.Round(took))
				if out, _ := c.Try("", "ping", "-c1", "-W5", server.Addr().String()); !strings.Contains(out, "unreachable") {
					t.Errorf("%s: ping says %q, want an ICMP error \"unreachable\"", when, out)
				}
				g.CLI("doctor")
			}
			refused("with IPv6 off")
			g.Run("sysctl", "net.ipv6.conf.all.disable_ipv6=0")
			addIPv6(t, g, 1)
			t.Logf("IPv6 on: carried after %v", labtest.Round(waitEcho(lab, c, server.Addr(), "over IPv6")))
			g.Run("ip", "route", "del", "2001:db8::/64")
			refused("without a route")
			g.Run("ip", "-6", "route", "add", "default", "dev", "eth0")
			waitEcho(lab, c, server.Addr(), "by a default route")
			g.Run("sysctl", "net.ipv6.conf.all.disable_ipv6=1")
			refused("with IPv6 switched off")
		})
	}
}
