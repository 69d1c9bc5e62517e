package discovery

import (
	"bytes"
	"fmt"
	"net"
	"net/netip"
	"slices"
	"strings"
	"testing"

	"github.com/miekg/dns"

	"gatemesh/internal/gateway"
)

var (
	testService = service{name: "gw", port: 7946, beacon: []byte("abc")}
	testAddr    = netip.MustParseAddr("192.0.2.1")
)

func pack(t *testing.T, m *dns.Msg) []byte {
	t.Helper()
	b, err := m.Pack()
	if err != nil {
		t.Fatal(err)
	}
	return b
}

func TestRespond(t *testing.T) {
	types := func(records []dns.RR) (names []string) {
		for _, r := range records {
			names = append(names, dns.TypeToString[r.Header().Rrtype])
		}
		return names
	}
	for _, test := range []struct {
		name string
		kind uint16
		want string // answers and additional records; "" for no response
	}{
		{"_gatemesh._tcp.local.", dns.TypePTR, "[PTR] [SRV TXT A]"},
		{"_services._dns-sd._udp.local.", dns.TypePTR, "[PTR] [SRV TXT A]"},
		{"GW._gatemesh._tcp.local.", dns.TypeTXT, "[TXT] [SRV A]"},
		{"gw._gatemesh._tcp.local.", dns.TypeANY, "[SRV TXT] [A]"},
		{"gw.local.", dns.TypeA, "[A] [SRV TXT]"},
		{"gw.local.", dns.TypeAAAA, ""},
		{"_ipp._tcp.local.", dns.TypePTR, ""},
	} {
		for _, unicast := range []bool{false, true} {
			query := new(dns.Msg).SetQuestion(test.name, test.kind)
			query.Id, query.Question = 7, slices.Repeat(query.Question, 2) // a record is sent only once
			response := testService.respond(pack(t, query), testAddr, unicast)
			if response == nil && test.want == "" {
				continue
			}
			var m dns.Msg
			if err := m.Unpack(response); err != nil || fmt.Sprint(types(m.Answer), types(m.Extra)) != test.want {
				t.Fatalf("%v: %v\n%v", test, err, &m)
			}
			if (m.Id == 7) != unicast || (len(m.Question) == 1) != unicast || (m.Extra[0].Header().Class == dns.ClassINET) != unicast {
				t.Errorf("%v, unicast %v: wrong ID, question or cache-flush bit:\n%v", test, unicast, &m)
			}
			if testService.respond(response, testAddr, unicast) != nil {
				t.Errorf("%v: the response is answered", test)
			}
		}
	}
}

func TestAnnouncementRoundTrip(t *testing.T) {
	s := testService
	s.beacon = beacon{roleMember, gateway.ID{1}, 2, 3, [8]byte{4}, 5}.seal(beaconKey([32]byte{3}), s.port)
	for _, text := range []string{"192.0.2.1:7946", "169.254.0.1:7946", "[fd00::1]:7946", "[fe80::1%eth0]:7946"} {
		want := netip.MustParseAddrPort(text)
		got := parseAnnouncements(s.respond(browseQuery(), want.Addr().WithZone(""), false), "eth0")
		if len(got) != 1 || got[0].from != want || !bytes.Equal(got[0].beacon, s.beacon) {
			t.Errorf("%v: got %v", want, got)
		}
	}
}

func TestParseAnnouncementsOfSeveralServices(t *testing.T) {
	zone := dns.NewZoneParser(strings.NewReader(`$TTL 10
a A 192.0.2.1
b A 192.0.2.2
a._gatemesh._tcp TXT "x=y" "h=YQ"
a._gatemesh._tcp SRV 0 0 1 a
b._gatemesh._tcp SRV 0 0 2 B
b._gatemesh._tcp TXT "h=Yg"
printer._ipp._tcp SRV 0 0 3 a
printer._ipp._tcp TXT "h=YQ"
no-beacon._gatemesh._tcp SRV 0 0 4 a
no-address._gatemesh._tcp SRV 0 0 5 c
no-address._gatemesh._tcp TXT "h=YQ"
other MX 1 a
withdrawn._gatemesh._tcp 0 SRV 0 0 7 a
withdrawn._gatemesh._tcp TXT "h=YQ"
too-long._gatemesh._tcp SRV 0 0 6 a
too-long._gatemesh._tcp TXT "h=`+strings.Repeat("A", 88)+`"
`), "local.", "")
	var m dns.Msg
	for r, ok := zone.Next(); ok; r, ok = zone.Next() {
		m.Answer = append(m.Answer, r)
	}
	if got := parseAnnouncements(pack(t, &m), ""); got != nil || zone.Err() != nil {
		t.Fatalf("the known answers of a query: %v, %v", got, zone.Err())
	}
	m.Response = true
	var got []string
	for _, a := range parseAnnouncements(pack(t, &m), "") {
		got = append(got, fmt.Sprintf("%s at %v", a.beacon, a.from))
	}
	if slices.Sort(got); !slices.Equal(got, []string{"a at 192.0.2.1:1", "b at 192.0.2.2:2"}) {
		t.Errorf("got %q", got)
	}
}

// Outside Linux there is no socket filter, and handle alone keeps other interfaces out.
func TestAnnouncementsCountOnlyInScope(t *testing.T) {
	responder, querier := &socket{}, &socket{}
	for i, test := range []struct {
		at    *socket
		index int
		from  string
		want  int
	}{
		{responder, 2, "10.0.0.9:5353", 1},
		{querier, 2, "10.0.0.9:5353", 1},
		{responder, 3, "11.0.0.9:5353", 0},
		{querier, 3, "11.0.0.9:5353", 0},
		{querier, 1, "[fe80::1%lo]:5353", 1},
		{querier, 3, "[fe80::1%eth1]:5353", 0},
	} {
		c := mdnsConn{seen: make(chan announcement, 1)}
		c.browsing, c.queriers = true, []*socket{querier}
		c.scope = scope{links: []link{{Interface: net.Interface{Index: 2, Name: "eth0"}}}, local: []netip.Addr{netip.MustParseAddr("fe80::1%lo")}}
		c.handle(test.at, datagram{message: testService.respond(browseQuery(), testAddr, true), from: netip.MustParseAddrPort(test.from), index: test.index})
		if len(c.seen) != test.want {
			t.Errorf("case %d: %d announcements from %s, want %d", i, len(c.seen), test.from, test.want)
		}
	}
}

func FuzzMDNSMessage(f *testing.F) {
	f.Add(browseQuery())
	s := service{name: strings.Repeat("a", 41), beacon: make([]byte, maxBeacon)} // of real size
	f.Add(s.respond(browseQuery(), testAddr, true))
	f.Fuzz(func(t *testing.T, b []byte) {
		if response := s.respond(b, testAddr, true); len(response) > 1200 {
			t.Errorf("a response of %d bytes", len(response))
		}
		for _, a := range parseAnnouncements(b, "eth0") {
			if len(a.beacon) == 0 || len(a.beacon) > 64 || !a.from.IsValid() {
				t.Errorf("got %v", a)
			}
		}
	})
}
