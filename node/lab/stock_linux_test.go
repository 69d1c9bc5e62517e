//go:build lab

package lab_test

import (
	"net/netip"
	"strings"
	"testing"
	"time"

	"gatemesh/node/lab/labtest"
)

// TestLabStock tests each build of the stock client: steered or not, with a new address, over IPv6, after its gateway
// died, and in the long form over two rekeys.
func TestLabStock(t *testing.T) {
	for _, build := range []labtest.Stock{labtest.Module, labtest.Debian} {
		t.Run(string(build), func(t *testing.T) {
			patient(t)
			lab := newLab(t)
			testStockClient(t, lab, build)
		})
	}
}

func testStockClient(t *testing.T, lab *labtest.Lab, build labtest.Stock) {
	gws := threeGateways(t, lab)
	clients := make([]*labtest.Client, 3)
	for i, name := range []string{"one", "two", "three"} {
		clients[i] = lab.ClientOf(build, name, gws[0].AddDevice(name))
	}
	connect(t, lab, clients)
	counts, serving := servingGateways(t, gws, clients)
	if counts[0] == len(clients) {
		t.Errorf("no client was steered: %v", counts)
	}
	c := clients[0]
	begin := time.Now()
	ping := c.Ping(inner, pingEvery)
	lab.Eventually(recoverLimit, "answers", func() bool { return len(ping.Log().Replies) >= 5 })

	// The rekeys come before anything else happens.
	handshakes := 0
	if labtest.Full() {
		handshakes = <-watchHandshakes(lab, c, 250*time.Second)
		if handshakes < 3 {
			t.Errorf("%d handshakes in 250 s, want at least 3", handshakes)
		}
	}
	lostBefore := len(ping.Log().Lost)

	var silent, roamed time.Duration
	if build == labtest.Module || labtest.Full() {
		silent, roamed = readdress(t, lab, gws[serving[c]], c, ping)
	}

	killed := gws[serving[c]].Kill()
	dead := time.Now()
	lab.Eventually(recoverLimit, "an answer after the kill", func() bool {
		_, ok := ping.Log().FirstAfter(dead)
		return ok
	})
	lab.Observe(time.Second)
	moved, _ := ping.Log().Gap(killed, time.Now())
	log := ping.Stop()

	// The file has no IPv4 endpoint: wireguard-go sends to a wrong address when it changes the family.
	conf := gws[(serving[c]+1)%len(gws)].AddDevice("six", "--no-backup-gateways")
	for i, g := range gws {
		if !g.Process.Ended() {
			addIPv6(t, g, i+1)
			conf = conf.Toward(netip.AddrPortFrom(ipv6(i+1), labtest.WireGuardPort))
		}
	}
	six := overIPv6(t, lab.ClientOf(build, "six", conf))
	var table labtest.Table
	table.Row("client", "time", "handshakes", "pings answered", "lost before", "silent at another address", "gap there",
		"gap after kill", "first answer over IPv6")
	table.Row(build, time.Since(begin), handshakes, len(log.Replies), lostBefore, silent, roamed, moved, six)
	t.Log(&table)
	lab.Must(lostBefore == 0, "0 pings lost while nothing happens: %d", lostBefore)
	lab.Measure(roamed-silent <= 200*time.Millisecond, "a client that speaks at another address has an answer ≤ 200 ms later: %v", roamed-silent)
	lab.Measure(moved <= time.Second, "gap after kill -9 ≤ 1 s: %v", moved)
}

// readdress gives a client another address. It returns after how long the client sent something from there, and got an
// answer.
func readdress(t *testing.T, lab *labtest.Lab, g *labtest.Gateway, c *labtest.Client, ping *labtest.Ping) (silent, roamed time.Duration) {
	t.Helper()
	capture := g.Capture(labtest.WireGuardPort)
	at := time.Now()
	c.Readdress(netip.MustParsePrefix("192.0.2.251/24"))
	// The build of 2022 keeps using the removed address until it has received nothing for 15 s.
	lab.Eventually(recoverLimit, "something from another address", func() bool { return capture.Flow(c.Addr, false) != labtest.Counts{} })
	silent = time.Since(at)
	lab.Eventually(recoverLimit, "an answer there", func() bool {
		_, ok := ping.Log().FirstAfter(at.Add(silent))
		return ok
	})
	lab.Observe(time.Second)
	roamed, _ = ping.Log().Gap(at, time.Now())
	if now := c.Endpoint(); now != g.Public() {
		t.Errorf("after its own address changed, %s sends to %v, want %v", c.Name, now, g.Public())
	}
	return silent, roamed
}

func addIPv6(t *testing.T, g *labtest.Gateway, n int) {
	t.Helper()
	if err := g.AddAddress("eth0", netip.PrefixFrom(ipv6(n), 64)); err != nil {
		t.Fatal(err)
	}
}

// ipv6 is the n-th address of the internet's IPv6.
func ipv6(n int) netip.Addr { return netip.AddrFrom16([16]byte{0x20, 0x01, 0x0d, 0xb8, 15: byte(n)}) }

// overIPv6 brings up a client that uses the IPv6 address of a gateway, and returns the time until the first answer.
func overIPv6(t *testing.T, c *labtest.Client) time.Duration {
	t.Helper()
	if err := c.AddAddress("eth0", netip.PrefixFrom(ipv6(50), 64)); err != nil {
		t.Fatal(err)
	}
	begin := time.Now()
	c.Up()
	for {
		_, err := c.PingOnce(inner, 200*time.Millisecond)
		if err == nil {
			break
		}
		if time.Since(begin) > recoverLimit {
			t.Fatalf("no answer over IPv6: %v", err)
		}
	}
	took := time.Since(begin)
	if at := c.Endpoint(); !at.Addr().Is6() {
		t.Errorf("%s sends to %v, want an IPv6 address", c.Name, at)
	}
	return took
}

// TestLabBothFamilies pings a gateway over IPv4 and IPv6 at once.
func TestLabBothFamilies(t *testing.T) {
	patient(t)
	lab := newLab(t)
	g := lab.Gateway("gw1")
	g.Start("--name", g.Name, "--public", g.Public().String())
	g.WaitReady()
	addIPv6(t, g, 1)
	c := newCrowd(lab, g, 4)
	for i, d := range c.devices[:2] {
		if err := d.AddAddress("eth0", netip.PrefixFrom(ipv6(50+i), 64)); err != nil {
			t.Fatal(err)
		}
		d.Config = d.Config.Toward(netip.AddrPortFrom(ipv6(1), labtest.WireGuardPort))
	}
	c.up(t, 0, 10*time.Millisecond)
	begin := time.Now()
	lab.Observe(2 * time.Second)
	c.waitAnswers(time.Now())
	var table labtest.Table
	table.Row("outside", "pings answered", "lost")
	lost := 0
	for i, log := range c.stop() {
		table.Row([]string{"IPv6", "IPv4"}[i/2], len(log.Replies), log.LostSince(begin))
		lost += log.LostSince(begin)
	}
	t.Log(&table)
	lab.Must(lost == 0, "0 pings lost with both families outside: %d", lost)
}

// TestLabOffload disables offloads of a gateway's network card that batched sending relies on, while streams run. They
// continue.
func TestLabOffload(t *testing.T) {
	patient(t)
	lab := newLab(t)
	g := lab.Gateway("gw1")
	g.Start("--name", g.Name, "--public", g.Public().String())
	g.WaitReady()
	host := lab.Host("host")
	c := addClients(t, lab, g, 1)[0]
	connect(t, lab, []*labtest.Client{c})

	var table labtest.Table
	table.Row("off", "down Mb/s", "retransmits", "up Mb/s", "retransmits")
	for _, off := range size([]string{"", "tx"}, []string{"", "tx-udp-segmentation", "gso", "gro", "tx"}) {
		if off != "" {
			g.Run("ethtool", "-K", "eth0", off, "off")
		}
		down, err := c.Stream(host, size(time.Second, 5*time.Second), "-R")
		if err != nil {
			t.Fatalf("%s off: %v", off, err)
		}
		up, err := c.Stream(host, size(time.Second, 5*time.Second))
		if err != nil {
			t.Fatalf("%s off: %v", off, err)
		}
		table.Row(strings.TrimSpace(off+" "), int(down.Bits/1e6), down.Retransmits, int(up.Bits/1e6), up.Retransmits)
		if min(down.Bytes, up.Bytes) < 1<<20 {
			t.Errorf("%s off: %d bytes down and %d up, want at least 1 MiB each", off, down.Bytes, up.Bytes)
		}
	}
	t.Log(&table)
	n, known := authFailures([]*labtest.Gateway{g})
	lab.Must(known, "the gateway reports how many packets fail authentication")
	lab.Must(n == 0, "0 packets fail authentication: %d", n)
}
