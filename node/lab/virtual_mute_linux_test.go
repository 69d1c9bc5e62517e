//go:build lab

package lab_test

import (
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"testing"
	"time"

	"gatemesh/node/lab/labtest"
)

// dropIP drops a host's IP packets at a hook of the family inet, which sees no ARP.
func dropIP(g *labtest.Gateway, hook, direction string) (end func()) {
	g.Run("nft", fmt.Sprintf(`table inet fault { chain drops { type filter hook %s priority 0; %s != "lo" drop; }; }`, hook, direction))
	return func() { g.Run("nft", "delete table inet fault") }
}

// muteSite has five gateways, of which two are the exits of a LAN and share its NAT address. Half of its devices are idle.
type muteSite struct {
	*serverSite
	exits  []*labtest.Gateway
	server netip.Addr
}

func newMuteSite(t *testing.T) *muteSite {
	s := &muteSite{serverSite: newServerLAN(t)}
	s.server = s.servers[0].addrs[0]
	address := natAddresses[0]
	for i := range 5 {
		if i < 2 {
			s.exits = append(s.exits, s.addGateway("--virtual-address", address.String()))
		} else {
			s.addGateway("--site", "elsewhere")
		}
	}
	waitOneCluster(s.lab, s.gws)
	s.gws[0].CLI("network", "add", "servers", serverPrefixes[0].String(), "--via", "gw1,gw2",
		"--nat-address", address.Addr().String(), "--probe", s.server.String())
	for i, router := range slices.Repeat([]labtest.Router{labtest.PortKept, labtest.Symmetric}, 5) {
		client := s.addStock(fmt.Sprint("device", i), router)
		s.clients = append(s.clients, client)
		if i%4 < 2 {
			ping := client.Ping(s.server, 200*time.Millisecond)
			t.Cleanup(func() { ping.Stop() })
		}
	}
	return s
}

// connectAll returns how long it takes until each client has opened a new connection.
func (s *muteSite) connectAll(when string) time.Duration {
	waiting := slices.Clone(s.clients)
	return s.lab.Eventually(recoverLimit, "new connections "+when, func() bool {
		for len(waiting) > 0 {
			c, err := s.servers[0].Open(waiting[0], s.server, labtest.Idle, 250*time.Millisecond)
			if err != nil {
				return false
			}
			c.Close()
			waiting = waiting[1:]
		}
		return true
	})
}

// waitHealthy waits until both exits are healthy, and returns the holder and the other exit.
func (s *muteSite) waitHealthy() (holder, other *labtest.Gateway) {
	waitOneCluster(s.lab, s.gws)
	s.lab.Eventually(recoverLimit, "two healthy exits", func() bool {
		return strings.Count(s.gws[4].CLI("network", "show", "servers"), "healthy") == 2
	})
	s.connectAll("before the fault")
	s.settle()
	holder = soleHolder(s.lab, s.exits, natAddresses[0])
	return holder, s.exits[1-slices.Index(s.exits, holder)]
}

// TestLabMuteHolder lets the holder of a NAT address receive, and send only ARP, as behind an egress firewall.
func TestLabMuteHolder(t *testing.T) {
	patient(t)
	s := newMuteSite(t)
	var took labtest.Durations
	for try := range size(2, 20) {
		holder, other := s.waitHealthy()
		if try%5 == 1 { // the other exit has been deaf shortly before
			end := dropIP(other, "prerouting", "iifname")
			s.lab.Observe(15 * time.Second)
			end()
			s.lab.Observe(30 * time.Second)
			holder, other = s.waitHealthy()
		}
		if try%2 == 0 { // the holder has exits of more networks than all others together, so it is not outranked
			s.gws[0].CLI("network", "add", "own", "10.222.0.0/24", "--via", holder.Name)
			s.settle()
		}
		end := dropIP(holder, "postrouting", "oifname")
		t.Logf("%s %s cannot send", clock(), holder.Name)
		took = append(took, s.connectAll("while "+holder.Name+" cannot send"))
		s.lab.Must(soleHolder(s.lab, s.exits, natAddresses[0]) == other, "%s has the address", other.Name)
		end()
		if try%2 == 0 {
			s.waitHealthy()
			s.gws[0].CLI("network", "remove", "own", "--force")
		}
	}
	s.lab.Measure(took.P(1) <= 5*time.Second, "new connections of all devices within 5 s: %v", took)
	t.Log([]time.Duration(took))
}
