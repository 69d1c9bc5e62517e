//go:build lab

package lab_test

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"gatemesh/internal/testenv"
	"gatemesh/node/lab/labtest"
)

// dhclientScript configures the interface of a lease, and logs each event.
const dhclientScript = `#!/bin/sh
echo "event $reason"
[ "$reason" != BOUND ] || { ip address add $new_ip_address/10 dev $interface; ip route add default via $new_routers; }
`

// carrierLab is a laptop directly on a carrier's NAT. The carrier's router, DHCP server and resolver have the address
// that the gateways have in the tunnel.
type carrierLab struct {
	*labtest.Lab
	t        *testing.T
	gateway  *labtest.Gateway // yet to start
	laptop   *labtest.Node
	dnsmasq  *labtest.Process // the carrier's
	dhclient *labtest.Process
	dir      string // has the laptop's resolvconf, and its resolv.conf
}

func newCarrierLab(t *testing.T) *carrierLab {
	l := &carrierLab{Lab: newLab(t), t: t}
	testenv.NeedPrograms(t, "wg-quick", "dnsmasq", "dhclient", "dig")
	l.dir = t.TempDir()
	resolver := l.Node("resolver", labtest.LAN, 210)
	resolver.ServeDNS(resolver.LAN, answerAnything)
	l.gateway = l.Gateway("gw1")
	l.gateway.NameServers(resolver.LAN.String(), "")

	carrier := l.Node("carrier", labtest.Internet, 60)
	l.laptop = l.Node("laptop", 0, 0)
	sky := l.Segment("sky", prefixList("100.64.0.0/10")...)
	sky.Plug(carrier, 1)
	sky.Plug(l.laptop, 2)
	carrier.Run("sysctl", "net.ipv4.ip_forward=1")
	carrier.Run("nft", `table ip nat { chain out { type nat hook postrouting priority srcnat; iifname "sky" masquerade; }; }`)
	// A lease is renewed by unicast after 3 s. The client would resort to broadcasts only after 30 minutes.
	l.dnsmasq = carrier.Start("dnsmasq", nil, strings.Fields("dnsmasq -d -C /dev/null -R -h -i sky --log-queries "+
		"--no-ping --leasefile-ro --dhcp-range=100.100.7.10,100.100.7.20,255.192.0.0,1h "+
		"--dhcp-option=option:T1,3 --dhcp-option=option:T2,1800")...)
	l.Eventually(recoverLimit, "the DHCP server runs", func() bool { return strings.Contains(l.dnsmasq.Log(), "IP range") })

	l.laptop.Run("ip", "-4", "address", "flush", "dev", "sky")
	l.laptop.Run("sysctl", "net.ipv4.conf.all.rp_filter=1", "net.ipv4.conf.sky.rp_filter=1") // as on RHEL
	l.dhclient = l.laptop.Start("dhclient", nil, "dhclient", "-d", "-cf", "/dev/null", "--no-pid",
		"-sf", l.write("dhclient-script", dhclientScript), "-lf", l.write("leases", ""), "sky")
	l.Eventually(recoverLimit, "the laptop has a lease", func() bool { return l.renewals() > 0 })
	return l
}

// write writes an executable file, and returns its path.
func (l *carrierLab) write(name, text string) string {
	path := filepath.Join(l.dir, name)
	if err := os.WriteFile(path, []byte(text), 0o700); err != nil {
		l.t.Fatal(err)
	}
	return path
}

func (l *carrierLab) renewals() int { return strings.Count(l.dhclient.Log(), "event RENEW") }

// connect starts the gateway, and gives a new device's file to wg-quick on the laptop.
func (l *carrierLab) connect(gatewayFlags ...string) {
	l.gateway.Start(append(gatewayFlags, "--public", l.gateway.Public().String())...)
	l.gateway.WaitReady()
	stock, err := labtest.Module.Path()
	if err != nil {
		l.t.Fatal(err)
	}
	name := fmt.Sprint("sky", os.Getpid()) // all namespaces share the directory of wireguard-go's sockets
	file := l.write(name+".conf", l.gateway.CLI("device", "add", "laptop"))
	l.write("resolvconf", "#!/bin/sh\ncat >"+filepath.Join(l.dir, "resolv.conf")+"\n")
	l.t.Cleanup(func() { l.laptop.Try("", "ip", "link", "del", name) }) // ends wireguard-go
	l.laptop.Run("env", "PATH="+l.dir+":"+os.Getenv("PATH"), "WG_QUICK_USERSPACE_IMPLEMENTATION="+stock, "wg-quick", "up", file)
	l.Eventually(recoverLimit, "the laptop is connected", func() bool { return l.gateway.Devices()[0].Gateway != "" })
}

// mustResolve looks a name up with glibc and the resolvers that wg-quick has set.
func (l *carrierLab) mustResolve(when string) {
	l.t.Helper()
	out, err := l.laptop.Try("", "unshare", "--mount", "--propagation=slave", "sh", "-ec",
		`mount -n --bind "$0" /etc/resolv.conf; getent ahostsv4 www.example.com`, filepath.Join(l.dir, "resolv.conf"))
	address, _, _ := strings.Cut(out, " ")
	l.Must(address == "203.0.113.1", "%s, getent finds 203.0.113.1: %q, %v", when, address, err)
}

// askAllServers sends a query to each resolver that wg-quick has set, as musl does, and repeats it over TCP.
func (l *carrierLab) askAllServers() {
	l.t.Helper()
	conf, err := os.ReadFile(filepath.Join(l.dir, "resolv.conf"))
	if err != nil {
		l.t.Fatal(err)
	}
	for line := range strings.Lines(string(conf)) {
		server, ok := strings.CutPrefix(strings.TrimSpace(line), "nameserver ")
		if !ok {
			continue
		}
		for _, transport := range []string{"+notcp", "+tcp"} {
			out, _ := l.laptop.Try("", "dig", "+short", "+tries=1", "+time=2", transport, "@"+server, "www.example.com")
			l.Must(strings.TrimSpace(out) == "203.0.113.1", "dig %s @%s finds 203.0.113.1: %q", transport, server, out)
		}
	}
}

// TestLabKindsBehindCarrier runs wg-quick with a default file where other programs use 100.64.0.1 too. The laptop resolves
// names through the tunnel, and keeps its lease. A route to 100.64.0.1 through the tunnel would achieve only the first.
func TestLabKindsBehindCarrier(t *testing.T) {
	for name, c := range map[string]struct{ dataplane, disableIPv6 string }{
		"tun":                  {dataplane: "tun", disableIPv6: "0"},
		"userspace":            {dataplane: "userspace", disableIPv6: "0"},
		"gateway without IPv6": {dataplane: "tun", disableIPv6: "1"},
	} {
		t.Run(name, func(t *testing.T) {
			l := newCarrierLab(t)
			l.gateway.Run("sysctl", "net.ipv6.conf.all.disable_ipv6="+c.disableIPv6)
			l.connect("--dataplane", c.dataplane)
			l.mustResolve("behind the carrier")
			before := l.renewals()
			l.Eventually(recoverLimit, "the lease is renewed twice", func() bool { return l.renewals() >= before+2 })

			l.laptop.Run("nft", `table ip ts { chain in { type filter hook input priority 0; ip saddr 100.64.0.0/10 drop; }; }`)
			l.mustResolve("with the input rule of Tailscale")
			l.askAllServers()
			queries := strings.Count(l.dnsmasq.Log(), "query[")
			l.Must(queries == 0, "the carrier has seen no DNS query: %d", queries)
		})
	}
}
