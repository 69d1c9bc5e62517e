//go:build lab

package lab_test

import (
	"fmt"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"gatemesh/internal/testenv"
	"gatemesh/node/api"
	"gatemesh/node/api/rpc"
	"gatemesh/node/lab/labtest"
)

// The routing labs have three gateways in three subnets of one router, which spreads flows over them by ECMP. The gateways' hosts
// run the files in packaging/routing.
//
//	phones ══ internet ══ router ══ lan ══ server
//	                    ┌───┼───┐          198.18.N.0/24
//	                   gw1 gw2 gw3
const (
	sharedAddress = "203.0.113.1"
	branchPrefix  = "10.20.0.0/24"
)

const routerBase = `router id 198.18.0.1;
protocol device {}
protocol bfd { interface "*" { interval 100 ms; multiplier 3; }; }
protocol kernel { merge paths; ipv4 { export all; }; }
`

const routerBGP = routerBase + `template bgp gateways {
	local as 65000; bfd; connect delay time 1; connect retry time 2; error wait time 1, 1; ipv4 { import all; export none; };
}
protocol bgp from gateways { neighbor 198.18.1.2 as 65001; }
protocol bgp from gateways { neighbor 198.18.2.2 as 65001; }
protocol bgp from gateways { neighbor 198.18.3.2 as 65001; }
`

const routerOSPF = routerBase + `protocol ospf {
	merge external yes; ipv4 { import all; }; area 0 { interface "zone*" { type ptp; hello 1; bfd; }; };
}
`

// daemon is a routing daemon with a file of packaging/routing.
type daemon struct {
	name     string
	file     string // in packaging/routing
	router   string // the router's bird.conf
	script   string // runs the daemon with the file $0
	programs []string
	target   time.Duration // for the longest silence
}

const (
	birdScript = `exec bird -f -c "$0" -s /run/bird.ctl`
	frrScript  = `mkdir /run/frr; mount -t tmpfs none /var/tmp
for d in zebra bfdd bgpd; do
	/usr/lib/frr/$d -u root -g frrvty -f /dev/null --log stdout &
	until [ -S /run/frr/$d.vty ]; do sleep 0.1; done
done
vtysh -f "$0"; wait`
)

var daemons = []daemon{
	{
		name:     "BIRD",
		file:     "bird.conf",
		router:   routerBGP,
		script:   birdScript,
		programs: []string{"bird"},
		target:   time.Second,
	},
	{
		name:     "FRR",
		file:     "frr.conf",
		router:   routerBGP,
		script:   frrScript,
		programs: []string{"bird", "vtysh"},
		target:   time.Second,
	},
	{
		name:     "OSPF",
		file:     "bird-ospf.conf",
		router:   routerOSPF,
		script:   birdScript,
		programs: []string{"bird"},
		target:   3 * time.Second, // BIRD computes routes once a second
	},
}

// startDaemon runs a script with a file that has the given content, in a process namespace and with a /run of its own.
func startDaemon(t *testing.T, n *labtest.Node, script, content string) {
	file := filepath.Join(t.TempDir(), "daemon.conf")
	if err := os.WriteFile(file, []byte(content), 0o644); err != nil {
		t.Fatal(err)
	}
	p := n.Start("daemon", nil, "unshare", "--mount", "--pid", "--kill-child", "sh", "-ec", "mount -t tmpfs none /run; "+script, file)
	t.Cleanup(func() { p.Kill() }) // unshare ignores SIGTERM
}

// shipped returns a file of packaging/routing, with the replacements that an administrator would make.
func shipped(t *testing.T, name string, oldNew ...string) string {
	b, err := os.ReadFile(filepath.Join("../../packaging/routing", name))
	if err != nil {
		t.Fatal(err)
	}
	return strings.NewReplacer(oldNew...).Replace(string(b))
}

type routingRun struct {
	t      *testing.T
	lab    *labtest.Lab
	router *labtest.Node
	server *labtest.ConnectionServer
	gws    []*labtest.Gateway
	phones []*routedPhone
}

// routedPhone is an imitated phone, which does not roam, behind a NAT. A passive phone only answers, so nothing shows the gateways where its flow has moved.
type routedPhone struct {
	home    *labtest.Home
	inner   netip.Addr
	passive bool
}

func newRoutingRun(t *testing.T) *routingRun {
	lab := newLab(t)
	r := &routingRun{
		t:      t,
		lab:    lab,
		router: lab.Node("router", labtest.Internet|labtest.LAN, 40),
		server: lab.Host("server").ServeConnections(),
	}
	r.router.Run("sysctl", "net.ipv4.ip_forward=1")
	r.server.Run("ip", "route", "add", "default", "via", r.router.LAN.String())
	for i := 1; i <= 3; i++ {
		name := fmt.Sprint("gw", i)
		zone := lab.Segment(fmt.Sprint("zone", i), netip.MustParsePrefix(fmt.Sprintf("198.18.%d.0/24", i)))
		node := lab.Node(name, 0, 0)
		zone.Plug(node, 2)
		node.Run("ip", "route", "add", "default", "via", zone.Plug(r.router, 1)[0].String())
		r.gws = append(r.gws, node.Gateway(name, 0))
		r.gws[i-1].OwnBootID()
	}
	return r
}

// startCluster starts the gateways, and gives them a routed network and a branch.
func (r *routingRun) startCluster(join string, flags ...string) {
	for i, g := range r.gws {
		g.Start(append([]string{"--name", g.Name}, flags...)...)
		g.WaitReady()
		if i == 0 {
			flags = append(flags, "--key", g.Key(), "--join", join)
		}
	}
	waitOneCluster(r.lab, r.gws)
	r.gws[0].CLI("network", "add", "lan", virtualLAN.Masked().String(), "--via", "gw1,gw2,gw3", "--routed")
	r.gws[0].CLI("device", "add", "branch", "--networks", branchPrefix)
}

// addPhone connects a phone. It reaches the gateways through the given router, or directly if that is nil.
func (r *routingRun) addPhone(router *labtest.Node) {
	name := fmt.Sprint("phone", len(r.phones)+1)
	conf := r.gws[0].AddDevice(name, "--for", []string{"ios", "android"}[len(r.phones)/2%2])
	p := &routedPhone{
		home:    r.lab.Home(name, labtest.PortKept),
		inner:   conf.Addresses[0].Addr(),
		passive: len(r.phones)%2 == 0,
	}
	if router != nil {
		routeFromHome(p.home, sharedAddress, router)
	}
	p.home.Stock(labtest.Phone, conf).Up()
	r.lab.Eventually(recoverLimit, name+" reaches the server", func() bool {
		_, err := p.home.PingOnce(r.server.LAN, time.Second)
		return err == nil
	})
	r.phones = append(r.phones, p)
}

// routeFromHome leads a home's packets for an address to a router, even if a tunnel takes the default route.
func routeFromHome(h *labtest.Home, address string, router *labtest.Node) {
	h.Run("ip", "route", "add", address, "via", "192.168.1.1")
	h.Outside.Run("ip", "route", "add", address, "via", router.Addr.String())
}

// nextHops returns the number of gateways to which the router leads a prefix.
func (r *routingRun) nextHops(prefix string) int {
	return strings.Count(r.router.Run("ip", "route", "show", prefix), "via")
}

// waitHops waits until the router leads the shared address, and the pool and the branch, to so many gateways.
func (r *routingRun) waitHops(address, routes int) {
	r.t.Helper()
	r.lab.Eventually(recoverLimit, fmt.Sprintf("the router has %d next hops for the address and %d for the devices", address, routes), func() bool {
		return r.nextHops(sharedAddress) == address && r.nextHops("100.64.0.0/12") == routes && r.nextHops(branchPrefix) == routes
	})
}

// entryOf returns the index of the gateway to which the router leads a phone.
func (r *routingRun) entryOf(p *routedPhone) int {
	route := r.router.Run("ip", "route", "get", sharedAddress, "from", p.home.Outside.Addr.String(), "iif", "eth0")
	_, zone, _ := strings.Cut(route, "dev zone")
	return int(zone[0] - '1')
}

// waitAssessment waits until every gateway says that the cluster can lose any one gateway, or that it cannot. It returns the reason.
func (r *routingRun) waitAssessment(want bool) (because string) {
	r.t.Helper()
	for _, g := range r.gws {
		client := rpc.NewClient(g.Socket())
		defer client.Close()
		var o api.Overview
		if !r.lab.Within(recoverLimit, func() bool {
			o, _ = api.ShowOverview.Call(r.t.Context(), client, "", nil)
			return o.Because != "" && o.CanLoseOne == want && !o.Unknown
		}) {
			r.t.Fatalf("the overview of %s has CanLoseOne = %v and Unknown = %v because %q, want %v and false",
				g.Name, o.CanLoseOne, o.Unknown, o.Because, want)
		}
		because = o.Because
	}
	return because
}

// wantNoComplaints checks that the doctor of each gateway finds nothing.
func (r *routingRun) wantNoComplaints() {
	r.t.Helper()
	for _, g := range r.gws {
		var out string
		quiet := r.lab.Within(20*time.Second, func() bool {
			out, _ = g.TryCLI("doctor")
			return out != "" && !strings.Contains("\n"+out, "\nwarn") && !strings.Contains("\n"+out, "\nfail")
		})
		r.lab.Must(quiet, "the doctor of %s has no complaint", g.Name)
		if r.t.Failed() {
			r.t.Fatalf("doctor at %s:\n%s", g.Name, out)
		}
	}
}

// during returns each phone's longest silence while fault runs and until all phones are back. Meanwhile, every phone has TCP
// connections to the server, which must survive.
func (r *routingRun) during(what string, fault func()) (gaps labtest.Durations) {
	var connections []*labtest.Connection
	var pings []*labtest.Ping
	for _, p := range r.phones {
		from, to, pattern := p.home.Node, r.server.LAN, labtest.Busy
		if p.passive {
			from, to, pattern = r.server.Node, p.inner, labtest.Download
		}
		pings = append(pings, from.Ping(to, pingEvery))
		for _, pattern := range []labtest.Pattern{pattern, labtest.Idle} {
			c, err := r.server.Open(p.home.Node, r.server.LAN, pattern, recoverLimit)
			if err != nil {
				r.t.Fatal(err)
			}
			defer c.Close()
			connections = append(connections, c)
		}
	}
	r.lab.Observe(2 * time.Second) // the successors get the keys
	began := time.Now()
	fault()
	r.lab.Observe(2 * time.Second)
	ended := time.Now()
	for i, ping := range pings {
		r.lab.Eventually(recoverLimit, fmt.Sprintf("%s: phone%d is back", what, i+1), func() bool {
			_, ok := ping.Log().FirstAfter(ended)
			return ok
		})
		until := time.Now()
		gap, _ := ping.Stop().Gap(began, until)
		gaps = append(gaps, gap)
	}
	lost := slices.DeleteFunc(labtest.Check(connections, recoverLimit), func(o labtest.Outcome) bool { return o.Lost == "" })
	r.lab.Must(len(lost) == 0, "%s: none of %d routed connections breaks: %v", what, len(connections), lost)
	return gaps
}

// TestLabRoutingDaemons lets the gateway of a phone fail in five ways, and come back.
func TestLabRoutingDaemons(t *testing.T) {
	for _, d := range daemons {
		t.Run(d.name, func(t *testing.T) {
			r := newRoutingRun(t)
			testenv.NeedPrograms(t, d.programs...)
			startDaemon(t, r.router, birdScript, d.router)
			for i, g := range r.gws {
				startDaemon(t, g.Node, d.script, shipped(t, d.file, "198.18.1.", fmt.Sprintf("198.18.%d.", i+1), "eth0", fmt.Sprint("zone", i+1)))
			}
			r.startCluster("198.18.1.2", "--public", sharedAddress+":51820")
			r.lab.Must(r.nextHops(sharedAddress)+r.nextHops("100.64.0.0/12") == 0, "nothing is announced without the settings")
			r.gws[0].CLI("cluster", "set", "load-balancer", "announced")
			r.waitHops(3, 0)
			r.lab.Must(strings.Contains(r.waitAssessment(false), "the route back"), "without return-routes, the assessment names the route back")
			r.gws[0].CLI("cluster", "set", "return-routes", "announced")
			r.waitHops(3, 3)
			for range 6 {
				r.addPhone(r.router)
			}
			t.Log(r.waitAssessment(true))
			r.wantNoComplaints()
			r.runFaults(d.target)

			// All gateways leave but a drained gateway.
			r.gws[0].CLI("drain")
			r.gws[1].Stop()
			r.waitHops(1, 2)
			r.gws[2].Kill()
			r.waitHops(1, 1) // a drained gateway is better than none
		})
	}
}

// runFaults applies each fault to the first phone's entry gateway, and repairs it. The target is for the longest silence.
func (r *routingRun) runFaults(target time.Duration) {
	const freeze = 6 * time.Second
	var g *labtest.Gateway
	var zone string // the router's interface towards g
	restart := func() {
		g.Start()
		g.WaitReady()
	}
	faults := []struct {
		name          string
		fault, repair func()
		extra         time.Duration // of silence, beyond the target
	}{
		{
			name: "kill",
			fault: func() {
				g.Kill()
				r.waitHops(2, 2)
			},
			repair: restart,
		},
		{
			name: "silent host",
			fault: func() {
				r.router.Run("nft", "table inet cut { chain a { type filter hook prerouting priority 0; iifname "+zone+" drop; }; "+
					"chain b { type filter hook postrouting priority 0; oifname "+zone+" drop; }; }")
				r.waitHops(2, 2)
			},
			repair: func() { r.router.Run("nft", "delete table inet cut") },
		},
		{
			name: "drain",
			fault: func() {
				g.CLI("drain")
				r.waitHops(2, 3)
			},
			repair: func() { g.CLI("drain", "--undo") },
		},
		{
			name: "stop",
			fault: func() {
				g.Stop()
				r.waitHops(2, 2)
			},
			repair: restart,
		},
		{
			name: "freeze",
			fault: func() {
				g.Freeze()
				r.lab.Observe(freeze)
				r.waitHops(2, 3) // the routes stay until the process ends, as by systemd's watchdog
				g.Kill()
			},
			repair: restart,
			extra:  freeze + time.Second,
		},
	}
	var table labtest.Table
	table.Row("fault", "longest silence of each phone", "when the gateway returns")
	for _, c := range faults {
		i := r.entryOf(r.phones[0])
		g = r.gws[i]
		zone = fmt.Sprint("zone", i+1)
		gaps := r.during(c.name, c.fault)
		back := r.during("after "+c.name, func() {
			c.repair()
			waitOneCluster(r.lab, r.gws)
			r.waitHops(3, 3)
		})
		var each []time.Duration
		for _, gap := range gaps {
			each = append(each, labtest.Round(gap))
		}
		table.Row(c.name, fmt.Sprint(each), labtest.Round(back.P(1)))
		r.lab.Measure(gaps.P(1) <= target+c.extra, "%s: longest silence ≤ %v: %v", c.name, target+c.extra, gaps)
		r.lab.Measure(back.P(1) <= target, "after %s: longest silence ≤ %v: %v", c.name, target, back)
	}
	r.t.Log(&table)
}

// TestLabRoutingLearned restarts a gateway whose host has learned the pool and a branch from the other gateways.
func TestLabRoutingLearned(t *testing.T) {
	r := newRoutingRun(t)
	testenv.NeedPrograms(t, "bird")
	r.startCluster("198.18.1.2")
	r.gws[0].CLI("cluster", "set", "return-routes", "announced")
	startDaemon(t, r.router, birdScript, routerOSPF)
	for i, g := range r.gws {
		startDaemon(t, g.Node, birdScript, shipped(t, "bird-ospf.conf", "198.18.1.", fmt.Sprintf("198.18.%d.", i+1), "eth0", fmt.Sprint("zone", i+1),
			"ospf_tag != TAG", "true"))
	}
	g := r.gws[1]
	pool6 := r.gws[0].AddDevice("laptop").Addresses[1].Addr()
	g.Stop()
	r.lab.Eventually(recoverLimit, "the host has learned the pool and the branch", func() bool {
		learned := g.Run("ip", "route", "show", "proto", "bird")
		return strings.Contains(learned, "100.64.0.0/12") && strings.Contains(learned, branchPrefix)
	})
	g.Run("ip", "route", "add", netip.PrefixFrom(pool6, 64).Masked().String(), "via", "fe80::1", "dev", "zone2", "proto", "bird", "metric", "32")
	g.Start()
	g.WaitReady()
	for _, to := range []string{"100.64.0.9", "10.20.0.9", pool6.String()} {
		r.lab.Must(strings.Contains(g.Run("ip", "route", "get", to), "gatemesh0"), "%s leads into the tunnel", to)
	}
	r.wantNoComplaints()
}

// TestLabRoutingKeepalived lets keepalived move the gateways' public address, and the next hop of a routed network.
func TestLabRoutingKeepalived(t *testing.T) {
	lab := newLab(t)
	testenv.NeedPrograms(t, "keepalived", "curl")
	r := &routingRun{t: t, lab: lab, server: lab.Host("server").ServeConnections()}
	r.server.Run("ip", "route", "add", "100.64.0.0/12", "via", "198.51.100.40")
	for i := range 3 {
		r.gws = append(r.gws, lab.Gateway(fmt.Sprint("gw", i+1)))
		r.gws[i].OwnBootID()
		startDaemon(t, r.gws[i].Node, `exec keepalived --dont-fork --log-console --vrrp -f "$0"`, shipped(t, "keepalived.conf"))
	}
	public := netip.MustParseAddrPort("192.0.2.40:51820")
	r.startCluster(r.gws[0].Addr.String(), "--public", public.String(), "--health", ":8080")
	for range 4 {
		r.addPhone(nil)
		r.phones[len(r.phones)-1].passive = false // a passive phone waits for its next keepalive
	}
	r.waitAssessment(false)
	r.gws[0].CLI("cluster", "set", "load-balancer", "health-checked")
	r.lab.Must(strings.Contains(r.waitAssessment(false), "the route back"), "without return-routes, the assessment names the route back")
	r.gws[0].CLI("cluster", "set", "return-routes", "vrrp")
	t.Log(r.waitAssessment(true))
	r.wantNoComplaints()
	holder := r.gws[slices.IndexFunc(r.gws, func(g *labtest.Gateway) bool { return g.HasAddress(public.Addr()) })]
	gaps := r.during("kill", func() { holder.Kill() })
	lab.Measure(gaps.P(1) <= 3*time.Second, "kill: longest silence ≤ 3 s: %v", gaps)
}
