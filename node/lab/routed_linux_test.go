//go:build lab

package lab_test

import (
	"bytes"
	"fmt"
	"io"
	"net"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"gatemesh/node/api"
	"gatemesh/node/lab/labtest"
)

// routedRun is three gateways in front of a routed network, whose server answers by way of a virtual address. Their
// firewalls are stateful and closed, and their rp_filter is strict.
type routedRun struct {
	t       *testing.T
	lab     *labtest.Lab
	gws     []*labtest.Gateway
	server  *labtest.Host
	clients []*labtest.Client
	ports   uint16 // used so far
}

// TestLabRouted kills the serving gateway during a download.
func TestLabRouted(t *testing.T) {
	patient(t)
	r := startRoutedRun(t)
	var table labtest.Table
	table.Row("the LAN's next hop", "finished", "of", "stall p50", "worst")
	for _, c := range []struct {
		name   string
		holder bool // the killed gateway holds the virtual address
		target time.Duration
	}{
		{name: "survives", target: time.Second},
		{name: "dies too", holder: true, target: 2500 * time.Millisecond},
	} {
		var stalls labtest.Durations
		runs := size(1, 10)
		for range runs {
			if stall, ok := r.killDuringDownloads(r.clientAt(c.holder)); ok {
				stalls = append(stalls, stall)
			}
		}
		table.Row(c.name, len(stalls), runs, stalls.P(.5), stalls.P(1))
		r.lab.Measure(stalls.P(1) <= c.target, "next hop %s: worst stall ≤ %v: %v", c.name, c.target, stalls)
	}
	t.Log(&table)
}

var routedServer6 = netip.MustParseAddr("fd99::200")

func startRoutedRun(t *testing.T) *routedRun {
	lab := newLab(t)
	r := &routedRun{t: t, lab: lab, server: lab.Host("server")}
	r.server.Run("ip", "address", "add", routedServer6.String()+"/64", "dev", "eth1", "nodad")
	flags := []string{"--open-firewall", "--virtual-address", virtualLAN.String(), "--virtual-address", "fd99::251/64"}
	for i := range 3 {
		g := lab.Gateway(fmt.Sprintf("gw%d", i+1))
		g.Run("ip", "address", "add", fmt.Sprintf("fd99::%d/64", i+1), "dev", "eth1", "nodad")
		g.Run("nft", "table inet host { chain forward { type filter hook forward priority 0; policy drop; "+
			"ct state invalid drop; ct state established,related accept; }; }")
		if err := g.Sysctl("net/ipv4/conf/all/rp_filter", "1"); err != nil {
			t.Fatal(err)
		}
		g.Start(append([]string{"--name", g.Name}, flags...)...)
		r.gws = append(r.gws, g)
		if i == 0 {
			g.WaitReady()
			flags = append(flags, "--key", g.Key(), "--join", g.Addr.String())
		}
	}
	waitOneCluster(lab, r.gws)
	// The command prints the routes that the network's hosts need.
	out := r.gws[0].CLI("network", "add", "lan", virtualLAN.Masked().String()+",fd99::/64", "--via", "gw1,gw2,gw3", "--routed",
		"--probe", routedServer6.String())
	for line := range strings.Lines(out) {
		if words := strings.Fields(line); words[0] == "ip" {
			r.server.Run(words...)
		}
	}
	r.waitHealthy()
	return r
}

func (r *routedRun) waitHealthy() {
	for _, g := range r.gws {
		r.lab.Eventually(recoverLimit, g.Name+" sees healthy exits", func() bool {
			var n api.Network
			return g.TryJSON(&n, "network", "show", "lan") == nil &&
				!slices.ContainsFunc(n.Exits, func(e api.Exit) bool { return e.Health != api.ExitHealthy })
		})
	}
}

// clientAt returns a client and its serving gateway. The argument says whether that serving gateway holds the virtual
// address.
func (r *routedRun) clientAt(holder bool) (*labtest.Client, *labtest.Gateway) {
	for {
		_, serving := servingGateways(r.t, r.gws, r.clients)
		for _, c := range r.clients {
			if g := r.gws[serving[c]]; (g == soleHolder(r.lab, r.gws, virtualLAN)) == holder {
				return c, g
			}
		}
		name := fmt.Sprintf("device%d", len(r.clients)+1)
		c := r.lab.Client(name, r.gws[0].AddDevice(name)) // the least loaded gateway gets it
		connect(r.t, r.lab, []*labtest.Client{c})
		r.clients = append(r.clients, c)
	}
}

// killDuringDownloads returns the longest pause in two downloads, by IPv4 and IPv6, and whether both were complete.
func (r *routedRun) killDuringDownloads(c *labtest.Client, g *labtest.Gateway) (stall time.Duration, ok bool) {
	var stalls [2]time.Duration
	var errs [2]error
	var all sync.WaitGroup
	for i, at := range []netip.Addr{r.server.LAN, routedServer6} {
		client, server := r.connect(c, at)
		all.Go(func() { sendDownload(server) })
		all.Go(func() { stalls[i], errs[i] = receiveDownload(client) })
	}
	r.lab.Observe(downloadTime / 2) // a second for the copy of the session
	g.Kill()
	all.Wait()
	ok = errs == [2]error{}
	if !ok {
		r.t.Errorf("the downloads by IPv4 and IPv6 during the kill of %s end with %v, want no errors", g.Name, errs)
	}
	g.Start()
	waitOneCluster(r.lab, r.gws)
	r.waitHealthy()
	return max(stalls[0], stalls[1]), ok
}

// connect returns both ends of a connection, and checks that the server sees the device's address.
func (r *routedRun) connect(c *labtest.Client, at netip.Addr) (client, server net.Conn) {
	r.ports++
	addr := netip.AddrPortFrom(at, 8000+r.ports)
	l, err := r.server.Listen(addr)
	if err != nil {
		r.t.Fatal(err)
	}
	defer l.Close()
	if client, err = c.Dial(addr, recoverLimit); err != nil {
		r.t.Fatal(err)
	}
	defer time.AfterFunc(recoverLimit, func() { l.Close() }).Stop()
	if server, err = l.Accept(); err != nil {
		r.t.Fatal(err)
	}
	if seen := server.RemoteAddr().String(); seen != client.LocalAddr().String() {
		r.t.Errorf("the server sees %s, not the device's %s", seen, client.LocalAddr())
	}
	return client, server
}

const (
	downloadTime   = 3 * time.Second
	downloadChunks = 300
)

func downloadChunk(i int) []byte { return bytes.Repeat([]byte{byte(i)}, 16<<10) }

func sendDownload(c net.Conn) {
	defer c.Close()
	_ = c.SetDeadline(time.Now().Add(recoverLimit))
	for i := range downloadChunks {
		if _, err := c.Write(downloadChunk(i)); err != nil {
			return // the receiver reports the failure
		}
		time.Sleep(downloadTime / downloadChunks)
	}
}

func receiveDownload(c net.Conn) (stall time.Duration, err error) {
	defer c.Close()
	_ = c.SetDeadline(time.Now().Add(recoverLimit))
	got := downloadChunk(0)
	for i := range downloadChunks {
		began := time.Now()
		if _, err := io.ReadFull(c, got); err != nil {
			return 0, fmt.Errorf("chunk %d: %w", i, err)
		}
		stall = max(stall, time.Since(began))
		if !bytes.Equal(got, downloadChunk(i)) {
			return 0, fmt.Errorf("chunk %d differs from what was sent", i)
		}
	}
	return stall, nil
}
