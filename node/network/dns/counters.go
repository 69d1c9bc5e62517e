package dns

import (
	"context"
	"net/netip"
	"sync/atomic"

	"github.com/miekg/dns"
)

// Counters holds query counts since New.
type Counters struct {
	Own       uint64 // device queries answered or refused locally
	Cached    uint64 // answered from the cache
	Forwarded uint64 // answered by a resolver
	Failed    uint64 // no resolver answered
	Busy      uint64 // rejected: too many pending queries

	Public uint64 // answered outside the tunnel
}

type counters struct{ own, cached, forwarded, failed, busy, public atomic.Uint64 }

// Counters may be called at any time.
func (s *Server) Counters() Counters {
	c := &s.count
	return Counters{c.own.Load(), c.cached.Load(), c.forwarded.Load(), c.failed.Load(), c.busy.Load(), c.public.Load()}
}

// forward queries the resolvers and counts the outcome.
func (s *Server) forward(ctx context.Context, from netip.Addr, r *request) *dns.Msg {
	m, err := s.view.Load().forwarder.forward(ctx, from, r.question())
	switch {
	case err != nil:
		s.count.busy.Add(1)
	case m == nil:
		s.count.failed.Add(1)
	default:
		s.count.forwarded.Add(1)
	}
	return r.forwarded(m, 0)
}
