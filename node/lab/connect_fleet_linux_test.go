//go:build lab

package lab_test

import (
	"context"
	"fmt"
	"log/slog"
	"maps"
	"net"
	"net/http"
	"net/netip"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"
	"golang.zx2c4.com/wireguard/tun"

	"gatemesh/node/lab/labtest"
	"gatemesh/vpn/client"
	"gatemesh/vpn/client/control"
	"gatemesh/vpn/client/host"
	"gatemesh/vpn/vpntest"
)

// fleetClient is the client of `gatemesh connect` in the test's process, with real sockets and an interface in memory.
// A thousand processes would leave the gateways no CPU time.
type fleetClient struct {
	*client.Client
	store    *client.Store
	tun      *vpntest.TUN
	settings atomic.Pointer[host.Settings]
	answered bool // connected has seen a gateway answer the client
}

func (c *fleetClient) Device() tun.Device { return c.tun }
func (c *fleetClient) Close() error       { return c.tun.Close() }

func (c *fleetClient) Apply(s host.Settings) error {
	c.settings.Store(&s)
	return nil
}

// newFleetClient builds a client that enrols with key, and sends from the node.
func newFleetClient(t *testing.T, node *labtest.Node, hostname, dir string, key *control.EnrolKey) *fleetClient {
	t.Helper()
	store, err := client.OpenStore(dir, client.OpenOptions{Key: key})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = store.Close() })
	dial := func(_ context.Context, _, address string) (net.Conn, error) {
		addr, err := netip.ParseAddrPort(address)
		if err != nil {
			return nil, err
		}
		return node.Dial(addr, 5*time.Second)
	}
	c := &fleetClient{store: store, tun: vpntest.NewTUN(0)}
	c.settings.Store(&host.Settings{})
	c.Client, err = client.New(store, client.Options{
		Network: c,
		Bind:    node.Bind(),
		Dialer:  client.Dialer{Direct: dial, Proxy: http.ProxyURL(nil)},
		Report:  control.Report{Version: "1", OS: "linux/amd64", Hostname: hostname},
		Log:     slog.New(slog.DiscardHandler),
	})
	if err != nil {
		t.Fatal(err)
	}
	return c
}

// connected counts the clients whose ping a gateway has answered, at this call or an earlier one.
func connected(ctx context.Context, clients []*fleetClient) (n int) {
	for _, c := range clients {
		c.answered = c.answered || c.Status(ctx).Gateway != ""
		if c.answered {
			n++
		}
	}
	return n
}

// TestLabConnectFleet starts 100 clients (-lab.full: 1,000) with one enrol key, whose issuer is dead. Ten
// clients share each source address. Then the route, the name server and the WireGuard key change.
func TestLabConnectFleet(t *testing.T) {
	const starting = 50 // clients at a time; with many more, this process misses the clients' own timeouts
	lab := newLab(t)
	n := size(100, 1000)
	gws := threeGateways(t, lab)
	issuer := addGateway(lab, "issuer", gws[0])
	waitOneCluster(lab, append(gws, issuer))
	key, err := control.ParseEnrolKey(strings.TrimSpace(issuer.CLI("enrol-key", "create", "--uses", strconv.Itoa(n))))
	if err != nil {
		t.Fatal(err)
	}
	var clients []*fleetClient
	dir := t.TempDir()
	for len(clients) < n {
		site := lab.Node(fmt.Sprintf("site%d", len(clients)/10), labtest.Internet, 100+len(clients)/10)
		for range 10 {
			clients = append(clients, newFleetClient(t, site, "kiosk", filepath.Join(dir, strconv.Itoa(len(clients))), &key))
		}
	}
	await := func(what string, done func(*fleetClient) bool) {
		left := slices.Clone(clients)
		lab.Eventually(3*time.Minute, what, func() bool {
			left = slices.DeleteFunc(left, done)
			return len(left) == 0
		})
	}

	issuer.Kill()
	var running errgroup.Group
	t.Cleanup(func() {
		if err := running.Wait(); err != nil {
			t.Error(err)
		}
	})
	start := time.Now()
	for i, c := range clients {
		if i >= starting {
			lab.Eventually(recoverLimit, "a client connects", func() bool { return connected(t.Context(), clients[:i]) > i-starting })
		}
		running.Go(func() error { return c.Run(t.Context()) })
	}
	lab.Eventually(recoverLimit, "all clients connect", func() bool { return connected(t.Context(), clients) == n })
	t.Logf("%d clients enrolled and connected in %v", n, labtest.Round(time.Since(start)))
	lab.Observe(10 * time.Second)
	load := map[string]int{}
	for _, gateway := range servingNames(gws[0]) {
		load[gateway]++
	}
	lab.Must(load["gw1"]+load["gw2"]+load["gw3"] == n, "each client is a device of its own at a running gateway: %v", load)
	ratio := float64(3*slices.Max(slices.Collect(maps.Values(load)))) / float64(n)
	lab.Measure(ratio <= 1.05, "the busiest gateway serves %.3f times the mean; target 1.05", ratio)

	change := func(what string, applied func(*fleetClient) bool, command ...string) {
		start := time.Now()
		gws[0].CLI(command...)
		await("all clients use "+what, applied)
		took := labtest.Round(time.Since(start))
		lab.Measure(took <= 2*time.Second, "%d clients use %s after %v; target 2 s", n, what, took)
		lab.Observe(3 * time.Second)
	}
	route := netip.MustParsePrefix("10.99.0.0/24")
	server := netip.MustParseAddr("10.99.0.53")
	old := clients[0].store.State().WorkingKey
	change("a new route", func(c *fleetClient) bool { return slices.Contains(c.settings.Load().Routes, route) },
		"cluster", "set", "device-allowed-ips", "100.64.0.0/10,"+route.String())
	change("a new name server", func(c *fleetClient) bool { return slices.Contains(c.settings.Load().DNS, server) },
		"cluster", "set", "device-dns", server.String())
	change("a new key", func(c *fleetClient) bool { return c.store.State().WorkingKey != old }, // after a ping under that key
		"key", "rotate", "wireguard")
	await("all clients answer a ping", func(c *fleetClient) bool { return c.Status(t.Context()).State == client.Connected })
}
