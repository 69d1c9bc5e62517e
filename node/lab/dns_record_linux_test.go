//go:build lab

package lab_test

import (
	"fmt"
	"net/netip"
	"strings"
	"testing"

	"github.com/miekg/dns"

	"gatemesh/node/lab/labtest"
)

// answerAliases is a company's name server. The names app-N.corp.example are aliases into another private domain, which
// has only IPv4 addresses. The name files.corp.example is an alias of a device, which this server cannot resolve.
func answerAliases(w dns.ResponseWriter, q *dns.Msg) {
	m := new(dns.Msg).SetReply(q)
	m.RecursionAvailable = true
	add := func(to *[]dns.RR, text string) {
		rr, _ := dns.NewRR(text)
		*to = append(*to, rr)
	}
	name := strings.ToLower(q.Question[0].Name)
	target := strings.Replace(name, ".corp.", ".hosting.", 1)
	switch {
	case name == "files.corp.example.":
		add(&m.Answer, name+" 60 CNAME gw1.gatemesh.internal.")
	case !strings.HasPrefix(name, "app-"):
		m.Rcode = dns.RcodeNameError
	case q.Question[0].Qtype == dns.TypeA:
		add(&m.Answer, name+" 60 CNAME "+target)
		add(&m.Answer, target+" 60 A 10.0.0.7")
	default:
		add(&m.Answer, name+" 60 CNAME "+target)
		add(&m.Ns, "hosting.example. 60 SOA . . 1 60 60 60 60")
	}
	_ = w.WriteMsg(m)
}

// TestLabThinClientRecordsAndAliases looks names up with glibc, through systemd-resolved with split DNS.
func TestLabThinClientRecordsAndAliases(t *testing.T) {
	l := newOfficeLab(t, "cluster")
	company := l.Node("company", labtest.LAN, 210)
	company.ServeDNS(company.LAN, answerAliases)
	g := l.gateway
	g.CLI("dns", "set", "--inside", "on", "--resolvers", "corp.example="+company.LAN.String())
	g.CLI("cluster", "set", "device-dns=100.64.0.1,~corp.example")
	l.useResolved("")
	l.start()
	finds := func(name string, a netip.Addr) bool {
		out, _ := l.device.Try("", l.onDevice("timeout", "2", "getent", "ahosts", name)...)
		return strings.Contains(out, a.String()+" ")
	}
	hosted := netip.MustParseAddr("10.0.0.7")
	l.Eventually(recoverLimit, "the client has set up DNS", func() bool { return finds("app-0.corp.example", hosted) })
	l.Must(finds(portalName, l.web.Addr), "other names go to the home's router")

	found := 0
	for i := range 10 {
		name := fmt.Sprintf("app-%d.corp.example", i+1)
		if first, second := finds(name, hosted), finds(name, hosted); first && second {
			found++
		}
	}
	l.Must(found == 10, "10 aliases that leave the split domain are found twice: %d", found)
	l.Must(finds("files.corp.example", g.Addr), "an alias of a name in the tunnel is found")

	g.CLI("dns", "add", "*.apps.example", l.server.LAN.String())
	g.CLI("dns", "add", "app-99.corp.example", l.server.LAN.String())
	tries := 0
	l.Eventually(recoverLimit, "a record reaches the client's split DNS", func() bool {
		tries++ // a new name each time, because the router's denial is cached
		return finds(fmt.Sprintf("n%d.apps.example", tries), l.server.LAN)
	})
	for range 2 {
		l.Must(finds("app-99.corp.example", l.server.LAN), "a record replaces the company's alias")
	}
}
