//go:build lab

package lab_test

import (
	"context"
	"fmt"
	"maps"
	"net"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"gatemesh/node/lab/labtest"
)

// Each source and round has a port of its own in both ranges, by which an arrival is known whatever has translated it.
const (
	lowPorts, highPorts = 10000, 20000
	tcpLow, tcpHigh     = "tcp/10000-19999", "tcp/20000-29999"
	udpLow, udpHigh     = "udp/10000-19999", "udp/20000-29999"

	tcpAdmin, tcpMesh, udpMesh = "tcp/7443", "tcp/7946", "udp/7946"
)

// companyRule is a rule in the words of the command line.
type companyRule struct {
	from, to string
	ports    []string // none: all
}

// TestLabNetworks compares the traffic that passes with what the rules say, in a company of three sites, after each kind of change.
func TestLabNetworks(t *testing.T) {
	for _, mode := range []string{"root", "userspace"} {
		t.Run(mode, func(t *testing.T) {
			c := newThreeSites(t, mode == "root")
			if at := c.servedBy(); len(slices.Compact(slices.Sorted(maps.Values(at)))) != 3 {
				t.Fatalf("not every gateway has a device: %v", at)
			}
			c.cli("rule", "default", "--devices", "deny", "--networks", "deny")
			everything := c.allow(companyRule{"tag:admin", "any", nil})
			toServers := c.allow(companyRule{"tag:helpdesk", "network:servers", []string{tcpLow, udpLow, "icmp"}})
			c.allow(companyRule{"tag:helpdesk", "tag:office", []string{tcpLow, "icmp"}})
			c.allow(companyRule{"tag:office", "network:office", []string{udpLow, tcpHigh}})
			c.allow(companyRule{"branch", "dora", []string{udpLow}})
			c.allow(companyRule{"network:office", "tag:office", []string{tcpLow, udpLow, "icmp"}})
			c.allow(companyRule{"bert", metadata.String(), []string{tcpLow, udpLow, "icmp"}})
			c.allow(companyRule{"carl", c.end("berlin").addresses[0].String(), []string{tcpAdmin}})
			c.waitRules()
			c.checkTable("start")

			paris := c.gateways["paris"]
			paris.Kill()
			c.checkTable("kill")
			paris.Start()
			paris.WaitReady()
			waitOneCluster(c.lab, c.running)

			c.cli("drain", "berlin") // the only way to the office
			c.checkTable("drain")
			c.cli("drain", "--undo", "berlin")

			c.join("rome2")
			c.cli("network", "set", "servers", "--via", "paris,rome2")
			waitOneCluster(c.lab, c.running)
			c.checkTable("new gateway")

			c.remove(everything)
			c.remove(toServers)
			c.allow(companyRule{"tag:office", "tag:helpdesk", []string{udpHigh, "icmp"}})
			c.allow(companyRule{"dora", "devices", []string{tcpHigh}})
			c.waitRules()
			c.checkTable("rule change")
			c.stopStreams()

			c.cli("rule", "default", "--networks", "allow")
			c.networks = true
			c.waitRules()
			c.restartAll()
			c.checkTable("restart of all")
		})
	}
}

// restartAll kills all gateways and starts them again. The devices are spared the 15 s after which they would start a new handshake.
func (c *threeSites) restartAll() {
	for _, g := range c.running {
		g.Kill()
	}
	for _, g := range c.running {
		g.Start()
	}
	for _, g := range c.running {
		g.WaitReady()
	}
	for _, client := range c.clients {
		client.Configure(client.Config)
	}
}

// cell is one entry of the table.
type cell struct {
	from, to *end
	target   labtest.Target
	ports    string // as a rule would name them
	allowed  bool   // by the rules
	want     bool   // and there is a way
	answered bool
}

// allows is what the documentation promises.
func (c *threeSites) allows(x cell) bool {
	for _, r := range c.rules {
		if !slices.Contains(x.from.selectors, r.from) || (len(r.ports) > 0 && !slices.Contains(r.ports, x.ports)) {
			continue
		}
		if r.to == x.target.Addr().String() {
			return true
		}
		if x.to.kind != endMetadata && x.to.kind != endGateway && (r.to == "any" || slices.Contains(x.to.selectors, r.to)) {
			return true
		}
	}
	return c.networks && (x.to.kind == endNamed || x.to.kind == endUnnamed) // no network is routed
}

// cells returns the table of this round. servedBy is as [threeSites.servedBy] returns it.
func (c *threeSites) cells(servedBy map[string]string) (all []cell) {
	sources := slices.DeleteFunc(slices.Clone(c.ends), func(e *end) bool { return e.kind != endDevice && e.name != "office" })
	for i, from := range sources {
		own := uint16(c.round*len(sources) + i)
		for _, to := range c.ends {
			atHome := slices.Contains(from.selectors, "branch") && slices.Contains(to.selectors, "branch")
			if from == to || atHome || (from.kind != endDevice && to.kind != endDevice) {
				continue // no tunnel lies between them
			}
			if g := c.gateways[to.name]; g != nil && g.Process == nil {
				continue // no gateway yet
			}
			ports := map[string]uint16{
				tcpLow: lowPorts + own, tcpHigh: highPorts + own, udpLow: lowPorts + own, udpHigh: highPorts + own, "icmp": own,
			}
			if to.kind == endGateway {
				ports = map[string]uint16{tcpAdmin: 7443, tcpMesh: 7946, udpMesh: 7946}
			}
			way := from.kind == endDevice || c.root
			if to.kind == endUnnamed { // a branch's file has no default route
				way = to.gateway == servedBy[from.name] && !slices.Contains(from.selectors, "branch")
			}
			for _, a := range to.addresses {
				for name, port := range ports {
					protocol, _, _ := strings.Cut(name, "/")
					x := cell{from: from, to: to, ports: name, target: labtest.Target{Protocol: protocol, AddrPort: netip.AddrPortFrom(a, port)}}
					x.allowed = c.allows(x)
					x.want = x.allowed && way
					all = append(all, x)
				}
			}
		}
	}
	return all
}

// checkTable probes until one round finds every cell right. What the rules forbid must not arrive in any round.
func (c *threeSites) checkTable(after string) {
	c.t.Helper()
	begin := time.Now()
	first := c.round
	for {
		c.round++
		servedBy := c.servedBy()
		cells := c.cells(servedBy)
		c.probe(cells, time.Second<<min(c.round-first-1, 4)) // longer each time, for a busy machine
		open, leaks, wrong := c.evaluate(cells)
		switch {
		case len(leaks) > 0:
			c.t.Fatalf("after %s %d forbidden cells pass:\n%s\nserved by %v", after, len(leaks), someOf(leaks), servedBy)
		case len(wrong) == 0:
			c.t.Logf("%s: %d of %d cells are right, %d of them open; in round %d, after %v",
				after, len(cells), len(cells), open, c.round-first, labtest.Round(time.Since(begin)))
			return
		case time.Since(begin) > recoverLimit:
			c.t.Fatalf("after %s %d of %d cells are wrong:\n%s\nserved by %v", after, len(wrong), len(cells), someOf(wrong), servedBy)
		}
		c.t.Logf("%s: %d cells are not right yet, such as %s", after, len(wrong), wrong[0])
	}
}

func someOf(lines []string) string { return strings.Join(lines[:min(len(lines), 60)], "\n") }

func (c *threeSites) evaluate(cells []cell) (open int, leaks, wrong []string) {
	allowed := map[labtest.Target]bool{} // the ports of gateways are the same for all sources
	for _, x := range cells {
		allowed[x.target] = allowed[x.target] || x.allowed
	}
	for _, x := range cells {
		arrived := c.arrivals.Has(x.target) && (x.allowed || !allowed[x.target])
		servers, _ := companyLAN(99)
		shared := servers[0].Contains(x.target.Addr()) || servers[1].Contains(x.target.Addr())
		if g := c.gateways[x.to.name]; x.ports == tcpMesh && shared && g != nil && g.Process.Ended() {
			arrived = x.answered // gateways that share this LAN dial a dead one there
		}
		line := fmt.Sprintf("%s to %s, %s %s: arrived %t, answered %t",
			x.from.name, x.to.name, x.target.Protocol, x.target.AddrPort, arrived, x.answered)
		switch {
		case !x.allowed && (arrived || x.answered):
			leaks = append(leaks, line)
		case arrived != x.want || x.answered != x.want:
			wrong = append(wrong, line)
		case x.want:
			open++
		}
	}
	slices.Sort(leaks)
	slices.Sort(wrong)
	return open, leaks, wrong
}

// probe tries all cells at once. Those that should be closed get a while longer than the slowest open one took.
func (c *threeSites) probe(cells []cell, limit time.Duration) {
	const grace = 200 * time.Millisecond
	for _, x := range cells {
		for _, n := range c.listeners(x) {
			l, err := n.Answer(x.target)
			if err != nil {
				c.t.Fatalf("%s cannot answer at %v: %v", n.Name, x.target, err)
			}
			defer l.Close()
		}
	}
	c.arrivals.Forget()
	ctx, cancel := context.WithCancel(c.t.Context())
	defer cancel()
	var sent, open, closed sync.WaitGroup
	sent.Add(len(cells))
	for i := range cells {
		x := &cells[i]
		group := &closed
		if x.want {
			group = &open
		}
		group.Go(func() {
			var err error
			if x.answered, err = x.from.node.Probe(ctx, x.target, sent.Done); err != nil {
				c.t.Errorf("%s cannot probe %v: %v", x.from.name, x.target, err)
			}
		})
	}
	sent.Wait()
	defer time.AfterFunc(limit, cancel).Stop()
	open.Wait()
	c.lab.Observe(grace)
	cancel()
	closed.Wait()
}

// listeners returns the nodes that have to open a socket for a cell.
func (c *threeSites) listeners(x cell) (nodes []*labtest.Node) {
	switch {
	case x.target.Protocol == "icmp" || x.to.kind == endGateway:
	case x.to.kind == endMetadata:
		for _, e := range c.ends {
			if e.kind == endUnnamed || e.name == "office" {
				nodes = append(nodes, e.node)
			}
		}
	default:
		nodes = append(nodes, x.to.node)
	}
	return nodes
}

// stopStreams takes away the rule under which every device exchanges data with a server and with the next device.
func (c *threeSites) stopStreams() {
	const port, silence = 7000, time.Second
	id := c.allow(companyRule{"devices", "any", []string{fmt.Sprint("tcp/", port)}})
	c.waitRules()
	var last []*atomic.Pointer[time.Time]
	for i, d := range companyDevices {
		for _, to := range []*end{c.end("server"), c.end(companyDevices[(i+1)%len(companyDevices)].name)} {
			for _, conn := range c.connection(c.end(d.name), to, netip.AddrPortFrom(to.addresses[i%2], port)) {
				at, stop := trickle(conn)
				defer stop()
				last = append(last, at)
			}
		}
	}
	latest := func() (t time.Time, all bool) {
		for _, at := range last {
			if at.Load() == nil {
				return t, false
			}
			t = slices.MaxFunc([]time.Time{t, *at.Load()}, time.Time.Compare)
		}
		return t, true
	}
	c.lab.Eventually(recoverLimit, "all streams flow", func() bool {
		_, all := latest()
		return all
	})
	begin := time.Now()
	c.remove(id)
	returned := time.Now()
	c.lab.Eventually(recoverLimit, "all streams stop", func() bool {
		t, _ := latest()
		return time.Since(t) > silence
	})
	end, _ := latest()
	c.lab.Measure(end.Sub(begin) <= 300*time.Millisecond,
		"%d streams stop ≤ 300 ms after their rule is removed: last byte %v after the command began, %v after it returned; served by %v",
		len(last)/2, labtest.Round(end.Sub(begin)), labtest.Round(end.Sub(returned)), c.servedBy())
}

// connection returns both ends of a TCP connection.
func (c *threeSites) connection(from, to *end, at netip.AddrPort) [2]net.Conn {
	l, err := to.node.Listen(at)
	if err != nil {
		c.t.Fatal(err)
	}
	defer l.Close()
	near, err := from.node.Dial(at, recoverLimit)
	if err != nil {
		c.t.Fatalf("dial from %s to %s: %v", from.name, to.name, err)
	}
	far, err := l.Accept()
	if err != nil {
		c.t.Fatal(err)
	}
	return [2]net.Conn{near, far}
}

// trickle sends a byte every 5 ms, and notes when the last one came.
func trickle(conn net.Conn) (last *atomic.Pointer[time.Time], stop func()) {
	last = new(atomic.Pointer[time.Time])
	var wg sync.WaitGroup
	wg.Go(func() {
		for range time.Tick(5 * time.Millisecond) {
			if _, err := conn.Write([]byte{0}); err != nil {
				return
			}
		}
	})
	wg.Go(func() {
		b := make([]byte, 1024)
		for {
			if _, err := conn.Read(b); err != nil {
				return
			}
			last.Store(new(time.Now()))
		}
	})
	return last, func() {
		_ = conn.(*net.TCPConn).SetLinger(0) // or TCP would retransmit during the next table
		conn.Close()
		wg.Wait()
	}
}
