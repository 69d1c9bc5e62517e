package traffic

import (
	"context"
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"gatemesh/cluster"
	"gatemesh/cluster/model"
	"gatemesh/node"
	"gatemesh/node/api"
	"gatemesh/node/nodetest"
	"gatemesh/vpn/client/control"
	"gatemesh/vpn/vpntest"
)

// follower is a control client on top of a stock client. It sends nothing by itself.
type follower struct {
	*control.Client
	device *nodetest.Device
	f      *nodetest.Fleet
	pushes atomic.Int64 // that asked for a fetch
}

func newFollower(f *nodetest.Fleet, d *nodetest.Device, source netip.Addr, report control.Report) *follower {
	c := &follower{device: d, f: f}
	c.Client = control.NewClient(control.ClientConfig{
		Source: source, Report: report, Send: func(p []byte) { d.TUN.Inject(p) }, Changed: func() { c.pushes.Add(1) },
	})
	d.TUN.Handle(func(p []byte) { c.Receive(p) })
	return c
}

func (c *follower) fetch() control.Config {
	c.f.T.Helper()
	ctx, cancel := context.WithTimeout(c.f.T.Context(), time.Second)
	defer cancel()
	config, err := c.Fetch(ctx, "", "", nil)
	if err != nil {
		c.f.T.Fatal(err)
	}
	return config
}

func (c *follower) ping(size int) (control.Pong, error) {
	ctx, cancel := context.WithTimeout(c.f.T.Context(), 200*time.Millisecond)
	defer cancel()
	return c.Ping(ctx, size)
}

// after makes a change, waits for its push, and fetches.
func (c *follower) after(what string, limit time.Duration, change func()) control.Config {
	c.f.T.Helper()
	time.Sleep(100 * time.Millisecond) // for the last acknowledgement
	c.pushes.Store(0)
	change()
	c.f.Wait("a push after "+what, limit, func() bool { return c.pushes.Load() > 0 })
	return c.fetch()
}

// shown returns the device once the gateways have had time to record its client.
func (c *follower) shown(at *nodetest.Gateway) api.Device {
	time.Sleep(time.Second)
	return nodetest.Must(at.API().Fleet.ShowDevice(c.f.T.Context(), c.device.Name))
}

func gatewayNamesOf(c control.Config, onlyBackups bool) (names []string) {
	for _, g := range c.Gateways {
		if !g.Down && (g.Backup || !onlyBackups) {
			names = append(names, g.Name)
		}
	}
	slices.Sort(names)
	return names
}

func TestClientFollowsTheCluster(t *testing.T) {
	t.Parallel()
	nodetest.WithFleet(t, "settings, routes and the key", 1, 1, func(f *nodetest.Fleet) {
		t, ctx, g, d := f.T, f.T.Context(), f.Last(), f.Devices[0]
		f.ChangeRules(g, api.RuleChange{Defaults: api.RuleDefaults{Devices: api.Deny, Networks: api.Deny}})
		c := newFollower(f, d, d.Inner, nodetest.Report)
		config := c.fetch()
		if got := fmt.Sprint(config.Name, config.Routes, gatewayNamesOf(config, false)); got != d.Name+"[0.0.0.0/0 ::/0] [a]" {
			t.Errorf("at first: %s", got)
		}
		if pong, err := c.ping(1420); err != nil || pong.Gateway != "a" || pong.Version != config.Version {
			t.Errorf("pong %+v, %v", pong, err)
		}
		c = newFollower(f, d, config.Addresses[1].Addr(), nodetest.Report) // IPv6
		c.fetch()
		c.after("settings", time.Second, func() {
			nodetest.ChangeSettings(t, g, map[string]string{
				"dns": "on", "device-allowed-ips": "cluster", "device-mtu": "1300",
				"client-balancers": "kiosk=lb.example.org:1", "dns-public-name": "vpn.example.org:51820",
			})
		})
		config = c.after("a tag", time.Second, func() {
			nodetest.Must(g.API().Fleet.ChangeDevice(ctx, d.Name, api.DeviceChange{Details: api.Details{Tags: []string{"kiosk"}}}))
		})
		if config.Preferred != "lb.example.org:1" || !slices.Equal(gatewayNamesOf(config, false), []string{"a", "vpn.example.org:51820"}) {
			t.Errorf("preferred %q, gateways %v", config.Preferred, config.Gateways)
		}
		config = c.after("a branch", time.Second, func() {
			nodetest.Must(g.API().Fleet.AddDevice(ctx, api.NewDevice{Name: "br1", PublicKey: nodetest.NewPublicKey(), Networks: nodetest.BranchNetworks(branchLANs...)}))
		})
		if !slices.Contains(config.Routes, branchLANs[0]) {
			t.Errorf("routes %v", config.Routes)
		}
		c.after("a rule that opens DNS", time.Second, func() {
			f.ChangeRules(g, api.RuleChange{Add: []api.NewRule{{From: "devices", To: "gateways:udp/53"}}})
		})
		config = c.after("a new key", time.Second, func() { nodetest.Must(g.API().Trust.RotateKey(ctx, api.KeyWireGuard, api.Rotation{})) })
		if got := c.shown(g).Problems; !slices.Equal(got, []string{api.FileOldKey}) {
			t.Errorf("before a handshake with the new key: %q", got)
		}
		var e api.FileContents
		c.after("a new file", time.Second, func() { e = nodetest.RenewedFile(t, g, d.Name) })
		got := fmt.Sprint(model.KeyString(config.ClusterKey), config.Routes, config.DNS, config.Domains, config.MTU, config.InsideDNS)
		if want := fmt.Sprint(e.PublicKey, e.AllowedIPs, e.DNS[:2], e.DNS[2:], e.MTU, true); got != want {
			t.Errorf("the client has %s, a file %s", got, want)
		}
		if c.shown(g).Client == nil {
			t.Error("the client has not reported again after a new file")
		}
		config = c.after("other options", time.Second, func() {
			nodetest.Must(g.API().Fleet.RenewDeviceFile(ctx, d.Name, api.FileOptions{IPv4Only: new(true)}))
		})
		if len(config.Addresses) != 1 || len(config.DNS) != 1 || strings.Contains(fmt.Sprint(config.Routes), ":") {
			t.Errorf("with IPv4 only: %+v", config)
		}
	})
	nodetest.WithFleet(t, "gateways", 1, 1, func(f *nodetest.Fleet) {
		t, a, d := f.T, f.Last(), f.Devices[0]
		c := newFollower(f, d, d.Inner, nodetest.Report)
		c.fetch()
		b, third := f.Gateway(2, "b"), f.Gateway(3, "c")
		b.Start()
		third.Start()
		f.WaitReady(15*time.Second, a, b, third)
		config := c.fetch()
		if c.pushes.Load() == 0 || len(gatewayNamesOf(config, true)) != 3 {
			t.Errorf("%d pushes, gateways %v", c.pushes.Load(), config.Gateways)
		}
		if shown := c.shown(b); len(shown.Problems) > 0 || len(shown.File.Backups) != 3 || shown.Client == nil || shown.Client.Hostname != "kiosk-7" {
			t.Errorf("shown as %+v with %+v", shown, shown.File)
		}
		owner := d.At(t, a, b, third)
		config = c.after("the death of its gateway", 2*time.Second, owner.Kill)
		if names := gatewayNamesOf(config, false); len(names) != 2 || slices.Contains(names, owner.Name) {
			t.Errorf("without %s: %v", owner.Name, names)
		}
		owner = d.At(t, a, b, third)
		if got := c.shown(owner).File.Backups; len(got) != 3 { // no living gateway can replace the dead one
			t.Errorf("backups on record: %v", got)
		}
		nodetest.Must(owner.API().Gateways.Drain(t.Context(), api.Drain{}))
		if pong, err := c.ping(0); err != nil || pong.Gateway == owner.Name || pong.Version != config.Version {
			t.Errorf("after a drain: %+v, %v; want version %d", pong, err, config.Version)
		}
	})
}

func TestDeviceGoesBackToStockWireGuard(t *testing.T) {
	t.Parallel()
	nodetest.WithFleet(t, "and returns", 1, 1, func(f *nodetest.Fleet) {
		t, g, d := f.T, f.Last(), f.Devices[0]
		c := newFollower(f, d, d.Inner, nodetest.Report)
		c.fetch()
		for range 14 {
			time.Sleep(30 * time.Second)
			if nodetest.Must(c.ping(0)); c.shown(g).Client == nil {
				t.Fatal("a running client has no record")
			}
		}
		d.TUN.Handle(func([]byte) {})
		if time.Sleep(8 * time.Minute); c.shown(g).Client != nil {
			t.Error("the record has outlived the client")
		}
		c = newFollower(f, d, d.Inner, nodetest.Report)
		if c.fetch(); c.shown(g).Client == nil {
			t.Error("the client has not reported again")
		}
	})
}

func TestHostsBehindABranchCannotAsk(t *testing.T) {
	t.Parallel()
	nodetest.WithFleet(t, "only the router", 1, 1, func(f *nodetest.Fleet) {
		d := f.Devices[0]
		setBehind(f, d.Name, branchLANs...)
		var replies atomic.Int64
		d.TUN.Handle(func([]byte) { replies.Add(1) })
		d.TUN.Inject(vpntest.EchoRequest(branchHosts[0], nodetest.Inner, 1, 1, nil))
		f.Wait("a reply to the host's ordinary traffic", time.Second, func() bool { return replies.Load() > 0 })
		for range 2 { // before and after the gateway has read the device
			if _, err := newFollower(f, d, branchHosts[0], nodetest.Report).ping(0); err == nil {
				f.T.Error("a host behind the branch got an answer")
			}
		}
		if _, err := newFollower(f, d, netip.MustParseAddr("198.51.100.7"), nodetest.Report).ping(0); err == nil {
			f.T.Error("a source outside the branch's networks and the pool got an answer")
		}
		forger := newFollower(f, d, d.Inner.Next(), nodetest.Report) // or the router, from a former address
		if _, err := forger.ping(0); err != nil {
			f.T.Errorf("from the pool: %v", err)
		}
		forger.fetch()
		time.Sleep(time.Second)
		if client := forger.shown(f.Last()).Client; client != nil {
			f.T.Errorf("a report from another address was recorded: %+v", client)
		}
		if got := newFollower(f, d, d.Inner, nodetest.Report).fetch().Networks; !slices.Equal(got, branchLANs) {
			f.T.Errorf("networks %v", got)
		}
	})
}

func TestLANCannotPush(t *testing.T) {
	t.Parallel()
	var h lanHost
	nodetest.WithFleet(t, "even if a rule lets it in", 1, 0, func(f *nodetest.Fleet) {
		d := f.Device(1, "d1", f.Last(), f.Last())
		f.ChangeRules(f.Last(), api.RuleChange{Add: []api.NewRule{{From: "169.254.0.0/16", To: "devices"}}})
		if !h.reaches(netip.MustParseAddr("169.254.1.1"), d) {
			f.T.Fatal("the rule has no effect")
		}
		c := newFollower(f, d, d.Inner, nodetest.Report)
		h.tun.Inject(control.Push(d.Inner, 0))
		if time.Sleep(time.Second); c.pushes.Load() > 0 {
			f.T.Error("the client got a push from the LAN")
		}
	}, func(c *node.Config) { h.behind(c); c.Standby = false })
}

// An idle client pings every 25 s, so a push has to outlast a short outage.
func TestPushOutlastsAnOutage(t *testing.T) {
	t.Parallel()
	nodetest.WithFleet(t, "of 5 s", 1, 1, func(f *nodetest.Fleet) {
		g, d := f.Last(), f.Devices[0]
		c := newFollower(f, d, d.Inner, nodetest.Report)
		c.fetch()
		c.after("an outage", 4*time.Second, func() {
			d.TUN.Handle(func([]byte) {})
			nodetest.ChangeSettings(f.T, g, map[string]string{"device-mtu": "1300"})
			time.Sleep(5 * time.Second)
			d.TUN.Handle(func(p []byte) { c.Receive(p) })
		})
	})
}

func TestClientsAreRateLimited(t *testing.T) {
	t.Parallel()
	nodetest.WithFleet(t, "requests and writes", 1, 1, func(f *nodetest.Fleet) {
		t, g, d := f.T, f.Last(), f.Devices[0]
		c := newFollower(f, d, d.Inner, nodetest.Report)
		c.fetch()
		var answered atomic.Int64
		var pings sync.WaitGroup
		for range 300 {
			pings.Go(func() {
				if _, err := c.ping(0); err == nil {
					answered.Add(1)
				}
			})
		}
		if pings.Wait(); answered.Load() < 100 || answered.Load() > 220 {
			t.Errorf("%d of 300 pings were answered", answered.Load())
		}
		var recorded []string
		for i := range 12 {
			c = newFollower(f, d, d.Inner, control.Report{Hostname: fmt.Sprint("host-", i)})
			c.fetch()
			recorded = append(recorded, c.shown(g).Client.Hostname)
		}
		if recorded = slices.Compact(recorded); len(recorded) < 6 || len(recorded) > 8 {
			t.Errorf("recorded: %v", recorded)
		}
		if time.Sleep(time.Minute); c.shown(g).Client.Hostname != "host-11" {
			t.Error("the last report was not recorded")
		}
		root := cluster.WithActor(t.Context(), cluster.Actor{Name: "root"})
		nodetest.Must(g.API().Fleet.RenewDeviceFile(root, d.Name, api.FileOptions{MTU: new(1300)})) // removes the record
		records := nodetest.Must(g.API().Audit.ListAudit(t.Context(), api.AuditQuery{}))
		if !strings.Contains(fmt.Sprint(records), "root") {
			t.Errorf("the new file is not in the audit log: %v", records)
		}
		for _, r := range records {
			if strings.Contains(fmt.Sprint(r), "client") {
				t.Errorf("audit record %+v", r)
			}
		}
	})
}
