//go:build lab

package lab_test

import (
	"cmp"
	"encoding/json"
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"testing"
	"time"

	"gatemesh/node/api"
	"gatemesh/node/internal/membership"
	"gatemesh/node/lab/labtest"
)

// unplugged returns a gateway whose one interface is down and has no address, as early in a boot.
func unplugged(lab *labtest.Lab, name string, i int) *labtest.Gateway {
	g := lab.Node(name, labtest.Internet, i).Gateway(name, 0)
	unplug(g)
	return g
}

func unplug(g *labtest.Gateway) {
	g.Run("ip", "link", "set", "eth0", "down")
	g.Run("ip", "addr", "flush", "dev", "eth0")
}

// lease gives the host of g the i-th address in place of the one it has, and a default route.
func lease(g *labtest.Gateway, i int) {
	g.Run("ip", "link", "set", "eth0", "up")
	g.Readdress(netip.MustParsePrefix(fmt.Sprintf("192.0.2.%d/24", i)))
	g.Run("ip", "route", "replace", "default", "via", "192.0.2.254")
}

func addDockerBridge(g *labtest.Gateway) {
	g.Run("ip", "link", "add", "docker0", "up", "type", "bridge")
	g.Run("ip", "addr", "add", "172.17.0.1/16", "dev", "docker0")
}

func startWithOneKey(gws ...*labtest.Gateway) {
	key := membership.NewClusterKey().Unused()
	for _, g := range gws {
		g.Start("--name", g.Name, "--key", key)
	}
	for _, g := range gws {
		g.WaitReady()
	}
}

// waitFollowed waits until the gateways are one cluster in which each lists all at the addresses that their hosts have.
func waitFollowed(lab *labtest.Lab, after string, gws ...*labtest.Gateway) {
	took := lab.Eventually(recoverLimit, "one cluster at the hosts' addresses after "+after, func() bool {
		lab.Observe(100 * time.Millisecond)
		for _, at := range gws {
			var list []labtest.GatewayInfo
			_ = at.TryJSON(&list, "gateway", "list") // the list stays empty while the gateway restarts
			for _, g := range gws {
				if !slices.ContainsFunc(list, func(m labtest.GatewayInfo) bool {
					atHostAddress := m.Mesh == netip.AddrPortFrom(g.Addr, meshPort).String() && m.Public == g.Public().String()
					return m.Name == g.Name && m.State == "alive" && atHostAddress
				}) {
					return false
				}
			}
		}
		return true
	})
	lab.Measure(took <= 5*time.Second, "healed ≤ 5 s after %s: %v", after, took.Round(time.Millisecond))
	waitOneCluster(lab, gws)
}

// listsProblem reports whether the output of `gatemesh status` has a problem.
func listsProblem(status string) bool {
	return strings.Contains(status, "warning") || strings.Contains(status, "critical")
}

// checksByName returns what doctor says, also if a check fails.
func checksByName(t *testing.T, g *labtest.Gateway) map[string]api.Check {
	t.Helper()
	out, failed := g.TryCLI("doctor", "--json")
	var list []api.Check
	if err := json.Unmarshal([]byte(out), &list); err != nil {
		t.Fatalf("doctor --json printed no list of checks: %v; the command returned %v", err, failed)
	}
	all := map[string]api.Check{}
	for _, c := range list {
		all[c.Name] = c
	}
	return all
}

func tokenAddresses(t *testing.T, g *labtest.Gateway) string {
	t.Helper()
	token, err := membership.ParseJoinToken(strings.TrimSpace(g.CLI("token", "create", "--quiet")))
	if err != nil {
		t.Fatal(err)
	}
	var addrs []string
	for _, m := range token.Members {
		addrs = append(addrs, m.Addr)
	}
	return strings.Join(addrs, " ")
}

// Two gateways start with one key before their network is up, so each creates a cluster. One host runs Docker.
func TestLabBootBeforeNetwork(t *testing.T) {
	patient(t)
	lab := newLab(t)
	a, b := unplugged(lab, "a", 1), unplugged(lab, "b", 2)
	addDockerBridge(b)
	startWithOneKey(a, b)
	if out := b.CLI("status"); !strings.Contains(out, "no address that other machines can reach") {
		t.Errorf("status without a network does not say that the gateway has no address:\n%s", out)
	}
	lease(a, 1)
	lease(b, 2)
	waitFollowed(lab, "the network came up", a, b)
	if got, want := tokenAddresses(t, b), "192.0.2.2:7946 192.0.2.1:7946"; got != want {
		t.Errorf("a token names the addresses %s, want %s", got, want)
	}
	connect(t, lab, addClients(t, lab, b, 1))
	lab.Eventually(recoverLimit, "status warns of nothing", func() bool {
		return !listsProblem(a.CLI("status") + b.CLI("status"))
	})

	b.Kill()
	unplug(b)
	b.Start()
	b.WaitReady()
	if got := b.AddDevice("early").Peers[0].Endpoint; got != b.Public().String() {
		t.Errorf("after a restart without a network a new file has the endpoint %s, want %s", got, b.Public())
	}
	lease(b, 2)
	waitFollowed(lab, "the next boot", a, b)
}

// The interfaces are up long before DHCP answers, so the gateways meet at their link-local addresses.
func TestLabBootBeforeLease(t *testing.T) {
	patient(t)
	lab := newLab(t)
	gws := []*labtest.Gateway{unplugged(lab, "a", 1), unplugged(lab, "b", 2), unplugged(lab, "c", 3)}
	for _, g := range gws {
		g.Run("ip", "link", "set", "eth0", "up")
	}
	startWithOneKey(gws...)
	waitOneCluster(lab, gws)
	for i, g := range gws {
		lease(g, 1+i)
	}
	waitFollowed(lab, "the leases", gws...)
}

// Two gateways are a cluster on a machine that has only loopback, or a container bridge. With the data directories that
// hold those addresses they start on two machines. With -lab.last, that program writes the directories.
func TestLabStoredLoopback(t *testing.T) {
	patient(t)
	for _, stored := range []string{"", "172.17.0.1"} {
		at := cmp.Or(stored, "127.0.0.1")
		t.Run(at, func(t *testing.T) {
			lab := newLab(t)
			a, b := unplugged(lab, "a", 1), unplugged(lab, "b", 2)
			if stored != "" {
				addDockerBridge(a)
				addDockerBridge(b)
			}
			key := membership.NewClusterKey().Unused()
			var before []*labtest.Gateway
			for i, g := range []*labtest.Gateway{a, b} {
				old := a.Gateway("old-"+g.Name, 0)
				old.Data = g.Data
				if *lastRelease != "" {
					old.Use(*lastRelease)
				}
				old.Start("--name", g.Name, "--key", key, "--dataplane", "userspace", "--join", []string{"", at}[i],
					"--mesh", fmt.Sprintf("%s:%d", stored, 7946+i), "--listen", fmt.Sprintf(":%d", 51820+i))
				old.WaitReady()
				before = append(before, old)
			}
			waitOneCluster(lab, before)
			for _, old := range before {
				old.Kill()
			}
			for i, g := range []*labtest.Gateway{a, b} {
				lease(g, 1+i)
				g.Start("--mesh", ":7946", "--listen", ":51820")
			}
			waitFollowed(lab, "the start", a, b)
		})
	}
}

// --mesh names an address that the host gets only later, and then loses.
func TestLabMeshAddressComesLate(t *testing.T) {
	patient(t)
	lab := newLab(t)
	g := unplugged(lab, "a", 1)
	g.Start("--name", g.Name, "--mesh", "192.0.2.1:7946")
	says := func(text string) {
		lab.Eventually(recoverLimit, "status says: "+text, func() bool {
			lab.Observe(100 * time.Millisecond)
			return strings.Contains(fmt.Sprint(g.TryCLI("status")), text)
		})
	}
	says("waits until this host has the address of --mesh 192.0.2.1:7946")
	lease(g, 1)
	waitFollowed(lab, "the address came", g)
	lease(g, 2)
	says("this host no longer has 192.0.2.1")
}

// A gateway loses the address that a device sends to. The mesh is on the LAN, so no gateway takes the device over. The device is
// idle, so only the gateways can make it roam.
func TestLabDeviceFollowsNewAddress(t *testing.T) {
	patient(t)
	for _, role := range []string{"alone", "serving", "proxy"} {
		t.Run(role, func(t *testing.T) {
			lab := newLab(t)
			entry := lab.Gateway("gw1")
			start := func(g *labtest.Gateway, flags ...string) {
				g.Start(append(flags, "--name", g.Name, "--public", g.Public().String(), "--mesh", g.LAN.String()+":7946")...)
				g.WaitReady()
			}
			start(entry)
			serving := entry
			c := lab.Client("device", entry.AddDevice("device", "--no-backup-gateways").Quiet())
			if role != "alone" {
				other := lab.Gateway("gw2")
				start(other, "--key", entry.Key(), "--join", entry.LAN.String())
				waitOneCluster(lab, []*labtest.Gateway{entry, other})
				if role == "proxy" {
					serving = other
					entry.CLI("drain")
				} else {
					other.CLI("drain")
				}
				lab.Observe(time.Second) // the other gateway learns of it
			}
			connect(t, lab, []*labtest.Client{c})
			lab.Observe(time.Second) // the keepalives of the handshake end
			if at := serving.Devices()[0].Gateway; at != serving.Name {
				t.Fatalf("the device is served by %s, want %s", at, serving.Name)
			}
			if to := c.Endpoint(); to != entry.Public() {
				t.Fatalf("the device sends to %v, want %v", to, entry.Public())
			}

			keyed := c.Peer().LastHandshake
			lease(entry, 11)
			took := lab.Eventually(recoverLimit, "the device sends to the new address", func() bool { return c.Endpoint() == entry.Public() })
			lab.Measure(took <= 4*time.Second, "the device follows within 4 s: %v", labtest.Round(took))
			lab.Eventually(recoverLimit, "the device is served", func() bool {
				_, err := c.PingOnce(inner, time.Second)
				return err == nil
			})
			lab.Must(c.Peer().LastHandshake.Equal(keyed), "the device follows without a handshake")
		})
	}
}

// All gateways lose the addresses that they remember of each other, in several ways.
func TestLabNewAddresses(t *testing.T) {
	patient(t)
	lab := newLab(t)
	gws := []*labtest.Gateway{unplugged(lab, "a", 1), unplugged(lab, "b", 2), unplugged(lab, "c", 3)}
	renumber := func(to ...int) {
		for i, g := range gws {
			lease(g, to[i])
		}
	}
	renumber(1, 2, 3)
	startWithOneKey(gws...)
	waitOneCluster(lab, gws)

	gws[1].BlockPorts(meshPort, labtest.WireGuardPort)
	lab.Eventually(recoverLimit, "doctor says that b runs", func() bool {
		checks := checksByName(t, gws[0])
		c := checks["gateway-down"]
		if strings.Contains(c.Hint, "evict") {
			t.Errorf("doctor says %q with the hint %q, want no advice to evict", c.Text, c.Hint)
		}
		return t.Failed() || strings.Contains(checks["mesh-blocked"].Text, "b at 192.0.2.2:7946")
	})
	gws[1].BlockPorts()

	renumber(11, 12, 13)
	waitFollowed(lab, "new leases", gws...)

	for _, g := range gws {
		g.Kill()
	}
	renumber(21, 22, 23)
	for _, g := range gws {
		g.Start()
	}
	waitFollowed(lab, "a power cut", gws...)

	renumber(22, 23, 21)
	for _, g := range gws {
		g.Run("ip", "neigh", "flush", "all") // as the announcements of DHCP clients do
	}
	waitFollowed(lab, "an exchange of addresses", gws...)

	for i := range 5 {
		lease(gws[0], 30+i)
		unplug(gws[1])
		lab.Observe(500 * time.Millisecond)
		lease(gws[1], 23)
		lab.Observe(500 * time.Millisecond)
	}
	lease(gws[0], 40)
	waitFollowed(lab, "an address that changed each second and an interface that came and went", gws...)
}

// Two gateways have the same private address behind two routers that forward a port to each.
func TestLabPortForwards(t *testing.T) {
	patient(t)
	lab := newLab(t)
	var gws []*labtest.Gateway
	for i, name := range []string{"a", "b"} {
		router := lab.Node("router-"+name, labtest.Internet, 1+i)
		g := router.Behind(name, map[uint16]uint16{uint16(17001 + i): 7946, 51820: 51820}).Gateway(name, 0)
		g.Addr = router.Addr
		gws = append(gws, g)
	}
	a, b := gws[0], gws[1]
	a.Start("--name", "a", "--mesh-public", "192.0.2.1:17001")
	a.WaitReady()
	b.Start("--name", "b", "--mesh-public", "192.0.2.2:17002", "--join", strings.TrimSpace(a.CLI("token", "create", "--quiet")))
	t.Log("one cluster after", waitOneCluster(lab, gws))
	connect(t, lab, addClients(t, lab, b, 1))
	for _, g := range gws {
		g.Kill()
	}
	for _, g := range gws {
		g.Start()
	}
	t.Log("after a restart without flags:", waitOneCluster(lab, gws))
	for i, g := range gws {
		lab.Eventually(recoverLimit, g.Name+" is reached through its router", func() bool {
			c := checksByName(t, g)
			return c["reachable"].Text == fmt.Sprintf("the other gateway can connect to %s:%d", g.Addr, 17001+i) &&
				c["public"].Text == g.Public().String()+" (UDP, devices) is reached by 1 of 1 gateways asked"
		})
	}
}

// A router admits nothing from the new address, but does admit the device's backup gateways.
func TestLabNewAddressBehindNAT(t *testing.T) {
	patient(t)
	for _, mesh := range []string{"same address", "LAN"} {
		t.Run(mesh, func(t *testing.T) {
			lab := newLab(t)
			gws := []*labtest.Gateway{lab.Gateway("gw1"), lab.Gateway("gw2"), lab.Gateway("gw3")}
			var join []string
			for _, g := range gws {
				flags, at := []string{"--name", g.Name}, g.Addr
				if mesh == "LAN" {
					flags, at = append(flags, "--public", g.Public().String(), "--mesh", g.LAN.String()+":7946"), g.LAN
				}
				g.Start(append(flags, join...)...)
				g.WaitReady()
				join = []string{"--key", g.Key(), "--join", at.String()}
			}
			waitOneCluster(lab, gws)
			gws[0].CLI("gateway", "policy", "prefer", "gw1", "--tag", "home", "--force")
			conf := gws[0].AddDevice("laptop", "--tag", "home")
			waitEnrolled(lab, gws)
			home := lab.Home("laptop", labtest.PortKept)
			home.Stock(labtest.Module, conf).Up()
			ping := home.Ping(inner, pingEvery)
			lab.Eventually(recoverLimit, "gw1 serves the laptop, whose router admits all gateways", func() bool {
				shown := gws[0].CLI("device", "show", "laptop")
				return strings.Contains(shown, "gw1, gw2, gw3\nfailover   if gw1 dies")
			})

			lease(gws[0], 11)
			lab.Observe(100 * time.Millisecond) // replies that were on their way
			took := awaitReply(lab, ping, time.Now(), "the laptop is served again")
			lab.Measure(took <= 4*time.Second, "the laptop is served again within 4 s: %v", labtest.Round(took))
			served := time.Now()
			lab.Observe(10 * time.Second) // its preference draws it back, through a proxy
			gap, _ := ping.Log().Gap(served, time.Now())
			lab.Measure(gap <= 3*time.Second, "afterwards it pauses for at most 3 s: %v", labtest.Round(gap))
		})
	}
}
