//go:build lab

package lab_test

import (
	"fmt"
	"math"
	"net/netip"
	"slices"
	"strings"
	"testing"
	"time"

	"gatemesh/node/api"
	"gatemesh/node/lab/labtest"
)

// TestLabLoss has stock clients send through lines that lose a known share of the packets, or none. It then kills a gateway, and
// narrows a line.
func TestLabLoss(t *testing.T) {
	lab := newLab(t)
	gws := threeGateways(t, lab)
	losses := []int{0, 1, 5, 20}
	clients := addClients(t, lab, gws[0], len(losses))
	connect(t, lab, clients)
	for i, c := range clients {
		c.Loss(0, losses[i])
		sendSteadily(t, c)
	}
	quality := func(at *labtest.Gateway, c *labtest.Client) api.Quality {
		var d api.Device
		at.JSON(&d, "device", "show", c.Name)
		if d.Quality == nil {
			t.Fatalf("%s has no quality: %+v", c.Name, d)
		}
		return *d.Quality
	}
	lab.Observe(40 * time.Second) // the gateways count the packets
	var table labtest.Table
	table.Row("injected", "shown", "lost", "packets", "round trip")
	for i, c := range clients {
		q := quality(gws[i%3], c)
		want := float64(losses[i])
		table.Row(want, q.Loss, q.Lost, q.Packets, q.RoundTrip)
		lab.Measure(math.Abs(q.Loss-want) <= want/5, "%v %% loss is shown within a fifth: %v %%", want, q.Loss)
		lab.Must(q.Loss >= want/2, "at least half of %v %% loss is shown: %+v", want, q)
		lab.Must(q.RoundTrip > 0, "with %v %% loss the round trip is shown: %+v", want, q)
	}
	t.Log(&table, gws[0].CLI("device", "list", "--sort", "-loss"), gws[0].CLI("device", "show", clients[3].Name), gws[0].CLI("device", "ping", clients[3].Name))

	// The serving gateway of the client without loss is killed.
	good := clients[0]
	_, serving := servingGateways(t, gws, clients[:1])
	p := startPings(lab, clients[:1])
	p.waitBack(gws[serving[good]].Kill(), everyClient)
	p.stop()
	gws = slices.Delete(gws, serving[good], serving[good]+1)
	lab.Observe(15 * time.Second) // the new serving gateway counts the packets
	q := quality(gws[0], good)
	lab.Measure(q.Lost == 0 && q.Packets > 0, "a failover is no loss: %d of %d", q.Lost, q.Packets)
	t.Log(gws[1].CLI("history", clients[2].Name), gws[1].CLI("history", "--since", "10m"))

	// That client's line becomes narrow.
	good.Run("nft", "table ip line { chain in { type filter hook prerouting priority -450; iifname eth0 ip length > 1410 drop; }; }")
	out := gws[0].CLI("device", "ping", good.Name)
	lab.Must(strings.Contains(out, "--mtu 1340"), "a ping finds the MTU of a line that drops more than 1410 bytes:\n%s", out)
}

// sendSteadily has a client send 500 datagrams a second until the test ends. They are evenly spaced, so that the switch drops
// single datagrams instead of merged ones.
func sendSteadily(t *testing.T, c *labtest.Client) {
	conn := c.ListenUDP(netip.AddrPortFrom(c.Config.Addresses[0].Addr(), 0))
	done := make(chan struct{})
	t.Cleanup(func() { <-done })
	go func() {
		defer close(done)
		for i := 0; t.Context().Err() == nil; i++ {
			_, _ = conn.WriteToUDPAddrPort(fmt.Append(nil, i), netip.AddrPortFrom(inner, 9)) // an error only lowers the rate
			time.Sleep(2 * time.Millisecond)
		}
	}()
}
