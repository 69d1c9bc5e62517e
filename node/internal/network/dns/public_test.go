package dns

import (
	"context"
	"fmt"
	"io"
	"net"
	"net/netip"
	"runtime"
	"slices"
	"testing"
	"time"

	"github.com/miekg/dns"
	"pgregory.net/rapid"

	"gatemesh/cluster/model"
	"gatemesh/cluster/placement"
	"gatemesh/internal/gateway"
	"gatemesh/internal/testenv"
	"gatemesh/internal/testenv/seeded"
)

func testZone(name string) *publicZone {
	return &publicZone{
		name:      name,
		addresses: ips("192.0.2.1", "2001:db8::1", "192.0.2.2", "192.0.2.3"),
		servers: nameServers(name, []model.Gateway{
			{Public: "192.0.2.1:51820", DNS: "10.0.0.1:53"},
			{Public: "192.0.2.2:51820", DNS: "[2001:db8::2]:53"},
			{Public: "Gw3.example.net:51820", DNS: ":53"},
			{Public: "192.0.2.4:51820"},
		}),
	}
}

func padded(n int) func(*dns.Msg) {
	return func(m *dns.Msg) {
		withEDNS(m)
		m.IsEdns0().Option = []dns.EDNS0{&dns.EDNS0_PADDING{Padding: make([]byte, n)}}
	}
}

func TestPublicZone(t *testing.T) {
	const name = "vpn.example.org."
	z := testZone(name)
	for _, c := range []struct {
		query    []byte
		udp, tcp string
	}{
		{query(name, dns.TypeA), "NOERROR 192.0.2.1", "NOERROR 192.0.2.1"},
		{query("VPN.exAmple.org.", dns.TypeA, padded(8)), "NOERROR 192.0.2.1", "NOERROR 192.0.2.1"},
		{query(name, dns.TypeAAAA, withEDNS), "NOERROR 2001:db8::1", "NOERROR 2001:db8::1"},
		{query(name, dns.TypeMX, withEDNS), "NOERROR in " + name, "NOERROR in " + name},
		{query(name, dns.TypeNS), "NOERROR truncated", "NOERROR ns-192-0-2-1." + name + " ns-2001-db8--2." + name + " gw3.example.net."},
		{query(name, dns.TypeSOA), "NOERROR " + name, "NOERROR " + name},
		{query("ns-192-0-2-1."+name, dns.TypeA), "NOERROR 192.0.2.1", "NOERROR 192.0.2.1"},
		{query("www."+name, dns.TypeA), "NXDOMAIN in " + name, "NXDOMAIN in " + name},
		{query("example.org.", dns.TypeA), "REFUSED", "REFUSED"},
		{query("gw3.example.net.", dns.TypeA), "REFUSED", "REFUSED"},
		{query(name, dns.TypeAXFR), "REFUSED", "REFUSED"},
		{query(name, dns.TypeTXT, func(m *dns.Msg) { m.Question[0].Qclass = dns.ClassCHAOS }), "REFUSED", "REFUSED"},
	} {
		r := parse(c.query)
		if got := summary(z.answerDatagram(c.query)); got != c.udp {
			t.Errorf("the answer to %v over UDP is %q, want %q", r.Question, got, c.udp)
		}
		if got := summary(pack(z.answer(r), dns.MaxMsgSize)); got != c.tcp {
			t.Errorf("the answer to %v over TCP is %q, want %q", r.Question, got, c.tcp)
		}
	}
}

// checkDatagram returns the answer to a datagram, and checks that the answer is of no use for a reflection attack.
func checkDatagram(t interface{ Fatalf(string, ...any) }, z *publicZone, q []byte) (m dns.Msg) {
	b := z.answerDatagram(q)
	if b == nil {
		return m
	}
	if err := m.Unpack(b); err != nil {
		t.Fatalf("unpack the answer %x to %x: %v", b, q, err)
	}
	if len(b) > 3*len(q) {
		t.Fatalf("the %d bytes %x are answered by %d bytes, want at most three times as many", len(q), q, len(b))
	}
	if m.RecursionAvailable {
		t.Fatalf("the answer to %x offers recursion", q)
	}
	if z.answerDatagram(b) != nil {
		t.Fatalf("the answer to %x is answered again", q)
	}
	return m
}

// TestNoAmplification also holds that an A query gets an address wherever one fits.
func TestNoAmplification(t *testing.T) {
	seeded.Check(t, func(t *rapid.T) {
		z := testZone(rapid.StringMatching(`([a-z]{1,40}\.){2,4}`).Draw(t, "zone"))
		name := rapid.SampledFrom([]string{z.name, z.name, z.name, z.servers[0].name, "x." + z.name, "."}).Draw(t, "name")
		kind := rapid.SampledFrom([]uint16{dns.TypeA, dns.TypeA, dns.TypeAAAA, dns.TypeNS, dns.TypeSOA, dns.TypeANY}).Draw(t, "type")
		options := []func(*dns.Msg){func(*dns.Msg) {}, withEDNS, padded(rapid.IntRange(0, 600).Draw(t, "padding"))}
		q := query(name, kind, options[rapid.IntRange(0, 2).Draw(t, "options")])
		if m := checkDatagram(t, z, q); name == z.name && kind == dns.TypeA && len(q) >= 32 && (m.Truncated || len(m.Answer) == 0) {
			t.Fatalf("no address in %v", &m)
		}
	})
}

func FuzzOutside(f *testing.F) {
	z := testZone("vpn.example.org.")
	f.Add(query(z.name, dns.TypeANY, padded(100)))
	f.Add(query(z.name, dns.TypeA))
	f.Add([]byte("\x0aa\x00\x00\x00\x01\x00\x00\x00\x00\x00\x00\xc0\x00\x00\x01\x00\x01")) // the name is the header
	f.Fuzz(func(t *testing.T, q []byte) { checkDatagram(t, z, q) })
}

func TestPublicNameAvoidsIdleOffice(t *testing.T) {
	cloud := placement.Load{Node: gateway.ID{1}, Sessions: 5, Capacity: 10}
	office := placement.Load{Node: gateway.ID{2}, Capacity: 10}
	addresses := map[gateway.ID][]netip.Addr{
		cloud.Node:  {netip.MustParseAddr("192.0.2.1")},
		office.Node: {netip.MustParseAddr("192.168.1.3")},
	}
	if got := rankAddresses([]placement.Load{cloud, office}, addresses); !slices.Equal(got, addresses[cloud.Node]) {
		t.Errorf("rankAddresses = %v, want only the public address", got)
	}
}

func TestRankAddresses(t *testing.T) {
	addresses := map[gateway.ID][]netip.Addr{}
	for i := range byte(4) {
		addresses[gateway.ID{i}] = ips(fmt.Sprintf("192.0.2.%d", i))
	}
	for want, loads := range map[string][]placement.Load{
		"[192.0.2.1 192.0.2.0]": {{Sessions: 5, Capacity: 10}, {Sessions: 9, Capacity: 100}, {Capacity: 9, Standby: true}, {Capacity: 9, Draining: true}},
		"[192.0.2.2]":           {{Capacity: 9, Age: placement.MaxLoadAge}, {Capacity: 9, Draining: true}, {Capacity: 9, Standby: true}, {}, {Capacity: 9}},
		"[192.0.2.0]":           {{Capacity: 9, Draining: true}},
	} {
		for i := range loads {
			loads[i].Node = gateway.ID{byte(i)}
		}
		if got := fmt.Sprint(rankAddresses(loads, addresses)); got != want {
			t.Errorf("rankAddresses(%+v) = %s, want %s", loads, got, want)
		}
	}
}

// TestAnswersFromTheAddressAsked uses connected sockets, which take nothing from another address.
func TestAnswersFromTheAddressAsked(t *testing.T) {
	if runtime.GOOS != "linux" {
		t.Skip("other systems choose the address")
	}
	socket, err := net.ListenPacket("udp", ":0")
	if err != nil {
		t.Fatal(err)
	}
	s := testServer("")
	done := make(chan struct{})
	s.cfg.Loads = func() []placement.Load { return nil }
	go func() { defer close(done); s.serveUDP(t.Context(), socket) }()
	t.Cleanup(func() { <-done })
	for _, a := range ips("127.0.0.1", "127.0.0.2", "::1") {
		testenv.NeedAddress(t, a.String())
		c, err := net.DialUDP("udp", nil, &net.UDPAddr{IP: a.AsSlice(), Port: socket.LocalAddr().(*net.UDPAddr).Port})
		if err != nil {
			t.Fatal(err)
		}
		defer c.Close()
		_ = c.SetDeadline(time.Now().Add(10 * time.Second))
		_, _ = c.Write(query("example.org.", dns.TypeA))
		if b, err := readDatagram(c); summary(b) != "REFUSED" {
			t.Errorf("the answer from %s is %s, %v; want REFUSED", a, summary(b), err)
		}
	}
}

func TestConnectionsAreBounded(t *testing.T) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	z := testZone("vpn.example.org.")
	done := make(chan struct{})
	go func() {
		defer close(done)
		serveTCP(t.Context(), l, subscriber, noBranch, packed(func(_ context.Context, _ netip.Addr, r *request) *dns.Msg { return z.answer(r) }))
	}()
	t.Cleanup(func() { <-done })
	var answered []bool
	for range maxConnsOfEach + 1 {
		c, err := net.DialTimeout("tcp", l.Addr().String(), time.Minute)
		if err != nil {
			t.Fatal(err)
		}
		defer c.Close()
		_ = writeMessage(c, query(z.name, dns.TypeA))
		_, err = io.ReadFull(c, make([]byte, 1))
		answered = append(answered, err == nil)
	}
	if i := slices.Index(answered, false); i != maxConnsOfEach {
		t.Errorf("the connections are answered: %v, want only the first %d", answered, maxConnsOfEach)
	}
}
