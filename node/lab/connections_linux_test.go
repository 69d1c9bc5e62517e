//go:build lab

package lab_test

import (
	"fmt"
	"net/netip"
	"slices"
	"sync"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"

	"gatemesh/internal/testenv"
	"gatemesh/node/lab/labtest"
)

// The events that cost no connection with default settings.
var (
	drainEvent = siteEvent{
		name: "drain",
		happen: func(_ *serverSite, g *labtest.Gateway) time.Duration {
			g.CLI("drain")
			return 0
		},
		undo: func(_ *serverSite, g *labtest.Gateway) { g.CLI("drain", "--undo") },
	}
	freezeEvent = siteEvent{name: "freeze for 2 s", happen: func(s *serverSite, g *labtest.Gateway) time.Duration {
		at := g.Freeze()
		s.lab.Observe(2 * time.Second)
		away := g.Resume().Sub(at)
		waitOneCluster(s.lab, s.gws)
		return away
	}}
	restartEvent = siteEvent{name: "restart", happen: (*serverSite).restart}
	crashEvent   = siteEvent{name: "crash, start after 2 s", happen: func(s *serverSite, g *labtest.Gateway) time.Duration {
		at := g.Kill()
		s.lab.Observe(2 * time.Second)
		return s.startAfter(g, at)
	}}
	// The gateway stays away for longer than its peers would wait for a silent gateway.
	secondAddressEvent = siteEvent{name: "crash after dialing from a second address", happen: func(s *serverSite, g *labtest.Gateway) time.Duration {
		s.relinkFromSecondAddress(g)
		at := g.Kill()
		s.lab.Observe(6 * time.Second)
		return 2 * s.startAfter(g, at) // TCP's backoff can double the stall
	}}
	rollingEvent = siteEvent{name: "rolling update", happen: func(s *serverSite, g *labtest.Gateway) (away time.Duration) {
		for _, next := range append([]*labtest.Gateway{g}, s.others(g)...) {
			away = max(away, s.restart(next))
			s.settle()
		}
		return away
	}}
	// All devices have just been gathered at one gateway, so some will move back by themselves.
	rebalanceEvent = siteEvent{name: "rebalancing", happen: func(s *serverSite, g *labtest.Gateway) time.Duration {
		for _, o := range s.others(g) {
			s.waitServedBy(g, o.Name)
		}
		return 0
	}}
	joinEvent = siteEvent{
		name: "a gateway joins, and gets devices",
		happen: func(s *serverSite, g *labtest.Gateway) time.Duration {
			s.waitServedBy(g, s.addGateway("--capacity", "100000").Name)
			return 0
		},
		undo: func(s *serverSite, _ *labtest.Gateway) {
			joined := s.gws[len(s.gws)-1]
			joined.Process.MayEnd()
			joined.CLI("gateway", "reset", "--force")
			s.lab.Eventually(recoverLimit, "the gateway has left", joined.Process.Ended)
			s.gws = s.others(joined)
			waitOneCluster(s.lab, s.gws)
		},
	}

	maintenanceEvents = []siteEvent{drainEvent, restartEvent, crashEvent, freezeEvent, rollingEvent, rebalanceEvent, joinEvent}
	loneEvents        = []siteEvent{{name: "lone crash", happen: crashEvent.happen}, {name: "lone restart", happen: restartEvent.happen}}
)

// The events that cost no connection of a network with NAT addresses. They happen to the holder of these addresses.
var (
	killEvent = siteEvent{
		name: "kill",
		happen: func(_ *serverSite, g *labtest.Gateway) time.Duration {
			g.Kill()
			return 0
		},
		undo: (*serverSite).start,
	}
	powerOffEvent = siteEvent{
		name: "power off",
		happen: func(s *serverSite, g *labtest.Gateway) time.Duration {
			s.powerOff(g)
			return 0
		},
		undo: (*serverSite).powerOn,
	}
	// The first holder's kernel still has its entries when the addresses return, but has missed seconds of data.
	thereAndBackEvent = siteEvent{
		name: "there and back by kills",
		happen: func(s *serverSite, g *labtest.Gateway) time.Duration {
			g.Kill()
			s.start(g)
			s.lab.Eventually(recoverLimit, "another holder", func() bool { return s.holder() != g })
			second := s.holder()
			third := slices.DeleteFunc(s.others(g), func(o *labtest.Gateway) bool { return o == second })
			s.settle()
			s.whileDrained(third, func() {
				second.Kill()
				s.lab.Eventually(recoverLimit, "the addresses are back", func() bool { return s.holder() == g })
				second.Start(s.flags[second]...)
			})
			return 0
		},
	}
	drainAndBackEvent = siteEvent{name: "there and back by drains", happen: func(s *serverSite, g *labtest.Gateway) time.Duration {
		s.whileDrained([]*labtest.Gateway{g}, func() {
			s.lab.Eventually(recoverLimit, "another holder", func() bool { return s.holder() != g })
			s.settle()
		})
		s.gather(g)
		return 0
	}}
	meshLossEvent = siteEvent{
		name: "the holder loses the mesh",
		happen: func(s *serverSite, g *labtest.Gateway) time.Duration {
			g.BlockPorts(meshPort)
			s.lab.Observe(15 * time.Second)
			g.BlockPorts()
			waitOneCluster(s.lab, s.gws)
			return 0
		},
	}

	failureEvents = []siteEvent{powerOffEvent, killEvent, thereAndBackEvent, drainAndBackEvent, meshLossEvent, rollingEvent, freezeEvent}
)

// restart stops and starts a gateway, and returns for how long it was away.
func (s *serverSite) restart(g *labtest.Gateway) time.Duration {
	g.Stop()
	return s.startAfter(g, time.Now())
}

// relinkFromSecondAddress restarts a gateway so that it dials all its mesh links, from an address that it does not advertise.
func (s *serverSite) relinkFromSecondAddress(g *labtest.Gateway) {
	second := netip.MustParseAddr("192.0.2.99")
	g.Run("ip", "address", "add", second.String()+"/24", "dev", "eth0")
	g.Run("nft", fmt.Sprintf(`table ip second {
		chain out { type nat hook postrouting priority 0; tcp dport %[1]d snat to %[2]v; }
		chain in { type filter hook input priority 0; ip daddr != %[2]v tcp dport %[1]d tcp flags == syn drop; }
	}`, meshPort, second))
	s.restart(g)
	s.settle()
	g.Run("nft", "flush chain ip second in")
}

// startAfter starts a gateway that ended at the given time, and returns how long after that time it was ready.
func (s *serverSite) startAfter(g *labtest.Gateway, ended time.Time) time.Duration {
	g.Start(s.flags[g]...)
	g.WaitReady()
	away := time.Since(ended)
	waitOneCluster(s.lab, s.gws)
	return away
}

// waitServedBy waits until g reports that the named gateway serves a device.
func (s *serverSite) waitServedBy(g *labtest.Gateway, name string) {
	s.lab.Eventually(2*recoverLimit, "a device moves to "+name, func() bool {
		s.lab.Observe(200 * time.Millisecond)
		return slices.Contains(s.servingGateways(g), name)
	})
}

// openAt opens the site's connections, and asserts that they leave at the gateway to which an event will happen.
func (s *serverSite) openAt(g *labtest.Gateway) []*labtest.Connection {
	connections := s.open()
	if !slices.ContainsFunc(connections, func(c *labtest.Connection) bool { return s.leavesAt(c, g) }) {
		s.lab.Must(false, "connections leave at %s: the server sees %v", g.Name, connections[0].Source)
	}
	return connections
}

// play plays each event with fresh connections, five times with -lab.full, and logs a table.
func (s *serverSite) play(events []siteEvent) {
	var table labtest.Table
	table.Row("event", "connections", "lost", "stall p50", "max")
	for _, e := range events {
		var outcomes []labtest.Outcome
		for range size(1, 5) {
			g := s.prepare()
			connections := s.openAt(g)
			outcomes = append(outcomes, undergo(s, e, g, connections)...)
			closeAll(connections)
		}
		var stalls labtest.Durations
		for _, o := range outcomes {
			if o.Lost == "" {
				stalls = append(stalls, o.Stall)
			}
		}
		table.Row(e.name, len(outcomes), len(outcomes)-len(stalls), stalls.P(.5), stalls.P(1))
	}
	s.t.Log(&table)
}

// firstUnlessLong returns all events in a long run, and otherwise the first n.
func firstUnlessLong(n int, events []siteEvent) []siteEvent {
	if testenv.Long() || labtest.Full() {
		return events
	}
	return events[:n]
}

// TestLabConnections holds TCP and UDP connections open, over IPv4 and IPv6, from stock clients behind routers, from a host behind a
// branch and from our own client. With default settings they survive maintenance, and no reply leaves a gateway's host unencrypted.
// The connections of a gateway that loses power end at once.
func TestLabConnections(t *testing.T) {
	patient(t)
	t.Run("lone gateway", func(t *testing.T) {
		patient(t)
		s := newServerSite(t, 1, false)
		s.addClients()
		s.play(loneEvents)
	})
	t.Run("three gateways", func(t *testing.T) {
		patient(t)
		s := newServerSite(t, 3, false)
		s.addClients()
		s.play(firstUnlessLong(3, maintenanceEvents))
		for range size(1, 5) {
			s.checkLostConnectionsEnd()
		}
	})
	t.Run("second address", func(t *testing.T) {
		patient(t)
		s := newServerSite(t, 3, false)
		s.addClients()
		g := s.prepare()
		connections := s.openAt(g)
		defer closeAll(connections)
		undergo(s, secondAddressEvent, g, connections)
	})
}

// checkLostConnectionsEnd powers a gateway off. Its TCP connections must end at the clients, even those on which nobody sends.
func (s *serverSite) checkLostConnectionsEnd() {
	g := s.prepare()
	connections := s.openAt(g)
	s.settle()
	at := s.powerOff(g)
	doomed := slices.DeleteFunc(slices.Clone(connections), func(c *labtest.Connection) bool {
		return c.Pattern == labtest.Call || !s.leavesAt(c, g)
	})
	s.lab.Within(hangLimit, func() bool {
		return !slices.ContainsFunc(doomed, func(c *labtest.Connection) bool { return c.Ended().IsZero() })
	})
	var took labtest.Durations
	var hanging []labtest.Outcome
	for _, c := range doomed {
		if ended := c.Ended(); ended.IsZero() {
			hanging = append(hanging, labtest.Outcome{Name: c.Name, Lost: "hangs"})
		} else {
			took = append(took, ended.Sub(at))
		}
	}
	s.lab.Must(len(hanging) == 0, "power off: 0 of %d lost connections hang: %s", len(doomed), describeLost(hanging))
	s.lab.Measure(took.P(1) <= 5*time.Second, "power off: lost connections end within 5 s: %v", took)
	closeAll(connections)
	s.waitClients()
	s.undo = func() { s.powerOn(g) }
}

// TestLabConnectionsNATAddress is like TestLabConnections for a network with NAT addresses, whose connections survive the death
// of a gateway.
func TestLabConnectionsNATAddress(t *testing.T) {
	patient(t)
	s := newServerSite(t, 3, true)
	s.addClients()
	s.play(firstUnlessLong(1, failureEvents))
}

// TestLabConnectionsElsewhere has the holder of the NAT addresses fail while other gateways serve the devices.
func TestLabConnectionsElsewhere(t *testing.T) {
	patient(t)
	s := newServerSite(t, 3, true)
	s.addClients()
	for _, e := range []siteEvent{powerOffEvent, meshLossEvent} {
		s.playAtAnotherGateway(e)
	}
}

// TestLabConnectionsMany powers the holder of the NAT addresses off while 10,000 connections are open, and while connections are
// being opened. It opens fewer if the limit on open files is too low for both ends.
func TestLabConnectionsMany(t *testing.T) {
	s := newServerSite(t, 3, true)
	s.addClients()
	const otherFiles = 200
	var files syscall.Rlimit
	s.must(syscall.Getrlimit(syscall.RLIMIT_NOFILE, &files))
	s.playWithMany(int(min(10_000, (files.Cur-otherFiles)/2)))
	s.measureOldestLost()
}

// playAtAnotherGateway plays an event at the holder of the NAT addresses, while other gateways serve the devices.
func (s *serverSite) playAtAnotherGateway(e siteEvent) {
	g := s.prepare()
	e.name += ", devices elsewhere"
	to := s.others(g)[0]
	to.CLI("gateway", "policy", "prefer", to.Name, "--tag", "staff")
	s.waitServedBy(g, to.Name)
	connections := s.openAt(g)
	undergo(s, e, g, connections)
	closeAll(connections)
	to.CLI("gateway", "policy", "remove", "--tag", "staff")
}

// openSilent opens the i-th of many silent connections, which use all clients, servers and addresses in turn.
func (s *serverSite) openSilent(i int, limit time.Duration) (*labtest.Connection, error) {
	server := s.servers[i%2]
	pattern := []labtest.Pattern{labtest.Idle, labtest.Push}[i/4%2]
	return server.Open(s.clients[i/8%len(s.clients)], server.addrs[i/2%2], pattern, limit)
}

// playWithMany powers the holder off while n silent connections are open.
func (s *serverSite) playWithMany(n int) {
	g := s.prepare()
	e := powerOffEvent
	e.name += ", many connections"
	connections := make([]*labtest.Connection, n)
	var opening errgroup.Group
	opening.SetLimit(8)
	for i := range connections {
		opening.Go(func() (err error) {
			connections[i], err = s.openSilent(i, hangLimit)
			return err
		})
	}
	s.must(opening.Wait())
	undergo(s, e, g, connections)
	closeAll(connections)
}

// measureOldestLost opens connections up to the moment at which the holder loses power, and logs the age of the oldest that
// is lost.
func (s *serverSite) measureOldestLost() {
	const interval = 2 * time.Millisecond
	g := s.prepare()
	s.settle()
	var connections []*labtest.Connection
	var opening sync.WaitGroup
	opening.Go(func() {
		for i := 0; !g.Process.Ended(); i++ {
			if c, err := s.openSilent(i, time.Second); err == nil { // the last attempt may fail
				connections = append(connections, c)
			}
			s.lab.Observe(interval)
		}
	})
	s.lab.Observe(3 * time.Second)
	at := s.powerOff(g)
	opening.Wait()
	s.settle()
	var lost int
	var oldest time.Duration
	for i, o := range labtest.Check(connections, hangLimit/2) {
		if o.Lost != "" {
			lost++
			oldest = max(oldest, at.Sub(connections[i].Opened))
		}
	}
	s.lab.Must(lost < len(connections), "connections that were opened just before a power off survive: %d of %d", len(connections)-lost, len(connections))
	s.lab.Measure(oldest <= time.Second, "age of the oldest lost connection ≤ 1 s: %v", labtest.Round(oldest))
	closeAll(connections)
}
