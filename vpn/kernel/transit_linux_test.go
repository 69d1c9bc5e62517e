package kernel

import (
	"encoding/binary"
	"net"
	"net/netip"
	"os"
	"regexp"
	"runtime"
	"strings"
	"testing"
	"time"

	"github.com/vishvananda/netns"
	"gvisor.dev/gvisor/pkg/tcpip"
	"gvisor.dev/gvisor/pkg/tcpip/checksum"
	"gvisor.dev/gvisor/pkg/tcpip/header"

	"gatemesh/internal/testenv"
)

// endpoint is an address in a network namespace.
type endpoint struct{ ns, addr string }

// routerNet is a testNet with a second segment:
//
//	lan: 192.0.2.2, 2001:db8::2 ─── gw ─── 10.99.0.5, fd99::5: far
type routerNet struct {
	*testNet
	far                      string
	near4, near6, far4, far6 endpoint
}

// newRouterNet builds a routerNet. name is the name of the gateway's interface to the second segment.
func newRouterNet(t *testing.T, name string) *routerNet {
	n := &routerNet{testNet: newTestNet(t)}
	n.far = n.gw + "-far"
	n.near4, n.near6 = endpoint{n.lan, "192.0.2.2"}, endpoint{n.lan, "2001:db8::2"}
	n.far4, n.far6 = endpoint{n.far, "10.99.0.5"}, endpoint{n.far, "fd99::5"}
	n.run("ip", "netns", "add", n.far)
	t.Cleanup(func() { n.run("ip", "netns", "del", n.far) })
	n.run("ip", "-n", n.gw, "link", "add", name, "index", "101", "type", "veth", "peer", "name", "f0", "netns", n.far)
	for _, end := range []struct{ ns, dev, host string }{{n.gw, name, "1"}, {n.far, "f0", "5"}} {
		n.ip([]string{"-n", end.ns}, "link set "+end.dev+" addrgenmode none", "address add 10.99.0."+end.host+"/24 dev "+end.dev,
			"address add fd99::"+end.host+"/64 dev "+end.dev+" nodad", "address add fe80::"+end.host+"/64 dev "+end.dev+" nodad",
			"link set "+end.dev+" up")
	}
	n.ip([]string{"-n", n.far}, "route add default via 10.99.0.1", "route add default via fd99::1")
	n.ip([]string{"-n", n.lan}, "route add default via 192.0.2.1", "route add default via 2001:db8::1")
	n.in("sysctl", "-qw", "net.ipv4.conf.all.rp_filter=0", "net.ipv4.conf.g0.rp_filter=0")
	n.expectPasses("setting up", n.far6, endpoint{n.gw, "fd99::1"})
	return n
}

// within calls f on a thread in a namespace. The sockets that f opens stay in that namespace.
func (n *testNet) within(name string, f func() error) {
	n.t.Helper()
	result := make(chan error)
	go func() {
		runtime.LockOSThread() // never unlocked: the thread ends with the goroutine
		ns, err := netns.GetFromName(name)
		if err == nil {
			defer ns.Close()
			err = netns.Set(ns)
		}
		if err == nil {
			err = f()
		}
		result <- err
	}()
	if err := <-result; err != nil {
		n.t.Fatal(err)
	}
}

// listen opens a UDP socket at an endpoint.
func (n *testNet) listen(at endpoint) (c *net.UDPConn) {
	n.t.Helper()
	n.within(at.ns, func() (err error) {
		c, err = net.ListenUDP("udp", &net.UDPAddr{IP: net.ParseIP(at.addr)})
		return err
	})
	n.t.Cleanup(func() { c.Close() })
	return c
}

// arrivalSource sends datagrams until one arrives, and returns its source address; "": none arrived.
func arrivalSource(from, to *net.UDPConn, addr net.Addr, tries int) string {
	for range tries {
		_, _ = from.WriteTo([]byte("?"), addr) // an error shows as a loss
		_ = to.SetReadDeadline(time.Now().Add(20 * time.Millisecond))
		if _, sender, err := to.ReadFromUDPAddrPort(make([]byte, 1)); err == nil {
			return sender.Addr().String()
		}
	}
	return ""
}

const manyTries = 1000 // tries of a datagram that must arrive

func (n *testNet) expectPasses(when string, from, to endpoint) {
	n.t.Helper()
	receiver := n.listen(to)
	if got := arrivalSource(n.listen(from), receiver, receiver.LocalAddr(), manyTries); got != from.addr {
		n.t.Errorf("%s: a datagram from %s arrives at %s from %q, want it to arrive with its own source", when, from.addr, to.addr, got)
	}
}

func (n *testNet) expectDropped(when string, from, to endpoint) {
	n.t.Helper()
	receiver := n.listen(to)
	if got := arrivalSource(n.listen(from), receiver, receiver.LocalAddr(), 2); got != "" {
		n.t.Errorf("%s: a datagram from %s arrives at %s from %s, want it dropped", when, from.addr, to.addr, got)
	}
}

// expectNoTransit checks that the neighbour does not get through the host.
func (n *routerNet) expectNoTransit(when string) {
	n.t.Helper()
	n.expectDropped(when, n.near4, n.far4)
	n.expectDropped(when, n.near6, n.far6)
}

func TestHostDoesNotBecomeRouter(t *testing.T) {
	n := newRouterNet(t, "g1")
	startHelper(t, n.lan).must(helperRequest{Do: "serve"})
	gw := startHelper(t, n.gw)
	o := openRequest(t, 1)
	check := helperRequest{Do: "check", ID: "1"}
	gw.must(o)
	gw.expectReachesLAN("1")
	n.expectNoTransit("after Open")
	n.in("nft", "flush", "ruleset")
	gw.must(check)
	n.expectNoTransit("after a flush")
	gw.kill()
	n.expectNoTransit("after a kill")

	gw = startHelper(t, n.gw)
	o.Config.StateDir = t.TempDir()
	gw.must(o)
	n.expectNoTransit("after a start without the record")
	gw.must(helperRequest{Do: "close", ID: "1"})
	n.expectForwarding("after Close", "0", "0")
}

// While another program keeps removing the table, forwarding is off.
func TestNoForwardingWithoutTable(t *testing.T) {
	n := newRouterNet(t, "g1")
	gw := startHelper(t, n.gw)
	check := helperRequest{Do: "check", ID: "1"}
	gw.must(openRequest(t, 1))
	for range 100 { // until the gateway reports a fault
		n.in("nft", "flush", "ruleset")
		if gw.must(check).Text != "<nil>" {
			break
		}
	}
	n.in("nft", "flush", "ruleset")
	gw.must(check)
	n.in("nft", "flush", "ruleset")
	n.expectNoTransit("during the fault")
	if n.in("sysctl", "-n", "net.ipv4.conf.gatemesh0.forwarding") != "0" {
		t.Error("during the fault the packets of devices are forwarded without NAT")
	}
	gw.must(check)
	gw.must(check)
	n.expectForwarding("after the fault", "1", "1")
}

func TestRouterKeepsRouting(t *testing.T) {
	for _, test := range []struct {
		name, before string
		mode         Forwarding
		v4, v6, back bool // what passes: from lan to far, and IPv4 the other way
	}{
		{name: "IPv4 was on", before: "net.ipv4.ip_forward=1", v4: true, back: true},
		{name: "IPv6 was on", before: "net.ipv6.conf.all.forwarding=1", v6: true},
		{name: "one interface was on", before: "net.ipv4.conf.g0.forwarding=1", v4: true},
		{name: "one interface was forced", before: "net.ipv6.conf.g0.force_forwarding=1", v6: true},
		{name: "all", before: "net.ipv4.ip_forward=1", mode: ForwardAll, v4: true, v6: true, back: true},
		{name: "tunnel", before: "net.ipv4.ip_forward=1", mode: ForwardTunnel},
		{name: "tunnel, one interface was on", before: "net.ipv4.conf.g0.forwarding=1", mode: ForwardTunnel},
	} {
		t.Run(test.name, func(t *testing.T) {
			if _, err := os.Stat("/proc/sys/net/ipv6/conf/all/force_forwarding"); err != nil && strings.Contains(test.before, "force") {
				testenv.MissingOptional(t, "this test needs force_forwarding of Linux 6.17")
			}
			n := newRouterNet(t, "g1")
			n.in("sysctl", "-qw", test.before)
			gw := startHelper(t, n.gw)
			o := openRequest(t, 1)
			o.Config.Forwarding = test.mode
			gw.must(o)
			expect := map[bool]func(string, endpoint, endpoint){true: n.expectPasses, false: n.expectDropped}
			expect[test.v4]("IPv4", n.near4, n.far4)
			expect[test.v6]("IPv6", n.near6, n.far6)
			expect[test.back]("back", n.far4, n.near4)
			gw.must(helperRequest{Do: "close", ID: "1"})
			key, want, _ := strings.Cut(test.before, "=")
			if got := n.in("sysctl", "-n", key); got != want {
				t.Errorf("after Close, %s = %s, want %s", key, got, want)
			}
		})
	}
}

// A second VPN that starts after the gateway finds forwarding on, and relies on it.
func TestForwardAllOutlastsTheGateway(t *testing.T) {
	n := newRouterNet(t, "g1")
	gw := startHelper(t, n.gw)
	auto := openRequest(t, 1)
	all := auto
	all.Config.Forwarding = ForwardAll
	stop := helperRequest{Do: "close", ID: "1"}
	open := func(when string) {
		t.Helper()
		n.expectPasses(when, n.near4, n.far4)
		n.expectPasses(when, n.far4, n.near4)
		n.expectPasses(when, n.near6, n.far6)
	}
	gw.must(all)
	open("while the gateway runs")
	gw.must(stop)
	if v4, v6 := n.forwarding(); v4 != "1" || v6 != "1" {
		t.Fatalf("after Close, forwarding is %s for IPv4 and %s for IPv6, want 1 for both", v4, v6)
	}
	open("after Close")

	gw.must(auto)
	n.expectNoTransit("after a start with the default")
	gw.must(stop)
	n.expectForwarding("after Close with the default", "0", "0")

	gw.must(all)
	gw.must(stop)
	gw.must(helperRequest{Do: "clean", Config: all.Config})
	n.expectForwarding("after Clean", "0", "0")
	expectNoRecord(t, all)
}

// A router's firewall script switches forwarding off while it loads its rules.
func TestRouterReloadsFirewall(t *testing.T) {
	n := newRouterNet(t, "g1")
	n.set("net.ipv4.ip_forward", "1")
	gw := startHelper(t, n.gw)
	check := helperRequest{Do: "check", ID: "1"}
	gw.must(openRequest(t, 1))
	n.set("net.ipv4.ip_forward", "0")
	gw.must(check)
	n.set("net.ipv4.ip_forward", "1")
	gw.must(check)
	n.expectPasses("after the reload", n.near4, n.far4)
	gw.must(helperRequest{Do: "close", ID: "1"})
	n.expectForwarding("after Close", "1", "0")
}

// Docker starts after the gateway, finds forwarding on, and relies on it.
func TestGuestsThatComeLater(t *testing.T) {
	n := newRouterNet(t, "g1")
	gw := startHelper(t, n.gw)
	o := openRequest(t, 1)
	gw.must(o)
	n.ip([]string{"-n", n.gw}, "link set g1 down", "link set g1 name docker0", "link set docker0 up")
	n.in("nft", "table ip nat { chain c { type nat hook prerouting priority dstnat; ip daddr 198.51.100.1 dnat to 10.99.0.5; }; }")
	gw.must(helperRequest{Do: "check", ID: "1"})
	if log := gw.stderr.String(); strings.Contains(log, "another program") {
		t.Errorf("after a new bridge, the log blames another program: %s", log)
	}
	n.expectPasses("container to the gateway's inner address", n.far4, endpoint{n.gw, "10.101.0.1"})
	check := func(when string) {
		t.Helper()
		container, server := n.listen(n.far4), n.listen(n.near4)
		if arrivalSource(container, server, server.LocalAddr(), manyTries) == "" {
			t.Errorf("%s: the container does not reach the server", when)
		}
		if arrivalSource(server, container, container.LocalAddr(), manyTries) == "" {
			t.Errorf("%s: the container gets no answer", when)
		}
		container = n.listen(n.far4)
		published := &net.UDPAddr{IP: net.IPv4(198, 51, 100, 1), Port: container.LocalAddr().(*net.UDPAddr).Port}
		if arrivalSource(server, container, published, manyTries) == "" {
			t.Errorf("%s: a published port is closed", when)
		}
		n.expectDropped(when, n.near4, n.far4)
	}
	check("while the gateway runs")
	gw.must(helperRequest{Do: "close", ID: "1"})
	n.expectForwarding("after Close", "1", "0")
	check("after Close")

	failing := o
	failing.Config.Name = "g0" // is taken
	if gw.do(failing).Error == "" {
		t.Fatal("Open has taken another interface's name")
	}
	check("after a failed start")
	o.Config.Name = "gatemesh7"
	gw.must(o)
	check("after a restart")
	if tables := n.in("nft", "list", "tables", "inet"); tables != "table inet gatemesh7" {
		t.Errorf("after a restart under another name, the tables are %q, want only gatemesh7", tables)
	}

	n.in("ip", "link", "del", "docker0")
	gw.must(helperRequest{Do: "close", ID: "1"})
	n.expectForwarding("after Close without guests", "0", "0")
	expectNoRecord(t, o)
}

// Guests for which the host did not forward stay isolated.
func TestIsolatedGuests(t *testing.T) {
	n := newRouterNet(t, "virbr1")
	gw := startHelper(t, n.gw)
	o := openRequest(t, 1)
	gw.must(o)
	n.expectNoTransit("to guests")
	n.expectDropped("from guests", n.far4, n.near4)
	gw.kill()
	gw = startHelper(t, n.gw)
	gw.must(o)
	n.expectNoTransit("to guests after a kill and a restart")
	gw.must(helperRequest{Do: "close", ID: "1"})
	n.expectForwarding("after Close", "0", "0")
}

// With br_netfilter the forward hook also sees what a bridge switches.
func TestBridgeKeepsSwitching(t *testing.T) {
	if _, err := os.Stat("/proc/sys/net/bridge/bridge-nf-call-iptables"); err != nil {
		testenv.MissingOptional(t, "this test needs the module br_netfilter")
	}
	n := newRouterNet(t, "g1")
	n.ip([]string{"-n", n.gw}, "link add br0 type bridge nf_call_iptables 1", "link set g0 master br0", "link set g1 master br0", "link set br0 up")
	n.ip([]string{"-n", n.far}, "address add 192.0.2.5/24 dev f0")
	startHelper(t, n.gw).must(openRequest(t, 1))
	n.expectPasses("within a bridge", n.near4, endpoint{n.far, "192.0.2.5"})
}

// The host is a router, so only the checks of addresses stop these packets.
func TestInnerAddressesOnlyFromTunnel(t *testing.T) {
	n := newRouterNet(t, "g1")
	n.in("sysctl", "-qw", "net.ipv4.ip_forward=1", "net.ipv6.conf.all.forwarding=1")
	gw := startHelper(t, n.gw)
	o := openRequest(t, 1)
	o.Config.Outside = mustPrefixes("10.101.5.5/32")
	o.Config.Networks.Branches = mustPrefixes("10.20.0.0/16")
	gw.must(o)
	// neighbour gives the LAN's host a further address, from which it can send.
	neighbour := func(addr string) endpoint {
		command := "address add " + addr + " dev lo"
		if strings.Contains(addr, ":") {
			command += " nodad" // a tentative address cannot be bound
		}
		n.ip([]string{"-n", n.lan}, command)
		return endpoint{n.lan, addr}
	}
	device4 := neighbour("10.101.9.9")
	host4 := endpoint{n.gw, "192.0.2.1"}
	n.expectDropped("own address", n.near4, endpoint{n.gw, "10.101.0.1"})
	n.expectDropped("own address", n.near6, endpoint{n.gw, "fd00:1::1"})
	n.expectDropped("device", device4, n.far4)
	n.expectDropped("device", device4, host4)
	n.expectDropped("device", neighbour("fd00:1::99"), n.far6)
	n.expectDropped("branch", neighbour("10.20.0.9"), n.far4)
	n.expectDropped("gateway", neighbour("fd00:1::1"), n.far6)
	n.expectPasses("outside the tunnel", neighbour("10.101.5.5"), n.far4)
	if own := n.listen(endpoint{n.gw, "10.101.0.1"}); arrivalSource(own, own, own.LocalAddr(), manyTries) == "" {
		t.Error("the host does not reach its own address in the tunnel")
	}

	gw.must(helperRequest{Do: "networks", ID: "1", Config: Config{Networks: Networks{Routed: mustPrefixes("192.0.2.0/24")}}})
	n.expectPasses("from another exit of a routed network", device4, host4)
	n.expectPasses("from a routed network", n.near4, endpoint{n.gw, "10.101.0.1"})
	n.expectDropped("through a routed network", device4, n.far4)

	routedByOthers := func(prefixes string) {
		gw.must(helperRequest{Do: "networks", ID: "1", Config: Config{Networks: Networks{RoutedByOthers: mustPrefixes(prefixes)}}})
	}
	routedByOthers("192.0.2.0/24 10.99.0.0/24")
	n.expectPasses("to a gateway that is no exit", device4, host4)
	if far := n.listen(n.far4); arrivalSource(n.listen(device4), far, far.LocalAddr(), manyTries) == "" {
		t.Error("a gateway that is the router of a routed network drops the packets of another exit")
	}
	routedByOthers("10.99.0.0/24")
	n.expectDropped("from outside into a routed network", device4, n.far4)
}

// The clients of an imported server stay reachable from the LAN, although it is no routed network.
func TestLANConnectsToDevice(t *testing.T) {
	n := newRouterNet(t, "g1")
	gw := startHelper(t, n.gw)
	lan := startHelper(t, n.lan)
	o := openRequest(t, 1)
	gw.must(o)
	for i, device := range o.Device {
		to := netip.AddrPortFrom(device, uint16(100+i))
		gw.must(helperRequest{Do: "listen", ID: "1", To: to})
		lan.must(helperRequest{Do: "connect", To: to})
	}
}

// rawPacket returns an IP packet with a message, whose checksum it sets at an offset.
func rawPacket(src, dst netip.Addr, protocol uint8, message []byte, sumAt int) []byte {
	from, to := tcpip.AddrFromSlice(src.AsSlice()), tcpip.AddrFromSlice(dst.AsSlice())
	var sum uint16
	if protocol != uint8(header.ICMPv4ProtocolNumber) {
		sum = header.PseudoHeaderChecksum(tcpip.TransportProtocolNumber(protocol), from, to, uint16(len(message)))
	}
	binary.BigEndian.PutUint16(message[sumAt:], ^checksum.Checksum(message, sum))
	if src.Is6() {
		ip := make(header.IPv6, header.IPv6MinimumSize)
		ip.Encode(&header.IPv6Fields{
			PayloadLength: uint16(len(message)), TransportProtocol: tcpip.TransportProtocolNumber(protocol), HopLimit: 64, SrcAddr: from, DstAddr: to,
		})
		return append(ip, message...)
	}
	ip := make(header.IPv4, header.IPv4MinimumSize)
	ip.Encode(&header.IPv4Fields{TotalLength: uint16(len(ip) + len(message)), TTL: 64, Protocol: protocol, SrcAddr: from, DstAddr: to})
	ip.SetChecksum(^ip.CalculateChecksum())
	return append(ip, message...)
}

// counted returns the packets of each counter in the table "count" of a namespace.
func (n *testNet) counted(ns string) string {
	var all []string
	table := n.run("ip", "netns", "exec", ns, "nft", "list", "table", "inet", "count")
	for _, m := range regexp.MustCompile(`packets (\d+)`).FindAllStringSubmatch(table, -1) {
		all = append(all, m[1])
	}
	return strings.Join(all, " ")
}

// Packets that belong to no tracked flow get no NAT. A device sends them after it has moved from another gateway.
func TestNothingLeavesWithoutNAT(t *testing.T) {
	n := newTestNet(t)
	startHelper(t, n.lan).must(helperRequest{Do: "serve"})
	gw := startHelper(t, n.gw)
	o := openRequest(t, 1)
	gw.must(o)
	gw.expectReachesLAN("1")
	n.run("ip", "netns", "exec", n.lan, "nft", `table inet count { chain c { type filter hook prerouting priority raw;
		ip saddr 10.101.0.0/16 counter; ip6 saddr fd00:1::/64 counter; }; }`)
	n.in("nft", `table inet count { chain c { type filter hook postrouting priority 0; oifname "gatemesh0" tcp dport 4000 tcp flags rst counter; }; }`)
	send := func(packet []byte) { gw.must(helperRequest{Do: "send", ID: "1", Packets: [][]byte{packet}}) }
	for i, to := range []netip.Addr{lan4.Addr(), lan6.Addr()} {
		for _, flags := range []header.TCPFlags{header.TCPFlagFin | header.TCPFlagAck, header.TCPFlagRst, header.TCPFlagSyn | header.TCPFlagAck} {
			segment := make(header.TCP, header.TCPMinimumSize)
			segment.Encode(&header.TCPFields{SrcPort: 4000, DstPort: 443, SeqNum: 1, AckNum: 1, DataOffset: header.TCPMinimumSize, Flags: flags})
			send(rawPacket(o.Device[i], to, uint8(header.TCPProtocolNumber), segment, header.TCPChecksumOffset))
		}
	}
	icmp := func(kind byte) []byte { return append([]byte{kind}, make([]byte, 23)...) }
	send(rawPacket(o.Device[0], lan4.Addr(), uint8(header.ICMPv4ProtocolNumber), icmp(byte(header.ICMPv4EchoReply)), 2))
	send(rawPacket(o.Device[1], lan6.Addr(), uint8(header.ICMPv6ProtocolNumber), icmp(byte(header.ICMPv6NeighborAdvert)), 2)) // is never tracked
	gw.expectReachesLAN("1")
	if got := n.counted(n.lan); got != "0 0" {
		t.Errorf("packets that left with the device's IPv4 and IPv6 address: %s, want 0 0", got)
	}
	if got := n.counted(n.gw); got != "2" {
		t.Errorf("the device got %s resets, want 2, one for each FIN", got)
	}
}

func TestLocalUserCannotForgeASource(t *testing.T) {
	testenv.NeedPrograms(t, "setpriv", "socat")
	n := newTestNet(t)
	startHelper(t, n.gw).must(openRequest(t, 1))
	n.in("nft", `table inet count { chain c { type filter hook postrouting priority 0;
		ip6 saddr fd00:1::1 udp dport 9 counter; ip6 saddr fd99::77 counter; }; }`)
	for _, source := range []string{"fd00:1::1", "fd99::77"} {
		n.in("sh", "-c", "echo | setpriv --reuid=65534 socat -u - 'UDP6-DATAGRAM:[fd00:1::7]:9,ip-freebind,bind=["+source+"]' || true")
	}
	if got := n.counted(n.gw); got != "1 0" {
		t.Errorf("packets that left with the host's own address, and with a forged one: %s, want 1 0", got)
	}
}
