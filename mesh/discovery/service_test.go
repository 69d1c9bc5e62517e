package discovery

import (
	"fmt"
	"net"
	"net/netip"
	"reflect"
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
			t.Run(fmt.Sprintf("%s %s unicast=%t", test.name, dns.TypeToString[test.kind], unicast), func(t *testing.T) {
				query := new(dns.Msg).SetQuestion(test.name, test.kind)
				query.Id = 7
				query.Question = slices.Repeat(query.Question, 2) // a record is sent only once
				response := testService.respond(pack(t, query), testAddr, unicast)
				if response == nil && test.want == "" {
					return
				}
				var m dns.Msg
				if err := m.Unpack(response); err != nil {
					t.Fatalf("unpack the response: %v", err)
				}
				if got := fmt.Sprint(types(m.Answer), types(m.Extra)); got != test.want {
					t.Fatalf("the response has the records %s, want %q:\n%v", got, test.want, &m)
				}

				// Only a unicast response has the form of conventional DNS.
				if got := m.Id == query.Id; got != unicast {
					t.Errorf("the response has the query's ID: %t, want %t", got, unicast)
				}
				if got := len(m.Question) == 1; got != unicast {
					t.Errorf("the response repeats the question: %t, want %t", got, unicast)
				}
				if got := m.Extra[0].Header().Class == dns.ClassINET; got != unicast {
					t.Errorf("the response lacks the cache-flush bit: %t, want %t", got, unicast)
				}
				if testService.respond(response, testAddr, unicast) != nil {
					t.Error("respond() answers a response")
				}
			})
		}
	}
}

func TestAnnouncementRoundTrip(t *testing.T) {
	s := testService
	s.beacon = beacon{roleMember, gateway.ID{1}, 2, 3, [8]byte{4}, 5}.seal(beaconKey([32]byte{3}), s.port)
	for _, text := range []string{"192.0.2.1:7946", "169.254.0.1:7946", "[fd00::1]:7946", "[fe80::1%eth0]:7946"} {
		at := netip.MustParseAddrPort(text)
		got := parseAnnouncements(s.respond(browseQuery(), at.Addr().WithZone(""), false), "eth0")
		if want := []announcement{{s.beacon, at}}; !reflect.DeepEqual(got, want) {
			t.Errorf("parseAnnouncements(respond()) = %v, want %v", got, want)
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
	if err := zone.Err(); err != nil {
		t.Fatal(err)
	}
	if got := parseAnnouncements(pack(t, &m), ""); got != nil {
		t.Fatalf("parseAnnouncements(a query with known answers) = %v, want none", got)
	}
	m.Response = true
	var got []string
	for _, a := range parseAnnouncements(pack(t, &m), "") {
		got = append(got, fmt.Sprintf("%s at %v", a.beacon, a.from))
	}
	slices.Sort(got)
	if want := []string{"a at 192.0.2.1:1", "b at 192.0.2.2:2"}; !slices.Equal(got, want) {
		t.Errorf("parseAnnouncements() = %q, want %q", got, want)
	}
}

// Outside Linux there is no socket filter, and handle alone keeps other interfaces out.
func TestAnnouncementsCountOnlyInScope(t *testing.T) {
	responder, querier := &socket{}, &socket{}
	for _, test := range []struct {
		name  string
		at    *socket
		index int
		from  string
		want  int
	}{
		{name: "responder, our interface", at: responder, index: 2, from: "10.0.0.9:5353", want: 1},
		{name: "querier, our interface", at: querier, index: 2, from: "10.0.0.9:5353", want: 1},
		{name: "responder, another interface", at: responder, index: 3, from: "11.0.0.9:5353"},
		{name: "querier, another interface", at: querier, index: 3, from: "11.0.0.9:5353"},
		{name: "querier, this host", at: querier, index: 1, from: "[fe80::1%lo]:5353", want: 1},
		{name: "querier, this host's address in another zone", at: querier, index: 3, from: "[fe80::1%eth1]:5353"},
	} {
		t.Run(test.name, func(t *testing.T) {
			c := mdnsConn{seen: make(chan announcement, 1)}
			c.browsing = true
			c.queriers = []*socket{querier}
			c.scope = scope{
				links: []link{{Interface: net.Interface{Index: 2, Name: "eth0"}}},
				local: []netip.Addr{netip.MustParseAddr("fe80::1%lo")},
			}
			response := testService.respond(browseQuery(), testAddr, true)
			c.handle(test.at, datagram{message: response, from: netip.MustParseAddrPort(test.from), index: test.index})
			if len(c.seen) != test.want {
				t.Errorf("handle() passes on %d announcements from %s, want %d", len(c.seen), test.from, test.want)
			}
		})
	}
}

func FuzzMDNSMessage(f *testing.F) {
	f.Add(browseQuery())
	s := service{name: strings.Repeat("a", 41), beacon: make([]byte, maxBeacon)} // of real size
	f.Add(s.respond(browseQuery(), testAddr, true))
	f.Fuzz(func(t *testing.T, b []byte) {
		if response := s.respond(b, testAddr, true); len(response) > 1200 {
			t.Errorf("respond() returns %d bytes, want at most 1200", len(response))
		}
		for _, a := range parseAnnouncements(b, "eth0") {
			if n := len(a.beacon); n == 0 || n > 64 {
				t.Errorf("parseAnnouncements() returns a beacon of %d bytes, want 1 to 64", n)
			}
			if !a.from.IsValid() {
				t.Errorf("parseAnnouncements() returns %v, want a valid address", a)
			}
		}
	})
}
