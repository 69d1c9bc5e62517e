package dns

import (
	"context"
	"net/netip"
	"slices"
	"sync"

	"github.com/miekg/dns"
	"gvisor.dev/gvisor/pkg/tcpip/header"

	"gatemesh/node/loop"
	"gatemesh/vpn/tun"
)

// Limits on pending forwarded queries, in total and per source address. Identical queries share one socket.
const (
	maxWaiting, maxWaitingOfEach = 4096, 512
	maxSockets, maxSocketsOfEach = 1024, 64
	maxRetries, maxRetriesOfEach = 256, 32
)

// limits divides the forwarding resources among query sources.
type limits struct {
	waiting *tun.Quota // queries
	sockets *tun.Quota // different questions
	retries *tun.Quota // replaces sockets for questions whose resolvers are all dead
}

func newLimits(branchOf func(netip.Addr) string) limits {
	return limits{
		waiting: tun.NewQuota(maxWaiting, maxWaitingOfEach, branchOf),
		sockets: tun.NewQuota(maxSockets, maxSocketsOfEach, branchOf),
		retries: tun.NewQuota(maxRetries, maxRetriesOfEach, branchOf),
	}
}

// waitingQuery is a UDP query that waits to be forwarded.
type waitingQuery struct {
	*request
	answer  datagram // without its payload
	release func()   // releases its quota
}

// query is a [vpn.QueryFunc].
func (s *Server) query(answer, packet []byte) []byte {
	protocol, d := parsePacket(packet)
	if protocol == header.TCPProtocolNumber {
		select {
		case s.segments <- slices.Clone(packet):
		default: // dropped; TCP retransmits
		}
		return nil
	}
	r := parse(d.payload)
	if r == nil {
		return nil
	}
	back := datagram{from: d.to, to: d.from}
	m := s.answerAtOnce(r)
	if m == nil {
		if release := s.limits.waiting.Take(d.from.Addr()); release != nil {
			s.queries <- waitingQuery{r, back, release} // never blocks: the capacity is maxWaiting
			return nil
		}
		s.count.busy.Add(1)
		m = r.forwarded(nil, 0)
	}
	back.payload = pack(m, r.datagramSize())
	return back.appendTo(answer)
}

// answerAtOnce returns a local or cached answer, or nil if the query must be forwarded.
func (s *Server) answerAtOnce(r *request) (m *dns.Msg) {
	switch v := s.view.Load(); {
	case r.fault != 0:
		m = r.reply(r.fault)
	case v.inside.hosts == nil: // the inside server was just disabled
		m = r.reply(dns.RcodeRefused)
	case isProbe(r.name):
		m = answerProbe(r)
	default:
		if m = v.inside.answer(r); m == nil {
			if m = v.forwarder.cached(r); m != nil {
				s.count.cached.Add(1)
			}
			return m
		}
	}
	s.count.own.Add(1)
	m.RecursionAvailable = true
	return m
}

// forwardLoop forwards the queries that came over UDP.
func (s *Server) forwardLoop(ctx context.Context) error {
	var wg sync.WaitGroup
	defer wg.Wait()
	for q := range loop.Receive(ctx, s.queries) {
		wg.Go(func() {
			defer q.release()
			q.answer.payload = pack(s.forward(ctx, q.answer.to.Addr(), q.request), q.datagramSize())
			s.cfg.Engine.Send(q.answer.appendTo(nil))
		})
	}
	return nil
}

// answerInside answers a query that came over TCP.
func (s *Server) answerInside(ctx context.Context, from netip.Addr, r *request) *dns.Msg {
	if m := s.answerAtOnce(r); m != nil {
		return m
	}
	release := s.limits.waiting.Take(from)
	if release == nil {
		s.count.busy.Add(1)
		return r.forwarded(nil, 0)
	}
	defer release()
	return s.forward(ctx, from, r)
}

func noBranch(netip.Addr) string { return "" }
