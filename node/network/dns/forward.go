package dns

import (
	"context"
	"errors"
	"log/slog"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/miekg/dns"
	"golang.org/x/sync/singleflight"

	"gatemesh/cluster"
)

const (
	attemptWait = 2 * time.Second  // for one resolver
	forwardWait = 4 * time.Second  // for all; stub resolvers give up after 5 s
	healthLife  = 30 * time.Second // how long a resolver's failure is remembered

	// After deadAfter consecutive failures a resolver counts as dead for healthLife. It is still tried once, with the timeout
	// deadWait, because the failures may have been caused by slow names. A single query makes two attempts.
	deadAfter = 3
	deadWait  = 500 * time.Millisecond

	maxCached     = 4096 // answers
	maxCachedSize = 2048 // bytes per answer
	maxCachedLife = 300  // seconds
)

// forwarder forwards queries to resolvers. Identical questions share one upstream query, which also stops forwarding loops.
type forwarder struct {
	chosen   []*resolver        // configured for the cluster
	host     func() []*resolver // used for names that no configured resolver covers
	exchange exchangeFunc
	limits   limits
	log      *slog.Logger

	asking singleflight.Group

	mu    sync.Mutex // guards cache
	cache map[question]cachedAnswer
}

func (s *Server) newForwarder(chosen []cluster.Resolver) *forwarder {
	f := &forwarder{host: s.host.get, exchange: s.exchange, limits: s.limits, log: s.cfg.Log, cache: map[question]cachedAnswer{}}
	for _, r := range chosen {
		f.chosen = append(f.chosen, &resolver{domain: r.Domain + ".", addr: r.Addr})
	}
	return f
}

// exchangeFunc queries one resolver.
type exchangeFunc func(context.Context, *resolver, question) (*dns.Msg, error)

// question is the part of a query that is passed on to resolvers.
type question struct {
	name      string
	kind      uint16
	dnssec    bool // DO: signatures are wanted
	unchecked bool // CD: skip signature validation
}

func (r *request) question() question {
	return question{r.name, r.kind, r.edns != nil && r.edns.Do(), r.CheckingDisabled}
}

// message returns a query with a random ID.
func (q question) message() *dns.Msg {
	m := new(dns.Msg).SetQuestion(q.name, q.kind).SetEdns0(maxDatagram, q.dnssec)
	m.CheckingDisabled, m.AuthenticatedData = q.unchecked, true
	return m
}

type cachedAnswer struct {
	answer      *dns.Msg // read only
	from, until time.Time
}

// cached returns the reply from the cache, or nil.
func (f *forwarder) cached(r *request) *dns.Msg {
	f.mu.Lock()
	c := f.cache[r.question()]
	f.mu.Unlock()
	if now := time.Now(); now.Before(c.until) {
		return r.forwarded(c.answer, now.Sub(c.from))
	}
	return nil
}

func (f *forwarder) remember(q question, m *dns.Msg) {
	life := lifetime(m)
	if life == 0 || m.Len() > maxCachedSize {
		return
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	if len(f.cache) >= maxCached {
		for random := range f.cache {
			delete(f.cache, random)
			break
		}
	}
	now := time.Now()
	f.cache[q] = cachedAnswer{m, now, now.Add(life)}
}

// lifetime returns how long an answer may be cached (RFC 2308, section 5).
func lifetime(m *dns.Msg) time.Duration {
	seconds, known := uint32(maxCachedLife), len(m.Answer) > 0 && m.Rcode == dns.RcodeSuccess
	for _, rr := range slices.Concat(m.Answer, m.Ns, m.Extra) {
		if soa, ok := rr.(*dns.SOA); ok {
			seconds, known = min(seconds, soa.Minttl), true
		}
		if h := rr.Header(); h.Rrtype != dns.TypeOPT {
			seconds = min(seconds, h.Ttl)
		}
	}
	if !known {
		return 0
	}
	return time.Duration(seconds) * time.Second
}

var errBusy = errors.New("too many questions wait for a resolver")

// forward returns a resolver's answer, which is read only, or nil if all resolvers have failed. The only error is errBusy.
func (f *forwarder) forward(ctx context.Context, from netip.Addr, q question) (*dns.Msg, error) {
	key := q.name + string([]byte{byte(q.kind >> 8), byte(q.kind), bit(q.dnssec), bit(q.unchecked)})
	answer, err, _ := f.asking.Do(key, func() (any, error) {
		resolvers, quota := byHealth(f.resolversFor(q.name), time.Now()), f.limits.retries
		if slices.ContainsFunc(resolvers, func(r *resolver) bool { return r.health().failures < deadAfter }) {
			quota = f.limits.sockets
		}
		release := quota.Take(from)
		if release == nil {
			return nil, errBusy
		}
		defer release()
		return f.ask(ctx, resolvers, q), nil
	})
	m, _ := answer.(*dns.Msg)
	return m, err
}

func bit(b bool) byte {
	if b {
		return 1
	}
	return 0
}

// ask tries the resolvers in order, and retries those that timed out while time remains. It returns nil if all fail.
func (f *forwarder) ask(ctx context.Context, resolvers []*resolver, q question) *dns.Msg {
	deadline := time.Now().Add(forwardWait)
	ctx, cancel := context.WithDeadline(ctx, deadline)
	defer cancel()
	for next := resolvers; len(next) > 0 && ctx.Err() == nil && time.Now().Before(deadline); next = next[1:] {
		r, began := next[0], time.Now()
		if r.health().loops && f.loops(ctx, r) {
			continue
		}
		m, err := f.try(ctx, r, q)
		if err == nil && (m.Rcode == dns.RcodeSuccess || m.Rcode == dns.RcodeNameError) {
			f.remember(q, m)
			return m
		}
		if silent := time.Since(began) >= attemptWait; !f.loops(ctx, r) && silent {
			next = append(next, r)
		}
	}
	return nil
}

// try queries one resolver and updates its health.
func (f *forwarder) try(ctx context.Context, r *resolver, q question) (*dns.Msg, error) {
	began := time.Now()
	wait, dead := attemptWait, r.health().isDead(began)
	if dead {
		wait = deadWait
	}
	ctx, cancel := context.WithTimeout(ctx, wait)
	defer cancel()
	m, err := f.exchange(ctx, r, q)
	r.update(func(h *health) {
		if err == nil {
			h.failed, h.failures = time.Time{}, 0
		} else if !dead && !began.Before(h.failed) { // overlapping attempts count once; after healthLife a dead resolver gets the full timeout again
			h.failed, h.failures = time.Now(), min(h.failures+1, deadAfter)
		}
	})
	return m, err
}

// resolversFor returns the resolvers with the longest domain that contains name. The name is never sent to any other resolver.
func (f *forwarder) resolversFor(name string) (best []*resolver) {
	for _, r := range f.chosen {
		switch {
		case !within(name, r.domain):
		case len(best) == 0 || len(r.domain) > len(best[0].domain):
			best = append(best[:0], r)
		case r.domain == best[0].domain:
			best = append(best, r)
		}
	}
	if len(best) == 0 {
		return f.host()
	}
	return best
}

// all returns the resolvers that are in use.
func (f *forwarder) all() []*resolver {
	if slices.ContainsFunc(f.chosen, func(r *resolver) bool { return r.domain == "." }) {
		return f.chosen
	}
	return slices.Concat(f.chosen, f.host())
}

// forwarded builds the reply from a resolver's answer, with TTLs reduced by age. A nil answer yields SERVFAIL.
func (r *request) forwarded(answer *dns.Msg, age time.Duration) *dns.Msg {
	m := r.reply(dns.RcodeServerFailure)
	if m.RecursionAvailable = true; answer == nil {
		return m
	}
	aged := func(records []dns.RR) (copies []dns.RR) {
		for _, rr := range records {
			if rr.Header().Rrtype == dns.TypeOPT {
				continue
			}
			rr = dns.Copy(rr)
			h := rr.Header()
			if h.Ttl -= uint32(age.Seconds()); strings.EqualFold(h.Name, r.name) {
				h.Name = r.Question[0].Name
			}
			copies = append(copies, rr)
		}
		return copies
	}
	m.Rcode, m.Answer, m.Ns, m.Extra = answer.Rcode, aged(answer.Answer), aged(answer.Ns), append(aged(answer.Extra), m.Extra...)
	m.AuthenticatedData = answer.AuthenticatedData && (r.AuthenticatedData || r.question().dnssec) // RFC 6840, section 5.8
	return m
}
