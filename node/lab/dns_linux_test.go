//go:build lab

package lab_test

import (
	"fmt"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/miekg/dns"
	"golang.org/x/sys/unix"

	"gatemesh/node/lab/labtest"
)

// dnsLab is a gateway with both name servers, its host's resolver, a connected device and a stranger.
type dnsLab struct {
	*labtest.Lab
	t        *testing.T
	gateway  *labtest.Gateway
	device   *labtest.Client
	stranger *labtest.Node
}

func newDNSLab(t *testing.T, dataplane string) *dnsLab {
	l := &dnsLab{Lab: newLab(t), t: t}
	resolver := l.Node("resolver", labtest.LAN, 210)
	resolver.ServeDNS(resolver.LAN, answerAnything)
	g := l.Gateway("gw1")
	g.NameServers(resolver.LAN.String(), "")
	g.Start("--name", g.Name, "--public", g.Public().String(), "--dataplane", dataplane, "--dns", ":53")
	g.WaitReady()
	g.CLI("dns", "set", "--inside", "on", "--public-name", "vpn.example.org")
	l.gateway = g
	l.stranger = l.Node("stranger", labtest.Internet, 240)
	l.device = l.Client("anna", g.AddDevice("Anna").Toward(g.Public()))
	connect(t, l.Lab, []*labtest.Client{l.device})
	return l
}

// answerAnything gives names in example.com one address, and long.example.com more than a datagram holds.
func answerAnything(w dns.ResponseWriter, q *dns.Msg) {
	m := new(dns.Msg).SetReply(q)
	name := q.Question[0].Name
	count := 1
	switch {
	case !strings.HasSuffix(name, ".example.com."):
		m.Rcode = dns.RcodeNameError
		count = 0
	case q.Question[0].Qtype != dns.TypeA:
		count = 0
	case name == "long.example.com.":
		count = 200
	}
	for i := range count {
		m.Answer = append(m.Answer, &dns.A{
			Hdr: dns.RR_Header{Name: name, Rrtype: dns.TypeA, Class: dns.ClassINET, Ttl: 60}, A: []byte{203, 0, 113, byte(i + 1)},
		})
	}
	if w.LocalAddr().Network() == "udp" {
		m.Truncate(1232)
	}
	_ = w.WriteMsg(m)
}

// want runs a shell command on a node, and checks that its output has all texts. The node's /etc/resolv.conf has the
// entries of a file's DNS line, as wg-quick sets them.
func (l *dnsLab) want(n *labtest.Node, entries []string, command string, texts ...string) {
	l.t.Helper()
	var conf string
	path := filepath.Join(l.t.TempDir(), "resolv.conf")
	for _, e := range entries {
		if _, err := netip.ParseAddr(e); err == nil {
			conf += "nameserver " + e + "\n"
		} else {
			conf += "search " + e + "\n"
		}
	}
	script := `cat >"$0"; mount -n --bind "$0" /etc/resolv.conf; ` + command
	out, err := n.Try(conf, "unshare", "--mount", "--propagation=slave", "sh", "-ec", script, path)
	words := strings.Join(strings.Fields(out), " ")
	if err != nil || slices.ContainsFunc(texts, func(text string) bool { return !strings.Contains(words, text) }) {
		l.t.Errorf("%s$ %s ends with %v, want success and the texts %q:\n%s", n.Name, command, err, texts, out)
	}
}

// TestLabDNS asks both name servers with dig and with the stub resolver of glibc.
func TestLabDNS(t *testing.T) {
	for _, dataplane := range []string{"tun", "userspace"} {
		t.Run(dataplane, func(t *testing.T) {
			l := newDNSLab(t, dataplane)
			conf, g := l.device.Config, l.gateway
			v4, v6 := conf.Addresses[0].Addr().String(), conf.Addresses[1].Addr().String()
			inside := func(command string, texts ...string) {
				t.Helper()
				l.want(l.device.Node, conf.DNS, command, texts...)
			}
			for _, server := range conf.DNS[:2] {
				for _, transport := range []string{"+notcp", "+tcp"} {
					inside("dig "+transport+" @"+server+" aNNa.gatemesh.internal", "aNNa.gatemesh.internal. 5 IN A "+v4, "flags: qr aa rd ra;")
				}
			}
			inside("dig nobody.gatemesh.internal", "NXDOMAIN", "gatemesh.internal. 5 IN SOA")
			inside("dig long.example.com", "Truncated, retrying in TCP mode", "ANSWER: 200")
			inside("getent ahosts anna", v4, v6)
			inside("getent ahosts gw1", g.Addr.String())
			inside("getent hosts "+v4+" "+v6, v4+" anna.gatemesh.internal", v6+" anna.gatemesh.internal")
			inside("getent ahosts www.example.com long.example.com", "203.0.113.1 STREAM www.example.com", "203.0.113.200")

			if dataplane == "tun" { // a resolver on a device
				l.device.ServeDNS(conf.Addresses[0].Addr(), answerAnything)
				g.CLI("rule", "allow", "--from", "gateways", "--to", "Anna:udp/53,tcp/53")
				g.CLI("dns", "set", "--resolvers", "anna.example.com="+v4+",example.com="+g.Addr.String()+":1")
				inside("dig +short nas.anna.example.com; dig www.example.com", "203.0.113.1 ;", "SERVFAIL")
			}

			second := netip.MustParsePrefix("192.0.2.48/24")
			if err := g.AddAddress("eth0", second); err != nil {
				t.Fatal(err)
			}
			for _, server := range []string{g.Addr.String(), second.Addr().String()} { // dig and glibc take answers from there only
				outside := func(command string, texts ...string) {
					t.Helper()
					l.want(l.stranger, []string{server}, command, texts...)
				}
				outside("dig +ignore +noedns vpn.example.org", "vpn.example.org. 5 IN A "+g.Addr.String(), "flags: qr aa rd;", "rcvd: 49")
				outside("dig vpn.example.org NS", "ns-192-0-2-1.vpn.example.org. 3600 IN A 192.0.2.1")
				outside("dig www.example.com; dig +tcp anna.gatemesh.internal | sed s/REFUSED/again/", "REFUSED", "status: again")
				outside("getent ahosts vpn.example.org", g.Addr.String())
			}
			g.Stop()
		})
	}
}

// TestLabDNSForNetworks asks for the names of devices from the office and from the gateway's host, which has a resolver of its own
// at port 53 of all addresses.
func TestLabDNSForNetworks(t *testing.T) {
	l := newDNSLab(t, "tun")
	conf, g := l.device.Config, l.gateway
	office := l.Node("office", labtest.LAN, 53)
	v4, v6 := conf.Addresses[0].Addr().String(), conf.Addresses[1].Addr().String()
	inner4, inner6 := inner.String(), conf.DNS[1]
	g.AddDevice("bob")
	g.Run("ip", "address", "add", "fd99::1/64", "dev", "eth1", "nodad")
	office.Run("ip", "address", "add", "fd99::53/64", "dev", "eth1", "nodad")
	office.Run("ip", "route", "add", inner4, "via", g.LAN.String())
	office.Run("ip", "route", "add", inner6, "via", "fd99::1")
	l.stranger.Run("ip", "route", "add", inner4, "via", g.Addr.String())
	const (
		anna   = "anna.gatemesh.internal"
		dig    = "dig +tries=1 +time=1 "
		silent = "no servers could be reached"
	)
	ask := func(n *labtest.Node, server, query string, texts ...string) {
		t.Helper()
		l.want(n, nil, dig+"@"+server+" "+query+" || true", texts...)
	}
	await := func(n *labtest.Node, text string) {
		t.Helper()
		l.Eventually(10*time.Second, n.Name+" gets "+text, func() bool {
			out, _ := n.Try("", "sh", "-c", dig+"@"+inner4+" "+anna+" || true")
			return strings.Contains(out, text)
		})
	}
	ask(office, inner4, anna, silent)

	// The office learns the names of the devices that a rule lets it reach.
	g.CLI("rule", "allow", "--from", "fd99::53", "--to", "Anna:icmp")
	g.CLI("rule", "allow", "--from", office.LAN.String(), "--to", "Anna:icmp")
	await(office, v4)
	for _, server := range []string{inner4, inner6} {
		for _, transport := range []string{"+notcp ", "+tcp "} {
			ask(office, server, transport+anna+" A "+anna+" AAAA", "IN A "+v4, "IN AAAA "+v6, "flags: qr aa rd;")
			ask(office, server, transport+"-x "+v4+" -x "+v6, "in-addr.arpa. 5 IN PTR "+anna, "ip6.arpa. 5 IN PTR "+anna)
			ask(office, server, transport+"bob.gatemesh.internal", "NXDOMAIN")
			ask(office, server, transport+"www.example.com", "REFUSED")
		}
	}
	ask(l.stranger, inner4, anna, silent)
	ask(l.device.Node, inner4, "-p 7953 "+anna, silent)
	ask(g.Node, inner4, "-p 7953 "+anna, "REFUSED")

	// The host's own resolver has port 53.
	g.Stop()
	g.ServeDNS(netip.IPv4Unspecified(), answerAnything)
	g.Start("--dns", "none")
	g.WaitReady()
	await(office, v4)
	ask(g.Node, inner4, "www.example.com", "203.0.113.1")
	g.CLI("rule", "allow", "--from", "gateways", "--to", "devices:icmp")
	await(g.Node, v4)
	ask(g.Node, inner6, "+tcp -x "+v4, "IN PTR "+anna)
	ask(g.Node, inner4, "-p 7953 bob.gatemesh.internal", "ANSWER: 1")
	ask(g.Node, "127.0.0.1", "www.example.com", "203.0.113.1")
	ask(office, g.LAN.String(), "www.example.com", "203.0.113.1")

	g.CLI("dns", "set", "--inside", "forward")
	await(office, silent)
	g.Stop()
}

// TestLabDNSResolved asks both name servers through the stub of systemd-resolved; the outside one also through unbound, which
// follows the records that `gatemesh dns show` prints. GATEMESH_LAB_RESOLVERS is a directory into which Debian's packages
// systemd-resolved, libsystemd-shared, unbound, libevent-2.1-7 and libprotobuf-c1 were unpacked by `dpkg -x`.
func TestLabDNSResolved(t *testing.T) {
	root := os.Getenv("GATEMESH_LAB_RESOLVERS")
	if root == "" {
		t.Skip("needs GATEMESH_LAB_RESOLVERS")
	}
	l := newDNSLab(t, "tun")
	dir := t.TempDir()
	libraries, _ := filepath.Glob(root + "/usr/lib/*-linux-gnu*")
	env := []string{"LD_LIBRARY_PATH=" + strings.Join(libraries, ":") + ":" + strings.Join(libraries, "/systemd:") + "/systemd"}
	listens := func(n *labtest.Node, address string) {
		l.Eventually(recoverLimit, address+" listens", func() bool { return strings.Contains(n.Run("ss", "-ltn"), address+":53") })
	}
	stub := func(n *labtest.Node, servers string) []string {
		n.Start("resolved", env, "unshare", "--mount", "--propagation=slave", "sh", "-ec", `mount -n -t tmpfs none /run
			mkdir -p /run/systemd/resolved.conf.d
			printf '[Resolve]\nDNS=%s\nDomains=~.\nLLMNR=no\nMulticastDNS=no\n' "$1" >/run/systemd/resolved.conf.d/lab.conf
			{ cat /etc/passwd; echo systemd-resolve:x:65534:65534::/:/bin/false; } >/run/passwd
			mount -n --bind /run/passwd /etc/passwd
			exec "$0"`, root+"/lib/systemd/systemd-resolved", servers)
		listens(n, "127.0.0.53%lo")
		return []string{"127.0.0.53", "gatemesh.internal"}
	}

	conf, public := l.device.Config, l.gateway.Addr.String()
	v4, v6 := conf.Addresses[0].Addr().String(), conf.Addresses[1].Addr().String()
	entries := stub(l.device.Node, strings.Join(conf.DNS[:2], " "))
	l.want(l.device.Node, entries, "getent ahosts anna", v4, v6)
	l.want(l.device.Node, entries, "dig nobody.gatemesh.internal", "NXDOMAIN")
	l.want(l.device.Node, entries, "getent ahosts www.example.com long.example.com", "203.0.113.1 STREAM www.example.com", "203.0.113.200")
	l.want(l.stranger, stub(l.stranger, public), "getent ahosts vpn.example.org", public)

	var shown struct{ Records []string }
	l.gateway.JSON(&shown, "dns", "show")
	provider := l.Node("provider", labtest.Internet, 241)
	zone := ". 60 SOA . . 1 60 60 60 60\n. 60 NS root.\n" + strings.Join(shown.Records, "\n") + "\n"
	config := fmt.Sprintf(`server:
		interface: %s
		access-control: 0.0.0.0/0 allow
		module-config: iterator
		use-caps-for-id: yes
		username: ""
		chroot: ""
		directory: ""
		pidfile: ""
		auth-zone:
		name: .
		zonefile: %s/zone
		for-downstream: no
		`, provider.Addr, dir)
	if err := os.WriteFile(dir+"/zone", []byte(zone), 0o600); err != nil {
		t.Fatal(err)
	}
	if err := os.WriteFile(dir+"/conf", []byte(config), 0o600); err != nil {
		t.Fatal(err)
	}
	provider.Start("unbound", env, root+"/usr/sbin/unbound", "-dd", "-c", dir+"/conf")
	listens(provider, provider.Addr.String())
	home := l.Node("home", labtest.Internet, 242)
	entries = stub(home, provider.Addr.String())
	l.want(home, entries, "getent ahosts vpn.example.org", public)
	l.want(home, entries, "dig vpn.example.org AAAA", "NOERROR", "ANSWER: 0")
	l.want(home, entries, "dig vpn.example.org NS", "NS ns-192-0-2-1.vpn.example.org.")
	l.gateway.CLI("gateway", "set", "gw1", "--public", "192.0.2.9:51820")
	l.Observe(6 * time.Second)
	l.want(home, entries, "getent ahosts vpn.example.org", "192.0.2.9")
}

// dnsQuery returns a query for the IPv4 addresses of a name.
func dnsQuery(name string) []byte {
	b, _ := new(dns.Msg).SetQuestion(name+".", dns.TypeA).SetEdns0(1232, false).Pack()
	return b
}

// TestLabDNSLoad measures what 10,000 queries a second cost a gateway.
func TestLabDNSLoad(t *testing.T) {
	const rate, seconds = 10000, 5
	if !labtest.Full() {
		t.Skip("runs with -lab.full")
	}
	l := newDNSLab(t, "tun")
	var table labtest.Table
	table.Row("queries", "sent per second", "answered", "share of a core")
	for _, c := range []struct {
		what   string
		from   *labtest.Node
		server netip.Addr
		name   func(int) string
	}{
		{"outside", l.stranger, l.gateway.Addr, func(int) string { return "vpn.example.org" }},
		{"inside, a device", l.device.Node, inner, func(int) string { return "anna.gatemesh.internal" }},
		{"inside, 1,000 other names", l.device.Node, inner, func(i int) string { return fmt.Sprintf("n%d.example.com", i%1000) }},
		{"inside, all different", l.device.Node, inner, func(i int) string { return fmt.Sprintf("m%d.example.com", i) }},
	} {
		socket := c.from.ListenUDP(netip.AddrPortFrom(netip.IPv4Unspecified(), 0))
		_ = socket.SetReadBuffer(4 << 20)
		var answered atomic.Int64
		go func() {
			for b := make([]byte, 1500); ; {
				if n, err := socket.Read(b); err != nil {
					return
				} else if n > 12 && b[7] > 0 { // it has a record
					answered.Add(1)
				}
			}
		}()
		before := l.gateway.Process.Usage().CPU
		begin := time.Now()
		for i := range rate * seconds {
			if early := time.Duration(i)*time.Second/rate - time.Since(begin); early > 0 { // one by one: bursts are cheaper
				_ = unix.Nanosleep(new(unix.NsecToTimespec(early.Nanoseconds())), nil)
			}
			_, _ = socket.WriteToUDPAddrPort(dnsQuery(c.name(i)), netip.AddrPortFrom(c.server, 53)) // a failure shows as a loss
		}
		took := time.Since(begin).Seconds()
		l.Observe(200 * time.Millisecond)
		core := 100 * (l.gateway.Process.Usage().CPU - before).Seconds() / took
		share := 100 * float64(answered.Load()) / (rate * seconds)
		table.Row(c.what, fmt.Sprintf("%.0f", rate*seconds/took), fmt.Sprintf("%.1f %%", share), fmt.Sprintf("%.0f %%", core))
		l.Must(answered.Load() > 0, "%s: queries are answered: %d", c.what, answered.Load())
		if c.what != "inside, all different" { // each of those costs a socket
			l.Report(core <= 30, "%s: %.0f %% of a core, at most 30", c.what, core)
			l.Measure(share >= 99, "%s: %.1f %% answered, at least 99", c.what, share)
		}
	}
	t.Log(&table)
}

// TestLabDNSSilentResolver has one address ask a silent resolver 30 times a second, as an office behind its router does.
func TestLabDNSSilentResolver(t *testing.T) {
	l := newDNSLab(t, "tun")
	silent := l.Node("silent", labtest.LAN, 211)
	silent.ServeDNS(silent.LAN, func(dns.ResponseWriter, *dns.Msg) {})
	l.gateway.CLI("dns", "set", "--resolvers", "lab.example="+silent.LAN.String())
	socket := l.device.ListenUDP(netip.AddrPortFrom(netip.IPv4Unspecified(), 0))
	ask := func(name string) {
		b, _ := new(dns.Msg).SetQuestion(name, dns.TypeA).Pack()
		_, _ = socket.WriteToUDPAddrPort(b, netip.AddrPortFrom(inner, 53)) // a lost query shows below
	}
	const healthy = 30
	for i := range 6 * healthy {
		ask(fmt.Sprintf("host%d.lab.example.", i%2))
		time.Sleep(time.Second / 30)
		if i%6 == 0 {
			ask(fmt.Sprintf("www%d.example.com.", i))
		}
	}
	_ = socket.SetReadDeadline(time.Now().Add(10 * time.Second))
	resolved := 0
	for b := make([]byte, 512); resolved < healthy; {
		var m dns.Msg
		n, err := socket.Read(b)
		if err != nil {
			break
		}
		if m.Unpack(b[:n]) == nil && len(m.Answer) > 0 {
			resolved++
		}
	}
	l.Must(resolved == healthy, "%d of %d names of the healthy resolver are resolved", resolved, healthy)
}

// The devices' domain is also the company's: a name that is no device's goes to the company's resolver.
func TestLabDNSSharedDomain(t *testing.T) {
	l := newDNSLab(t, "tun")
	l.gateway.CLI("dns", "set", "--domain", "example.com", "--resolvers", "example.com=198.51.100.210")
	l.want(l.device.Node, l.device.Config.DNS[:1], "dig +short anna.example.com wiki.example.com",
		l.device.Config.Addresses[0].Addr().String()+" 203.0.113.1")
}

// TestLabCallAtName changes the address of a router that only answers, and then its name.
func TestLabCallAtName(t *testing.T) {
	lab := newLab(t)
	var address atomic.Pointer[netip.Addr]
	resolver := lab.Node("resolver", labtest.LAN, 210)
	resolver.ServeDNS(resolver.LAN, func(w dns.ResponseWriter, q *dns.Msg) {
		m := new(dns.Msg).SetReply(q)
		if asked := q.Question[0]; asked.Qtype == dns.TypeA {
			m.Answer = []dns.RR{&dns.A{Hdr: dns.RR_Header{Name: asked.Name, Rrtype: dns.TypeA, Class: dns.ClassINET}, A: address.Load().AsSlice()}}
		}
		_ = w.WriteMsg(m)
	})
	g := lab.Gateway("gw1")
	g.NameServers(resolver.LAN.String(), "")
	g.Start("--name", g.Name, "--public", g.Public().String())
	g.WaitReady()
	conf := g.AddDevice("branch").WithoutBackupPeers().Quiet()
	conf.ListenPort = 51000
	conf.Peers[0].Endpoint = ""
	g.CLI("rule", "allow", "--from", "gateways", "--to", "branch")
	for i, name := range []string{"before", "after"} {
		c := lab.Client(name, conf)
		c.Up()
		address.Store(&c.Addr)
		if i == 0 {
			g.CLI("device", "set", "branch", "--keepalive", "25", "--call-at", "branch.example.com:51000")
		}
		took := lab.Eventually(recoverLimit, "the branch answers at "+c.Addr.String(), func() bool {
			_, err := g.PingOnce(conf.Addresses[0].Addr(), time.Second)
			return err == nil
		})
		lab.Measure(took < 20*time.Second, "%s the change the branch answers after %v", name, labtest.Round(took))
		c.Loss(100, 100)
	}
}
