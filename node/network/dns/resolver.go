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

// resolver is an upstream name server.
type resolver struct {
	domain string
	addr   netip.AddrPort
	ofHost bool // from resolv.conf, not from the cluster's settings

	mu    sync.Mutex // guards state
	state health
}

// health is the observed state of a resolver.
type health struct {
	failed   time.Time // time of the last failure; zero: it has answered since
	failures int       // attempts since its last answer, at most deadAfter
	probed   time.Time // when it was last checked for a loop
	loops    bool      // it passes queries on to the inside server
	exit     int       // index of the gateway to try first among its network's exits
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

// update applies change and returns the previous health.
func (r *resolver) update(change func(*health)) (was health) {
	r.mu.Lock()
	defer r.mu.Unlock()
	was = r.state
	change(&r.state)
	return was
}

// byHealth returns a copy of all with recently failed resolvers last, ordered by time of failure.
func byHealth(all []*resolver, now time.Time) []*resolver {
	failed := func(r *resolver) time.Time {
		if at := r.health().failed; now.Sub(at) < healthLife {
			return at
		}
		return time.Time{}
	}
	return slices.SortedStableFunc(slices.Values(all), func(a, b *resolver) int { return failed(a).Compare(failed(b)) })
}

// Loop detection queries a resolver for RANDOM.gatemesh-loop in its domain, which only a gateway's inside server answers.
// Marking ordinary queries would not work, because stub resolvers drop what they do not recognize.
const (
	probeLabel = "gatemesh-loop"
	probeWait  = 500 * time.Millisecond // during a device's query
	loopHint   = "make that resolver forward elsewhere, or choose other resolvers with `gatemesh dns set --resolvers`"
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

// loops reports whether a resolver forwards queries back to the cluster. It sends a probe unless there is a recent result.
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
		_, _ = f.probe(ctx, r) // no answer means no loop
	}
	return r.health().loops
}

// probe tests a resolver for a loop, and logs a newly detected one. It returns the answer's rcode.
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

// hostResolvers caches the name servers listed in a resolv.conf(5) file.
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

// get returns the host's resolvers, or nil if the file is missing, as on Windows. The slice is read only.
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
			r = h.all[i] // keep its health state
		}
		all = append(all, r)
	}
	h.read, h.all = time.Now(), all
	return all
}
