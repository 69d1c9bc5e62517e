//go:build lab

package lab_test

import (
	"fmt"
	"math/rand/v2"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"gatemesh/internal/testenv"
	"gatemesh/node/api"
	"gatemesh/node/lab/labtest"
)

// TestLabRouters builds a branch with two routers for each set-up of docs/branches.md and each fault of a
// primary. It reports when new connections work again, and which open connections survive.
//
// The subtests are not parallel: two of them saturate two slow cores, and no new connection then opens in time.
func TestLabRouters(t *testing.T) {
	for _, plane := range []string{"tun", "userspace"} {
		for gateways := 1; gateways <= 2; gateways++ {
			t.Run(fmt.Sprint(plane, "-", gateways), func(t *testing.T) {
				r := newRoutersRun(t, plane, gateways)
				var cases []*pairCase
				for _, kind := range pairKinds {
					for _, fault := range pairFaults {
						if kind.vrrp || !fault.vrrpOnly {
							cases = append(cases, r.add(kind, fault))
						}
					}
				}
				r.start()
				var measuring sync.WaitGroup
				for _, c := range cases {
					r.lab.Observe(rand.N(300 * time.Millisecond)) // the faults meet the probes at different moments
					c.began = time.Now()
					c.fault.cause(c.routerPair)
					measuring.Go(c.measure)
				}
				measuring.Wait()
				r.report()
			})
		}
	}
}

// TestLabRoutersReturn repairs the uplinks of failed primaries, and reports how long their return interrupts a branch.
func TestLabRoutersReturn(t *testing.T) {
	patient(t)
	r := newRoutersRun(t, "tun", 2)
	for _, kind := range pairKinds {
		r.add(kind, pairFault{})
	}
	r.start()
	waitSwitches := func(c *pairCase, n int) {
		r.lab.Eventually(2*recoverLimit, fmt.Sprintf("%s: the history has %d switches", c.pairKind.name, n), func() bool {
			r.lab.Observe(time.Second) // each question starts a process
			return len(r.switches(c)) == n
		})
	}
	for _, c := range r.cases {
		c.cutUplink()
	}
	for _, c := range r.cases {
		waitSwitches(c, 1)
	}
	repaired := time.Now()
	var pings []*labtest.Ping
	for _, c := range r.cases {
		c.routers[0].Outside.SetCarrier(labtest.Internet, true)
		pings = append(pings, r.laptop.Ping(c.hostAddress, 2*pingEvery))
	}
	r.lab.Observe(55 * time.Second)
	for _, c := range r.cases {
		r.lab.Must(len(r.switches(c)) == 1, "%s: the primary does not return within 55 s", c.pairKind.name)
	}
	for i, c := range r.cases {
		waitSwitches(c, 2)
		r.lab.Eventually(recoverLimit, "a new connection through the primary", func() bool { return c.paths[0].works(labtest.Busy) })
		gap, _ := pings[i].Stop().Gap(repaired, time.Now())
		r.lab.Measure(gap <= 10*time.Second, "%s: the return interrupts pings for at most 10 s: %v", c.pairKind.name, labtest.Round(gap))
	}
}

// TestLabRoutersLateMasquerade adds a standby's NAT rule only after probes have passed through the standby.
func TestLabRoutersLateMasquerade(t *testing.T) {
	patient(t)
	r := newRoutersRun(t, "tun", 1)
	c := r.add(pairKind{name: "masquerade"}, pairFault{})
	r.start()
	standby := c.routers[1]
	standby.Run("sh", "-ec", "nft flush chain ip branch out; conntrack -F")
	standby.Run("nft", "add rule ip branch out ct state new counter") // keeps connection tracking on
	c.cutLAN()
	r.lab.Eventually(recoverLimit, "a probe passes the standby without NAT", func() bool {
		return strings.Contains(standby.Run("conntrack", "-L", "-p", "icmp"), "UNREPLIED")
	})
	standby.Run("sh", "-ec", c.example("sh"))
	r.lab.Eventually(recoverLimit, "a new connection through the standby", func() bool { return c.paths[0].works(labtest.Busy) })
}

// TestLabRoutersLoseGateway cuts off the gateway of the primaries. Neither keepalived nor the other gateway may take that
// for a fault of a router.
func TestLabRoutersLoseGateway(t *testing.T) {
	patient(t)
	r := newRoutersRun(t, "tun", 2)
	for _, kind := range pairKinds {
		r.add(kind, pairFault{})
	}
	r.start()
	r.gws[0].Loss(100, 100)
	r.lab.Observe(12 * time.Second) // longer than any switch takes
	for _, c := range r.cases {
		switches := r.switches(c)
		r.lab.Must(len(switches) == 0, "%s: the history has no switch: %q", c.pairKind.name, switches)
		if c.vrrp {
			r.lab.Must(!strings.Contains(c.keepalived[1].Log(), "MASTER"), "%s: the standby has never been the master", c.pairKind.name)
		}
		for _, path := range c.paths {
			if path.server == r.server { // these connections were translated at the lost gateway
				continue
			}
			path.outcomes = labtest.Check(path.open, recoverLimit)
			r.lab.Must(path.lost() == "", "%s: the connections from %s survive %s", c.pairKind.name, path.name, path.lost())
		}
	}
}

// routersRun is a cluster with a server behind it, a laptop, and branches with two routers.
type routersRun struct {
	t             *testing.T
	lab           *labtest.Lab
	gws           []*labtest.Gateway
	server        *labtest.ConnectionServer
	laptop        *labtest.ConnectionServer
	laptopAddress netip.Addr
	cases         []*pairCase
}

// A pairCase is a branch with the fault that its primary suffers.
type pairCase struct {
	*routerPair
	fault pairFault
	paths []*pairPath
	began time.Time // of the fault
}

// A pairPath is one direction in which connections are opened through a branch's routers.
type pairPath struct {
	name   string
	client *labtest.Node
	server *labtest.ConnectionServer
	to     netip.Addr
	open   []*labtest.Connection // from before the fault

	back     [2]time.Duration // from the fault until a new TCP connection and a new UDP flow worked; 0: never
	outcomes []labtest.Outcome
}

func newRoutersRun(t *testing.T, plane string, gateways int) *routersRun {
	lab := newLab(t)
	testenv.NeedPrograms(t, "keepalived", "pkill")
	r := &routersRun{t: t, lab: lab, server: lab.Host("server").ServeConnections()}
	var names []string
	for i := range gateways {
		g := lab.Gateway(fmt.Sprint("gw", i+1))
		flags := []string{"--name", g.Name, "--public", g.Public().String(), "--dataplane", plane}
		if i > 0 {
			flags = append(flags, "--key", r.gws[0].Key(), "--join", r.gws[0].Addr.String())
		}
		g.Start(flags...)
		g.WaitReady()
		r.gws = append(r.gws, g)
		names = append(names, g.Name)
	}
	waitOneCluster(lab, r.gws)
	g := r.gws[0]
	g.CLI("network", "add", "servers", "198.51.100.0/24", "--via", strings.Join(names, ","))
	laptop := lab.Client("laptop", g.AddDevice("laptop", "--allowed-ips", "100.64.0.0/10,10.0.0.0/8"))
	connect(t, lab, []*labtest.Client{laptop})
	r.laptop = laptop.ServeConnections()
	r.laptopAddress = laptop.Config.Addresses[0].Addr()
	return r
}

func (r *routersRun) lastGateway() *labtest.Gateway { return r.gws[len(r.gws)-1] }

// add builds a branch, and allows the connections that its set-up supports.
func (r *routersRun) add(kind pairKind, fault pairFault) *pairCase {
	p := newRouterPair(r.t, r.lab, len(r.cases)+1, kind, [2]*labtest.Gateway{r.gws[0], r.lastGateway()})
	c := &pairCase{routerPair: p, fault: fault}
	r.gws[0].CLI("rule", "allow", "--from", "laptop", "--to", p.name)
	c.paths = []*pairPath{{name: "laptop to LAN", client: r.laptop.Node, server: p.host, to: p.hostAddress}}
	if kind.vrrp {
		r.gws[0].CLI("rule", "allow", "--from", p.name, "--to", "laptop")
		c.paths = append(c.paths,
			&pairPath{name: "LAN to laptop", client: p.host.Node, server: r.laptop, to: r.laptopAddress},
			&pairPath{name: "LAN to server", client: p.host.Node, server: r.server, to: r.server.LAN})
	}
	r.cases = append(r.cases, c)
	return c
}

// start connects the primaries to the first gateway and the standbys to the last, and opens the connections.
func (r *routersRun) start() {
	waitEnrolled(r.lab, r.gws)
	if len(r.gws) > 1 {
		r.lastGateway().CLI("drain")
	}
	r.startRouters(0, r.gws[0])
	if len(r.gws) > 1 {
		r.lastGateway().CLI("drain", "--undo")
		r.lab.Observe(2 * time.Second) // the first gateway learns that the drain has ended
	}
	r.startRouters(1, r.lastGateway())
	for _, c := range r.cases {
		for _, path := range c.paths {
			for _, pattern := range pairPatterns {
				conn, err := path.server.Open(path.client, path.to, pattern, recoverLimit)
				if err != nil {
					r.t.Fatalf("%s: open a %s connection from %s: %v", c.pairKind.name, pattern, path.name, err)
				}
				r.t.Cleanup(conn.Close)
				path.open = append(path.open, conn)
			}
		}
	}
	r.lab.Observe(3 * time.Second) // the successors get the keys and the flows
}

var pairPatterns = []labtest.Pattern{labtest.Busy, labtest.Idle, labtest.Push, labtest.Call}

// startRouters starts all primaries (0) or all standbys (1), and waits until a gateway serves them.
func (r *routersRun) startRouters(i int, at *labtest.Gateway) {
	for _, c := range r.cases {
		c.start(i, at.Program())
	}
	for _, c := range r.cases {
		name := c.names()[i]
		r.lab.Eventually(recoverLimit, name+" is connected", func() bool { return servingNames(at)[name] != "" })
		if got := servingNames(at)[name]; got != at.Name {
			r.t.Fatalf("%s serves %s, want %s", got, name, at.Name)
		}
		if c.vrrp {
			r.lab.Eventually(recoverLimit, c.name+" is the master", func() bool { return c.routers[0].HasAddress(c.virtual()) })
		}
	}
}

// measure waits until new connections work, and then checks the open connections.
func (c *pairCase) measure() {
	if c.vrrp { // the primary may carry connections until the LAN has learnt that the standby is the master
		if !c.lab.Within(recoverLimit, func() bool { return c.routers[1].HasAddress(c.virtual()) }) {
			return
		}
		c.lab.Observe(500 * time.Millisecond)
	}
	var all sync.WaitGroup
	for _, path := range c.paths {
		for i, pattern := range []labtest.Pattern{labtest.Busy, labtest.Call} {
			all.Go(func() {
				if c.lab.Within(recoverLimit, func() bool { return path.works(pattern) }) {
					path.back[i] = time.Since(c.began)
				}
			})
		}
	}
	all.Wait()
	for _, path := range c.paths {
		// TCP has doubled its pause with each retransmission, so it may be silent for as long again as the switch took.
		all.Go(func() { path.outcomes = labtest.Check(path.open, 15*time.Second) })
	}
	all.Wait()
}

// works reports whether a new connection carries data in both directions.
func (p *pairPath) works(pattern labtest.Pattern) bool {
	const limit = 250 * time.Millisecond
	conn, err := p.server.Open(p.client, p.to, pattern, limit)
	if err != nil {
		return false
	}
	defer conn.Close()
	return labtest.Check([]*labtest.Connection{conn}, limit)[0].Lost == ""
}

// lost names the open connections that have not survived; "" if all have.
func (p *pairPath) lost() string {
	var lost []string
	for i, o := range p.outcomes {
		if o.Lost != "" {
			lost = append(lost, fmt.Sprintf("%s (%s)", pairPatterns[i], o.Lost))
		}
	}
	return strings.Join(lost, ", ")
}

// switches returns the switches in the history of a branch.
func (r *routersRun) switches(c *pairCase) (texts []string) {
	var history api.History
	r.lastGateway().JSON(&history, "history", c.name)
	for _, e := range history.Events {
		if e.Kind == api.EventSwitched {
			texts = append(texts, e.Text)
		}
	}
	return texts
}

// describe returns what the gateway and the standby's host say about the path to a branch's LAN.
func (r *routersRun) describe(c *pairCase) string {
	g := r.lastGateway()
	standby := g.CLI("device", "show", c.names()[1])
	trace, err := g.TryCLI("device", "trace", "laptop", c.hostAddress.String())
	host := c.routers[1].Run("sh", "-c", "ip -s address; ip route show table all; ip neighbour; nft list ruleset")
	return fmt.Sprintf("%s%s%v\n%s", standby, trace, err, host)
}

func (r *routersRun) report() {
	var table labtest.Table
	table.Row("set-up", "fault", "direction", "new TCP", "new UDP", "open connections that are lost")
	var all labtest.Durations
	for _, c := range r.cases {
		what := c.pairKind.name + ", " + c.fault.name
		switches := r.switches(c)
		r.lab.Must(len(switches) == 1, "%s: the history has one switch: %q", what, switches)
		for _, path := range c.paths {
			// A connection to the server is translated at the gateway of the active router.
			keepsExit := path.server != r.server || len(r.gws) == 1
			if c.vrrp && keepsExit && path.lost() != "" {
				r.t.Errorf("%s: connections from %s are lost: %s; want that all survive", what, path.name, path.lost())
			}
			if slices.Contains(path.back[:], 0) {
				r.t.Errorf("%s: new connections from %s do not work within %v\n%s", what, path.name, recoverLimit, r.describe(c))
			}
			all = append(all, path.back[:]...)
			table.Row(c.pairKind.name, c.fault.name, path.name,
				labtest.Round(path.back[0]), labtest.Round(path.back[1]), path.lost())
		}
	}
	r.t.Log(&table)
	r.lab.Measure(all.P(1) <= 10*time.Second, "new connections work within 10 s: after %v to %v",
		labtest.Round(slices.Min(all)), labtest.Round(all.P(1)))
}
