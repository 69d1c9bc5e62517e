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

func TestBehindStub(t *testing.T) {
	const fromLAN, failure = "NOERROR 10.0.0.7", "SERVFAIL"
	for _, c := range []struct {
		settings, name string
		kind           uint16
		want           string
	}{
		{"", "www.example.org.", dns.TypeA, "NOERROR 192.0.2.53"},
		{"", "broken.example.org.", dns.TypeA, failure},
		{"", "loopback.example.org.", dns.TypeA, "NOERROR 127.0.0.1"},
		{"", "localhost.", dns.TypeA, "NOERROR 127.0.1.1"},
		{"", "vpn.example.org.", dns.TypeA, fromLAN},
		{"", "vpn.example.org.", dns.TypeAAAA, fromLAN},
		{"#DNSOverTLS=yes", "nas.", dns.TypeA, fromLAN},
		{"Domains=~.", "files.corp.local.", dns.TypeA, fromLAN},
		{"", "multicast.local.", dns.TypeA, fromLAN},
		{"Domains=lan ~Corp.local", "files.corp.local.", dns.TypeA, failure},
		{"DNSOverTLS=yes", "nas.", dns.TypeA, failure},
		{"DNSOverTLS = true", "vpn.example.org.", dns.TypeA, failure},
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
				t.Errorf("%+v: %s", c, got)
			}
			if got := s.Host().Resolvers; !slices.Equal(got, []netip.AddrPort{ipPort("10.0.0.1:53")}) {
				t.Errorf("the rules are checked against %v", got)
			}
		})
	}
}
