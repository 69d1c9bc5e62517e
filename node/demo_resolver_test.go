package node

import (
	"net"
	"testing"

	"github.com/miekg/dns"
)

// A gateway tests its host's resolvers when it starts. In a demo, not even that query may reach a socket.
func TestDemoQueriesStayInMemory(t *testing.T) {
	cfg := Config{Demo: true}
	_ = cfg.Validate() // sets the hooks before it misses the data directory
	c, err := cfg.DialDNS(t.Context(), "udp", "127.0.0.1:53")
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	if _, isSocket := c.(*net.UDPConn); isSocket {
		t.Fatal("DialDNS returns a socket, want a connection in memory")
	}
	b, err := new(dns.Msg).SetQuestion("outside.example.", dns.TypeA).Pack()
	if err != nil {
		t.Fatal(err)
	}
	if _, err := c.Write(b); err != nil {
		t.Fatal(err)
	}
	b = make([]byte, dns.MinMsgSize)
	n, err := c.Read(b)
	if err != nil {
		t.Fatal(err)
	}
	answer := new(dns.Msg)
	if err := answer.Unpack(b[:n]); err != nil {
		t.Fatal(err)
	}
	if answer.Rcode != dns.RcodeNameError {
		t.Errorf("the answer is %s, want NXDOMAIN", dns.RcodeToString[answer.Rcode])
	}
}
