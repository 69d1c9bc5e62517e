//go:build lab

package lab_test

import (
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"testing"

	"golang.org/x/net/dns/dnsmessage"

	"gatemesh/node/lab/labtest"
)

// A company has three gateways and these devices, with the names and addresses of the guides:
//
//	anna, laptop  wg-quick with a full tunnel
//	bob           wg-quick with a split tunnel
//	phone         an imitated Android app
//	nas           a server that the other devices use
//	till-7        our client, beside a printer behind the router br1, whose standby is br1b
type company struct {
	*reader
	gateways map[string]*labtest.Process
	flags    map[string]string // of `gatemesh up`, by gateway
	probes   map[string]string // shell commands, by name
	working  []string          // the probes that have passed after the last step, as "DEVICE/PROBE"
}

var (
	companyGateways = []string{"gw1", "gw2", "gw3"}
	stockDevices    = []string{"anna", "bob", "laptop", "nas", "phone"}
)

const (
	officeResolver   = "198.51.100.20"
	providerResolver = "203.0.113.53"
)

func newCompany(t *testing.T) *company {
	c := &company{reader: newReader(t), gateways: map[string]*labtest.Process{}, flags: map[string]string{}}
	// wg-quick asks for exclusive use of its name servers.
	c.install("resolvconf", `case $1 in -a) cat ;; *) echo nameserver `+providerResolver+` ;; esac >/etc/resolv.conf`)
	phone, err := labtest.Phone.Path()
	if err != nil {
		t.Fatal(err)
	}
	c.install("phone", fmt.Sprintf(`setsid -f %q -f "$1"
		until wg show "$1" >/dev/null 2>&1; do sleep 0.1; done`, phone))
	c.buildOffice()
	c.buildBranch()
	c.sh("gw1", "umask 077; gatemesh key generate >../cluster.key")
	for _, name := range companyGateways {
		join := " --join 192.0.2.1"
		if name == "gw1" {
			join = ""
		}
		c.restart(name, "--key file:../cluster.key"+join)
	}
	c.await("gw1", "[ $(gatemesh gateway list | grep -c alive) = 3 ]")
	c.addDevices()
	return c
}

// bootWithResolver boots a machine that has its own /etc. On the internet, its router is the provider.
func (c *company) bootWithResolver(n *labtest.Node, resolver string) {
	c.boot(n)
	if n.Addr.IsValid() {
		n.Run("ip", "route", "replace", "default", "via", "192.0.2.200")
	}
	c.sh(n.Name, `mkdir /run/etc /run/work; cp /etc/hosts /run/etc; echo nameserver `+resolver+` >/run/etc/resolv.conf
		mount -t overlay -o lowerdir=/etc,upperdir=/run/etc,workdir=/run/work none /etc`)
}

// buildOffice makes the internet, the gateways' hosts and their LANs.
func (c *company) buildOffice() {
	public := []string{"www.example.com.", "app.crm.example.", "api.pay.example."}
	all := append([]string{"intranet.corp.example."}, public...)
	provider := c.Node("provider", labtest.Internet, 200)
	provider.Run("ip", "address", "add", providerResolver, "dev", "lo")
	serveNames(provider, providerResolver, public...)
	mail := c.Node("mail", labtest.LAN, 20)
	serveNames(mail, officeResolver, all...)

	servers := c.Segment("servers", netip.MustParsePrefix("10.99.0.0/24"), netip.MustParsePrefix("fd99::/64"))
	resolvers := c.Segment("resolvers", netip.MustParsePrefix("10.0.0.0/23"))
	for i, name := range companyGateways {
		n := c.Node(name, labtest.Internet|labtest.LAN, i+1)
		servers.Plug(n, i+1)
		resolvers.Plug(n, i+1)
		c.bootWithResolver(n, officeResolver)
	}
	wiki := c.boot(c.Node("wiki", 0, 0)).Node
	servers.Plug(wiki, 5)
	wiki.Run("ip", "address", "add", "10.99.0.53", "dev", "lo")
	serveNames(wiki, "10.99.0.53")
	servers.Plug(c.boot(c.Node("desk", 0, 0)).Node, 100)
	ns := c.boot(c.Node("ns", 0, 0)).Node
	resolvers.Plug(ns, 53)
	ns.Run("ip", "address", "add", "10.0.1.53", "dev", "lo")
	ns.Run("ip", "route", "add", "100.64.0.1", "via", "10.0.0.1")
	serveNames(ns, "10.0.0.53", all...)
	serveNames(ns, "10.0.1.53", all...)
	serveHTTPSPort(provider, mail, wiki)
}

// buildBranch makes a LAN whose two routers are not devices yet.
func (c *company) buildBranch() {
	lan := c.Segment("branch", netip.MustParsePrefix("10.20.0.0/24"))
	router := c.Node("br1", labtest.Internet, 60)
	lan.Plug(router, 1)
	c.bootWithResolver(router, providerResolver)
	c.sh("br1", `sysctl net.ipv4.ip_forward=1
		nft 'table ip nat { chain out { type nat hook postrouting priority srcnat; oifname eth0 masquerade; }; }'`)
	standby := c.Node("br1b", labtest.Internet, 61)
	lan.Plug(standby, 2)
	c.bootWithResolver(standby, providerResolver)
	printer := c.Node("printer", 0, 0)
	till := c.Node("till-7", 0, 0)
	for i, n := range []*labtest.Node{printer, till} {
		lan.Plug(n, 50+i)
		n.Run("ip", "route", "add", "default", "via", "10.20.0.1")
	}
	serveHTTPSPort(printer)
	c.bootWithResolver(till, providerResolver)
}

func serveHTTPSPort(nodes ...*labtest.Node) {
	for _, n := range nodes {
		n.Echo(netip.AddrPortFrom(netip.IPv4Unspecified(), 443))
	}
}

// serveNames runs a name server that knows only these names, which all lead to the provider. Its answers must not be
// cached.
func serveNames(n *labtest.Node, address string, names ...string) {
	n.ServeUDP(netip.MustParseAddrPort(address+":53"), func(query []byte, _ netip.AddrPort) []byte {
		var m dnsmessage.Message
		if m.Unpack(query) != nil || len(m.Questions) != 1 {
			return nil
		}
		m.Response = true
		m.RecursionAvailable = true
		if q := m.Questions[0]; !slices.Contains(names, strings.ToLower(q.Name.String())) {
			m.RCode = dnsmessage.RCodeNameError
		} else if q.Type == dnsmessage.TypeA {
			m.Answers = []dnsmessage.Resource{{
				Header: dnsmessage.ResourceHeader{Name: q.Name, Class: q.Class},
				Body:   &dnsmessage.AResource{A: netip.MustParseAddr(providerResolver).As4()},
			}}
		}
		answer, _ := m.Pack() // the probe fails without an answer
		return answer
	})
}

// addDevices connects the devices, and adds those that the pages only mention.
func (c *company) addDevices() {
	c.sh("gw1", `umask 077
		for name in anna laptop nas br2 desk-12; do gatemesh device add $name >$name.conf; done
		gatemesh device add bob --allowed-ips cluster,198.51.100.0/24,10.99.0.0/24 >bob.conf
		gatemesh device add phone --for android --tag guest >phone.conf
		gatemesh rule allow --from devices --to nas:tcp/443
		gatemesh enrol-key create --name tills --tag thin >../till-7/enrol.key`)
	for i, name := range stockDevices {
		c.bootWithResolver(c.Node(name, labtest.Internet, 50+i), providerResolver)
		c.load(name)
	}
	serveHTTPSPort(c.machines["nas"].Node)
	c.machines["till-7"].terminal("gatemesh connect file:enrol.key")
	c.await("till-7", "ping -c 1 -W 1 100.64.0.1")

	connects := func(host string) string { return "timeout 1 bash -c '</dev/tcp/" + host + "/443'" }
	resolves := func(name string) string { return "timeout 1 getent ahostsv4 " + name }
	c.probes = map[string]string{
		"internet":      connects(providerResolver),
		"mail":          connects(officeResolver),
		"wiki":          connects("10.99.0.5"),
		"printer":       connects("10.20.0.50"),
		"nas":           connects(strings.TrimSpace(c.sh("gw1", `grep -oP '^Address = \K[0-9.]+' nas.conf`))),
		"apps":          connects("shop.apps.corp.example"),
		"crm":           connects("app.crm.example"),
		"pay":           connects("api.pay.example"),
		"name-crm":      resolves("app.crm.example") + " | grep ^198.18.",
		"name-record":   resolves("wiki.corp.example") + " | grep '^10.0.0.5 '",
		"name-public":   resolves("www.example.com"),
		"name-internal": resolves("intranet.corp.example"),
		"name-nas":      resolves("nas"),
	}
	c.working = []string{"till-7/printer", "bob/internet", "bob/mail", "bob/wiki", "bob/nas", "bob/name-public"}
	for _, device := range []string{"anna", "laptop", "phone", "till-7"} {
		for _, probe := range []string{"internet", "mail", "wiki", "nas", "name-public", "name-internal"} {
			c.working = append(c.working, device+"/"+probe)
		}
	}
}

// sh runs a script on a machine, and ends the test if the script fails.
func (c *company) sh(machine, script string) string {
	c.t.Helper()
	out, err := c.machines[machine].run(script)
	if err != nil {
		c.t.Fatalf("%s$ %s: %v\n%s", machine, script, err, out)
	}
	return out
}

// await repeats a command until it succeeds.
func (c *company) await(machine, command string) {
	c.t.Helper()
	c.sh(machine, "for i in $(seq 60); do if "+command+"; then exit; fi; sleep 0.5; done; exit 1")
}

// restart starts a gateway with further flags, after stopping it if it runs.
func (c *company) restart(name, flags string) {
	if p := c.gateways[name]; p != nil {
		c.sh(name, "kill $(cat /run/gateway.pid)")
		c.Eventually(stepLimit, name+" stops", p.Ended)
	}
	c.flags[name] += " " + flags
	m := c.machines[name]
	script := "echo $$ >/run/gateway.pid; exec gatemesh up" + c.flags[name]
	c.gateways[name] = m.Start("gateway", nil, slices.Concat(m.enter, []string{"sh", "-c", script})...)
	c.gateways[name].MayEnd()
	c.await(name, "gatemesh gateway healthcheck")
}

// load connects a stock client with the file that the administrator has for it.
func (c *company) load(device string) {
	up := "wg-quick up vpn"
	if device == "phone" { // without the function, wg-quick would prefer the kernel's WireGuard
		up = `ip() { if [ "$1 $2" = "link add" ]; then phone vpn; else command ip "$@"; fi; }; export -f ip; ` + up
	}
	c.sh(device, `if [ -e /etc/wireguard/vpn.conf ]; then wg-quick down vpn; fi
		install -m 600 ../gw1/`+device+`.conf /etc/wireguard/vpn.conf; `+up)
	c.await(device, "ping -c 1 -W 1 100.64.0.1")
}

// renew gives a stock client a new file.
func (c *company) renew(device string) {
	c.sh("gw1", fmt.Sprintf("gatemesh device file %s --update %[1]s.conf", device))
	c.load(device)
}

// probe runs all probes on all devices, and returns those that pass.
func (c *company) probe() []string {
	var script strings.Builder
	for name, command := range c.probes {
		fmt.Fprintf(&script, "(%s >/dev/null 2>&1 && echo $HOSTNAME/%s) &\n", command, name)
	}
	devices := append([]string{"till-7"}, stockDevices...)
	passed := make([][]string, len(devices))
	var running sync.WaitGroup
	for i, device := range devices {
		running.Go(func() {
			if out, err := c.machines[device].run(script.String() + "wait"); err == nil {
				passed[i] = strings.Fields(out)
			}
		})
	}
	running.Wait()
	return slices.Sorted(slices.Values(slices.Concat(passed...)))
}
