//go:build lab

package lab_test

import (
	"fmt"
	"io"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"gatemesh/node/lab/labtest"
)

// TestLabNarrowPath puts a router with an MTU of 1,400 bytes on the way from a gateway to a client.
func TestLabNarrowPath(t *testing.T) {
	for _, tt := range []struct {
		name           string
		ipv6, filtered bool // filtered: the router sends no ICMP errors
		flags          []string
	}{
		{name: "IPv4 without ICMP: the router fragments", filtered: true},
		{name: "IPv6 with ICMP: the gateway fragments", ipv6: true},
		{name: "IPv6 without ICMP: packets must fit", ipv6: true, filtered: true, flags: []string{"--mtu", "1280"}},
	} {
		t.Run(tt.name, func(t *testing.T) {
			lab := newLab(t)
			g, host := lab.Gateway("gw1"), lab.Host("host")
			addIPv6(t, g, 1)
			g.Start("--public", g.Public().String(), "--dataplane", "tun")
			g.WaitReady()
			c := lab.Client("client", g.AddDevice("client", tt.flags...))
			if tt.ipv6 {
				c.Configure(c.Config.Toward(netip.AddrPortFrom(ipv6(1), labtest.WireGuardPort)))
			}
			narrowWayBack(t, lab, g, c, tt.filtered)
			c.Up()
			lab.Eventually(recoverLimit, "an answer to a small ping", func() bool {
				_, err := c.PingOnce(inner, 200*time.Millisecond)
				return err == nil
			})
			if tt.flags == nil { // single datagrams
				if out, err := c.Try("", "ping", "-c", "1", "-w", "10", "-i", "0.2", "-s", "1392", inner.String()); err != nil {
					t.Errorf("ping of 1,392 bytes: %v\n%s", err, out)
				}
			}
			t.Logf("1 MiB came back in %v", echoMegabyte(t, c, host)) // batches (UDP_SEGMENT)
		})
	}
}

// narrowWayBack routes what g sends to c through a router with an MTU of 1,400 bytes.
func narrowWayBack(t *testing.T, lab *labtest.Lab, g *labtest.Gateway, c *labtest.Client, filtered bool) {
	t.Helper()
	r := lab.Node("router", labtest.Internet, 40)
	r.Run("sysctl", "net.ipv4.ip_forward=1", "net.ipv6.conf.all.forwarding=1")
	r.Run("ip", "address", "add", ipv6(40).String()+"/64", "dev", "eth0", "nodad")
	c.Run("ip", "address", "add", ipv6(50).String()+"/64", "dev", "eth0", "nodad")
	for to, via := range map[netip.Addr]netip.Addr{c.Addr: r.Addr, ipv6(50): ipv6(40)} {
		g.Run("ip", "route", "add", to.String(), "via", via.String())
		r.Run("ip", "route", "add", to.String(), "dev", "eth0", "mtu", "lock", "1400")
	}
	rules := "icmp type redirect drop; icmpv6 type nd-redirect drop;"
	if filtered {
		rules += "icmp type destination-unreachable drop; icmpv6 type packet-too-big drop;"
	}
	r.Run("nft", "table inet narrow { chain out { type filter hook output priority 0; "+rules+" }; }")
}

// echoMegabyte returns how long 1 MiB takes to the host's echo and back.
func echoMegabyte(t *testing.T, c *labtest.Client, host *labtest.Host) time.Duration {
	t.Helper()
	conn, err := c.Dial(netip.AddrPortFrom(host.LAN, labtest.EchoPort), recoverLimit)
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	begin := time.Now()
	conn.SetDeadline(begin.Add(recoverLimit))
	go conn.Write(make([]byte, 1<<20)) // if it fails, so does the read
	if n, err := io.CopyN(io.Discard, conn, 1<<20); err != nil {
		t.Fatalf("the download hangs after %d bytes: %v", n, err)
	}
	return time.Since(begin)
}

// TestLabIPv4OnlyDevice gives files to the real wg-quick on a host that has IPv6 switched off.
func TestLabIPv4OnlyDevice(t *testing.T) {
	lab := newLab(t)
	g := lab.Gateway("gw1")
	n := lab.Node("client", labtest.Internet, 50)
	g.Start("--public", g.Public().String())
	g.WaitReady()
	n.Run("sysctl", "net.ipv6.conf.all.disable_ipv6=1", "net.ipv6.conf.default.disable_ipv6=1")
	up := func(name string, flags ...string) error {
		name = fmt.Sprint(name, os.Getpid()) // all namespaces share the directory of wireguard-go's sockets
		file := filepath.Join(t.TempDir(), name+".conf")
		if err := os.WriteFile(file, []byte(g.CLI(append([]string{"device", "add", name}, flags...)...)), 0o600); err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { n.Try("", "ip", "link", "del", name) }) // ends wireguard-go
		_, err := n.Try("", slices.Concat([]string{"env"}, wgQuickEnv(t), []string{"wg-quick", "up", file})...)
		return err
	}
	if err := up("both"); err == nil || !strings.Contains(err.Error(), "ip -6 address add") {
		t.Errorf("wg-quick did not fail on the IPv6 address: %v", err)
	}
	if err := up("four", "--ipv4-only"); err != nil {
		t.Fatal(err)
	}
	lab.Eventually(recoverLimit, "an answer through the tunnel", func() bool {
		_, err := n.PingOnce(inner, 200*time.Millisecond)
		return err == nil
	})
}
