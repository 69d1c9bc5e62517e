//go:build lab

package lab_test

import (
	"fmt"
	"net/netip"
	"testing"
	"time"

	"gatemesh/node/lab/labtest"
)

// TestLabKill kills gateways of pinging clients. Another gateway continues, and the clients do nothing for it.
func TestLabKill(t *testing.T) {
	lab := newLab(t)
	gws := threeGateways(t, lab)
	clients := addClients(t, lab, gws[0], size(20, 60))
	connect(t, lab, clients)
	killInTurn(t, lab, gws, clients)
}

// TestLabKillIPv6 is TestLabKill on hosts that have only IPv6. The gateways have temporary addresses, which the kernel
// prefers, and no flag names an address. The devices' firewalls admit only the addresses that the devices have sent to.
func TestLabKillIPv6(t *testing.T) {
	lab := newLab(t)
	wan := lab.Segment("wan", netip.MustParsePrefix("2001:db8:a::/64"))
	gws := make([]*labtest.Gateway, 3)
	for i := range gws {
		name := fmt.Sprintf("gw%d", i+1)
		gws[i] = ipv6Node(lab, wan, name, 1+i).Gateway(name, 0)
		addTemporaryAddress(lab, gws[i].Node, "wan")
	}
	gws[0].Start("--name", gws[0].Name)
	gws[0].WaitReady()
	for _, g := range gws[1:] {
		g.Start("--name", g.Name, "--key", gws[0].Key(), "--join", gws[0].Addr.String())
	}
	waitFollowed(lab, "the start", gws...)

	clients := make([]*labtest.Client, size(6, 20))
	for i := range clients {
		name := fmt.Sprintf("device%d", i+1)
		node := ipv6Node(lab, wan, name, 100+i)
		node.Run("nft", `table inet home { chain in { type filter hook input priority 0; `+
			`iifname wan meta l4proto udp ct state new drop; }; }`)
		clients[i] = &labtest.Client{Node: node, Stocked: node.Stock(labtest.Module, gws[0].AddDevice(name))}
	}
	connect(t, lab, clients)
	lab.Observe(2 * time.Second) // the backup peers open the firewalls
	killInTurn(t, lab, gws, clients)
}

// killInTurn kills and restarts the gateway with the most clients, several times.
func killInTurn(t *testing.T, lab *labtest.Lab, gws []*labtest.Gateway, clients []*labtest.Client) {
	t.Helper()
	var table labtest.Table
	table.Row("kill", "gateway", "its clients", "gap p50", "p99", "max", "pings lost", "max gap of the others")
	var all labtest.Durations
	for kill := range size(2, 5) {
		counts, serving := servingGateways(t, gws, clients)
		victim := largest(counts)
		p := startPings(lab, clients)
		at := gws[victim].Kill()
		p.waitBack(at, func(c *labtest.Client) bool { return serving[c] == victim })
		lab.Observe(2 * time.Second) // what comes back stays
		p.waitBack(time.Now(), everyClient)
		end := time.Now()
		var gaps, others labtest.Durations
		lost := 0
		for i, log := range p.stop() {
			gap, _ := log.Gap(at, end)
			if serving[clients[i]] != victim {
				others = append(others, gap)
				continue
			}
			gaps = append(gaps, gap)
			lost += log.LostSince(at)
		}
		table.Row(kill+1, gws[victim].Name, len(gaps), gaps.P(.5), gaps.P(.99), gaps.P(1), lost, others.P(1))
		all = append(all, gaps...)
		if after, _ := servingGateways(t, gws, clients); after[victim] != 0 {
			t.Errorf("%d clients still send to the gateway that is dead", after[victim])
		}
		gws[victim].Start()
		gws[victim].WaitReady()
		waitOneCluster(lab, gws)
	}
	t.Log(&table)
	lab.Measure(all.P(.99) <= time.Second, "gap after kill -9, p99 ≤ 1 s: %v", all)
}

// TestLabFreeze suspends a gateway for a while. Others take over its clients. When it continues, it takes none back and
// disturbs none.
func TestLabFreeze(t *testing.T) {
	patient(t)
	lab := newLab(t)
	gws := threeGateways(t, lab)
	clients := addClients(t, lab, gws[0], size(9, 20))
	connect(t, lab, clients)
	counts, serving := servingGateways(t, gws, clients)
	victim := largest(counts)
	p := startPings(lab, clients)

	frozen := gws[victim].Freeze()
	p.waitBack(frozen, func(c *labtest.Client) bool { return serving[c] == victim })
	lab.Observe(time.Until(frozen.Add(size(10*time.Second, 30*time.Second))))
	thawed := gws[victim].Resume()
	// A client that lost its gateway tries again after 15 s.
	lab.Observe(size(5*time.Second, 25*time.Second))
	p.waitBack(time.Now(), everyClient)
	after, _ := servingGateways(t, gws, clients)
	end := time.Now()

	var gaps, since labtest.Durations
	lost := 0
	for i, log := range p.stop() {
		lost += log.LostSince(thawed)
		gap, back := log.Gap(thawed, end)
		since = append(since, gap)
		if !back {
			t.Errorf("%s: no answer after the thaw", clients[i].Name)
		}
		if serving[clients[i]] == victim {
			gap, _ := log.Gap(frozen, thawed)
			gaps = append(gaps, gap)
		}
	}
	waitOneCluster(lab, gws)
	var table labtest.Table
	table.Row("frozen for", "its clients", "gap p50", "p99", "max", "after the thaw: pings lost", "longest silence", "clients back at it")
	table.Row(thawed.Sub(frozen), len(gaps), gaps.P(.5), gaps.P(.99), gaps.P(1), lost, since.P(1), after[victim])
	t.Log(&table)
	lab.Must(lost == 0, "0 pings lost after the thaw: %d", lost)
	lab.Must(after[victim] == 0, "no client comes back to the gateway that thawed: %d", after[victim])
	lab.Measure(gaps.P(.99) <= 1500*time.Millisecond, "gap after SIGSTOP, p99 ≤ 1.5 s: %v", gaps)
}

// TestLabStall suspends a gateway for about as long as the others need to consider it down. They may take over its
// clients just when it continues. That must cost a client no more than a real failure.
func TestLabStall(t *testing.T) {
	patient(t)
	lab := newLab(t)
	gws := threeGateways(t, lab)
	clients := addClients(t, lab, gws[0], 9)
	connect(t, lab, clients)

	var table labtest.Table
	table.Row("stalled for", "its clients", "moved", "gap p50", "max", "max gap of the others")
	var all labtest.Durations
	for _, stall := range size([]time.Duration{800, 1100}, []time.Duration{500, 600, 650, 700, 750, 800, 850, 900, 1000, 1100, 1300, 1500}) {
		stall *= time.Millisecond
		counts, serving := servingGateways(t, gws, clients)
		victim := largest(counts)
		p := startPings(lab, clients)
		from := gws[victim].Freeze()
		lab.Observe(stall)
		thawed := gws[victim].Resume()
		lab.Observe(2 * time.Second)
		// A client that was back for a moment only shows now.
		p.waitBack(time.Now(), everyClient)
		end := time.Now()
		_, after := servingGateways(t, gws, clients)
		var gaps, others labtest.Durations
		moved := 0
		for i, log := range p.stop() {
			gap, _ := log.Gap(from, end)
			if serving[clients[i]] != victim {
				others = append(others, gap)
				continue
			}
			gaps = append(gaps, gap)
			if after[clients[i]] != victim {
				moved++
			}
		}
		all = append(append(all, gaps...), others...)
		table.Row(thawed.Sub(from), len(gaps), moved, gaps.P(.5), gaps.P(1), others.P(1))
		waitOneCluster(lab, gws)
	}
	t.Log(&table)
	lab.Measure(all.P(1) <= 2500*time.Millisecond, "gap when a gateway stalls for up to 1.5 s, max ≤ 2.5 s: %v", all)
}
