package dns

import (
	"context"
	"net/netip"
	"testing"
	"testing/fstest"
	"testing/synctest"

	"github.com/miekg/dns"

	"gatemesh/cluster/model"
	"gatemesh/cluster/placement"
	"gatemesh/internal/gateway"
	"gatemesh/mesh"
)

// hostProgram is an Engine whose host has a resolver. The resolver answers with the query's source address.
type hostProgram struct {
	Engine
	server *Server
	code   int // of its answers; -1: it is silent
}

func (h *hostProgram) WriteHost(packet []byte) {
	_, d := parsePacket(packet)
	if h.code < 0 {
		return
	}
	m := answerWith(&parse(d.payload).Msg, d.from.Addr().String())
	m.Rcode = h.code
	m.RecursionAvailable = true
	h.server.takeReply(datagram{d.to, d.from, pack(m, maxDatagram)}.appendTo(nil))
}

// withProgram returns a server whose other resolvers answer with 192.0.2.7. The program has started after the
// server's first search.
func withProgram(resolvers string) (*Server, *hostProgram) {
	s := testServer(resolvers)
	h := &hostProgram{server: s}
	s.cfg.Engine = h
	s.tunnel.found.Store(new([]netip.Addr))
	s.cfg.ProbeSource = netip.Addr.Prev
	s.host.files = fstest.MapFS{resolvConf: {Data: []byte("nameserver 10.0.0.1")}}
	connect(s, func(_, _ string, q *dns.Msg) []*dns.Msg { return []*dns.Msg{answerWith(q, "192.0.2.7")} })
	return s, h
}

func TestTunnelResolverIsAskedAsTheDevice(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, _ := withProgram("corp.test=10.0.1.1")
		wantAnswer(t, s, "a.test.", "NOERROR 192.0.2.7", 0) // is cached
		s.retest(t.Context(), s.view.Load())
		for _, c := range []struct{ from, name, want string }{
			{"100.64.0.4", "a.test.", "NOERROR 100.64.0.4"},
			{"100.64.0.5", "a.test.", "NOERROR 100.64.0.5"},
			{"fd00::4", "a.test.", "NOERROR fd00::4"},
			{"100.64.0.66", "a.test.", "REFUSED"},
			{"100.64.0.4", "printer.mesh.test.", "NOERROR 100.64.0.6"},
			{"100.64.0.4", "wiki.corp.test.", "NOERROR 192.0.2.7"},
		} {
			if got := summary(s.answerInside(t.Context(), ip(c.from), parse(query(c.name, dns.TypeA)))); got != c.want {
				t.Errorf("%s asks for %s and gets %s, want %s", c.from, c.name, got, c.want)
			}
		}
	})
}

func TestFirstQueryWaitsForTheSearch(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, _ := withProgram("")
		s.tunnel.found.Store(nil)
		wantAnswer(t, s, "a.test.", "NOERROR 100.64.0.4", 0)
	})
}

func TestTunnelResolverComesAndGoes(t *testing.T) {
	for _, off := range []bool{false, true} {
		synctest.Test(t, func(t *testing.T) {
			s, program := withProgram("")
			v := s.view.Load()
			v.Inside = !off
			v.gateways = []model.Gateway{{Node: gateway.ID{2}, HostResolver: true}}
			for _, step := range []struct {
				what         string
				code         int
				found, works bool
			}{
				{what: "behind a firewall", code: -1, works: !off},
				{what: "refuses devices", code: dns.RcodeRefused, works: !off},
				{what: "has never worked", code: dns.RcodeServerFailure, works: !off},
				{what: "works", code: dns.RcodeNameError, found: true, works: true},
				{what: "has lost its upstream", code: dns.RcodeServerFailure, found: true, works: off},
				{what: "has stopped", code: -1, works: !off},
			} {
				program.code = step.code
				if works := s.retest(t.Context(), v); works != step.works {
					t.Errorf("off %v, %s: retest = %v, want %v", off, step.what, works, step.works)
				}
				if found := s.Host().AtTunnel; found != step.found {
					t.Errorf("off %v, %s: AtTunnel = %v, want %v", off, step.what, found, step.found)
				}
				if problems := s.Check(); (len(problems) == 0) != step.found {
					t.Errorf("off %v, %s: Check = %v, want a problem: %v", off, step.what, problems, !step.found)
				}
			}
		})
	}
}

// The exit's own tunnelResolver gets the queries, and the device's gateway does not cache its answers.
func TestQueriesLeaveAtTheExit(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		exit, _ := withProgram("")
		exit.cfg.Self = gateway.ID{2}
		s := testServer("corp.test=10.0.1.1")
		s.host.files = exit.host.files
		u := connect(s, func(_, _ string, q *dns.Msg) []*dns.Msg { return []*dns.Msg{answerWith(q, "10.0.0.7")} })
		links := &oneLink{to: exit.cfg.Self}
		kindForward.Handle(links, exit.onForward)
		s.cfg.Mesh = links
		live := []placement.Load{{Node: gateway.ID{1}}, {Node: exit.cfg.Self}}
		s.cfg.Loads = func() []placement.Load { return live }
		s.view.Load().egress = &model.Network{Via: []gateway.ID{exit.cfg.Self}}

		wantAnswer(t, s, "a.test.", "NOERROR 192.0.2.7", 0)
		wantAnswer(t, s, "wiki.corp.test.", "NOERROR 10.0.0.7", 0)
		exit.retest(t.Context(), exit.view.Load())
		wantAnswer(t, s, "b.test.", "NOERROR 100.64.0.4", 0)
		live = live[:1]
		wantAnswer(t, s, "a.test.", "NOERROR 192.0.2.7", 0)
		wantAnswer(t, s, "b.test.", "SERVFAIL", 0)
		u.want(t, "udp 10.0.1.1 wiki.corp.test.")
		if links.misdirected > 0 {
			t.Errorf("%d queries went to a gateway that is no exit", links.misdirected)
		}
	})
}

// oneLink is a Mesh with one method at one gateway.
type oneLink struct {
	to          gateway.ID
	handler     mesh.Handler
	misdirected int // calls to other gateways
}

func (l *oneLink) Handle(_ string, h mesh.Handler) { l.handler = h }

func (l *oneLink) Call(ctx context.Context, to gateway.ID, _ string, payload []byte) ([]byte, error) {
	if to != l.to {
		l.misdirected++
	}
	return l.handler(ctx, gateway.ID{}, payload)
}
