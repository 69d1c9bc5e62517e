//go:build lab

package lab_test

import (
	"context"
	"fmt"
	"net/netip"
	"slices"
	"sync"
	"testing"
	"time"

	"gatemesh/node/lab/labtest"
)

// virtualRun is three gateways with two virtual addresses, and devices that can reach nothing else.
type virtualRun struct {
	lab   *labtest.Lab
	gws   []*labtest.Gateway
	host  *labtest.Host
	t     *testing.T
	homes []*labtest.Home
}

// virtualFault begins a fault at the holder, and returns what ends it.
type virtualFault struct {
	name   string
	target time.Duration // for the gap of devices; 0: no ping may be lost
	begin  func(holder *labtest.Gateway) (end func())
}

const meshSplit = "split, mesh only"

// virtualResult collects the figures of all runs of one fault.
type virtualResult struct {
	address   labtest.Durations // until another gateway had the address; 0: never
	devices   labtest.Durations // the gap of each device
	twice     labtest.Durations // for how long two gateways had an address
	lost      int               // pings
	lostAfter int               // pings, after the fault has ended
}

// TestLabVirtual kills, freezes, splits and drains the holder of virtual addresses.
func TestLabVirtual(t *testing.T) {
	patient(t)
	v := startVirtualRun(t)
	var table labtest.Table
	table.Row("holder", "times", "next holder after p50", "p99", "gap of devices p50", "p99", "pings lost", "at its return", "two holders, max")
	for _, f := range v.faults()[:size(4, 5)] {
		var r virtualResult
		for range size(1, 13) {
			v.runFault(f, &r)
		}
		table.Row(f.name, len(r.twice), r.address.P(.5), r.address.P(.99), r.devices.P(.5), r.devices.P(.99), r.lost, r.lostAfter, r.twice.P(1))
		if f.name == meshSplit { // the holder still answers on the segment
			v.lab.Must(slices.Max(r.address) == 0, "%s: the address stays at its holder", f.name)
		} else {
			v.lab.Must(slices.Min(r.address) > 0, "%s: another gateway takes the address each time", f.name)
			v.lab.Measure(r.address.P(.99) <= time.Second, "%s: next holder, p99 ≤ 1 s: %v", f.name, r.address)
		}
		v.lab.Measure(r.twice.P(1) <= 3*time.Second, "%s: two holders for ≤ 3 s: %v", f.name, r.twice)
		if f.target == 0 {
			v.lab.Must(r.lost == 0, "%s: 0 pings lost: %d", f.name, r.lost)
		} else {
			v.lab.Measure(r.devices.P(.99) <= f.target, "%s: gap of devices, p99 ≤ %v: %v", f.name, f.target, r.devices)
		}
	}
	t.Log(&table)
}

func startVirtualRun(t *testing.T) *virtualRun {
	lab := newLab(t)
	v := &virtualRun{lab: lab, host: lab.Host("host"), t: t}
	v.gws = virtualGateways(lab, 3, "--virtual-address", virtual4.String(), "--virtual-address", virtual6.String())
	for i, kind := range slices.Repeat([]labtest.Router{labtest.PortKept, labtest.Symmetric, labtest.NoRouter}, size(2, 4)) {
		home := lab.Home(fmt.Sprintf("home%d", i+1), kind)
		v.homes = append(v.homes, home)
		if kind == labtest.NoRouter {
			giveIPv6(home.Node)
			home.Run("nft", "table inet home { chain input { type filter hook input priority 0; meta l4proto udp ct state new drop; }; }")
		}
	}
	return v
}

// connect starts a new device in a home. Each run needs new devices, because a fault gathers the devices at the holder.
func (v *virtualRun) connect(home *labtest.Home) (d *labtest.Device, remove func()) {
	conf := v.gws[0].AddDevice(home.Name, "--no-backup-gateways")
	if home.Router == labtest.NoRouter {
		conf = conf.Toward(netip.AddrPortFrom(virtual6.Addr(), labtest.WireGuardPort))
	}
	d = home.Device(conf)
	if err := d.Up(); err != nil {
		v.t.Fatal(err)
	}
	return d, func() {
		d.Down()
		v.gws[0].CLI("device", "remove", home.Name)
	}
}

func (v *virtualRun) faults() []virtualFault {
	return []virtualFault{
		{name: "killed", target: 300 * time.Millisecond, begin: func(g *labtest.Gateway) func() {
			g.Kill()
			return func() { g.Start() }
		}},
		{name: "frozen", target: 1500 * time.Millisecond, begin: func(g *labtest.Gateway) func() {
			g.Freeze()
			return func() { g.Resume() }
		}},
		{name: "drained", begin: func(g *labtest.Gateway) func() {
			g.CLI("drain")
			return func() { g.CLI("drain", "--undo") }
		}},
		{name: meshSplit, target: 3 * time.Second, begin: func(g *labtest.Gateway) func() {
			g.Run("nft", "table inet split { chain input { type filter hook input priority 0; ip saddr 192.0.2.1-192.0.2.3 drop; "+
				"th dport 7946 drop; th sport 7946 drop; }; }")
			return func() { g.Run("nft", "delete table inet split") }
		}},
		{name: "split, segment too", target: 3 * time.Second, begin: func(g *labtest.Gateway) func() {
			i := slices.Index(v.gws, g)
			v.lab.Cut([]*labtest.Node{g.Node}, []*labtest.Node{v.gws[(i+1)%3].Node, v.gws[(i+2)%3].Node})
			return v.lab.Heal
		}},
	}
}

// runFault applies a fault to the holder while new devices ping, ends the fault, and adds the figures to r.
func (v *virtualRun) runFault(f virtualFault, r *virtualResult) {
	const interval = 20 * time.Millisecond
	var pingers []*labtest.Pinger
	for _, home := range v.homes {
		d, remove := v.connect(home)
		defer remove()
		pingers = append(pingers, d.Ping(v.host.LAN, interval))
	}
	waitAnswers := func(when string) {
		now := time.Now()
		v.lab.Eventually(recoverLimit, "answers "+when+" the holder is "+f.name, func() bool {
			return !slices.ContainsFunc(pingers, func(p *labtest.Pinger) bool { return p.Answered(now) < 5 })
		})
	}
	waitAnswers("before")
	holder := soleHolder(v.lab, v.gws, virtual4)
	began := time.Now()
	stop := v.watchHolders(holder)
	end := f.begin(holder)
	v.lab.Observe(size(1500*time.Millisecond, 4*time.Second))
	waitAnswers("while")
	soleHolder(v.lab, v.gws, virtual4)
	ended := time.Now()
	end()
	waitOneCluster(v.lab, v.gws)
	v.lab.Observe(size(0, 2*time.Second))
	waitAnswers("after")
	soleHolder(v.lab, v.gws, virtual4)
	soleHolder(v.lab, v.gws, virtual6)
	moved, twice := stop()
	r.address = append(r.address, moved)
	r.twice = append(r.twice, twice)
	logs := make([]labtest.PingLog, len(pingers))
	var all sync.WaitGroup
	for i, p := range pingers {
		all.Go(func() { logs[i] = p.Stop() })
	}
	all.Wait()
	for _, log := range logs {
		gap, _ := log.Gap(began, ended)
		r.devices = append(r.devices, gap)
		r.lost += log.LostSince(began)
		r.lostAfter += log.LostSince(ended)
	}
}

// watchHolders measures when another host had the IPv4 address (0: never), and for how long two had one of the addresses.
func (v *virtualRun) watchHolders(holder *labtest.Gateway) (stop func() (moved, twice time.Duration)) {
	ctx, cancel := context.WithCancel(v.t.Context())
	var moved, twice time.Duration
	var watch sync.WaitGroup
	watch.Go(func() {
		for began, last := time.Now(), time.Now(); ctx.Err() == nil; last = time.Now() {
			time.Sleep(5 * time.Millisecond) // the resolution of both figures
			have := hostsWith(v.gws, virtual4)
			if moved == 0 && slices.ContainsFunc(have, func(g *labtest.Gateway) bool { return g != holder }) {
				moved = time.Since(began)
			}
			if len(have) > 1 || len(hostsWith(v.gws, virtual6)) > 1 {
				twice += time.Since(last)
			}
		}
	})
	v.t.Cleanup(watch.Wait)
	return func() (time.Duration, time.Duration) {
		cancel()
		watch.Wait()
		return moved, twice
	}
}
