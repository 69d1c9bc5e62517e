//go:build lab

package lab_test

import (
	"fmt"
	"io"
	"net"
	"net/http"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/miekg/dns"

	"gatemesh/cluster/model"
	"gatemesh/node/lab/labtest"
)

// The addresses of the hosting node. They are on no link of a gateway, and so count as the internet.
const (
	hostedFirst  = "203.0.113.10"
	hostedSecond = "203.0.113.11"
	hostedIPv6   = "2001:db8:1::10"
	hostedPort   = 80
)

// domainLab has gateways with a resolver whose zone the test sets, and a hosting node on the internet.
type domainLab struct {
	*labtest.Lab
	t        *testing.T
	gateways []*labtest.Gateway
	hosting  *labtest.Node
	zone     sync.Map     // a name with its final dot, to the data of its records, such as "A 203.0.113.10"
	arrivals atomic.Int64 // connections and datagrams at all servers of serve
}

func newDomainLab(t *testing.T, dataplane string, gateways int) *domainLab {
	l := &domainLab{Lab: newLab(t), t: t}
	resolver := l.Node("resolver", labtest.LAN, 210)
	resolver.ServeDNS(resolver.LAN, l.answer)
	l.hosting = l.Node("hosting", labtest.Internet, 240)
	l.hosting.Run("ip", "address", "add", "fd77::240/64", "dev", "eth0", "nodad")
	for _, a := range []string{hostedFirst, hostedSecond, hostedIPv6} {
		l.serve(l.hosting, a)
	}
	for i := range gateways {
		g := l.Gateway(fmt.Sprintf("gw%d", i+1))
		g.NameServers(resolver.LAN.String(), "")
		g.Run("ip", "address", "add", fmt.Sprintf("fd77::%d/64", i+1), "dev", "eth0", "nodad")
		g.Run("ip", "route", "add", hostedIPv6, "via", "fd77::240")
		l.routeToHosting(g.Node, "203.0.113.0/24")
		flags := []string{"--name", g.Name, "--public", g.Public().String(), "--dataplane", dataplane}
		if i > 0 {
			flags = append(flags, "--key", l.gateways[0].Key(), "--join", l.gateways[0].Addr.String())
		}
		g.Start(flags...)
		g.WaitReady()
		l.gateways = append(l.gateways, g)
	}
	waitOneCluster(l.Lab, l.gateways)
	return l
}

func eachDataplane(t *testing.T, test func(t *testing.T, dataplane string)) {
	for _, dataplane := range []string{"tun", "userspace"} {
		t.Run(dataplane, func(t *testing.T) { test(t, dataplane) })
	}
}

func (l *domainLab) routeToHosting(n *labtest.Node, prefix string) {
	n.Run("ip", "route", "add", prefix, "via", l.hosting.Addr.String())
}

// publish replaces the records of a name. Their TTL is one second.
func (l *domainLab) publish(name string, records ...string) { l.zone.Store(name+".", records) }

// answer is a recursive resolver for the zone.
func (l *domainLab) answer(w dns.ResponseWriter, q *dns.Msg) {
	m := new(dns.Msg).SetReply(q)
	m.RecursionAvailable = true
	for name := q.Question[0].Name; name != ""; {
		records, exists := l.zone.Load(strings.ToLower(name))
		if !exists {
			m.Rcode = dns.RcodeNameError
			break
		}
		owner := name
		name = ""
		for _, data := range records.([]string) {
			rr, _ := dns.NewRR(owner + " 1 IN " + data)
			if alias, ok := rr.(*dns.CNAME); ok {
				name = alias.Target
			}
			if name != "" || rr.Header().Rrtype == q.Question[0].Qtype {
				m.Answer = append(m.Answer, rr)
			}
		}
	}
	_ = w.WriteMsg(m)
}

// serve gives a node an address, unless it has it, and answers HTTP and UDP there with "SERVER sees CLIENT".
func (l *domainLab) serve(n *labtest.Node, address string) {
	a := netip.MustParseAddr(address)
	if !n.HasAddress(a) && !a.IsLoopback() {
		if err := n.AddAddress("lo", netip.PrefixFrom(a, a.BitLen())); err != nil {
			l.t.Fatal(err)
		}
	}
	at := netip.AddrPortFrom(a, hostedPort)
	n.ServeUDP(at, func(_ []byte, from netip.AddrPort) []byte {
		l.arrivals.Add(1)
		return fmt.Appendf(nil, "%s sees %s", a, from.Addr())
	})
	listener, err := n.Listen(at)
	if err != nil {
		l.t.Fatal(err)
	}
	server := &http.Server{
		Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			fmt.Fprintf(w, "%s sees %s", a, netip.MustParseAddrPort(r.RemoteAddr).Addr())
		}),
		ConnState: func(_ net.Conn, state http.ConnState) {
			if state == http.StateNew {
				l.arrivals.Add(1)
			}
		},
	}
	go server.Serve(listener)
	l.t.Cleanup(func() { server.Close() })
}

// device connects a stock client that can also reach the hosting node outside the tunnel.
func (l *domainLab) device(name string, flags ...string) *labtest.Client {
	c := l.Client(name, l.gateways[0].AddDevice(name, flags...))
	l.routeToHosting(c.Node, "203.0.113.0/24")
	connect(l.t, l.Lab, []*labtest.Client{c})
	return c
}

// lookUp asks the gateways for the IPv4 address of a name. The result is that address, or else the response code.
func (l *domainLab) lookUp(c *labtest.Client, name string) string {
	l.t.Helper()
	conn, err := c.DialWith(new(net.Dialer), "udp", netip.AddrPortFrom(inner, 53))
	if err != nil {
		l.t.Fatal(err)
	}
	defer conn.Close()
	client := dns.Client{Timeout: 5 * time.Second}
	m, _, err := client.ExchangeWithConn(new(dns.Msg).SetQuestion(name+".", dns.TypeA), &dns.Conn{Conn: conn})
	switch {
	case err != nil:
		return err.Error()
	case len(m.Answer) == 0:
		return dns.RcodeToString[m.Rcode]
	}
	return dns.Field(m.Answer[len(m.Answer)-1], 1)
}

// synthetic is lookUp for a name that must get a synthetic address.
func (l *domainLab) synthetic(c *labtest.Client, name string) netip.AddrPort {
	l.t.Helper()
	got := l.lookUp(c, name)
	a, _ := netip.ParseAddr(got)
	if !model.DefaultSyntheticRange.Contains(a) {
		l.t.Fatalf("%s looks up %s: got %s, want a synthetic address", c.Name, name, got)
	}
	return netip.AddrPortFrom(a, hostedPort)
}

// fetchHosted returns what a server of domainLab.serve says, or else the error. A port of 0 lets the kernel choose.
func fetchHosted(n *labtest.Node, network string, port int, to netip.AddrPort, limit time.Duration) string {
	dialer := &net.Dialer{Timeout: limit, LocalAddr: &net.TCPAddr{Port: port}}
	if network == "udp" {
		dialer.LocalAddr = &net.UDPAddr{Port: port}
	}
	conn, err := n.DialWith(dialer, network, to)
	if err != nil {
		return err.Error()
	}
	defer conn.Close()
	conn.SetDeadline(time.Now().Add(limit))
	fmt.Fprint(conn, "GET / HTTP/1.0\r\n\r\n")
	if network == "udp" {
		b := make([]byte, 512)
		size, err := conn.Read(b)
		if err != nil {
			return err.Error()
		}
		return string(b[:size])
	}
	response, err := io.ReadAll(conn)
	if err != nil {
		return err.Error()
	}
	conn.(*net.TCPConn).SetLinger(0) // frees the port at once
	_, body, _ := strings.Cut(string(response), "\r\n\r\n")
	return body
}

// wantThroughExit checks that a synthetic address leads to a server by TCP and UDP, and that the server sees an exit.
func (l *domainLab) wantThroughExit(
	what string, c *labtest.Client, to netip.AddrPort, server string, exits ...*labtest.Gateway,
) {
	l.t.Helper()
	for _, network := range []string{"tcp", "udp"} {
		got := fetchHosted(c.Node, network, 0, to, 5*time.Second)
		l.Must(seesExit(got, server, exits...), "%s, by %s: %q; want %s, which sees an exit", what, network, got, server)
	}
}

func seesExit(answer, server string, exits ...*labtest.Gateway) bool {
	return slices.ContainsFunc(exits, func(g *labtest.Gateway) bool { return answer == server+" sees "+g.Addr.String() })
}

// awaitTTL waits until the gateways have forgotten the records that domainLab.publish has replaced.
func (l *domainLab) awaitTTL() { l.Observe(1100 * time.Millisecond) }

// TestLabDomains lets a stock client with a split tunnel use a hosted service, while the service moves and gateways die.
func TestLabDomains(t *testing.T) {
	eachDataplane(t, func(t *testing.T, dataplane string) {
		l := newDomainLab(t, dataplane, 3)
		first, exits := l.gateways[0], l.gateways[1:]
		l.publish("www.crm.example", "CNAME edge.cdn.example.")
		l.publish("edge.cdn.example", "A "+hostedFirst)
		first.CLI("cluster", "set", "device-allowed-ips", "cluster")
		first.CLI("cluster", "set", "flow-log", "on")
		earlier := l.device("earlier")
		first.CLI("network", "add", "crm", "--domains", "*.crm.example", "--via", "gw2,gw3")
		anna := l.device("anna")

		got := l.lookUp(earlier, "www.crm.example")
		l.Must(got == hostedFirst, "a file without the synthetic range gets %s; want the real address", got)
		curl := func(name, want string) {
			t.Helper()
			(&dnsLab{Lab: l.Lab, t: t}).want(anna.Node, anna.Config.DNS, "curl -sS -m 5 http://"+name, want)
		}
		curl("edge.cdn.example", hostedFirst+" sees "+anna.Addr.String())
		www := l.synthetic(anna, "www.crm.example")
		l.wantThroughExit("at first", anna, www, hostedFirst, exits...)
		curl("www.crm.example", fetchHosted(anna.Node, "tcp", 0, www, 5*time.Second))

		trace := first.CLI("device", "trace", "anna", "www.crm.example:80")
		l.Must(strings.Contains(trace, www.Addr().String()+", a synthetic address of the network crm"), "the trace:\n%s", trace)
		l.Eventually(recoverLimit, "the flow log shows the name", func() bool {
			return strings.Contains(first.CLI("history", "flows"), "www.crm.example")
		})

		l.publish("six.crm.example", "AAAA "+hostedIPv6)
		curl("six.crm.example", hostedIPv6+" sees fd77::")

		l.publish("api.crm.example", "CNAME edge.cdn.example.")
		for _, network := range []string{"tcp", "udp"} { // a connected socket takes only replies with the right source
			for _, to := range []netip.AddrPort{www, l.synthetic(anna, "api.crm.example"), www} {
				got := fetchHosted(anna.Node, network, 40000, to, 5*time.Second)
				l.Must(seesExit(got, hostedFirst, exits...), "two names of one server from one %s port: %q", network, got)
			}
		}

		l.publish("edge.cdn.example", "A "+hostedSecond)
		l.awaitTTL()
		l.wantThroughExit("after the server has moved", anna, www, hostedSecond, exits...)

		for round := range 2 { // the second victim is an exit, even if the first is not
			name := fmt.Sprintf("new%d.crm.example", round)
			l.publish(name, "A "+hostedFirst)
			l.Observe(3 * time.Second) // the successor gets the session's keys
			_, serving := servingGateways(t, l.gateways, []*labtest.Client{anna})
			victim := l.gateways[serving[anna]]
			to := l.synthetic(anna, name)
			killed := victim.Kill()
			got := fetchHosted(anna.Node, "tcp", 0, to, recoverLimit)
			took := time.Since(killed)
			l.Must(seesExit(got, hostedFirst, exits...), "after a kill of %s between answer and SYN: %q", victim.Name, got)
			l.Measure(took <= 2*time.Second, "a kill between answer and SYN costs %v (target 2 s)", labtest.Round(took))
			victim.Start()
			victim.WaitReady()
			waitOneCluster(l.Lab, l.gateways)
		}

		for _, g := range l.gateways {
			g.Kill()
		}
		l.publish("edge.cdn.example", "A "+hostedFirst)
		for _, g := range l.gateways {
			g.Start()
		}
		waitOneCluster(l.Lab, l.gateways)
		connect(t, l.Lab, []*labtest.Client{anna})
		l.wantThroughExit("after a restart of all gateways, without a query", anna, www, hostedFirst, exits...)
	})
}

// TestLabDomainsOpenConnections keeps connections open while the device's gateway dies, and then while their exit stops.
func TestLabDomainsOpenConnections(t *testing.T) {
	eachDataplane(t, func(t *testing.T, dataplane string) {
		l := newDomainLab(t, dataplane, 3)
		exit := l.gateways[2]
		exit.CLI("network", "add", "crm", "--domains", "*.crm.example", "--via", exit.Name)
		l.publish("www.crm.example", "A "+hostedFirst)
		devices := []*labtest.Client{l.device("anna"), l.device("bob"), l.device("carl")}
		_, serving := servingGateways(t, l.gateways, devices)
		i := slices.IndexFunc(devices, func(c *labtest.Client) bool { return l.gateways[serving[c]] != exit })
		if i < 0 {
			t.Fatal("the exit serves all devices, want a device at another gateway")
		}
		device := devices[i]
		www := l.synthetic(device, "www.crm.example")
		server := l.hosting.ServeConnections()
		var connections []*labtest.Connection
		for _, pattern := range []labtest.Pattern{labtest.Busy, labtest.Download, labtest.Idle, labtest.Push} {
			c, err := server.Open(device.Node, www.Addr(), pattern, 5*time.Second)
			if err != nil {
				t.Fatal(err)
			}
			t.Cleanup(c.Close)
			connections = append(connections, c)
		}

		l.Observe(3 * time.Second) // the successor gets the session's keys
		l.gateways[serving[device]].Kill()
		for _, o := range labtest.Check(connections, recoverLimit) {
			l.Must(o.Lost == "", "%s survives a kill of the device's gateway; lost: %q", o.Name, o.Lost)
		}
		exit.Stop()
		exit.Start()
		exit.WaitReady()
		for _, o := range labtest.Check(connections, recoverLimit) {
			l.Must(o.Lost == "reset", "%s is reset at a restart of its exit; lost: %q", o.Name, o.Lost)
		}
		l.Eventually(recoverLimit, "the device's gateway has a trunk to the exit again", func() bool {
			return seesExit(fetchHosted(device.Node, "tcp", 0, www, time.Second), hostedFirst, exit)
		})
	})
}

// TestLabDomainsHostileName lets a name that has a synthetic address resolve to each kind of forbidden address. The device
// is a till, which may reach nothing but one port of the network.
func TestLabDomainsHostileName(t *testing.T) {
	eachDataplane(t, func(t *testing.T, dataplane string) {
		const private = "10.9.0.5"
		l := newDomainLab(t, dataplane, 1)
		g := l.gateways[0]
		g.CLI("rule", "default", "--devices", "deny", "--networks", "deny")
		g.CLI("network", "add", "pay", "--domains", "*.pay.example", "--via", "gw1")
		till := l.Client("till", g.AddDevice("till", "--tag", "till"))
		g.CLI("rule", "allow", "--from", "tag:till", "--to", "network:pay:tcp/80,udp/80")
		connect(t, l.Lab, []*labtest.Client{till})
		l.publish("www.pay.example", "A "+hostedFirst)
		l.publish("www.other.example", "A "+hostedSecond)
		www := l.synthetic(till, "www.pay.example")
		l.wantThroughExit("the provider", till, www, hostedFirst, g)

		wantClosed := func(what string, to netip.AddrPort) {
			t.Helper()
			before := l.arrivals.Load()
			for _, network := range []string{"tcp", "udp"} {
				got := fetchHosted(till.Node, network, 0, to, 500*time.Millisecond)
				l.Must(l.arrivals.Load() == before && !strings.Contains(got, " sees "), "%s is closed by %s: %s", what, network, got)
			}
		}
		wantClosed("the real address", netip.MustParseAddrPort(hostedFirst+":80"))
		otherPort := netip.AddrPortFrom(netip.MustParseAddr(hostedFirst), labtest.EchoPort)
		l.hosting.Echo(otherPort)
		_, err := till.Ask(netip.AddrPortFrom(www.Addr(), otherPort.Port()), 500*time.Millisecond)
		l.Must(err != nil, "another port is closed: %v", err)
		got := l.lookUp(till, "www.other.example")
		l.Must(got == "REFUSED", "another name: %s; want REFUSED", got)

		remote := []string{private, "169.254.169.254", "168.63.129.16"}
		for _, a := range remote {
			l.serve(l.hosting, a)
			l.routeToHosting(g.Node, a)
		}
		local := []string{"127.0.0.1", g.Addr.String(), g.LAN.String()}
		for _, a := range local {
			l.serve(g.Node, a)
		}
		office := l.Node("office", labtest.LAN, 211)
		l.serve(office, office.LAN.String())
		l.serve(till.Node, till.Config.Addresses[0].Addr().String())
		var closed, unlisted []string
		for _, a := range slices.Concat(remote[1:], local, []string{"0.0.0.0", till.Config.Addresses[0].Addr().String()}) {
			closed = append(closed, "A "+a, "AAAA ::ffff:"+a)
		}
		for _, a := range []string{private, office.LAN.String()} {
			unlisted = append(unlisted, "A "+a, "AAAA ::ffff:"+a)
		}
		tryAll := func(what string, records []string) {
			t.Helper()
			l.publish("www.pay.example", records...)
			l.publish("new.pay.example", records...)
			l.awaitTTL()
			wantClosed(what, www)
			got := l.lookUp(till, "new.pay.example")
			l.Must(got == "REFUSED", "a new name with %s: %s; want REFUSED", what, got)
		}
		tryAll("private and closed addresses", slices.Concat(unlisted, closed))

		// The command refuses a list with loopback or link-local addresses.
		g.CLI("network", "set", "pay", "--resolves-to", "10.0.0.0/8,100.0.0.0/8,168.0.0.0/8,192.0.0.0/8")
		tryAll("closed addresses within --resolves-to", closed)
		l.publish("www.pay.example", "A "+private)
		l.awaitTTL()
		l.wantThroughExit("a private host within --resolves-to", till, www, private, g)
	})
}

// TestLabDomainsCost compares a domain network with an ordinary network that leads to the same server.
func TestLabDomainsCost(t *testing.T) {
	eachDataplane(t, func(t *testing.T, dataplane string) {
		l := newDomainLab(t, dataplane, 1)
		g, host := l.gateways[0], l.Host("server")
		lan := netip.PrefixFrom(host.LAN, 24).Masked().String()
		g.CLI("network", "add", "office", lan, "--via", "gw1")
		g.CLI("network", "add", "named", "--domains", "*.office.example", "--resolves-to", lan, "--via", "gw1")
		anna := l.device("anna")

		var lookups labtest.Durations
		var synthetic netip.Addr
		for i := range 50 {
			name := fmt.Sprintf("host%d.office.example", i)
			l.publish(name, "A "+host.LAN.String())
			began := time.Now()
			synthetic = l.synthetic(anna, name).Addr()
			lookups = append(lookups, time.Since(began))
		}
		l.Report(true, "%s: the first lookup of a name: %v", dataplane, lookups)

		for _, way := range []struct {
			name string
			to   netip.Addr
		}{{"an ordinary network", host.LAN}, {"a domain network", synthetic}} {
			var connects labtest.Durations
			for range 200 {
				took, err := anna.Ask(netip.AddrPortFrom(way.to, labtest.EchoPort), 5*time.Second)
				if err != nil {
					t.Fatalf("echo through %s: %v", way.name, err)
				}
				connects = append(connects, took)
			}
			l.Report(true, "%s, %s: connect and echo: %v", dataplane, way.name, connects)
			host.ReachAt(way.to)
			for direction, flags := range map[string][]string{"upload": nil, "download": {"-R"}} {
				stream, err := anna.Stream(host, size(2*time.Second, 10*time.Second), flags...)
				if err != nil {
					t.Fatalf("%s through %s: %v", direction, way.name, err)
				}
				l.Report(true, "%s, %s: %s %.0f Mbit/s", dataplane, way.name, direction, stream.Bits/1e6)
			}
		}
	})
}
