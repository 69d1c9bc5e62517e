//go:build lab

package lab_test

import (
	"encoding/json"
	"fmt"
	"io"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"

	"gatemesh/node/api"
	"gatemesh/node/api/rpc"
	"gatemesh/node/lab/labtest"
)

const loggingPort = 8022

// visit is a line of a server's log.
type visit struct {
	source, client string
	at             time.Time
}

// loggingServer logs each connection with the name that the client sends, and echoes the name.
type loggingServer struct {
	mu     sync.Mutex
	visits []visit
}

func (s *serverSite) serveAndLog() *loggingServer {
	l := &loggingServer{}
	ln, err := s.servers[0].Listen(netip.AddrPortFrom(netip.IPv6Unspecified(), loggingPort))
	s.must(err)
	s.t.Cleanup(func() { ln.Close() })
	go func() {
		for {
			c, err := ln.Accept()
			if err != nil {
				return
			}
			go func() {
				defer c.Close()
				v := visit{source: c.RemoteAddr().String(), at: time.Now()}
				if _, err := fmt.Fscanln(c, &v.client); err == nil {
					l.mu.Lock()
					l.visits = append(l.visits, v)
					l.mu.Unlock()
					fmt.Fprintln(c, v.client)
					_, _ = io.Copy(io.Discard, c)
				}
			}()
		}
	}()
	return l
}

// take returns the server's log, and empties it.
func (l *loggingServer) take() (all []visit) {
	l.mu.Lock()
	defer l.mu.Unlock()
	all = l.visits
	l.visits = nil
	return all
}

// visit connects a client to the logging server. The number i chooses the IP version.
func (s *serverSite) visit(client *labtest.Node, i int) (net.Conn, error) {
	c, err := client.Dial(netip.AddrPortFrom(s.servers[0].addrs[i%2], loggingPort), hangLimit)
	if err != nil {
		return nil, err
	}
	_ = c.SetDeadline(time.Now().Add(hangLimit))
	fmt.Fprintln(c, strings.TrimSuffix(client.Name, "-in")) // the name of the device
	if _, err := fmt.Fscanln(c, new(string)); err != nil {
		c.Close()
		return nil, err
	}
	return c, nil
}

// visitOften makes n short connections from all clients, and returns the first error.
func (s *serverSite) visitOften(n int, before func(i int)) error {
	var g errgroup.Group
	g.SetLimit(8)
	for i := range n {
		before(i)
		g.Go(func() error {
			c, err := s.visit(s.clients[i/2%len(s.clients)], i)
			if err == nil {
				c.Close()
			}
			return err
		})
	}
	return g.Wait()
}

// explains reports whether some flow has the source and the time of a visit, and all such flows name the right device.
func explains(flows []api.Flow, v visit) bool {
	flows = slices.DeleteFunc(slices.Clone(flows), func(f api.Flow) bool { return !covers(f, v) })
	return len(flows) > 0 && !slices.ContainsFunc(flows, func(f api.Flow) bool { return f.From.Device != v.client })
}

func covers(f api.Flow, v visit) bool {
	source := f.Translated
	if source == "" {
		source = f.From.String()
	}
	return source == v.source && !v.at.Before(f.Start.Add(-time.Second)) && !v.at.After(f.End.Add(time.Second))
}

// unexplained returns the visits for which the export at g has no flow with the right device.
func (s *serverSite) unexplained(g *labtest.Gateway, visits []visit) []visit {
	bySource := map[string][]api.Flow{}
	lines, _ := g.TryCLI("history", "export-flows", "--to", fmt.Sprint(":", loggingPort)) // a gateway may be missing for a moment
	for line := range strings.Lines(lines) {
		var f api.Flow
		if json.Unmarshal([]byte(line), &f) == nil {
			bySource[f.Translated] = append(bySource[f.Translated], f)
			bySource[f.From.String()] = append(bySource[f.From.String()], f)
		}
	}
	return slices.DeleteFunc(slices.Clone(visits), func(v visit) bool {
		return explains(bySource[v.source], v)
	})
}

func (s *serverSite) mustExplain(g *labtest.Gateway, what string, visits []visit) {
	var left []visit
	s.lab.Within(recoverLimit, func() bool {
		s.lab.Observe(time.Second)
		left = s.unexplained(g, visits)
		return len(left) == 0
	})
	s.lab.Must(len(visits) > 0 && len(left) == 0, "%s: all %d connections are found; missing: %d %v", what, len(visits), len(left), left[:min(len(left), 3)])
}

// startFlowLog switches the log on, connects two devices, and waits until the log records their flows.
func (s *serverSite) startFlowLog() *loggingServer {
	s.gws[0].CLI("cluster", "set", "flow-log", "on")
	s.clients = []*labtest.Node{s.addStock("laptop", labtest.PortKept), s.addMovable("desk")}
	s.waitClients()
	return s.serveAndLog()
}

// TestLabFlowLog looks up the connections in a server's log, by their source address, port and time.
func TestLabFlowLog(t *testing.T) {
	labtest.SkipUnlessLong(t, "it makes 10,000 connections")
	t.Run("drain", func(t *testing.T) {
		s := newServerSite(t, 2, false)
		server := s.startFlowLog()
		first, second := s.gws[0], s.gws[1]
		s.gather(first)
		held, err := s.visit(s.clients[0], 0)
		s.must(err)
		defer held.Close()
		var drain errgroup.Group
		s.must(s.visitOften(10_000, func(i int) {
			switch i {
			case 4000:
				drain.Go(func() error {
					_, err := first.TryCLI("drain")
					return err
				})
			case 8000:
				s.must(drain.Wait())
			}
		}))
		visits := server.take()
		s.mustExplain(second, "across a drain", visits)

		exits := map[string]int{}
		client := rpc.NewClient(second.Socket())
		defer client.Close()
		for i := 0; i < len(visits); i += size(20, 1) {
			v := visits[i]
			found, err := api.ListFlows.Call(t.Context(), client, "", api.FlowQuery{From: v.source, Since: v.at.Add(-time.Second), Until: v.at.Add(time.Second)})
			s.must(err)
			if !explains(found.Flows, v) {
				t.Fatalf("the search for %v finds %+v, want a flow of that device", v, found)
			}
			if i == 0 && found.Flows[0].State != api.FlowOpen {
				t.Fatalf("the connection that is held open has the state %q, want %q", found.Flows[0].State, api.FlowOpen)
			}
			exits[found.Flows[0].Gateway]++
		}
		s.lab.Must(len(exits) == 2, "searches find connections at both exits: %v", exits)
		t.Log("\n" + second.CLI("history", "flows", "--from", visits[0].source, "--at", visits[0].at.Format(time.DateTime)))
	})
	t.Run("kill", func(t *testing.T) {
		s := newServerSite(t, 1, false)
		server := s.startFlowLog()
		g := s.gws[0]
		s.must(s.visitOften(400, func(int) { time.Sleep(10 * time.Millisecond) }))
		early := server.take()
		s.mustExplain(g, "before the kill", early)
		s.must(s.visitOften(250, func(int) { time.Sleep(10 * time.Millisecond) }))
		killed := g.Kill()
		s.start(g)
		s.mustExplain(g, "after kill -9", early)
		var oldest time.Duration
		lost := s.unexplained(g, server.take())
		for _, v := range lost {
			oldest = max(oldest, killed.Sub(v.at))
		}
		s.lab.Measure(oldest <= 1200*time.Millisecond, "kill -9 loses the last second: %d connections, of the last %v", len(lost), oldest)
	})
	t.Run("routed", func(t *testing.T) {
		s := newServerSite(t, 1, false)
		g := s.gws[0]
		g.CLI("network", "add", "servers", serverNetworks, "--via", g.Name, "--routed")
		for i, pool := range []string{"100.64.0.0/10", "fd00::/8"} {
			s.servers[0].Run("ip", "route", "add", pool, "via", s.sources[g][i].String())
		}
		server := s.startFlowLog()
		s.must(s.visitOften(200, func(int) {}))
		visits := server.take()
		s.lab.Must(!slices.Contains(s.sources[g], netip.MustParseAddrPort(visits[0].source).Addr()), "the server sees the device: %v", visits[0].source)
		s.mustExplain(g, "routed", visits)
	})
	t.Run("syslog", func(t *testing.T) {
		s := newServerSite(t, 1, false)
		g := s.gws[0]
		siem := netip.AddrPortFrom(s.servers[0].addrs[0], 514)
		receiver := s.servers[0].ListenUDP(siem)
		g.CLI("alert", "receiver", "add", "siem", "syslog", "--url", "udp://"+siem.String())
		g.CLI("cluster", "set", "flow-log-syslog", "siem")
		server := s.startFlowLog()
		s.must(s.visitOften(1, func(int) {}))
		s.must(receiver.SetReadDeadline(time.Now().Add(recoverLimit)))
		v := server.take()[0]
		b := make([]byte, 4096)
		for { // until the visit's flow arrives, or the read times out
			n, err := receiver.Read(b)
			s.must(err)
			var f api.Flow
			_, text, _ := strings.Cut(string(b[:n]), " gatemesh - flow - ")
			if json.Unmarshal([]byte(text), &f) == nil && explains([]api.Flow{f}, v) {
				break
			}
		}
	})
	t.Run("full disk", func(t *testing.T) {
		s := newServerSite(t, 1, false)
		g := s.gws[0]
		g.Stop()
		saved := filepath.Join(t.TempDir(), "data")
		g.Run("cp", "-a", g.Data, saved)
		s.must(syscall.Mount("none", g.Data, "tmpfs", 0, "size=1500m,mode=700"))
		t.Cleanup(func() { _ = syscall.Unmount(g.Data, syscall.MNT_DETACH) })
		g.Run("cp", "-a", saved+"/.", g.Data)
		s.start(g)
		server := s.startFlowLog()

		filler, err := os.Create(filepath.Join(g.Data, "filler"))
		s.must(err)
		for size, step := int64(0), int64(64<<20); step >= 4096; {
			if syscall.Fallocate(int(filler.Fd()), 0, size, step) == nil {
				size += step
			} else {
				step /= 2
			}
		}
		s.must(filler.Close())
		s.must(s.visitOften(200, func(int) {}))
		s.lab.Eventually(recoverLimit, "the dropped records are counted", func() bool {
			var dropped int
			_, text, _ := strings.Cut(g.CLI("gateway", "metrics"), `gatemesh_flow_log_records_total{outcome="dropped"} `)
			_, _ = fmt.Sscan(text, &dropped)
			return dropped >= 200
		})
		s.lab.Eventually(recoverLimit, "status says that the flow log has stopped", func() bool {
			out, _ := g.TryCLI("status")
			return strings.Contains(out, "the flow log has stopped")
		})
		s.must(os.Remove(filler.Name()))
		server.take()
		s.must(s.visitOften(200, func(int) {}))
		s.lab.Eventually(recoverLimit, "the log is written again", func() bool {
			return strings.Contains(g.CLI("gateway", "metrics"), "gatemesh_flow_log_open_flows 0\n")
		})
		s.mustExplain(g, "with space again", server.take())
	})
	t.Run("both data planes", func(t *testing.T) {
		s := newServerSite(t, 1, false)
		server := s.startFlowLog()
		g := s.gws[0]
		s.mustExplainUDP(g)

		s.flags[g] = append(s.flags[g], "--dataplane", "userspace")
		s.restart(g)
		s.waitClients()
		s.must(s.visitOften(200, func(int) {}))
		s.mustExplain(g, "userspace", server.take())
		s.mustExplainUDP(g)
	})
}

// mustExplainUDP asserts that a UDP flow is recorded with the source address that the server saw, and with a port.
func (s *serverSite) mustExplainUDP(g *labtest.Gateway) {
	since := time.Now()
	c, err := s.servers[0].Open(s.clients[0], s.servers[0].addrs[0], labtest.Call, hangLimit)
	s.must(err)
	defer c.Close()
	s.lab.Eventually(recoverLimit, "the UDP flow is found", func() bool {
		var found api.Flows
		g.JSON(&found, "history", "flows", "--from", c.Source.String())
		return slices.ContainsFunc(found.Flows, func(f api.Flow) bool {
			return f.Protocol == "udp" && f.From.Device == "laptop" && f.Start.After(since.Add(-time.Millisecond)) && f.State == api.FlowOpen
		})
	})
}

// TestLabFlowLogCost compares the gateway's CPU time for a small packet with and without the flow log and speed limits. The two
// settings alternate, so that other load on the machine affects both alike.
func TestLabFlowLogCost(t *testing.T) {
	labtest.SkipUnlessLong(t, "it measures CPU time")
	s := newServerSite(t, 1, false)
	s.startFlowLog()
	g := s.gws[0]
	to := netip.AddrPortFrom(s.servers[0].addrs[0], loggingPort)
	echo := s.servers[0].ListenUDP(to)
	go func() {
		for b := make([]byte, 100); ; {
			n, from, err := echo.ReadFromUDPAddrPort(b)
			if err != nil {
				return
			}
			_, _ = echo.WriteToUDPAddrPort(b[:n], from)
		}
	}()
	var flows []*net.UDPConn
	for range 64 {
		flows = append(flows, s.clients[0].ListenUDP(netip.AddrPortFrom(netip.IPv4Unspecified(), 0)))
	}
	cost := func(settings ...string) time.Duration {
		g.CLI(append([]string{"cluster", "set"}, settings...)...)
		s.lab.Observe(200 * time.Millisecond)
		b := make([]byte, 36)
		packets := 1
		before := g.Process.Footprint().CPU
		for began := time.Now(); time.Since(began) < time.Second; {
			for _, c := range flows {
				_, _ = c.WriteToUDPAddrPort(b, to)
			}
			deadline := time.Now().Add(50 * time.Millisecond)
			for _, c := range flows {
				_ = c.SetReadDeadline(deadline)
				if _, err := c.Read(b); err == nil {
					packets += 2
				}
			}
		}
		if packets == 1 {
			t.Fatal("no datagram was answered")
		}
		return (g.Process.Footprint().CPU - before) / time.Duration(packets)
	}
	var off, on labtest.Durations
	for range size(10, 30) {
		off = append(off, cost("flow-log=off", "upload-limits=none", "download-limits=none"))
		on = append(on, cost("flow-log=on", "upload-limits=staff=10G", "download-limits=staff=10G"))
	}
	slices.Sort(off)
	slices.Sort(on)
	a, b := off[len(off)/2], on[len(on)/2]
	s.lab.Report(b <= a*115/100, "CPU per small packet with log and limits is at most 1.15 times that without: %d and %d ns", b, a)
	t.Logf("off: %d\non:  %d", off, on)
}
