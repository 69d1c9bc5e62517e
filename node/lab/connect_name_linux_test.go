//go:build lab

package lab_test

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"gatemesh/node/lab/labtest"
	"gatemesh/vpn/client"
)

// TestLabConnectByName starts twelve clients with `--prefer NAME`, and points the name at one gateway after another.
func TestLabConnectByName(t *testing.T) {
	const name = "terminal-server.example"
	lab := newLab(t)
	gws := gatewaysWithResolver(t, lab)
	server := lab.Host("server")
	gws = append(gws, addGateway(lab, "gw4", gws[0]))
	waitOneCluster(lab, gws)
	clients := make([]*connectClient, 12)
	for i := range clients {
		router := []labtest.Router{labtest.NoRouter, labtest.PortKept, labtest.Symmetric}[i%3]
		clients[i] = newConnectClient(t, lab, gws[0], fmt.Sprint("client", i+1), router)
	}
	waitEnrolled(lab, gws)

	// start starts or restarts all clients after the name has been pointed at g.
	start := func(g *labtest.Gateway) {
		for _, c := range clients {
			if c.process != nil {
				c.process.Stop()
			}
			if err := os.WriteFile(filepath.Join(c.dir, "hosts"), fmt.Appendf(nil, "%s %s\n", g.Addr, name), 0o644); err != nil {
				t.Fatal(err)
			}
			c.start("--prefer", name+":51820")
		}
		for _, c := range clients {
			lab.Eventually(recoverLimit, c.name+" connects", func() bool { return c.status().State == client.Connected })
		}
	}
	served := func() map[string]int {
		counts := map[string]int{}
		for _, serving := range servingNames(gws[0]) {
			counts[serving]++
		}
		return counts
	}
	allWork := func() bool {
		return !slices.ContainsFunc(clients, func(c *connectClient) bool {
			_, err := c.PingOnce(server.LAN, time.Second)
			return err != nil
		})
	}

	for _, g := range []*labtest.Gateway{gws[1], gws[3]} {
		start(g)
		took := lab.Eventually(recoverLimit, g.Name+" serves all clients", func() bool { return served()[g.Name] == len(clients) })
		lab.Measure(took <= 10*time.Second, "%s serves all clients %v after they have connected; target 10 s", g.Name, labtest.Round(took))
		lab.Observe(10 * time.Second) // five rounds of rebalancing
		counts := served()
		lab.Must(counts[g.Name] == len(clients), "the clients stay at %s: %v", g.Name, counts)
		lab.Must(allWork(), "the clients at %s reach the server", g.Name)
	}

	gws[3].Kill()
	lab.Eventually(recoverLimit, "the clients fail over", allWork)
	start(gws[3])
	lab.Eventually(recoverLimit, "the clients reach the server without their gateway", allWork)
	counts := served()
	lab.Must(counts["gw1"]+counts["gw2"]+counts["gw3"] == len(clients), "the gateways of the list serve the clients: %v", counts)
}
