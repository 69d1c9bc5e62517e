package dns

import (
	"net/netip"
	"slices"
	"strings"
	"testing"
	"testing/fstest"
	"testing/synctest"

	"github.com/miekg/dns"
)

// answerLikeStub imitates systemd-resolved, on a host whose /etc/hosts has "127.0.1.1 vpn.example.org".
func answerLikeStub(q *dns.Msg) []*dns.Msg {
	m := answerWith(q)
	switch name := q.Question[0].Name; {
	case name == "vpn.example.org." && q.Question[0].Qtype == dns.TypeAAAA:
	case name == "vpn.example.org.", name == "localhost.":
		m = answerWith(q, "127.0.1.1")
		m.Answer[0].Header().Ttl = 0
	case name == "loopback.example.org.":
		m = answerWith(q, "127.0.0.1")
	case name == "multicast.local.":
		return nil
	case name == "nas.", name == "broken.example.org.", strings.HasSuffix(name, ".local."):
		m.Rcode = dns.RcodeServerFailure
	default:
		m = answerWith(q, "192.0.2.53")
	}
	return []*dns.Msg{m}
}

// Where systemd-resolved fails or answers from /etc/hosts, the server asks the stub's own resolver, unless that would
// bypass the stub's settings.
func TestBehindStub(t *testing.T) {
	const fromLAN, failure = "NOERROR 10.0.0.7", "SERVFAIL"
	for _, c := range []struct {
		settings, name string
		kind           uint16
		want           string
	}{
		{name: "www.example.org.", kind: dns.TypeA, want: "NOERROR 192.0.2.53"},
		{name: "broken.example.org.", kind: dns.TypeA, want: failure},
		{name: "loopback.example.org.", kind: dns.TypeA, want: "NOERROR 127.0.0.1"},
		{name: "localhost.", kind: dns.TypeA, want: "NOERROR 127.0.1.1"},
		{name: "vpn.example.org.", kind: dns.TypeA, want: fromLAN},
		{name: "vpn.example.org.", kind: dns.TypeAAAA, want: fromLAN},
		{settings: "#DNSOverTLS=yes", name: "nas.", kind: dns.TypeA, want: fromLAN},
		{settings: "Domains=~.", name: "files.corp.local.", kind: dns.TypeA, want: fromLAN},
		{name: "multicast.local.", kind: dns.TypeA, want: fromLAN},
		{settings: "Domains=lan ~Corp.local", name: "files.corp.local.", kind: dns.TypeA, want: failure},
		{settings: "DNSOverTLS=yes", name: "nas.", kind: dns.TypeA, want: failure},
		{settings: "DNSOverTLS = true", name: "vpn.example.org.", kind: dns.TypeA, want: failure},
	} {
		synctest.Test(t, func(t *testing.T) {
			s := testServer("")
			s.host.files = fstest.MapFS{
				resolvConf:                           {Data: []byte("nameserver 127.0.0.53")},
				upstreamConf:                         {Data: []byte("nameserver 10.0.0.1")},
				"etc/systemd/resolved.conf.d/a.conf": {Data: []byte("[Resolve]\n" + c.settings)},
			}
			connect(s, func(_, address string, q *dns.Msg) []*dns.Msg {
				if isStub(ipPort(address)) {
					return answerLikeStub(q)
				}
				return []*dns.Msg{answerWith(q, "10.0.0.7")}
			})
			if got := summary(s.answerInside(t.Context(), ip("100.64.0.4"), parse(query(c.name, c.kind)))); got != c.want {
				t.Errorf("with %q, the answer for %s %s is %s, want %s", c.settings, c.name, dns.Type(c.kind), got, c.want)
			}
			if got := s.Host().Resolvers; !slices.Equal(got, []netip.AddrPort{ipPort("10.0.0.1:53")}) {
				t.Errorf("the rules are checked against %v, want the stub's resolver 10.0.0.1:53", got)
			}
		})
	}
}
