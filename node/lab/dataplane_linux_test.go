//go:build lab

package lab_test

import (
	"strings"
	"testing"
	"time"
)

// TestLabInterface deletes a gateway's interface, then sets it down, as an administrator or a network manager may do.
// The gateway creates it again, and the clients continue with their keys. A process behind the gateway gets an ICMP
// error for a device that is offline.
func TestLabInterface(t *testing.T) {
	lab := newLab(t)
	g := lab.Gateway("gw1")
	g.Start("--name", g.Name, "--public", g.Public().String(), "--dataplane", "tun")
	g.WaitReady()
	host := g.Run("nft", "--terse", "list", "ruleset")
	clients := addClients(t, lab, g, 3)
	connect(t, lab, clients)
	for _, c := range clients { // without latency the stock client may shake hands again after 5 s, and again
		lab.Eventually(recoverLimit, c.Name+" keeps its keys", func() bool { return time.Since(c.Peer().LastHandshake) > 7*time.Second })
	}
	for _, args := range [][]string{{"ip", "link", "del", "gatemesh0"}, {"ip", "link", "set", "gatemesh0", "down"}} {
		p := startPings(lab, clients)
		at := time.Now()
		g.Run(args...)
		p.waitBack(at, everyClient)
		lab.Observe(2 * time.Second)
		end := time.Now()
		for i, log := range p.stop() {
			gap, _ := log.Gap(at, end)
			t.Logf("%s: client %d silent for %v", strings.Join(args, " "), i, gap)
			lab.Measure(gap <= 3*time.Second, "gap when the interface is taken away ≤ 3 s: %v", gap)
			if last := clients[i].Peer().LastHandshake; last.After(at) {
				t.Errorf("client %d shook hands %v after the interface was taken away", i, last.Sub(at))
			}
		}
		if now := g.Run("nft", "--terse", "list", "ruleset"); now != host {
			t.Errorf("the host's firewall rules have changed to\n%s\nfrom\n%s", now, host)
		}
	}
	config := g.AddDevice("absent")
	out, err := g.Try("", "ping", "-c", "1", "-W", "2", config.Addresses[0].Addr().String())
	if err == nil || !strings.Contains(out, "Unreachable") {
		t.Errorf("ping of an absent device ends with %v, want an ICMP error \"Unreachable\":\n%s", err, out)
	}
	g.Stop()
}
