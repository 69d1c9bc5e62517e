//go:build lab

package lab_test

import (
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"testing"
	"time"

	"gatemesh/node/api"
	"gatemesh/node/lab/labtest"
)

const (
	sourcePort  = 8443
	noticeLimit = 30 * time.Second // for a source address that does not work to become a problem
)

// cloudSite is a serverSite whose first server gets only some packets of some gateways, as in a cloud.
type cloudSite struct {
	*serverSite
	target netip.AddrPort
}

// newCloudSite probes one of the server's addresses by TCP, or by ping.
func newCloudSite(t *testing.T, family int, byTCP bool) cloudSite {
	s := cloudSite{serverSite: newServerSite(t, 3, true)}
	s.target = netip.AddrPortFrom(s.servers[0].addrs[family], sourcePort)
	s.servers[0].Echo(s.target)
	for i := range s.gws {
		s.clients = append(s.clients, s.addStock(fmt.Sprint("device", i), labtest.FullCone))
		s.awaitDevices()
	}
	probe := s.target.Addr().String()
	if byTCP {
		probe = s.target.String()
	}
	s.gws[0].CLI("network", "set", "servers", "--probe", probe)
	return s
}

// checkSources drops the gateways' packets unless they have the gateway's own address. It ends earlier checks.
func (s cloudSite) checkSources(gws ...*labtest.Gateway) {
	rules := "icmpv6 type { nd-neighbor-solicit, nd-neighbor-advert } accept; "
	for _, g := range gws {
		own := s.sources[g]
		link := strings.Fields(g.Run("ip", "-br", "address", "show", "to", own[0].String()))[0]
		link, _, _ = strings.Cut(link, "@")
		mac := strings.Fields(g.Run("ip", "-br", "link", "show", link))[2]
		rules += fmt.Sprintf("ether saddr %s ip saddr != %s drop; ether saddr %[1]s ip6 saddr != %[3]s drop; ", mac, own[0], own[1])
	}
	s.servers[0].Run("nft", "table inet cloud; delete table inet cloud; "+
		"table inet cloud { chain c { type filter hook prerouting priority raw; "+rules+"}; }")
}

func (s cloudSite) awaitDevices() {
	for _, c := range s.clients {
		s.lab.Eventually(recoverLimit, c.Name+" reaches the server", func() bool {
			_, err := c.Ask(s.target, time.Second)
			return err == nil
		})
	}
}

// awaitHealthy also waits for the first source probes, whose success no command shows.
func (s cloudSite) awaitHealthy() {
	for _, g := range s.gws {
		s.lab.Eventually(recoverLimit, g.Name+" sees healthy exits", func() bool {
			var n api.Network
			return g.TryJSON(&n, "network", "show", "servers") == nil &&
				!slices.ContainsFunc(n.Exits, func(e api.Exit) bool { return e.Health != api.ExitHealthy })
		})
	}
	s.lab.Observe(3 * time.Second)
}

// awaitProblem waits until a command at a gateway prints all the texts.
func (s cloudSite) awaitProblem(g *labtest.Gateway, command string, texts ...string) {
	took := s.lab.Eventually(2*noticeLimit, fmt.Sprintf("%s says %q", command, texts), func() bool {
		out, err := g.TryCLI(command)
		out = strings.Join(strings.Fields(fmt.Sprint(out, err)), " ")
		return !slices.ContainsFunc(texts, func(text string) bool { return !strings.Contains(out, text) })
	})
	s.lab.Measure(took <= noticeLimit, "%s says %q within %v: %v", command, texts[0], noticeLimit, took)
}

// expectNoFalseAlarm restarts each gateway. Call it before any fault, because it reads the whole logs.
func (s cloudSite) expectNoFalseAlarm() {
	s.awaitHealthy()
	for _, g := range s.gws {
		s.restart(g)
	}
	s.awaitHealthy()
	for _, g := range s.gws {
		if strings.Contains(g.Process.Log(), "does not answer the source address") {
			s.t.Errorf("%s warns of its source address during a rolling update, want no warning", g.Name)
		}
	}
}

func (s cloudSite) restart(g *labtest.Gateway) {
	g.Stop()
	g.Start(s.flags[g]...)
	g.WaitReady()
	waitOneCluster(s.lab, s.gws)
}

func (s cloudSite) without(g *labtest.Gateway) []*labtest.Gateway {
	return slices.DeleteFunc(slices.Clone(s.gws), func(o *labtest.Gateway) bool { return o == g })
}

// servingOne returns one of the gateways that serves a device.
func (s cloudSite) servingOne(gws []*labtest.Gateway) *labtest.Gateway {
	i := -1
	s.lab.Eventually(recoverLimit, "a device at a gateway that is not the holder", func() bool {
		devices := gws[0].Devices()
		i = slices.IndexFunc(gws, func(g *labtest.Gateway) bool {
			return slices.ContainsFunc(devices, func(d labtest.DeviceInfo) bool { return d.Gateway == g.Name })
		})
		return i >= 0
	})
	return gws[i]
}

// forEachProbe runs a test for IPv4 by ping and IPv6 by TCP, or for all four kinds of probe.
func forEachProbe(t *testing.T, test func(s cloudSite, virtual netip.Prefix)) {
	for i := range size(2, 4) {
		family := i % 2
		byTCP := i == 1 || i == 2
		t.Run(fmt.Sprintf("%s, TCP %t", serverPrefixes[family], byTCP), func(t *testing.T) {
			patient(t)
			test(newCloudSite(t, family, byTCP), natAddresses[family])
		})
	}
}

// TestLabSourceOfNATAddress has a NAT address that stops working, and then one that works at only one gateway.
func TestLabSourceOfNATAddress(t *testing.T) {
	forEachProbe(t, func(s cloudSite, nat netip.Prefix) {
		s.expectNoFalseAlarm()
		first := soleHolder(s.lab, s.gws, nat)
		s.checkSources(s.gws...)
		s.awaitProblem(s.without(first)[0], "status", "not from its NAT address "+nat.Addr().String(), "--virtual-address-hook")
		s.lab.Must(soleHolder(s.lab, s.gws, nat) == first, "an address that has worked at its holder stays there")

		s.checkSources(s.without(first)...)
		s.awaitHealthy()
		began := time.Now()
		s.restart(first)
		s.awaitProblem(first, "status", "another gateway holds the address")
		s.awaitDevices()
		s.t.Logf("devices reach the server %v after the restart began", time.Since(began))
		for _, a := range natAddresses {
			s.lab.Must(soleHolder(s.lab, s.gws, a) == first, "%s returns to the gateway at which the probe is answered", a)
		}
	})
}

// TestLabSourceOfRoutedNetwork drops the devices' packets of one exit, and then of all exits.
func TestLabSourceOfRoutedNetwork(t *testing.T) {
	forEachProbe(t, func(s cloudSite, nextHop netip.Prefix) {
		for line := range strings.Lines(s.gws[0].CLI("network", "set", "servers", "--routed", "--nat-address", "none")) {
			if words := strings.Fields(line); words[0] == "ip" {
				s.servers[0].Run(words...)
			}
		}
		s.expectNoFalseAlarm()
		holder := soleHolder(s.lab, s.gws, nextHop)
		dropped := s.servingOne(s.without(holder))
		s.checkSources(dropped)
		s.awaitProblem(holder, "doctor", "probe of "+dropped.Name+", but not from the addresses of devices; devices use other exits")
		s.awaitDevices()

		s.checkSources(s.gws...)
		s.awaitProblem(holder, "status", "gw1, gw2 and gw3, but not from the addresses of devices; devices may be cut off")
		s.checkSources()
		s.awaitHealthy()
		s.awaitDevices()
	})
}
