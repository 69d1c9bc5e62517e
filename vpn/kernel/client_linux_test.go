package kernel

import (
	"fmt"
	"net/netip"
	"strings"
	"testing"

	client "gatemesh/vpn/client/host"
)

// program is a gateway or a client on the host of a routerNet.
type program struct{ start, check, stop, crash func() }

func (n *routerNet) gatewayProgram(t *testing.T) program {
	var gw *helperProcess
	request := openRequest(t, 1)
	return program{
		start: func() {
			gw = startHelper(t, n.gw)
			gw.must(request)
		},
		check: func() { gw.must(helperRequest{Do: "check", ID: "1"}) },
		stop:  func() { gw.must(helperRequest{Do: "close", ID: "1"}) },
		crash: func() { gw.kill() },
	}
}

// branchProgram returns a client that is the router of the near segment.
func (n *routerNet) branchProgram() program {
	var h *client.Host
	settings := client.Settings{
		Addresses: []netip.Prefix{netip.MustParsePrefix("10.200.0.2/32"), netip.MustParsePrefix("fd20::2/128")},
		Routes:    []netip.Prefix{netip.MustParsePrefix("10.200.0.0/24"), netip.MustParsePrefix("fd20::/64")},
		Networks:  []netip.Prefix{netip.MustParsePrefix("192.0.2.0/24"), netip.MustParsePrefix("2001:db8::/64")},
	}
	apply := func() { n.within(n.gw, func() error { return h.Apply(settings) }) }
	return program{
		start: func() {
			n.within(n.gw, func() (err error) {
				h, err = client.Open(client.Config{})
				return err
			})
			apply()
		},
		check: apply,
		stop:  func() { n.within(n.gw, h.Close) },
		crash: func() { n.within(n.gw, h.Device().Close) },
	}
}

// A gateway and a branch router's client each enable forwarding. Neither may take the other's change for the host's own setting.
func TestGatewayAndClientOnOneHost(t *testing.T) {
	for _, steps := range []string{
		"start client, start gateway, stop client, stop gateway",
		"start client, start gateway, stop gateway, stop client",
		"start gateway, start client, stop client, stop gateway",
		"start gateway, start client, stop gateway, stop client",
		"start client, crash client, start gateway, start client, stop client, stop gateway",
		"start client, start gateway, crash client, stop gateway, start client, stop client",
		"start client, start gateway, crash gateway, stop client, start gateway, stop gateway",
		"start gateway, start client, crash gateway, start gateway, stop gateway, stop client",
		"start gateway, crash gateway, start client, crash client, start gateway, stop gateway, start client, stop client",
	} {
		t.Run(steps, func(t *testing.T) {
			n := newRouterNet(t, "g1")
			n.set("net.ipv4.conf.g1.forwarding", "1") // the host's own choice
			before := n.state()
			programs := map[string]program{"gateway": n.gatewayProgram(t), "client": n.branchProgram()}
			running := map[string]bool{}
			crashed := map[string]bool{}
			for i, step := range strings.Split(steps, ", ") {
				action, name, _ := strings.Cut(step, " ")
				p := programs[name]
				when := fmt.Sprintf("after step %d, %s", i+1, step)
				map[string]func(){"start": p.start, "stop": p.stop, "crash": p.crash}[action]()
				running[name] = action == "start"
				n.expectNoTransit(when)
				for name, p := range programs {
					if running[name] {
						p.check()
					}
				}
				n.expectNoTransit(when + ", and a check")
				n.expectPasses(when, n.far4, n.near4)
				crashed[name] = action == "crash"
				if running["client"] && !crashed["gateway"] { // the table of a crashed gateway knows no later client
					n.branchReachesTunnel(when)
				}
			}
			n.expectState("after both have stopped", before)
		})
	}
}

// branchReachesTunnel checks that the host forwards datagrams of the near segment to the client's interface.
func (n *routerNet) branchReachesTunnel(when string) {
	n.t.Helper()
	n.in("nft", "table inet observer { chain c { type filter hook postrouting priority 0; "+
		"ip daddr 10.200.0.9 counter; ip6 daddr fd20::9 counter; }; }")
	defer n.in("nft", "delete table inet observer")
	for range 50 {
		for from, to := range map[endpoint]string{n.near4: "10.200.0.9:9", n.near6: "[fd20::9]:9"} {
			_, _ = n.listen(from).WriteToUDPAddrPort([]byte("?"), netip.MustParseAddrPort(to)) // an error shows as a loss
		}
		if !strings.Contains(n.in("nft", "list table inet observer"), "packets 0 ") {
			return
		}
	}
	n.t.Errorf("%s: the branch does not reach the tunnel:\n%s", when, n.in("nft", "list table inet observer"))
}
