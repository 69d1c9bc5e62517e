package traffic

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/miekg/dns"

	"gatemesh/mesh/meshtest"
	"gatemesh/node"
	"gatemesh/node/api"
	"gatemesh/node/nodetest"
	"gatemesh/vpn/vpntest"
)

// dnsSummary returns the data of an answer's records, or else its code.
func dnsSummary(b []byte) string {
	var m dns.Msg
	if m.Unpack(b) != nil {
		return "no answer"
	}
	var data []string
	for _, rr := range m.Answer {
		data = append(data, dns.Field(rr, 1))
	}
	if len(data) == 0 {
		return dns.RcodeToString[m.Rcode]
	}
	return strings.Join(data, " ")
}

// dnsQuery asks for IPv4 addresses, with so many bytes of padding.
func dnsQuery(name string, padding int) []byte {
	m := new(dns.Msg).SetQuestion(name+".", dns.TypeA).SetEdns0(1232, false)
	if padding > 0 {
		m.IsEdns0().Option = []dns.EDNS0{&dns.EDNS0_PADDING{Padding: make([]byte, padding)}}
	}
	b, _ := m.Pack()
	return b
}

// lookUpInside has a device ask the name server in the tunnel.
func lookUpInside(d *nodetest.Device, name string) string {
	const udp, udpHeader = 17, 8
	answers := make(chan []byte, 8)
	before := d.TUN.Handle(func(packet []byte) {
		if src, _, protocol, payload, _ := vpntest.Parse(packet); protocol == udp && src == nodetest.Inner {
			answers <- payload[udpHeader:]
		}
	})
	defer func() { d.TUN.Handle(before) }()
	q := dnsQuery(name, 0)
	header := binary.BigEndian.AppendUint16([]byte{9, 9, 0, 53}, uint16(udpHeader+len(q)))
	d.TUN.Inject(vpntest.Packet(d.Inner, nodetest.Inner, udp, slices.Concat(header, []byte{0, 0}, q)))
	select {
	case b := <-answers:
		return dnsSummary(b)
	case <-time.After(5 * time.Second):
		return dnsSummary(nil)
	}
}

// answersQueries lets a gateway reach resolvers. Each answers with its own address.
func answersQueries(c *node.Config) {
	c.DialDNS = func(_ context.Context, _, address string) (net.Conn, error) {
		near, far := net.Pipe()
		go func() {
			b, q := make([]byte, 512), new(dns.Msg)
			if n, _ := far.Read(b); q.Unpack(b[:n]) == nil {
				m := new(dns.Msg).SetReply(q)
				rr, _ := dns.NewRR(q.Question[0].Name + " A " + netip.MustParseAddrPort(address).Addr().String())
				m.Answer = []dns.RR{rr}
				b, _ = m.Pack()
				_, _ = far.Write(b)
			}
		}()
		return near, nil
	}
}

func TestDNSInside(t *testing.T) {
	t.Parallel()
	nodetest.WithFleet(t, "names follow the store", 2, 1, func(f *nodetest.Fleet) {
		t, a, b, d := f.T, f.Gateways[0], f.Gateways[1], f.Devices[0]
		want := func(name, want string) {
			t.Helper()
			if got := lookUpInside(d, name); got != want {
				t.Errorf("%s: %s, want %s", name, got, want)
			}
		}
		want("d1.gatemesh.internal", "SERVFAIL") // it is forwarded
		nodetest.ChangeSettings(t, b, map[string]string{"dns": "off"})
		want("d1.gatemesh.internal", "no answer")
		nodetest.ChangeSettings(t, b, map[string]string{"dns": "on"})
		want("d1.gatemesh.internal", d.Inner.String())
		want("b.gatemesh.internal", b.Addr.String())
		want("anna.gatemesh.internal", "NXDOMAIN")

		_, anna := f.Enrol(b, "Anna")
		f.Enrol(b, "B")
		time.Sleep(100 * time.Millisecond)
		want("anna.gatemesh.internal", anna.Device.Addresses[0])
		want("b.gatemesh.internal", b.Addr.String())
		if len(anna.DNS) != 3 || anna.DNS[0] != nodetest.Inner.String() || anna.DNS[2] != "gatemesh.internal" {
			t.Errorf("DNS in the file: %q", anna.DNS)
		}
		if err := b.RemoveDevice(t.Context(), "Anna"); err != nil {
			t.Fatal(err)
		}
		nodetest.ChangeSettings(t, b, map[string]string{"dns-domain": "VPN.Example."})
		want("anna.vpn.example", "NXDOMAIN")

		d.At(t, a, b).Kill()
		time.Sleep(3 * time.Second)
		want("d1.vpn.example", d.Inner.String())
	})

	// Only the last gateway has a route to the resolver.
	nodetest.WithFleet(t, "a resolver behind another gateway", 2, 1, func(f *nodetest.Fleet) {
		t, a, d := f.T, f.Gateways[0], f.Devices[0]
		nodetest.ChangeSettings(t, a, map[string]string{"dns": "on", "dns-resolvers": "corp.example=10.99.0.53"})
		if got := lookUpInside(d, "wiki.corp.example"); got != "SERVFAIL" || d.At(t, a) == nil {
			t.Errorf("without the network: %s", got)
		}
		servers := api.NewNetwork{Name: "servers", Prefixes: []netip.Prefix{netip.MustParsePrefix("10.99.0.0/24")}, Via: []string{"b"}}
		if _, err := a.AddNetwork(t.Context(), servers); err != nil {
			t.Fatal(err)
		}
		time.Sleep(100 * time.Millisecond)
		if got := lookUpInside(d, "wiki.corp.example"); got != "10.99.0.53" {
			t.Errorf("with the network: %s", got)
		}

		// Without the network, a gateway that only forwards still finds the gateway whose resolvers work.
		if err := a.RemoveNetwork(t.Context(), "servers", true); err != nil {
			t.Fatal(err)
		}
		nodetest.ChangeSettings(t, a, map[string]string{"dns": "forward", "dns-resolvers": "10.99.0.54"})
		if got := lookUpInside(d, "www.example.org"); got != "10.99.0.54" || d.At(t, a) == nil {
			t.Errorf("through the other gateway: %s", got)
		}
		_, atA := f.Enrol(a, "at-a")
		_, atB := f.Enrol(f.Gateways[1], "at-b")
		if len(atA.DNS) > 0 || !slices.Equal(atB.DNS, []string{nodetest.Inner.String()}) {
			t.Errorf("DNS in the files: %q without a resolver, %q with one", atA.DNS, atB.DNS)
		}
	}, answersQueries)
}

func TestDNSOutside(t *testing.T) {
	t.Parallel()
	nodetest.WithFleet(t, "the public name follows health and load", 3, 1, func(f *nodetest.Fleet) {
		t, a, b, c := f.T, f.Gateways[0], f.Gateways[1], f.Gateways[2]
		must := func(_ any, err error) {
			if t.Helper(); err != nil {
				t.Fatal(err)
			}
		}
		socket, err := f.Net.Host(meshtest.Addr(200)).ListenPacket(":4000")
		must(socket, err)
		defer socket.Close()
		want := func(when string, addresses ...any) {
			t.Helper()
			time.Sleep(2 * time.Second)
			answer := make([]byte, 1232)
			_, err1 := socket.WriteTo(dnsQuery("vpn.example.org", 100), net.UDPAddrFromAddrPort(netip.AddrPortFrom(c.Addr, 53)))
			n, _, err2 := socket.ReadFrom(answer)
			if got, want := dnsSummary(answer[:n]), strings.TrimSpace(fmt.Sprintln(addresses...)); got != want {
				t.Errorf("%s: %s, want %s; %v", when, got, want, errors.Join(err1, err2))
			}
		}
		want("without a name", "REFUSED")
		nodetest.ChangeSettings(t, a, map[string]string{"dns-public-name": "vpn.example.org"})
		if _, e := f.Enrol(b, "anna"); e.Endpoint != "vpn.example.org:51820" || len(e.Backups) != 3 {
			t.Errorf("file: %s, %v", e.Endpoint, e.Backups)
		}
		must(a.SetRole(t.Context(), "c", api.RoleChange{Role: api.Standby}))
		want("one standby", b.Addr)

		elsewhere := netip.MustParseAddr("203.0.113.2")
		f.Names.Store("b.example.net", elsewhere)
		must(a.ChangeGateway(t.Context(), "b", api.GatewayChange{Public: new("b.example.net:51820")}))
		want("a host name", elsewhere)
		b.Kill()
		want("one is dead", a.Addr)
		must(a.Drain(t.Context(), api.Drain{}))
		want("one is drained", c.Addr)
		c.Kill()
		time.Sleep(2 * time.Second)
		checks, err := a.Doctor(t.Context())
		if !slices.ContainsFunc(checks, func(c api.Check) bool { return strings.HasPrefix(c.Text, "no running gateway answers for") }) {
			t.Errorf("doctor: %v, %v", checks, err)
		}
	}, func(c *node.Config) { c.DNS = ":53" })
}
