package dns

import (
	"context"
	"crypto/rand"
	"fmt"
	"net/netip"
	"os"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/miekg/dns"

	"gatemesh/cluster"
)

// resolver is a name server that this gateway asks.
type resolver struct {
	domain string
	addr   netip.AddrPort
	ofHost bool // the cluster has not chosen it

	mu    sync.Mutex // guards state
	state health
}

// health is what is known of a resolver.
type health struct {
	failed   time.Time // when it last gave no answer; zero: it has answered since
	failures int       // attempts since its last answer, at most deadAfter
	probed   time.Time // when it was last checked for a loop
	loops    bool      // it passes queries on to the inside server
	exit     int       // which of the gateways of its network is asked first
}

func (h health) isDead(now time.Time) bool {
	return h.failures >= deadAfter && now.Sub(h.failed) < healthLife
}

func (r *resolver) String() string {
	text := "resolver " + cluster.Resolver{Domain: strings.TrimSuffix(r.domain, "."), Addr: r.addr}.String()
	if r.ofHost {
		text += " of this host"
	}
	return text
}

func (r *resolver) health() health { return r.update(func(*health) {}) }

// update returns the health before the change.
func (r *resolver) update(change func(*health)) (was health) {
	r.mu.Lock()
	defer r.mu.Unlock()
	was = r.state
	change(&r.state)
	return was
}

// byHealth returns a copy in which those that have failed of late come last, in the order of their failures.
func byHealth(all []*resolver, now time.Time) []*resolver {
	failed := func(r *resolver) time.Time {
		if at := r.health().failed; now.Sub(at) < healthLife {
			return at
		}
		return time.Time{}
	}
	return slices.SortedStableFunc(slices.Values(all), func(a, b *resolver) int { return failed(a).Compare(failed(b)) })
}

// A probe finds loops. It asks a resolver about RANDOM.gatemesh-loop in its domain. Only an inside server, at whichever
// gateway, knows an answer to that. A mark in the query would not do: stub resolvers drop what they do not know.
const (
	probeLabel = "gatemesh-loop"
	probeWait  = 500 * time.Millisecond // during a device's query
	loopHint   = "have that resolver ask another one, or choose others with `gatemesh dns set --resolvers`"
)

func isProbe(name string) bool {
	_, rest, _ := strings.Cut(name, ".")
	return strings.HasPrefix(rest, probeLabel+".")
}

func answerProbe(r *request) *dns.Msg {
	m := r.reply(dns.RcodeSuccess)
	m.Answer = []dns.RR{&dns.TXT{Hdr: r.owner(dns.TypeTXT), Txt: []string{probeLabel}}}
	return m
}

// loops reports whether a resolver passes queries back. Unless that was found out of late, it sends a probe.
func (f *forwarder) loops(ctx context.Context, r *resolver) bool {
	due := false
	r.update(func(h *health) {
		if due = time.Since(h.probed) >= healthLife && ctx.Err() == nil; due {
			h.probed = time.Now()
		}
	})
	if due {
		ctx, cancel := context.WithTimeout(ctx, probeWait)
		defer cancel()
		_, _ = f.probe(ctx, r) // silence is no loop
	}
	return r.health().loops
}

// probe finds out whether a resolver loops, and logs when that begins. It returns the code of its answer.
func (f *forwarder) probe(ctx context.Context, r *resolver) (code int, err error) {
	name := strings.ToLower(rand.Text()) + "." + probeLabel + "." + strings.TrimPrefix(r.domain, ".")
	m, err := f.exchange(ctx, r, question{name: name, kind: dns.TypeTXT, unchecked: true})
	if err != nil {
		return 0, err
	}
	loops := slices.ContainsFunc(m.Answer, func(rr dns.RR) bool {
		txt, ok := rr.(*dns.TXT)
		return ok && slices.Equal(txt.Txt, []string{probeLabel})
	})
	if was := r.update(func(h *health) { h.probed, h.loops = time.Now(), loops }); loops && !was.loops {
		f.log.Warn("DNS loop: a resolver passes queries back to the cluster, and is not asked", "resolver", r.addr, "hint", loopHint)
	}
	return m.Rcode, nil
}

// hostResolvers follows the name servers in a file like resolv.conf(5).
type hostResolvers struct {
	path string

	mu   sync.Mutex // guards the fields below
	read time.Time
	all  []*resolver
}

const (
	resolvConf     = "/etc/resolv.conf"
	resolvConfLife = 5 * time.Second
)

// get returns none if the file is missing, as on Windows. The slice is read only.
func (h *hostResolvers) get() []*resolver {
	h.mu.Lock()
	defer h.mu.Unlock()
	if time.Since(h.read) < resolvConfLife {
		return h.all
	}
	text, _ := os.ReadFile(h.path)
	var all []*resolver
	for line := range strings.Lines(string(text)) {
		var server string
		_, _ = fmt.Sscanf(strings.TrimSpace(line), "nameserver %s", &server) // other lines leave it empty
		a, err := netip.ParseAddr(server)
		if err != nil {
			continue
		}
		r := &resolver{domain: ".", addr: netip.AddrPortFrom(a, port), ofHost: true}
		if i := slices.IndexFunc(h.all, func(old *resolver) bool { return old.addr == r.addr }); i >= 0 {
			r = h.all[i] // with its health
		}
		all = append(all, r)
	}
	h.read, h.all = time.Now(), all
	return all
}
