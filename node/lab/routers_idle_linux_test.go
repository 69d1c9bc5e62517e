//go:build lab

package lab_test

import (
	"encoding/json"
	"fmt"
	"net"
	"net/netip"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"gatemesh/cluster/model"
	"gatemesh/node/api"
	"gatemesh/node/api/rpc"
	"gatemesh/node/lab/labtest"
	"gatemesh/vpn/loadgen"
	"gatemesh/vpn/vpntest"
)

// TestLabRoutersIdle measures what idle branches cost with one router and with two, side by side. Each cluster has an
// active gateway and a standby gateway. With -lab.full each has 1,000 branches.
func TestLabRoutersIdle(t *testing.T) {
	patient(t)
	const window = vpntest.IdleRekey // each router makes about one handshake in this time
	branches := size(20, 1000)
	boot := size(time.Second, vpntest.IdleKeepalive)
	lab := newLab(t)
	plain := newIdleBranches(t, lab, "plain", 200)
	plain.add("only router", branches, idlePrimary)
	pairs := newIdleBranches(t, lab, "pairs", 201)
	pairs.add("primary", branches, idlePrimary)
	pairs.add("standby", branches, idleStandby)
	clusters := []*idleBranches{plain, pairs}
	for _, c := range clusters {
		c.connect(boot)
	}
	lab.Observe(10 * time.Second) // the successors get the keys, and the probes have their first results

	for _, c := range clusters {
		c.beginMeasuring()
	}
	lab.Observe(window)
	var gateways, routers labtest.Table
	gateways.Row("branches", "gateway", "% of a core", "resident MB", "packets/s", "kB/s")
	routers.Row("router", "probes/s", "bytes/s", "MB in 30 days")
	for _, c := range clusters {
		c.report(&gateways, &routers)
	}
	t.Logf("%d branches; traffic is the sum of both directions, for routers with IPv4 headers:%v%v", branches, &gateways, &routers)

	lab.Must(plain.roles[0].probes.Load() == 0, "a branch with one router gets no probe: %d", plain.roles[0].probes.Load())
	probed := float64(pairs.roles[0].probes.Load()) / float64(branches) / window.Seconds()
	lab.Measure(probed > 0.95, "each primary answers a probe every second: %.2f", probed)
	var history api.History
	pairs.gws[0].JSON(&history, "history")
	for _, e := range history.Events {
		if e.Kind == api.EventSwitched {
			t.Errorf("the history says %q, want no switch", e.Text)
		}
	}
}

// idleBranches is a cluster whose branches send only keepalives, handshakes and the replies to probes.
type idleBranches struct {
	t     *testing.T
	lab   *labtest.Lab
	name  string
	gws   [2]*labtest.Gateway // active and standby
	host  *labtest.Node       // of all routers
	roles []*idleRouters

	began      time.Time
	footprints [2]labtest.Footprint
	traffic    [2]linkTraffic
}

// idleRouters are the routers that have one role.
type idleRouters struct {
	role          string
	devices       []*loadgen.Device
	probes, bytes atomic.Int64
}

func newIdleBranches(t *testing.T, lab *labtest.Lab, name string, host int) *idleBranches {
	c := &idleBranches{t: t, lab: lab, name: name, host: lab.Node(name, labtest.Internet, host)}
	for i := range c.gws {
		g := lab.Gateway(fmt.Sprint(name, i+1))
		flags := []string{"--name", g.Name, "--public", g.Public().String(), "--capacity", "20000"}
		if i > 0 {
			flags = append(flags, "--key", c.gws[0].Key(), "--join", c.gws[0].Addr.String(), "--standby")
		}
		g.Start(flags...)
		g.WaitReady()
		c.gws[i] = g
	}
	c.gws[0].CLI("cluster", "set", "branch-summary", "10.0.0.0/14") // or each file would list all branches
	return c
}

func idleLAN(i int) netip.Prefix {
	return netip.PrefixFrom(netip.AddrFrom4([4]byte{10, byte(i >> 8), byte(i), 0}), 24)
}

func idlePrimary(i int) api.BatchDevice {
	return api.BatchDevice{Name: fmt.Sprint("br", i), Networks: []api.BranchNetwork{{Prefix: idleLAN(i)}}}
}

func idleStandby(i int) api.BatchDevice {
	return api.BatchDevice{
		Name:    fmt.Sprint("standby", i),
		Details: api.Details{StandbyFor: new(idlePrimary(i).Name), Probe: new(idleLAN(i).Addr().Next().String())},
	}
}

// add enrols n routers without backup peers, which answer every ping once they are connected.
func (c *idleBranches) add(role string, n int, router func(i int) api.BatchDevice) {
	batch := api.DeviceBatch{
		File:            api.FileOptions{NoBackups: new(true)},
		NoPresharedKeys: true,
	}
	var keys []loadgen.KeyPair
	for i := range n {
		keys = append(keys, loadgen.NewKeyPair())
		d := router(i)
		d.PublicKey = model.KeyString(keys[i].Public)
		batch.Devices = append(batch.Devices, d)
	}
	client := rpc.NewClient(c.gws[0].Socket())
	defer client.Close()
	plan, err := api.PlanDevices.Call(c.t.Context(), client, "", batch)
	if err != nil {
		c.t.Fatal(err)
	}
	if err := api.AddDevices.Do(c.t.Context(), client, "", plan.Batch); err != nil {
		c.t.Fatal(err)
	}
	clusterKey, err := model.ParseKey(plan.Common.PublicKey)
	if err != nil {
		c.t.Fatal(err)
	}
	routers := &idleRouters{role: role}
	for _, key := range keys {
		routers.devices = append(routers.devices, c.newDevice(routers, key, clusterKey))
	}
	c.roles = append(c.roles, routers)
}

// newDevice returns a router that runs until the test ends, and adds its traffic to the counts.
func (c *idleBranches) newDevice(counts *idleRouters, key loadgen.KeyPair, clusterKey model.Key) *loadgen.Device {
	var d *loadgen.Device
	socket := meteredConn{c.host.ListenUDP(netip.AddrPortFrom(c.host.Addr, 0)), &counts.bytes}
	d, err := loadgen.New(socket, loadgen.Config{
		Key:       key,
		Peers:     []loadgen.Peer{{Key: clusterKey, Endpoint: c.gws[0].Public()}},
		Keepalive: vpntest.IdleKeepalive,
		Receive: func(packet []byte) {
			if reply := vpntest.EchoReply(packet); reply != nil {
				counts.probes.Add(1)
				d.Send(reply)
			}
		},
	})
	if err != nil {
		c.t.Fatal(err)
	}
	var running sync.WaitGroup
	running.Go(func() {
		if err := d.Run(c.t.Context()); err != nil && c.t.Context().Err() == nil {
			c.t.Errorf("a router has ended: %v", err)
		}
	})
	c.t.Cleanup(running.Wait)
	return d
}

// connect starts the routers of each role evenly within a time, and waits until the gateway serves all.
func (c *idleBranches) connect(within time.Duration) {
	total := 0
	for _, routers := range c.roles {
		for _, d := range routers.devices {
			d.Up(nil)
			c.lab.Observe(within / time.Duration(len(routers.devices)))
		}
		total += len(routers.devices)
	}
	c.lab.Eventually(recoverLimit, "all routers are connected", func() bool { return c.gws[0].Status().Sessions == total })
}

func (c *idleBranches) beginMeasuring() {
	for i, g := range c.gws {
		c.traffic[i] = c.trafficOf(g)
		c.footprints[i] = g.Process.Footprint()
	}
	for _, routers := range c.roles {
		routers.probes.Store(0)
		routers.bytes.Store(0)
	}
	c.began = time.Now()
}

// report adds a row for each gateway, and a row with the mean for each role.
func (c *idleBranches) report(gateways, routers *labtest.Table) {
	const month = 30 * 24 * time.Hour
	seconds := time.Since(c.began).Seconds()
	for _, r := range c.roles {
		perSecond := func(n int64) float64 { return float64(n) / float64(len(r.devices)) / seconds }
		bytes := perSecond(r.bytes.Load())
		routers.Row(r.role, fmt.Sprintf("%.2f", perSecond(r.probes.Load())), bytes, bytes*month.Seconds()/1e6)
	}
	for i, g := range c.gws {
		footprint := g.Process.Footprint()
		traffic := c.trafficOf(g)
		gateways.Row(c.name, [...]string{"active", "standby"}[i],
			fmt.Sprintf("%.2f", 100*(footprint.CPU-c.footprints[i].CPU).Seconds()/seconds),
			float64(footprint.Resident())/1e6,
			float64(traffic.Packets-c.traffic[i].Packets)/seconds,
			float64(traffic.Bytes-c.traffic[i].Bytes)/seconds/1e3)
	}
}

// linkTraffic counts Ethernet frames.
type linkTraffic struct{ Packets, Bytes int64 }

// trafficOf returns what a gateway's host has sent and received on the internet and on the LAN.
func (c *idleBranches) trafficOf(g *labtest.Gateway) (sum linkTraffic) {
	var links []struct{ Stats64 struct{ Rx, Tx linkTraffic } }
	if err := json.Unmarshal([]byte(g.Run("ip", "-json", "-stats", "link", "show", "type", "veth")), &links); err != nil {
		c.t.Fatal(err)
	}
	for _, l := range links {
		sum.Packets += l.Stats64.Rx.Packets + l.Stats64.Tx.Packets
		sum.Bytes += l.Stats64.Rx.Bytes + l.Stats64.Tx.Bytes
	}
	return sum
}

// A meteredConn counts the bytes of the IPv4 packets that a socket sends and receives.
type meteredConn struct {
	*net.UDPConn
	bytes *atomic.Int64
}

// udpOverhead is the size of the IPv4 and UDP headers.
const udpOverhead = 28

func (c meteredConn) ReadFromUDPAddrPort(b []byte) (int, netip.AddrPort, error) {
	n, from, err := c.UDPConn.ReadFromUDPAddrPort(b)
	c.bytes.Add(int64(n + udpOverhead))
	return n, from, err
}

func (c meteredConn) WriteToUDPAddrPort(b []byte, to netip.AddrPort) (int, error) {
	c.bytes.Add(int64(len(b) + udpOverhead))
	return c.UDPConn.WriteToUDPAddrPort(b, to)
}
