package dns

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/netip"
	"strings"
	"testing"
	"testing/fstest"
	"time"

	"github.com/miekg/dns"
	"golang.org/x/sync/errgroup"
	"gvisor.dev/gvisor/pkg/tcpip/checksum"
	"gvisor.dev/gvisor/pkg/tcpip/header"

	"gatemesh/cluster/model"
	"gatemesh/internal/gateway"
)

var (
	ip     = netip.MustParseAddr
	ipPort = netip.MustParseAddrPort
)

func ips(all ...string) (out []netip.Addr) {
	for _, s := range all {
		out = append(out, ip(s))
	}
	return out
}

// testServer returns an inside server without a store. Resolvers are given as in the setting.
func testServer(resolvers string) *Server {
	s := &Server{
		cfg:      Config{Log: slog.New(slog.DiscardHandler), Rules: func() Rules { return testRules{} }},
		limits:   newLimits(noBranch),
		queries:  make(chan waitingQuery, maxWaiting),
		segments: make(chan []byte, segmentQueue),
	}
	s.host.files = fstest.MapFS{}
	v := &view{inside: insideZone{
		domain: "mesh.test.",
		public: "vpn.mesh.test.",
		inner:  ips("100.64.0.1", "fd00::1"),
		hosts:  new(hosts),
		pool:   []netip.Prefix{netip.MustParsePrefix("100.64.0.0/10"), netip.MustParsePrefix("fd00::/64")},
	}}
	v.Inside = true
	v.Resolvers, _ = model.ParseResolvers(resolvers)
	v.Domain = "mesh.test"
	v.forwarder = s.newForwarder(v.Resolvers)
	v.inside.shared = sharedDomains(v.DNS)
	v.inside.delegated = reverseDomains(v.DNS)
	for i, d := range []model.Device{
		{Name: "GWA", Addresses: ips("100.64.0.2")},
		{Name: "printer", Addresses: ips("100.64.0.3"), Details: model.Details{OwnerID: "1"}},
		{Name: "Anna.Laptop", Addresses: ips("100.64.0.4", "fd00::4")},
		{Name: "anna_laptop", Addresses: ips("100.64.0.5")},
		{Name: "Printer", Addresses: ips("100.64.0.6")},
		{Name: "WPAD", Addresses: ips("100.64.0.7"), Details: model.Details{OwnerID: "1"}},
		{Name: "bare"},
		{Name: "vpn", Addresses: ips("100.64.0.9")},
	} {
		d.Key = model.Key{31: byte(100 - i)} // in the opposite order to the age
		d.Created = time.Unix(int64(i), 0)
		v.inside.hosts.set(d.Key, deviceHost(d))
	}
	g := model.Gateway{Node: gateway.ID{1}, Name: "gwa", Mesh: []netip.AddrPort{ipPort("192.0.2.1:7946"), ipPort("127.0.0.1:7946")}}
	v.inside.hosts.set(gatewayID(g.Node), gatewayHost(g))
	s.view.Store(v)
	return s
}

func query(name string, kind uint16, change ...func(*dns.Msg)) []byte {
	m := new(dns.Msg).SetQuestion(name, kind)
	for _, f := range change {
		f(m)
	}
	b, err := m.Pack()
	if err != nil {
		panic(err)
	}
	return b
}

func withEDNS(m *dns.Msg) { m.SetEdns0(4096, false) }

// summary returns the code of an answer, the data of its records, and the owner of its SOA.
func summary(b []byte) string {
	var m dns.Msg
	if b == nil {
		return "none"
	} else if err := m.Unpack(b); err != nil {
		return err.Error()
	}
	words := []string{dns.RcodeToString[m.Rcode]}
	if m.Truncated {
		words = append(words, "truncated")
	}
	for _, rr := range m.Answer {
		words = append(words, dns.Field(rr, 1))
	}
	for _, rr := range m.Ns {
		words = append(words, "in", rr.Header().Name)
	}
	return strings.Join(words, " ")
}

func packetOf(from string, payload []byte) []byte {
	d := datagram{netip.AddrPortFrom(ip(from), 4000), ipPort("100.64.0.1:53"), payload}
	if d.from.Addr().Is6() {
		d.to = ipPort("[fd00::1]:53")
	}
	return d.appendTo(nil)
}

// askAtOnce returns the answer that the packet path gives, or nil.
func askAtOnce(s *Server, from string, payload []byte) []byte {
	_, d := parsePacket(s.query(nil, packetOf(from, payload)))
	return d.payload
}

// answerInside returns the answer to a request over TCP.
func (s *Server) answerInside(ctx context.Context, from netip.Addr, r *request) (answer []byte) {
	if finish := s.answerStream(ctx, from, r, func(b []byte) { answer = b }); finish != nil {
		finish()
	}
	return answer
}

func reverse(a string) string {
	name, _ := dns.ReverseAddr(a)
	return name
}

func TestOwnNames(t *testing.T) {
	s := testServer("")
	for _, c := range []struct {
		why   string
		query []byte
		want  string
	}{
		{"the older of two", query("anna-laptop.mesh.test.", dns.TypeA), "NOERROR 100.64.0.4"},
		{"IPv6", query("anna-laptop.mesh.test.", dns.TypeAAAA, withEDNS), "NOERROR fd00::4"},
		{"a gateway before an older device", query("gwa.mesh.test.", dns.TypeA), "NOERROR 192.0.2.1"},
		{"an administrator's before a person's", query("printer.mesh.test.", dns.TypeA), "NOERROR 100.64.0.6"},
		{"reserved", query("wpad.mesh.test.", dns.TypeA), "NXDOMAIN in mesh.test."},
		{"one label only", query("anna.laptop.mesh.test.", dns.TypeA), "NXDOMAIN in mesh.test."},
		{"other type", query("gwa.mesh.test.", dns.TypeAAAA), "NOERROR in mesh.test."},
		{"no address", query("bare.mesh.test.", dns.TypeA), "NOERROR in mesh.test."},
		{"the server", query("mesh.test.", dns.TypeA), "NOERROR 100.64.0.1"},
		{"PTR", query(reverse("100.64.0.4"), dns.TypePTR), "NOERROR anna-laptop.mesh.test."},
		{"PTR of IPv6", query(reverse("fd00::4"), dns.TypePTR), "NOERROR anna-laptop.mesh.test."},
		{"PTR of a gateway", query(reverse("192.0.2.1"), dns.TypePTR), "NOERROR gwa.mesh.test."},
		{"PTR of the server", query(reverse("100.64.0.1"), dns.TypePTR), "NOERROR mesh.test."},
		{"PTR of who lost its name", query(reverse("100.64.0.2"), dns.TypePTR), "NXDOMAIN in 64.100.in-addr.arpa."},
		{"free address", query(reverse("fd00::99"), dns.TypePTR), "NXDOMAIN in 0.0.0.0.0.0.0.0.0.0.0.0.0.0.d.f.ip6.arpa."},
		{"a reverse zone", query("64.100.in-addr.arpa.", dns.TypeNS), "NOERROR mesh.test."},
		{"within a reverse zone", query("0.64.100.in-addr.arpa.", dns.TypeNS), "NOERROR in 64.100.in-addr.arpa."},
		{"above the reverse zones", query("100.in-addr.arpa.", dns.TypeSOA), "none"},
		{"a leading zero", query("04.0.64.100.in-addr.arpa.", dns.TypePTR), "none"},
		{"below an address", query("1."+reverse("100.64.0.4"), dns.TypePTR), "none"},
		{"foreign address", query(reverse("192.0.2.2"), dns.TypePTR), "none"},
		{"the public name", query("vpn.mesh.test.", dns.TypeA), "none"},
		{"a dot within a label", query(`gwa\.mesh.test.`, dns.TypeA), "none"},
		{"transfer", query("mesh.test.", dns.TypeAXFR), "REFUSED"},
		{"update", query("mesh.test.", dns.TypeSOA, func(m *dns.Msg) { m.Opcode = dns.OpcodeUpdate }), "NOTIMP"},
		{"EDNS 1", query("mesh.test.", dns.TypeA, withEDNS, func(m *dns.Msg) { m.IsEdns0().SetVersion(1) }), dns.RcodeToString[16]},
		{"cut off", query("mesh.test.", dns.TypeA)[:23], "FORMERR"},
		{"an answer", query("mesh.test.", dns.TypeA, func(m *dns.Msg) { m.Response = true }), "none"},
	} {
		for _, from := range []string{"100.64.0.4", "fd00::4"} {
			if got := summary(askAtOnce(s, from, c.query)); got != c.want {
				t.Errorf("%s, from %s: %s, want %s", c.why, from, got, c.want)
			}
		}
	}
}

func TestHeaderAndSpellingOfAnAnswer(t *testing.T) {
	const mixed = "GwA.mESh.tEst."
	var m dns.Msg
	if err := m.Unpack(askAtOnce(testServer(""), "100.64.0.4", query(mixed, dns.TypeA, withEDNS))); err != nil {
		t.Fatalf("unpack the answer: %v", err)
	}
	if len(m.Answer) != 1 {
		t.Fatalf("the answer has the records %v, want one", m.Answer)
	}
	if got := m.Question[0].Name; got != mixed {
		t.Errorf("the question is spelt %s, want %s", got, mixed)
	}
	if got := m.Answer[0].Header().Name; got != mixed {
		t.Errorf("the record is spelt %s, want %s", got, mixed)
	}
	if m.IsEdns0() == nil {
		t.Error("the answer lacks EDNS")
	}
	if !m.Authoritative {
		t.Error("the answer is not authoritative")
	}
	if !m.RecursionAvailable {
		t.Error("the answer offers no recursion")
	}
}

func TestNamePassesToTheYoungerDevice(t *testing.T) {
	s := testServer("")
	older := model.Key{31: 98} // Anna.Laptop
	s.view.Load().inside.hosts.set(older, nil)
	const want = "NOERROR 100.64.0.5"
	if got := summary(askAtOnce(s, "100.64.0.4", query("anna-laptop.mesh.test.", dns.TypeA))); got != want {
		t.Errorf("after the removal of the older device, the answer is %s, want %s", got, want)
	}
}

func TestSharedDomain(t *testing.T) {
	const forwarded = "none"
	for _, c := range []struct{ resolvers, name, want string }{
		{"mesh.test=10.0.0.1", "anna-laptop.mesh.test.", "NOERROR 100.64.0.4"},
		{"mesh.test=10.0.0.1", "wiki.mesh.test.", forwarded},
		{"mesh.test=10.0.0.1", "mesh.test.", forwarded},
		{"mesh.test=10.0.0.1", "mail.mesh.test.", forwarded}, // a person has chosen that name
		{"mesh.test=10.0.0.1", reverse("100.64.0.10"), "NXDOMAIN in 64.100.in-addr.arpa."},
		{"ad.mesh.test=10.0.0.1", "dc.ad.mesh.test.", forwarded},
		{"ad.mesh.test=10.0.0.1", "mail.mesh.test.", "NOERROR 100.64.0.10"},
		{"ad.mesh.test=10.0.0.1", "wiki.mesh.test.", "NXDOMAIN in mesh.test."},
		{"64.100.in-addr.arpa=10.0.0.1", reverse("100.64.0.4"), forwarded},
		{"64.100.in-addr.arpa=10.0.0.1", "64.100.in-addr.arpa.", forwarded},
		{"64.100.in-addr.arpa=10.0.0.1", reverse("100.65.0.4"), "NXDOMAIN in 65.100.in-addr.arpa."},
		{"100.in-addr.arpa=10.0.0.1", reverse("100.64.0.99"), forwarded},
		{"d.f.ip6.arpa=10.0.0.1", reverse("fd00::4"), forwarded},
		{"10.0.0.1", reverse("100.64.0.99"), "NXDOMAIN in 64.100.in-addr.arpa."},
		{"10.0.0.1,test=10.0.0.1", "wiki.mesh.test.", "NXDOMAIN in mesh.test."},
	} {
		s := testServer(c.resolvers)
		d := model.Device{Key: model.Key{1, 2}, Name: "mail", Addresses: ips("100.64.0.10"), Details: model.Details{OwnerID: "1"}}
		s.view.Load().inside.hosts.set(d.Key, deviceHost(d))
		if got := summary(askAtOnce(s, "100.64.0.4", query(c.name, dns.TypeA))); got != c.want {
			t.Errorf("%s with %s: %s, want %s", c.name, c.resolvers, got, c.want)
		}
	}
}

func TestWaitingIsBounded(t *testing.T) {
	s := testServer("")
	q := query("example.org.", dns.TypeA)
	const devices = 200
	var admitted []int // of each device; the limit falls as the queue fills
	for device := range devices {
		n := 0
		for n <= maxWaitingOfEach && summary(askAtOnce(s, fmt.Sprintf("100.64.1.%d", device), q)) != "SERVFAIL" {
			n++
		}
		admitted = append(admitted, n)
	}
	if admitted[0] != maxWaitingOfEach {
		t.Errorf("%d queries of the first device wait, want %d", admitted[0], maxWaitingOfEach)
	}
	if late := maxWaiting / maxWaitingOfEach; admitted[late] == 0 {
		t.Errorf("%d devices have filled the queue, want room for more; queries by device: %v", late, admitted)
	}
	if len(s.queries) != maxWaiting {
		t.Fatalf("%d queries wait, want %d", len(s.queries), maxWaiting)
	}
	if got := summary(askAtOnce(s, "100.64.2.1", q)); got != "SERVFAIL" {
		t.Errorf("with a full queue, another device gets %s, want SERVFAIL", got)
	}
	if got := summary(askAtOnce(s, "100.64.1.0", query("gwa.mesh.test.", dns.TypeA))); got != "NOERROR 192.0.2.1" {
		t.Errorf("with a full queue, the answer for a gateway's name is %s, want its address", got)
	}
	if got, want := s.Counters(), (Counters{Own: 1, Busy: devices + 1}); got != want {
		t.Errorf("Counters = %+v, want %+v", got, want)
	}
}

// FuzzPacket: whatever a device sends, an answer is one valid datagram back to where it came from, behind what was there.
func FuzzPacket(f *testing.F) {
	f.Add(packetOf("100.64.0.4", query("gwa.mesh.test.", dns.TypeANY, withEDNS)))
	f.Add(packetOf("fd00::4", query(reverse("fd00::4"), dns.TypePTR)))
	f.Add(packetOf("fd00::4", query("x.gatemesh-loop.", dns.TypeTXT)))
	f.Add(packetOf("100.64.0.4", updateOf(reverse("100.64.0.4")+" PTR anna.corp.test.")))
	syn := packetOf("fd00::4", []byte{0, 0, 0, 0, 5 << 4, byte(header.TCPFlagSyn), 1, 0, 0, 0, 0, 0})
	header.IPv6(syn).SetNextHeader(uint8(header.TCPProtocolNumber))
	f.Add(syn)
	s := testServer("")
	stack, err := newTCPStack(nil)
	if err != nil {
		f.Fatal(err)
	}
	f.Cleanup(stack.close)
	f.Fuzz(func(t *testing.T, packet []byte) {
		s.takeReply(packet)
		b := s.query([]byte("head"), packet)
		select {
		case segment := <-s.segments:
			stack.receive(segment)
		case q := <-s.queries:
			q.release()
			s.passOn(context.Background(), q.answer.to.Addr(), q.request, q.datagramSize())
		default:
		}
		if b == nil {
			return
		}
		_, asked := parsePacket(packet)
		_, d := parsePacket(b[4:])
		var m dns.Msg
		if err := m.Unpack(d.payload); err != nil {
			t.Fatalf("unpack the answer %x: %v", d.payload, err)
		}
		if !m.Response {
			t.Errorf("the answer %x is no response", d.payload)
		}
		if head := string(b[:4]); head != "head" {
			t.Errorf("the buffer begins with %q, want its earlier content", head)
		}
		if size := len(b[4:]); size > header.IPv6MinimumMTU {
			t.Errorf("the packet has %d bytes, want at most %d", size, header.IPv6MinimumMTU)
		}
		if d.from != asked.to || d.to != asked.from {
			t.Errorf("the answer goes from %v to %v, want from %v to %v", d.from, d.to, asked.to, asked.from)
		}
		udp := header.UDP(b[len(b)-len(d.payload)-header.UDPMinimumSize:])
		if !udp.IsChecksumValid(toStack(d.from.Addr()), toStack(d.to.Addr()), checksum.Checksum(d.payload, 0)) {
			t.Fatalf("wrong checksum: %x", b)
		}
	})
}

func BenchmarkOwnName(b *testing.B) {
	s := testServer("")
	packet := packetOf("100.64.0.4", query("gwa.mesh.test.", dns.TypeA, withEDNS))
	room := make([]byte, 0, 2048)
	for b.Loop() {
		s.query(room, packet)
	}
}

// answeredEngine passes on the packets that the server sends.
type answeredEngine struct {
	Engine
	sent chan []byte
}

func (e answeredEngine) Send(packet []byte) { e.sent <- packet }

// BenchmarkForwardedName asks for a new name each time. The resolver is on loopback, and answers with the query.
func BenchmarkForwardedName(b *testing.B) {
	upstream, err := net.ListenUDP("udp", &net.UDPAddr{IP: net.IPv4(127, 0, 0, 1)})
	if err != nil {
		b.Fatal(err)
	}
	s := testServer(upstream.LocalAddr().String())
	engine := answeredEngine{sent: make(chan []byte)}
	s.cfg.Engine = engine
	s.cfg.Dial = new(net.Dialer).DialContext
	ctx, cancel := context.WithCancel(b.Context())
	var g errgroup.Group
	g.Go(func() error { return s.forwardLoop(ctx) })
	g.Go(func() error {
		for message := make([]byte, maxDatagram); ; {
			n, from, err := upstream.ReadFromUDPAddrPort(message)
			if err != nil {
				return nil // closed
			}
			message[2] |= 0x80 // a response
			if _, err := upstream.WriteToUDPAddrPort(message[:n], from); err != nil {
				return err
			}
		}
	})
	packets := make([][]byte, 1000)
	for i := range packets {
		packets[i] = packetOf("100.64.0.4", query(fmt.Sprintf("n%d.example.", i), dns.TypeA, withEDNS))
	}
	for i := 0; b.Loop(); i++ {
		if s.query(nil, packets[i%len(packets)]) != nil {
			b.Fatal("the query was not forwarded")
		}
		<-engine.sent
	}
	cancel()
	if err := errors.Join(upstream.Close(), g.Wait()); err != nil {
		b.Error(err)
	}
	if got := s.Counters().Forwarded; got == 0 {
		b.Error("no query was answered by the resolver")
	}
}
