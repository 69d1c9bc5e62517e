//go:build lab

package lab_test

import (
	"fmt"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"gatemesh/node/api"
	"gatemesh/node/lab/labtest"
)

// ipv6Node returns a host that has only the i-th address of the segment wan, and a default route.
func ipv6Node(lab *labtest.Lab, wan *labtest.Segment, name string, i int) *labtest.Node {
	node := lab.Node(name, 0, 0)
	node.Addr = wan.Plug(node, i)[0]
	node.Run("ip", "-6", "route", "add", "default", "dev", "wan")
	return node
}

// addTemporaryAddress makes the kernel derive a temporary address from the node's address, and prefer it.
func addTemporaryAddress(lab *labtest.Lab, node *labtest.Node, link string) {
	lab.Must(node.Sysctl("net/ipv6/conf/"+link+"/use_tempaddr", "2") == nil, "%s uses temporary addresses", node.Name)
	node.Run("ip", "addr", "change", node.Addr.String()+"/64", "dev", link, "nodad", "mngtmpaddr")
	lab.Eventually(recoverLimit, node.Name+" prefers a temporary address", func() bool {
		route := node.Run("ip", "route", "get", "2001:db8:ffff::1")
		return strings.Contains(route, "src 2001:") && !strings.Contains(route, "src "+node.Addr.String()+" ")
	})
}

// waitListed waits until a gateway lists the named gateways as alive, each as "MESH PUBLIC" without ports.
func waitListed(t *testing.T, lab *labtest.Lab, at *labtest.Gateway, want map[string]string) {
	t.Helper()
	got := map[string]string{}
	listed := lab.Within(recoverLimit, func() bool {
		lab.Observe(100 * time.Millisecond)
		var list []labtest.GatewayInfo
		_ = at.TryJSON(&list, "gateway", "list") // a gateway that starts lists nobody
		clear(got)
		for _, g := range list {
			if g.State == "alive" && want[g.Name] != "" {
				got[g.Name] = strings.TrimSuffix(g.Mesh, ":7946") + " " + strings.TrimSuffix(g.Public, ":51820")
			}
		}
		return fmt.Sprint(got) == fmt.Sprint(want)
	})
	if !listed {
		t.Fatalf("gateway list at %s = %v, want %v", at.Name, got, want)
	}
}

// --public is a name with an A and an AAAA record. Neither is the address that the kernel or the gateway would choose.
// A device learns the named address of its family, whichever way it comes to the gateway.
func TestLabSourceOfPublicName(t *testing.T) {
	patient(t)
	for _, move := range []string{"steering", "drain", "takeover"} {
		t.Run(move, func(t *testing.T) {
			lab := newLab(t)
			wan := lab.Segment("wan", netip.MustParsePrefix("2001:db8:a::/64"), netip.MustParsePrefix("198.51.100.0/24"))
			first := ipv6Node(lab, wan, "gw1", 1).Gateway("gw1", 0)
			named := ipv6Node(lab, wan, "gw2", 2).Gateway("gw2", 0)
			named.Run("ip", "addr", "add", "2001:db8:a::22/64", "dev", "wan", "nodad")
			named.Run("ip", "addr", "add", "198.51.100.22/24", "dev", "wan")
			addTemporaryAddress(lab, named.Node, "wan")
			hosts := filepath.Join(t.TempDir(), "hosts")
			records := "2001:db8:a::22 gw2.example.org\n198.51.100.22 gw2.example.org\n"
			if err := os.WriteFile(hosts, []byte(records), 0o644); err != nil {
				t.Fatal(err)
			}
			named.Wrap("unshare", "--mount", "sh", "-ec", `mount --bind "$0" /etc/hosts; exec "$@"`, hosts)

			first.Start("--name", first.Name)
			first.WaitReady()
			first.CLI("cluster", "set", "steering-addresses", "any")
			var clients []*labtest.Client
			for i, endpoint := range []string{"[2001:db8:a::1]:51820", "198.51.100.1:51820"} {
				name := fmt.Sprintf("device%d", i+1)
				node := ipv6Node(lab, wan, name, 100+i)
				conf := first.AddDevice(name, "--no-backup-gateways", "--endpoint", endpoint)
				clients = append(clients, &labtest.Client{Node: node, Stocked: node.Stock(labtest.Module, conf)})
			}
			if move != "steering" {
				connect(t, lab, clients)
			}
			named.Start("--name", named.Name, "--public", "gw2.example.org:51820", "--key", first.Key(), "--join", first.Addr.String())
			waitOneCluster(lab, []*labtest.Gateway{first, named})
			lab.Observe(2 * time.Second) // the keys are copied
			if move == "takeover" {
				first.Kill()
			} else {
				first.CLI("drain")
			}
			if move == "steering" {
				connect(t, lab, clients)
			}
			for i, want := range []string{"[2001:db8:a::22]:51820", "198.51.100.22:51820"} {
				c := clients[i]
				moved := func() bool {
					_, err := c.PingOnce(inner, time.Second)
					return err == nil && c.Endpoint().String() != c.Config.Peers[0].Endpoint
				}
				lab.Eventually(recoverLimit, c.Name+" has moved", moved)
				if got := c.Endpoint().String(); got != want {
					t.Errorf("%s sends to %s, want %s", c.Name, got, want)
				}
			}
		})
	}
}

// The host's own address is away for a while, and an address of keepalived or kube-vip is left.
func TestLabFloatingAddress(t *testing.T) {
	patient(t)
	for _, c := range []struct {
		name, floating string
		restart        bool
	}{
		{name: "without a subnet", floating: "192.0.2.50/32"},
		{name: "with the LAN's prefix", floating: "192.0.2.50/24"},
		{name: "with a restart", floating: "192.0.2.50/24", restart: true},
	} {
		t.Run(c.name, func(t *testing.T) {
			lab := newLab(t)
			g := lab.Node("gw1", labtest.Internet, 1).Gateway("gw1", 0)
			lab.Must(g.Sysctl("net/ipv4/conf/eth0/promote_secondaries", "1") == nil, "secondary addresses stay")
			g.Run("ip", "addr", "add", c.floating, "dev", "eth0")
			g.Start("--name", g.Name)
			own := map[string]string{"gw1": "192.0.2.1 192.0.2.1"}
			waitListed(t, lab, g, own)

			g.Run("ip", "addr", "del", "192.0.2.1/24", "dev", "eth0")
			g.Run("ip", "route", "replace", "default", "via", "192.0.2.254", "dev", "eth0", "onlink")
			waitListed(t, lab, g, map[string]string{"gw1": "192.0.2.50 192.0.2.50"})
			if c.restart {
				g.Kill()
			}
			g.Run("ip", "addr", "add", "192.0.2.1/24", "dev", "eth0")
			if c.restart {
				g.Start()
			}
			waitListed(t, lab, g, own)
			if got, want := g.AddDevice("phone").Peers[0].Endpoint, g.Public().String(); got != want {
				t.Errorf("a new file names %s, want %s", got, want)
			}
		})
	}
}

// The kernel prefers the newest IPv6 address, here a floating one. The links and the trunks must not depend on it.
func TestLabFloatingAddressCarriesNoLink(t *testing.T) {
	patient(t)
	lab := newLab(t)
	wan := lab.Segment("wan", netip.MustParsePrefix("2001:db8:a::/64"))
	var gws []*labtest.Gateway
	for i, floating := range []string{"2001:db8:a::5000", "2001:db8:a::5001"} {
		name := fmt.Sprintf("gw%d", i+1)
		g := ipv6Node(lab, wan, name, 1+i).Gateway(name, 0)
		g.Run("ip", "addr", "add", floating+"/64", "dev", "wan", "nodad")
		gws = append(gws, g)
	}
	gws[0].Start("--name", "gw1", "--mdns", "off")
	gws[0].WaitReady()
	gws[1].Start("--name", "gw2", "--mdns", "off", "--key", gws[0].Key(), "--join", gws[0].Addr.String())
	waitFollowed(lab, "the start", gws...)
	for _, g := range gws {
		g.Kill()
		g.Run("nft", `table inet floating { chain out { type filter hook output priority 0; `+
			`ip6 saddr 2001:db8:a::5000/127 meta l4proto { tcp, udp } drop; }; }`)
	}
	for _, g := range gws {
		g.Start()
	}
	waitOneCluster(lab, gws)
	waitWellLinked(t, lab, gws)
	gws[0].BlockPorts(meshPort)
	lab.Eventually(recoverLimit, "the gateways link through their trunk", func() bool {
		return checksByName(t, gws[0])["mesh-in-trunk"].Text != ""
	})
}

// The host's oldest address has not passed duplicate address detection, and so receives nothing.
func TestLabTentativeAddress(t *testing.T) {
	patient(t)
	lab := newLab(t)
	wan := lab.Segment("wan", netip.MustParsePrefix("2001:db8:a::/64"))
	g := ipv6Node(lab, wan, "gw1", 1).Gateway("gw1", 0)
	lab.Must(g.Sysctl("net/ipv6/conf/wan/accept_dad", "1") == nil, "duplicates are detected")
	lab.Must(g.Sysctl("net/ipv6/conf/wan/dad_transmits", "1000") == nil, "the detection outlasts the test")
	g.Run("ip", "addr", "add", "2001:db8:a::7/64", "dev", "wan")
	g.Run("ip", "addr", "del", "2001:db8:a::1/64", "dev", "wan")
	g.Run("ip", "addr", "add", "2001:db8:a::1/64", "dev", "wan", "nodad")
	g.Start("--name", g.Name)
	waitListed(t, lab, g, map[string]string{"gw1": "[2001:db8:a::1] [2001:db8:a::1]"})
}

// waitWellLinked waits until no gateway's doctor complains of the links, the trunks or the proxies between gateways.
func waitWellLinked(t *testing.T, lab *labtest.Lab, gws []*labtest.Gateway) {
	t.Helper()
	for _, g := range gws {
		var complaints []string
		quiet := lab.Within(recoverLimit, func() bool {
			complaints = nil
			for name, c := range checksByName(t, g) {
				about := func(word string) bool { return strings.Contains(name, word) }
				if c.Result != api.OK && slices.ContainsFunc([]string{"mesh", "gateway-", "trunk", "prox", "port"}, about) {
					complaints = append(complaints, name+": "+c.Text)
				}
			}
			return len(complaints) == 0
		})
		if !quiet {
			t.Fatalf("doctor at %s = %q, want no complaint", g.Name, complaints)
		}
	}
}

const closedPublicMeshPort = `table inet provider { chain in { type filter hook input priority 0; iifname eth0 th dport 7946 drop; }; }`

var privateNetwork = netip.MustParsePrefix("10.0.0.0/24")

// Three servers of one provider join at private addresses, and the provider's firewall closes the public mesh port.
// Later it is opened for a gateway elsewhere.
func TestLabPrivateJoin(t *testing.T) {
	patient(t)
	lab := newLab(t)
	lan := lab.Segment("private", privateNetwork)
	var inside []*labtest.Gateway
	private, public := map[string]string{}, map[string]string{} // for waitListed
	for i := range 3 {
		name := fmt.Sprintf("gw%d", i+1)
		g := lab.Node(name, labtest.Internet, 1+i).Gateway(name, 0)
		g.LAN = lan.Plug(g.Node, 1+i)[0]
		g.Run("nft", closedPublicMeshPort)
		private[g.Name] = fmt.Sprint(g.LAN, " ", g.Addr)
		public[g.Name] = fmt.Sprint(g.Addr, " ", g.Addr)
		inside = append(inside, g)
	}
	first := inside[0]
	first.Start("--name", first.Name, "--mdns", "off")
	first.WaitReady()
	token := strings.TrimSpace(first.CLI("token", "create", "--quiet", "--address", first.LAN.String()+":7946"))
	inside[1].Start("--name", "gw2", "--mdns", "off", "--key", first.Key(), "--join", first.LAN.String())
	inside[2].Start("--name", "gw3", "--mdns", "off", "--join", token)
	for _, g := range inside {
		waitListed(t, lab, g, private)
	}
	waitWellLinked(t, lab, inside)

	// A gateway elsewhere joins. It uses the public addresses, while the others keep the private ones.
	for _, g := range inside {
		g.Run("nft", "delete", "table", "inet", "provider")
	}
	far := lab.Node("far", labtest.Internet, 9).Gateway("far", 0)
	far.Start("--name", far.Name, "--join", strings.TrimSpace(inside[1].CLI("token", "create", "--quiet")))
	all := append(slices.Clone(inside), far)
	check := func() {
		t.Helper()
		waitOneCluster(lab, all)
		waitListed(t, lab, far, public)
		for _, g := range inside {
			waitListed(t, lab, g, private)
		}
		waitWellLinked(t, lab, all)
	}
	check()

	// All gateways restart.
	for _, g := range all {
		g.Kill()
	}
	for _, g := range all {
		g.Start()
	}
	check()

	// The private network drops the first gateway's packets for a while.
	first.Run("nft", `table inet outage { chain in { type filter hook input priority 0; iifname private drop; }; }`)
	waitListed(t, lab, inside[1], map[string]string{first.Name: public[first.Name]})
	first.Run("nft", "delete", "table", "inet", "outage")
	check()

	// The first gateway's private interface is down for a while.
	first.Run("ip", "link", "set", "private", "down")
	waitListed(t, lab, first, map[string]string{first.Name: public[first.Name]})
	waitListed(t, lab, inside[1], map[string]string{first.Name: public[first.Name]})
	lab.Observe(2 * time.Second) // every link has been made with the new address
	first.Run("ip", "link", "set", "private", "up")
	check()

	if config := first.CLI("gateway", "config"); !strings.Contains(config, first.Addr.String()+":7946") {
		t.Errorf("gateway config names no address for a newcomer outside the private network, want %v", first.Addr)
	}
}

// The public address of a gateway with a private mesh changes for good, as with a new lease. A member outside must learn
// the new address, although the mesh address stays.
func TestLabOutsideAddressChanges(t *testing.T) {
	patient(t)
	lab := newLab(t)
	lan := lab.Segment("private", privateNetwork)
	var gws []*labtest.Gateway
	for i, name := range []string{"gw1", "gw2", "far"} {
		gws = append(gws, lab.Node(name, labtest.Internet, 1+i).Gateway(name, 0))
	}
	first := gws[0]
	far := gws[2]
	first.LAN = lan.Plug(first.Node, 1)[0]
	lan.Plug(gws[1].Node, 2)
	first.Start("--name", first.Name, "--mdns", "off")
	first.WaitReady()
	gws[1].Start("--name", "gw2", "--mdns", "off", "--key", first.Key(), "--join", first.LAN.String())
	far.Start("--name", far.Name, "--mdns", "off", "--key", first.Key(), "--join", first.Addr.String())
	waitOneCluster(lab, gws)

	lab.Must(first.Sysctl("net/ipv4/conf/eth0/promote_secondaries", "1") == nil, "secondary addresses stay")
	first.Run("ip", "addr", "add", "192.0.2.6/24", "dev", "eth0")
	first.Run("ip", "addr", "del", "192.0.2.1/24", "dev", "eth0")
	waitListed(t, lab, far, map[string]string{"gw1": "192.0.2.6 192.0.2.6"})
	waitWellLinked(t, lab, gws)
}

// A newcomer joins a public mesh at a private address, in the ways in which no token names that address. The old member
// keeps the address that it has of the admitting gateway, and the devices keep their endpoint.
func TestLabPrivateJoinIntoPublicMesh(t *testing.T) {
	patient(t)
	for _, way := range []string{"password", "multicast DNS"} {
		t.Run(way, func(t *testing.T) {
			lab := newLab(t)
			lan := lab.Segment("private", privateNetwork)
			var gws []*labtest.Gateway
			for i, name := range []string{"gw1", "old", "new"} {
				gws = append(gws, lab.Node(name, labtest.Internet, 1+i).Gateway(name, 0))
			}
			first := gws[0]
			old := gws[1]
			newcomer := gws[2]
			first.LAN = lan.Plug(first.Node, 1)[0]
			lan.Plug(newcomer.Node, 3)
			// The lab's public addresses count as a LAN's, but the internet carries no multicast.
			newcomer.Run("nft", `table inet provider { chain in { type filter hook input priority 0; iifname eth0 udp sport 5353 drop; }; }`)
			first.Start("--name", first.Name)
			first.WaitReady()
			old.Start("--name", old.Name, "--mdns", "off", "--key", first.Key(), "--join", first.Addr.String())
			waitOneCluster(lab, gws[:2])

			args := []string{"--name", newcomer.Name, "--key", first.Key()}
			if way == "password" {
				file := filepath.Join(t.TempDir(), "password")
				if err := os.WriteFile(file, []byte("a long walk by the harbour"), 0o600); err != nil {
					t.Fatal(err)
				}
				first.CLI("user", "add", "--role", "admin", "--password", "file:"+file, "anna")
				var code api.AdoptionCode
				first.JSON(&code, "gateway", "adoption-code")
				args = []string{
					"--name", newcomer.Name, "--mdns", "off", "--join", first.LAN.String(),
					"--user", "anna", "--password", "file:" + file, "--fingerprint", code.Fingerprint,
				}
			}
			newcomer.Start(args...)
			waitOneCluster(lab, gws)
			waitListed(t, lab, newcomer, map[string]string{"gw1": "10.0.0.1 192.0.2.1", "new": "10.0.0.3 192.0.2.3"})
			waitListed(t, lab, old, map[string]string{"gw1": "192.0.2.1 192.0.2.1", "new": "192.0.2.3 192.0.2.3"})
			waitWellLinked(t, lab, gws)
			if got, want := first.AddDevice("phone").Peers[0].Endpoint, first.Public().String(); got != want {
				t.Errorf("a new file names %s, want %s", got, want)
			}
		})
	}
}

// gw1 adopts gw2 at a private address, while the public mesh port is closed.
func TestLabPrivateAdoption(t *testing.T) {
	patient(t)
	lab := newLab(t)
	lan := lab.Segment("private", privateNetwork)
	var gws []*labtest.Gateway
	private := map[string]string{}
	for i, name := range []string{"gw1", "gw2"} {
		g := lab.Node(name, labtest.Internet, 1+i).Gateway(name, 0)
		g.LAN = lan.Plug(g.Node, 1+i)[0]
		g.Run("nft", closedPublicMeshPort)
		g.Start("--name", name, "--mdns", "off")
		g.WaitReady()
		private[name] = fmt.Sprint(g.LAN, " ", g.Addr)
		gws = append(gws, g)
	}
	var code api.AdoptionCode
	gws[1].JSON(&code, "gateway", "adoption-code")
	file := filepath.Join(t.TempDir(), "code")
	if err := os.WriteFile(file, []byte(code.Code), 0o600); err != nil {
		t.Fatal(err)
	}
	gws[0].CLI("gateway", "add", gws[1].LAN.String(), "--code", "file:"+file, "--yes")
	waitListed(t, lab, gws[0], private)
}

// Gateways that have joined at public addresses keep them, although --join later names a private address.
func TestLabPublicMeshStays(t *testing.T) {
	patient(t)
	lab := newLab(t)
	gws := threeGateways(t, lab)
	lan := lab.Segment("private", privateNetwork)
	public := map[string]string{}
	for i, g := range gws {
		g.LAN = lan.Plug(g.Node, 1+i)[0]
		public[g.Name] = fmt.Sprint(g.Addr, " ", g.Addr)
	}
	key := gws[0].Key()
	for _, g := range gws[1:] {
		g.Stop()
		g.Start("--key", key, "--join", gws[0].LAN.String())
	}
	waitOneCluster(lab, gws)
	lab.Observe(5 * time.Second) // longer than a change of address takes
	for _, g := range gws {
		waitListed(t, lab, g, public)
	}
}
