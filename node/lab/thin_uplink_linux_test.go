//go:build lab

package lab_test

import (
	"encoding/json"
	"fmt"
	"net/netip"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"gatemesh/internal/testenv"
	"gatemesh/node/lab/labtest"
	"gatemesh/vpn/client"
)

const gatewayName = "vpn.example.org"

// uplinkLab is a gateway with a server behind it, a provider's name server, and a device that has no uplink yet.
type uplinkLab struct {
	*labtest.Lab
	t        *testing.T
	gateway  *labtest.Gateway
	server   *labtest.Host
	provider *labtest.Node
	names    *labtest.Process // dnsmasq at the provider
	device   *labtest.Node
	client   *labtest.Process
	dir      string // the device's /etc, and the files of all other programs
	routers  int
}

// newUplinkLab returns a lab whose device gets a full tunnel. The gateway's public address is gatewayName if byName is set. The gateway
// cannot resolve that name.
func newUplinkLab(t *testing.T, byName bool, programs ...string) *uplinkLab {
	t.Helper()
	l := &uplinkLab{Lab: newLab(t), t: t, dir: t.TempDir()}
	testenv.NeedPrograms(t, append(programs, "dnsmasq")...)
	l.gateway = l.Gateway("gw1")
	l.server = l.Host("server")
	l.provider = l.Node("provider", labtest.Internet, 53)
	l.device = l.Node("kiosk", 0, 0)
	l.write("public.hosts", fmt.Sprintln(l.gateway.Addr, gatewayName))
	l.names = l.dnsmasq(l.provider, "--local=/#/", "--local-ttl=1", "--addn-hosts="+l.path("public.hosts"))
	public := l.gateway.Public().String()
	if byName {
		public = gatewayName + ":51820"
	}
	l.dnsmasq(l.server.Node, "--local=/#/")
	l.gateway.NameServers(l.server.LAN.String(), "")
	l.gateway.Start("--name", "gw1", "--public", public)
	l.gateway.WaitReady()
	l.gateway.CLI("cluster", "set", "device-allowed-ips=0.0.0.0/0", "device-dns=none")
	l.write("enrol.key", l.gateway.CLI("enrol-key", "create"))
	l.write("resolv.conf", fmt.Sprintln("nameserver", l.provider.Addr))
	return l
}

func (l *uplinkLab) path(name string) string { return filepath.Join(l.dir, name) }

func (l *uplinkLab) write(name, content string) string {
	l.t.Helper()
	if err := os.WriteFile(l.path(name), []byte(content), 0o644); err != nil {
		l.t.Fatal(err)
	}
	return l.path(name)
}

func (l *uplinkLab) dnsmasq(n *labtest.Node, flags ...string) *labtest.Process {
	return n.Start("dnsmasq", nil, append([]string{"dnsmasq", "--no-daemon", "--conf-file=/dev/null", "--no-resolv", "--no-hosts"}, flags...)...)
}

// setName changes the provider's answer for gatewayName.
func (l *uplinkLab) setName(a netip.Addr) {
	l.write("public.hosts", fmt.Sprintln(a, gatewayName))
	l.names.Signal(syscall.SIGHUP)
}

// addRouter connects the device's interface of the given name to a router with NAT. Earlier interfaces have the better metric.
func (l *uplinkLab) addRouter(link string, prefix netip.Prefix) (router *labtest.Node, inside netip.Addr) {
	l.routers++
	router = l.Node(link+"-router", labtest.Internet, 60+l.routers)
	segment := l.Segment(link, prefix)
	inside = segment.Plug(router, 1)[0]
	segment.Plug(l.device, 2)
	router.Run("sysctl", "-qw", "net.ipv4.ip_forward=1", "net.ipv6.conf.all.forwarding=1")
	router.Run("nft", `table inet r { chain n { type nat hook postrouting priority srcnat; oifname "eth0" masquerade; }; `+
		`chain f { type filter hook forward priority 0; }; }`)
	l.device.Run("ip", "route", "add", "default", "via", inside.String(), "metric", fmt.Sprint(100*l.routers))
	return router, inside
}

// addHome is addRouter for a home network whose router also forwards DNS.
func (l *uplinkLab) addHome(link string) *labtest.Node {
	router, _ := l.addRouter(link, netip.MustParsePrefix(fmt.Sprintf("192.168.%d.0/24", l.routers+1)))
	l.dnsmasq(router, "--cache-size=0", "--server="+l.provider.Addr.String())
	return router
}

// filter replaces the rules for the packets that a router forwards.
func filter(router *labtest.Node, rules ...string) {
	script := "flush chain inet r f"
	for _, rule := range rules {
		script += "; add rule inet r f " + rule
	}
	router.Run("nft", script)
}

// start starts or restarts the client, which enrols at its first start.
func (l *uplinkLab) start(env ...string) {
	if l.client != nil {
		l.client.Stop()
	}
	l.client = l.device.Start("connect", env, "unshare", "--mount", "sh", "-ec", privateEtc, l.dir,
		l.gateway.Program(), "connect", "--state", l.path("state"), "file:/etc/enrol.key")
}

func (l *uplinkLab) status() (s client.Status) {
	out, _ := l.device.Try("", l.gateway.Program(), "connect", "status", "--json", "--state", l.path("state")) // fails unless connected
	_ = json.Unmarshal([]byte(out), &s)
	return s
}

// await waits for a status. Whenever the status says "connected", the server must answer.
func (l *uplinkLab) await(what string, target time.Duration, ok func(client.Status) bool) {
	l.t.Helper()
	var s client.Status
	took := l.Eventually(time.Minute, what, func() bool {
		s = l.status()
		if s.State == client.Connected {
			if _, err := l.device.Ask(netip.AddrPortFrom(l.server.LAN, labtest.EchoPort), 5*time.Second); err != nil {
				l.t.Fatalf("%s: the status is %+v, but the server does not answer: %v", what, s, err)
			}
		}
		if ok(s) {
			return true
		}
		l.Observe(200 * time.Millisecond)
		return false
	})
	l.Measure(took <= target, "%s after %v, target %v: %s %s %s%s", what, labtest.Round(took), target, s.Endpoint, s.Transport, s.Uplink, s.Reason)
}

// connectedBy returns a condition for await.
func connectedBy(transport, uplink string) func(client.Status) bool {
	return func(s client.Status) bool {
		return s.State == client.Connected && s.Transport == transport && s.Uplink == uplink
	}
}

// TestLabThinClientDNSCache gives the gateway's name a new address. The device's dnsmasq cannot learn that address, because it sends its
// queries into the full tunnel. The device also enrols at a gateway that cannot resolve its own name.
func TestLabThinClientDNSCache(t *testing.T) {
	for name, c := range map[string]struct {
		config    string // the device's /etc/dnsmasq.conf
		routerDNS bool
	}{
		"forwarder in the configuration": {config: "server=192.0.2.53\n"},
		"stale answers and a router":     {config: "server=/example.org/192.0.2.53\nuse-stale-cache\n", routerDNS: true},
	} {
		t.Run(name, func(t *testing.T) {
			l := newUplinkLab(t, true)
			router, _ := l.addRouter("lan0", netip.MustParsePrefix("192.168.1.0/24"))
			if c.routerDNS {
				l.dnsmasq(router, "--cache-size=0", "--server="+l.provider.Addr.String())
			}
			l.write("resolv.conf", "nameserver 127.0.0.1\n")
			l.dnsmasq(l.device, "--conf-file="+l.write("dnsmasq.conf", c.config))
			l.start()
			l.await("connected", 3*time.Second, connectedBy(client.TransportUDP, ""))

			moved := netip.MustParseAddr("192.0.2.11")
			l.gateway.Run("ip", "address", "add", moved.String()+"/24", "dev", "eth0")
			filter(router, "ip daddr "+l.gateway.Addr.String()+" drop")
			l.setName(moved)
			l.await("connected at the new address", 8*time.Second, func(s client.Status) bool {
				return s.State == client.Connected && s.Endpoint == moved.String()+":51820"
			})
		})
	}
}

// TestLabThinClientNAT64 enrols and connects a device that has only IPv6, at a gateway that has only an IPv4 address.
func TestLabThinClientNAT64(t *testing.T) {
	l := newUplinkLab(t, false, "tayga")
	router, inside := l.addRouter("wlan0", netip.MustParsePrefix("2001:db8:1::/64"))
	l.write("resolv.conf", fmt.Sprintln("nameserver", inside))
	for _, c := range []struct{ prefix, answer string }{ // the answer is the address of ipv4only.arpa
		{prefix: "3fff:64::/96", answer: "3fff:64::c000:aa"},
		{prefix: "3fff:64:1:2::/64", answer: "3fff:64:1:2:c0:0:aa00:0"},
		{prefix: "3fff:64:1:200::/56", answer: "3fff:64:1:2c0:0:aa::"},
		{prefix: "3fff:64:1::/48", answer: "3fff:64:1:c000:0:aa00::"},
		{prefix: "3fff:64:100::/40", answer: "3fff:64:1c0:0:aa::"},
		{prefix: "3fff:64::/32", answer: "3fff:64:c000:aa::"},
	} {
		config := l.write("tayga.conf", "tun-device nat64\nipv4-addr 192.168.255.1\nipv6-addr 2001:db8:2::1\nmap 192.168.255.2 2001:db8:1::2\nprefix "+c.prefix+"\n")
		router.Run("sh", "-ec", `tayga -c "$0" --mktun; ip link set nat64 up; ip route add 192.168.255.0/24 dev nat64; ip route add "$1" dev nat64`, config, c.prefix)
		tayga := router.Start("tayga", nil, "tayga", "-c", config, "-d")
		names := l.dnsmasq(router, "--local=/#/", "--host-record=ipv4only.arpa,192.0.0.170,"+c.answer)
		if l.client == nil {
			l.start()
		}
		// The running client has to notice each new prefix.
		l.await("connected through "+c.prefix, 6*time.Second, func(s client.Status) bool {
			at, _ := netip.ParseAddrPort(s.Endpoint)
			return connectedBy(client.TransportUDP, "")(s) && netip.MustParsePrefix(c.prefix).Contains(at.Addr())
		})
		if strings.HasSuffix(c.prefix, "/32") {
			filter(router, "meta l4proto udp drop")
			l.await("connected without UDP", 6*time.Second, connectedBy(client.TransportWebSocket, ""))
		}
		tayga.Kill()
		names.Kill()
		router.Run("ip", "link", "delete", "nat64")
	}
}

// TestLabThinClientSecondUplink cuts the line behind the device's preferred router, which is also the device's name server.
func TestLabThinClientSecondUplink(t *testing.T) {
	l := newUplinkLab(t, true)
	wired, mobile := l.addHome("lan0"), l.addHome("wwan0")
	l.write("resolv.conf", "nameserver 192.168.1.1\n")

	wired.Loss(100, 100)
	l.start()
	l.await("enrolled and connected by the second uplink", 8*time.Second, connectedBy(client.TransportUDP, "wwan0"))
	ping := l.device.Ping(l.server.LAN, 20*time.Millisecond)
	began := time.Now()
	wired.Loss(0, 0)
	l.await("back on the first uplink", 10*time.Second, connectedBy(client.TransportUDP, ""))
	l.Observe(time.Second)
	filter(mobile, "drop")
	l.Observe(2 * time.Second)
	lost := ping.Stop().LostSince(began)
	l.Must(lost == 0, "no ping is lost in the return, or when the second uplink fails afterwards: %d", lost)

	filter(mobile)
	wired.Loss(100, 100)
	l.await("moved to the second uplink", 5*time.Second, connectedBy(client.TransportUDP, "wwan0"))
	filter(mobile, "meta l4proto udp drop")
	l.await("on TCP at the second uplink", 12*time.Second, connectedBy(client.TransportWebSocket, "wwan0"))
	filter(mobile, "drop")
	l.await("not connected", 3*time.Second, func(s client.Status) bool { return s.State == client.NotConnected })
}

// TestLabThinClientProxy runs a client with HTTPS_PROXY in an office with Squid, and in a home where that proxy does not exist.
func TestLabThinClientProxy(t *testing.T) {
	l := newUplinkLab(t, true, "squid")
	router := l.addHome("lan0")
	proxy := l.Node("proxy", labtest.Internet, 70)
	squid, refusals := startSquid(t, l.Lab, proxy, l.provider.Addr)
	withPassword := func(password string) string {
		return fmt.Sprintf("HTTPS_PROXY=http://kiosk:%s@%v:3128", password, proxy.Addr)
	}
	office := []string{"tcp dport 3128 accept", "tcp sport 3128 accept", "drop"}

	filter(router, office...)
	l.start(withPassword("lab-only"))
	l.await("enrolled and connected through Squid", 3*time.Second, connectedBy(client.TransportWebSocket, ""))

	l.start(withPassword("mistyped"))
	l.await("the status names the password", 10*time.Second, func(s client.Status) bool {
		return strings.Contains(s.Reason, "password is refused") || strings.Contains(s.Reason, "407")
	})
	l.Observe(15 * time.Second) // time for further attempts
	l.Must(refusals() == 1, "the wrong password was sent %d times, want once", refusals())
	l.Must(!strings.Contains(l.client.Log(), "mistyped"), "the client's log lacks the password")

	for what, rules := range map[string][]string{
		"drops":   {"meta l4proto udp drop", "tcp dport 3128 drop"},
		"refuses": {"meta l4proto udp drop", "tcp dport 3128 reject with tcp reset"},
	} {
		filter(router, rules...)
		l.start(withPassword("lab-only"))
		l.await("connected in a network that "+what+" connections to the proxy", 6*time.Second, connectedBy(client.TransportWebSocket, ""))
	}
	filter(router, "meta l4proto udp drop")
	squid.Signal(syscall.SIGSTOP)
	l.start(withPassword("lab-only"))
	l.await("connected although the proxy hangs", 6*time.Second, connectedBy(client.TransportWebSocket, ""))
}

// TestLabThinClientNameBlocked moves a device to networks that interfere with the gateway's name.
func TestLabThinClientNameBlocked(t *testing.T) {
	l := newUplinkLab(t, true)
	router := l.addHome("lan0")
	l.start()
	l.await("connected", 3*time.Second, connectedBy(client.TransportUDP, ""))
	l.Observe(time.Second)

	// A filter blocks the VPN's name, as in https://github.com/tailscale/tailscale/issues/11789. This filter answers with the address of
	// its block page, which must not replace the address that works, not even after a restart.
	l.setName(netip.MustParseAddr("192.0.2.80"))
	for range 2 {
		l.start()
		l.await("connected although the name leads elsewhere", 3*time.Second, connectedBy(client.TransportUDP, ""))
		l.Observe(time.Second)
	}

	// The fallback to TCP is needed just when the name does not resolve, as in https://github.com/netbirdio/netbird/issues/2454.
	l.setName(l.gateway.Addr)
	l.start()
	l.await("connected", 3*time.Second, connectedBy(client.TransportUDP, ""))
	l.Observe(time.Second)
	l.provider.Loss(100, 100)
	filter(router, "meta l4proto udp drop")
	l.await("connected without UDP and DNS", 8*time.Second, connectedBy(client.TransportWebSocket, ""))
}
