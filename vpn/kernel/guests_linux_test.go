package kernel

import (
	"fmt"
	"net"
	"net/netip"
	"os"
	"strings"
	"testing"

	"gatemesh/internal/testenv"
)

// The tests in this file run a gateway beside other programs that route or translate on its host.

// expectSource checks the source address from which the device's connection arrives at a server.
func (h *helperProcess) expectSource(when string, server netip.AddrPort, want any) {
	h.t.Helper()
	got := h.do(helperRequest{Do: "dial", ID: "1", To: server})
	if !strings.HasPrefix(got.Text, fmt.Sprintf("from %s ", want)) {
		h.t.Errorf("%s: the server at %v answers %q (error %q), want the source %s", when, server, got.Text, got.Error, want)
	}
}

func (h *helperProcess) setNetworks(n Networks) {
	h.t.Helper()
	h.must(helperRequest{Do: "networks", ID: "1", Config: Config{Networks: n}})
}

func TestHostSNATWinsOverMasquerade(t *testing.T) {
	for name, priority := range map[string]int{"by hand": 0, "iptables": 100, "firewalld": 110} {
		t.Run(name, func(t *testing.T) {
			n := newTestNet(t)
			n.ip([]string{"-n", n.gw}, "address add 192.0.2.101/24 dev g0", "address add 192.0.2.250/24 dev g0")
			n.in("nft", fmt.Sprintf("table ip own { chain c { type nat hook postrouting priority %d; "+
				"ip saddr 10.101.0.0/16 snat to 192.0.2.101; }; }", priority))
			startHelper(t, n.lan).must(helperRequest{Do: "serve"})
			gw := startHelper(t, n.gw)
			gw.must(openRequest(t, 1))
			gw.expectSource("with the host's rule", lan4, "192.0.2.101")
			gw.expectSource("in the family without a rule", lan6, "2001:db8::1")

			virtual := NATAddress{Address: netip.MustParseAddr("192.0.2.250"), To: mustPrefixes("192.0.2.0/24")}
			gw.setNetworks(Networks{NATAddresses: []NATAddress{virtual}})
			gw.expectSource("with a NAT address", lan4, virtual.Address)
		})
	}
}

// newDockerNet returns a host that routes, masquerades the container "far", and publishes its port at 192.0.2.1.
func newDockerNet(t *testing.T) *routerNet {
	n := newRouterNet(t, "docker0")
	n.in("sysctl", "-qw", "net.ipv4.ip_forward=1", "net.ipv6.conf.all.forwarding=1")
	n.in("nft", `table ip docker {
		chain in { type nat hook prerouting priority dstnat; ip daddr 192.0.2.1 tcp dport 7 dnat to 10.99.0.5; }
		chain out { type nat hook postrouting priority srcnat; ip saddr 10.99.0.0/24 oifname != docker0 masquerade; }; }`)
	n.ip([]string{"-n", n.far}, "link set lo up") // or Go listens only for IPv4
	startHelper(t, n.far).must(helperRequest{Do: "serve"})
	return n
}

func TestContainersSeeTheDevice(t *testing.T) {
	n := newDockerNet(t)
	gw := startHelper(t, n.gw)
	o := openRequest(t, 1)
	gw.must(o)
	everywhere := NATAddress{Address: netip.MustParseAddr("192.0.2.250"), To: mustPrefixes("0.0.0.0/0")}
	for name, networks := range map[string]Networks{
		"no network":                {},
		"a routed network":          {Routed: mustPrefixes("10.99.0.0/16 fd99::/64")},
		"a default route's address": {NATAddresses: []NATAddress{everywhere}},
	} {
		gw.setNetworks(networks)
		gw.expectSource(name, netip.MustParseAddrPort("192.0.2.1:7"), o.Device[0])
		gw.expectSource(name, netip.MustParseAddrPort("10.99.0.5:7"), o.Device[0])
		gw.expectSource(name, netip.MustParseAddrPort("[fd99::5]:7"), o.Device[1])
	}
}

// A bridge with a guest's name may be the host's link to the LAN, whose machines have no route to the devices.
func TestBridgeToTheLANKeepsMasquerade(t *testing.T) {
	n := newRouterNet(t, "lxcbr0")
	n.set("net.ipv4.ip_forward", "1")
	n.in("ip", "route", "add", "default", "via", "10.99.0.254")
	n.ip([]string{"-n", n.far}, "link set lo up")
	startHelper(t, n.far).must(helperRequest{Do: "serve"})
	gw := startHelper(t, n.gw)
	gw.must(openRequest(t, 1))
	gw.expectSource("with a default route on the bridge", netip.MustParseAddrPort("10.99.0.5:7"), "10.99.0.1")
}

func TestRoutedContainerKeepsItsAddress(t *testing.T) {
	n := newDockerNet(t)
	n.in("nft", `table inet count { chain c { type filter hook postrouting priority 200;
		oifname gatemesh0 udp dport 9 ip saddr 10.99.0.5 counter; }; }`)
	o := openRequest(t, 1)
	o.Config.Networks.Routed = mustPrefixes("10.99.0.0/24")
	startHelper(t, n.gw).must(o)
	container := n.listen(n.far4)
	device := net.UDPAddrFromAddrPort(netip.AddrPortFrom(o.Device[0], 9))
	for range manyTries {
		arrivalSource(container, container, device, 1) // only sends; the counter tells the result
		if n.counted(n.gw) != "0" {
			return
		}
	}
	t.Error("no datagram entered the tunnel with the container's address")
}

// Without its conntrack entry, Docker would masquerade the container's next packet of the flow.
func TestFlowToContainerSurvivesRestart(t *testing.T) {
	testenv.NeedPrograms(t, "conntrack")
	n := newDockerNet(t)
	gw := startHelper(t, n.gw)
	o := openRequest(t, 1)
	gw.must(o)
	gw.expectSource("before the restart", netip.MustParseAddrPort("10.99.0.5:7"), o.Device[0])
	gw.kill()
	startHelper(t, n.gw).must(o)
	if flows := n.in("conntrack", "-L"); !strings.Contains(flows, "dst=10.99.0.5 ") {
		t.Errorf("conntrack -L after a restart:\n%s\nwant the flow to 10.99.0.5", flows)
	}
}

// A published port that leads to a routed LAN needs the masquerade, because the LAN's replies to devices are untracked.
func TestForwardedPortIntoRoutedNetwork(t *testing.T) {
	n := newTestNet(t)
	n.in("nft", "table ip own { chain c { type nat hook prerouting priority dstnat; ip daddr 192.0.2.1 dnat to 192.0.2.2; }; }")
	startHelper(t, n.lan).must(helperRequest{Do: "serve"})
	gw := startHelper(t, n.gw)
	o := openRequest(t, 1)
	o.Config.Networks.Routed = mustPrefixes("192.0.2.0/24")
	gw.must(o)
	gw.expectSource("through the forwarded port", netip.MustParseAddrPort("192.0.2.1:7"), "192.0.2.1")
}

// The overlay is "g0", and k3s starts after the gateway.
func TestOverlayLeadsOnlyToPods(t *testing.T) {
	n := newRouterNet(t, "g1")
	gw := startHelper(t, n.gw)
	gw.must(openRequest(t, 1))
	rename := func(from, to string) {
		n.ip([]string{"-n", n.gw}, "link set "+from+" down", "link set "+from+" name "+to, "link set "+to+" up")
		gw.must(helperRequest{Do: "check", ID: "1"})
	}
	rename("g1", "cni0")
	n.expectDropped("from a neighbour to a pod", n.near4, n.far4)
	rename("g0", "flannel.1")
	n.expectPasses("from the overlay to a pod", n.near4, n.far4)
	rename("cni0", "docker0")
	n.expectDropped("from the overlay to a container", n.near4, n.far4)
	rename("docker0", "cni0")
	gw.must(helperRequest{Do: "close", ID: "1"})
	n.expectPasses("from the overlay to a pod after Close", n.near4, n.far4)
}

func TestDroppedTransit(t *testing.T) {
	n := newRouterNet(t, "g1")
	n.in("ip", "route", "add", "default", "via", "192.0.2.2")
	gw := startHelper(t, n.gw)
	gw.must(openRequest(t, 1))
	expect := func(when, want string) {
		t.Helper()
		if got := gw.must(helperRequest{Do: "transit", ID: "1"}).Text; got != want {
			t.Errorf("%s: DroppedTransit() = %s, want %s", when, got, want)
		}
	}
	n.expectNoTransit("probes")
	expect("after probes from the uplink", "[]")
	n.ip([]string{"-n", n.far}, "neighbour replace fe80::99 dev f0 lladdr "+n.in("cat", "/sys/class/net/g1/address"))
	n.within(n.far, func() error {
		link, err := net.InterfaceByName("f0")
		if err != nil {
			return err
		}
		c, err := net.Dial("udp", fmt.Sprintf("[fe80::99%%%d]:9", link.Index))
		if err != nil {
			return err
		}
		defer c.Close()
		_, err = c.Write(nil)
		return err
	})
	expect("after a link-local packet for another host", "[]")
	n.expectDropped("from the second segment", n.far4, n.near4)
	expect("after packets from the second segment", "[{g1 g0}]")
	n.in("sh", "-ec", `rules=$(nft list ruleset); nft flush ruleset; echo "$rules" | nft -f -`) // a saved ruleset can be loaded
}

func TestIsProbe(t *testing.T) {
	h := hostLinks{uplinks: []string{"eth0"}, unrouted: []string{"eth1"}}
	for _, c := range []struct {
		name    string
		transit Transit
		want    bool
	}{
		{"scan of the uplink's subnet", Transit{"eth0", "eth0"}, true},
		{"from the uplink to the LAN", Transit{"eth0", "eth1"}, true},
		{"from the uplink to a container", Transit{"eth0", "docker0"}, true},
		{"from another node without an overlay", Transit{"eth0", "cni0"}, false},
		{"into a later VPN", Transit{"eth0", "tun0"}, false},
		{"from a later VPN", Transit{"tun0", "eth0"}, false},
		{"from the LAN", Transit{"eth1", "eth0"}, false},
	} {
		t.Run(c.name, func(t *testing.T) {
			if got := h.isProbe(c.transit); got != c.want {
				t.Errorf("isProbe(%+v) = %v, want %v", c.transit, got, c.want)
			}
		})
	}
}

// newBridgeNet returns a host whose bridge br0, with br_netfilter, joins "lan" and "far". The bridge has no address.
func newBridgeNet(t *testing.T) (n *routerNet, machine endpoint) {
	if _, err := os.Stat("/proc/sys/net/bridge/bridge-nf-call-iptables"); err != nil {
		testenv.MissingOptional(t, "this test needs the module br_netfilter")
	}
	n = newRouterNet(t, "g1")
	n.ip([]string{"-n", n.gw}, "link add br0 address 02:00:00:00:00:01 type bridge nf_call_iptables 1",
		"address flush dev g0", "address flush dev g1", "link set g0 address 02:00:00:00:00:02",
		"link set g0 master br0", "link set g1 master br0", "link set br0 up")
	n.ip([]string{"-n", n.far}, "address add 192.0.2.5/24 dev f0")
	n.set("net.ipv4.conf.br0.rp_filter", "0")
	return n, endpoint{n.far, "192.0.2.5"}
}

// sendVia makes "lan" send the packets for an address to a MAC address.
func (n *routerNet) sendVia(to endpoint, mac string) {
	n.ip([]string{"-n", n.lan}, "route replace "+to.addr+" dev l0", "neighbour replace "+to.addr+" dev l0 lladdr "+mac)
}

// asDevice gives "lan" the address of a device.
func (n *routerNet) asDevice() endpoint {
	n.ip([]string{"-n", n.lan}, "address add 10.101.9.9 dev lo")
	return endpoint{n.lan, "10.101.9.9"}
}

func TestHostDoesNotRouteWithinBridge(t *testing.T) {
	n, machine := newBridgeNet(t)
	n.in("ip", "address", "add", "192.0.2.1/24", "dev", "br0")
	startHelper(t, n.gw).must(openRequest(t, 1))
	n.expectPasses("bridged", n.near4, machine)
	n.sendVia(machine, "02:00:00:00:00:01")
	n.expectDropped("sent to the bridge's address", n.near4, machine)
	n.sendVia(machine, "02:00:00:00:00:02")
	n.expectDropped("sent to the port's address", n.near4, machine)
}

func TestBridgeKeepsSourceOfAnotherExit(t *testing.T) {
	for name, address := range map[string]string{"with an address": "192.0.2.1/24 dev br0", "without an address": "192.0.2.1/32 dev lo"} {
		t.Run(name, func(t *testing.T) {
			n, machine := newBridgeNet(t)
			n.ip([]string{"-n", n.gw}, "address add "+address)
			gw := startHelper(t, n.gw)
			gw.must(openRequest(t, 1))
			device := n.asDevice()
			n.expectDropped("without a routed network", device, machine)
			gw.setNetworks(Networks{Routed: mustPrefixes("192.0.2.0/24")})
			n.expectPasses("this gateway is an exit too", device, machine)
			gw.setNetworks(Networks{RoutedByOthers: mustPrefixes("192.0.2.0/24")})
			n.expectPasses("this gateway is no exit", device, machine)
		})
	}
}

// The host forwards a port, so only the checks of addresses stop these packets.
func TestSwitchLetsNoForgedSourceIn(t *testing.T) {
	n, _ := newBridgeNet(t)
	n.ip([]string{"-n", n.gw}, "link set g1 nomaster", "address add 10.99.0.1/24 dev g1")
	n.in("nft", "table ip own { chain c { type nat hook prerouting priority dstnat; ip daddr 10.99.0.6 dnat to 10.99.0.5; }; }")
	o := openRequest(t, 1)
	o.Config.Networks.Routed = mustPrefixes("10.99.0.0/24")
	startHelper(t, n.gw).must(o)
	device := n.asDevice()
	n.sendVia(endpoint{addr: "10.99.0.6"}, "02:00:00:00:00:01")
	server := n.listen(n.far4)
	forwarded := &net.UDPAddr{IP: net.IPv4(10, 99, 0, 6), Port: server.LocalAddr().(*net.UDPAddr).Port}
	if arrivalSource(n.listen(n.near4), server, forwarded, manyTries) == "" {
		t.Error("a datagram with the sender's own address does not pass the forwarded port")
	}
	if got := arrivalSource(n.listen(device), server, forwarded, 2); got != "" {
		t.Errorf("a datagram with a device's address passes the forwarded port, and arrives from %s", got)
	}

	own := endpoint{n.gw, "10.99.0.1"}
	n.sendVia(own, "02:00:00:00:00:01")
	n.expectPasses("to the host with the sender's own address", n.near4, own)
	n.expectDropped("to the host with a device's address", device, own)
}
