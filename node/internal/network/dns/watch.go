package dns

import (
	"bytes"
	"context"
	"errors"
	"net/netip"
	"slices"
	"sync/atomic"
	"time"

	"github.com/miekg/dns"

	"gatemesh/cluster/placement"
	"gatemesh/internal/gateway"
	"gatemesh/internal/loop"
	"gatemesh/mesh"
	"gatemesh/node/api"
	"gatemesh/node/internal/problem"
)

// Nobody has asked for the inside server while it only forwards, so it must do no harm on a host without a working
// resolver. Such a gateway names no resolver in new files, passes the queries of devices with older files to other
// gateways, and reports a problem only once a query has failed.

const (
	retestPeriod = 30 * time.Second // after a failed test or a failed query
	testLife     = 10 * time.Minute // of a passed test, while no query fails
	failureLife  = 5 * time.Minute  // how long a failed query is reported
	maxAsked     = 3                // other gateways to which one query is passed

	// clientCheck is the name with which our client tests a resolver that has no domain. Some resolvers refuse it.
	clientCheck = "gatemesh-check.internal."
)

// resolverWatch is the state of a Server that only forwards.
type resolverWatch struct {
	wakeup chan struct{}             // capacity 1
	failed atomic.Pointer[time.Time] // when a device's query last got no answer; nil: never
	first  atomic.Uint32             // index of the other gateway to ask first
}

// testResult says whether a default resolver has answered a probe.
type testResult struct {
	works bool
	at    time.Time
}

// fails reports whether the last test has failed.
func (f *forwarder) fails() bool {
	last := f.tested.Load()
	return last != nil && !last.works
}

// test probes the default resolvers, for at most attemptWait, and reports whether one of them works. A refusal counts
// as an answer, because a resolver may serve only certain domains.
func (f *forwarder) test(ctx context.Context) bool {
	ctx, cancel := context.WithTimeout(ctx, attemptWait)
	defer cancel()
	resolvers := f.resolversFor(".")
	results := make(chan bool, len(resolvers))
	for _, r := range resolvers {
		go func() {
			code, err := f.probe(ctx, r)
			results <- err == nil && code != dns.RcodeServerFailure && !r.health().loops
		}()
	}
	for range resolvers {
		if <-results {
			return true
		}
	}
	return false
}

// retest tests the default resolvers, records the result and returns it. Concurrent calls share one test.
func (f *forwarder) retest(ctx context.Context) bool {
	works, _, _ := f.asking.Do("", func() (any, error) {
		worked := f.tested.Load() != nil && !f.fails()
		works := f.test(ctx) || (worked && f.test(ctx)) // one lost datagram must not reconfigure every client
		if ctx.Err() == nil {
			f.tested.Store(&testResult{works, time.Now()})
		}
		return works, nil
	})
	return works.(bool)
}

// ResolversWork reports whether the inside server only forwards, and this gateway has seen a default resolver answer.
// If the resolvers are untested, it tests them, which takes up to 2 s.
func (s *Server) ResolversWork() bool {
	_ = s.catchUp() // followLoop reports the error
	v := s.view.Load()
	if !v.Forward {
		return false
	}
	if last := v.forwarder.tested.Load(); last != nil {
		return last.works
	}
	return v.forwarder.retest(context.Background())
}

// ResolversFail reports whether the last test of the default resolvers has failed. It does not block.
func (s *Server) ResolversFail() bool { return s.view.Load().forwarder.fails() }

// watchLoop keeps the test of the default resolvers current while the inside server only forwards.
func (s *Server) watchLoop(ctx context.Context) error {
	for failed := false; ; {
		var again <-chan time.Time
		if v := s.view.Load(); v.Forward {
			if s.testIsDue(v.forwarder.tested.Load()) {
				v.forwarder.retest(ctx)
			}
			again = time.After(retestPeriod)
		}
		if fails := s.ResolversFail(); fails != failed {
			failed = fails
			s.cfg.Changed()
		}
		if !loop.Wait(ctx, s.watch.wakeup, again) {
			return nil
		}
	}
}

func (s *Server) testIsDue(last *testResult) bool {
	switch failed := s.watch.failed.Load(); {
	case last == nil:
		return true
	case !last.works, failed != nil && failed.After(last.at):
		return time.Since(last.at) >= retestPeriod
	}
	return time.Since(last.at) >= testLife
}

// checkForwarding reports devices that get no answers while the inside server only forwards.
func (s *Server) checkForwarding(v *view) []api.Check {
	failed := s.watch.failed.Load()
	return problem.DNSFails.If(v.forwarder.fails() && failed != nil && time.Since(*failed) < failureLife,
		"repair "+s.host.path+", or set resolvers with `gatemesh dns set --resolvers`",
		"no resolver answers this gateway, so devices cannot look up names")
}

// kindForward is the mesh call that has another gateway pass a query to its own resolvers. The response is the answer.
const kindForward mesh.Method[[]byte, []byte] = "dns-forward"

// forwardElsewhere has other gateways answer a query. It returns nil if none does.
func (s *Server) forwardElsewhere(ctx context.Context, v *view, r *request) *dns.Msg {
	query, err := r.question().message().Pack()
	if err != nil {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, forwardWait)
	defer cancel()
	others := slices.DeleteFunc(slices.Clone(s.cfg.Loads()), func(l placement.Load) bool {
		return l.Node == s.cfg.Self
	})
	slices.SortFunc(others, func(a, b placement.Load) int { return bytes.Compare(a.Node[:], b.Node[:]) })
	first := s.watch.first.Load()
	for i := range uint32(min(len(others), maxAsked)) {
		b, err := kindForward.Call(ctx, s.cfg.Mesh, others[(first+i)%uint32(len(others))].Node, query)
		if m := new(dns.Msg); err == nil && m.Unpack(b) == nil {
			v.forwarder.remember(r.question(), m)
			return m
		}
		s.watch.first.Store(first + i + 1)
		if ctx.Err() != nil {
			break
		}
	}
	return nil
}

var errNoAnswer = errors.New("no resolver answers")

// onForward handles kindForward. It never passes the query to a third gateway.
func (s *Server) onForward(ctx context.Context, _ gateway.ID, query []byte) ([]byte, error) {
	v, r := s.view.Load(), parse(query)
	if r == nil || r.fault != 0 || !v.Forward || v.forwarder.fails() {
		return nil, errNoAnswer
	}
	m, err := v.forwarder.forward(ctx, netip.IPv4Unspecified(), r.question()) // other gateways share one quota
	if m == nil {
		if err == nil {
			err = errNoAnswer
		}
		return nil, err
	}
	m = m.Copy()
	m.Compress = true
	return m.Pack()
}
