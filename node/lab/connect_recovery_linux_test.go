//go:build lab

package lab_test

import (
	"encoding/json"
	"fmt"
	"net/netip"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"syscall"
	"testing"
	"time"

	"gatemesh/node/lab/labtest"
	"gatemesh/vpn/client"
	"gatemesh/vpn/client/control"
	"gatemesh/vpn/vpntest"
)

// connectClient is `gatemesh connect` as root on a machine of its own.
type connectClient struct {
	*labtest.Home
	name, program, dir string
	process            *labtest.Process
}

// gatewaysWithResolver is like threeGateways. Without a resolver, a client with a full tunnel would be degraded.
func gatewaysWithResolver(t *testing.T, lab *labtest.Lab) []*labtest.Gateway {
	gws := threeGateways(t, lab)
	resolver := lab.Node("resolver", labtest.LAN, 210)
	resolver.ServeDNS(resolver.LAN, labtest.NoSuchName)
	gws[0].CLI("dns", "set", "--resolvers", resolver.LAN.String())
	return gws
}

// newConnectClient adds a device at g. The client is not started.
func newConnectClient(t *testing.T, lab *labtest.Lab, g *labtest.Gateway, name string, router labtest.Router) *connectClient {
	t.Helper()
	c := &connectClient{Home: lab.Home(name, router), name: name, program: g.Program(), dir: t.TempDir()}
	if err := os.WriteFile(filepath.Join(c.dir, "device.conf"), []byte(g.CLI("device", "add", name)), 0o600); err != nil {
		t.Fatal(err)
	}
	return c
}

// start runs the client with its own /etc. The hosts file there is the only source of names.
func (c *connectClient) start(flags ...string) {
	c.process = c.Start("connect", nil, slices.Concat([]string{
		"unshare", "--mount", "sh", "-ec", privateEtc, c.dir,
		c.program, "connect", "--state", filepath.Join(c.dir, "state"), filepath.Join(c.dir, "device.conf"),
	}, flags)...)
}

// status returns the zero value unless the client is connected.
func (c *connectClient) status() (s client.Status) {
	if out, err := c.Try("", c.program, "connect", "status", "--json", "--state", filepath.Join(c.dir, "state")); err == nil {
		_ = json.Unmarshal([]byte(out), &s)
	}
	return s
}

// knows reports whether the client is connected, and its list has exactly these gateways.
func (c *connectClient) knows(gws []*labtest.Gateway) bool {
	list := c.status().Gateways
	return len(list) == len(gws) && !slices.ContainsFunc(gws, func(g *labtest.Gateway) bool {
		return !slices.ContainsFunc(list, func(s client.GatewayStatus) bool { return s.Name == g.Name })
	})
}

// defaultGateway returns the name of the gateway at which the next search begins, "" if the client is not connected.
func (c *connectClient) defaultGateway() string {
	for _, g := range c.status().Gateways {
		if g.Default {
			return g.Name
		}
	}
	return ""
}

// awaitGateway waits until name returns the name of one of the gateways, and returns that gateway.
func awaitGateway(lab *labtest.Lab, gws []*labtest.Gateway, what string, name func() string) *labtest.Gateway {
	var i int
	lab.Eventually(recoverLimit, what, func() bool {
		want := name()
		i = slices.IndexFunc(gws, func(g *labtest.Gateway) bool { return g.Name == want })
		return i >= 0
	})
	return gws[i]
}

// addGateway starts a gateway that joins the cluster of member.
func addGateway(lab *labtest.Lab, name string, member *labtest.Gateway) *labtest.Gateway {
	g := lab.Gateway(name)
	g.Start("--name", g.Name, "--public", g.Public().String(), "--key", member.Key(), "--join", member.Addr.String())
	g.WaitReady()
	return g
}

// awaitReply waits for the answer to a ping that was sent after t, and returns how long after t the answer came.
func awaitReply(lab *labtest.Lab, ping *labtest.Ping, t time.Time, what string) (took time.Duration) {
	lab.Eventually(recoverLimit, what, func() bool {
		at, ok := ping.Log().FirstAfter(t)
		took = at.Sub(t)
		return ok
	})
	return took
}

// TestLabConnectOrder restarts a client under each condition of its search, and looks where its first initiation goes.
func TestLabConnectOrder(t *testing.T) {
	lab := newLab(t)
	gws := gatewaysWithResolver(t, lab)
	server := lab.Host("server")
	for len(gws) < 10 {
		gws = append(gws, addGateway(lab, fmt.Sprintf("gw%d", len(gws)+1), gws[0]))
	}
	c := newConnectClient(t, lab, gws[0], "laptop", labtest.NoRouter)
	nobody := netip.MustParseAddr("192.0.2.49")
	lab.Node("silent", labtest.Internet, 49).ListenSilently(labtest.WireGuardPort)
	waitEnrolled(lab, gws)
	c.start()
	lab.Eventually(recoverLimit, "the client knows ten gateways", func() bool { return c.knows(gws) })

	// restart stops the client, calls fault, and returns the destinations of the initiations after the next start.
	restart := func(what, prefer string, fault func()) (tried []netip.Addr) {
		c.process.Stop()
		fault()
		sent := c.Record(labtest.Internet, func(packet []byte) bool {
			message := labtest.Payload(packet) // the random ID of a DNS query can begin like an initiation
			isInitiation := len(message) == vpntest.InitiationSize && message[0] == labtest.Initiation
			return isInitiation && netip.AddrFrom4([4]byte(packet[12:16])) == c.Addr
		})
		began := time.Now()
		c.start("--prefer", prefer)
		lab.Eventually(recoverLimit, what+": the client connects", func() bool { return c.status().State == client.Connected })
		took := time.Since(began)
		_, err := c.PingOnce(server.LAN, recoverLimit)
		lab.Must(err == nil, "%s: the client reaches the server (%v)", what, err)
		lab.Measure(took <= 3*time.Second, "%s: connected %v after the program was started, target 3 s", what, labtest.Round(took))
		for _, packet := range sent.Packets() {
			tried = append(tried, netip.AddrFrom4([4]byte(packet[16:20])))
		}
		return tried
	}
	// saved returns the gateway n places after the default in the stopped client's list. The default of a running client still
	// changes after it has connected, when the cluster steers the client to another gateway.
	saved := func(n int) *labtest.Gateway {
		var state client.State
		text, err := os.ReadFile(filepath.Join(c.dir, "state", "client.json"))
		if err != nil {
			t.Fatal(err)
		}
		if err := json.Unmarshal(text, &state); err != nil {
			t.Fatalf("decode the client's state: %v", err)
		}
		list := state.Config.Gateways
		i := slices.IndexFunc(list, func(g control.Gateway) bool { return g.Endpoint == state.Last })
		if i < 0 {
			t.Fatalf("the default %q is not in the client's list", state.Last)
		}
		return gws[slices.IndexFunc(gws, func(g *labtest.Gateway) bool { return g.Name == list[(i+n)%len(list)].Name })]
	}
	// wantOrder is like restart. The function fault returns where the first initiations must go.
	wantOrder := func(what, prefer string, fault func() []netip.Addr) {
		var want []netip.Addr
		tried := restart(what, prefer, func() { want = fault() })
		lab.Must(len(tried) >= len(want) && slices.Equal(tried[:len(want)], want), "%s: tried %v, want first %v", what, tried, want)
	}
	lastUsed := func() []netip.Addr { return []netip.Addr{saved(0).Addr} }

	awaitGateway(lab, gws, "the client has a default", c.defaultGateway)
	wantOrder("preferred name alive", "alive.example:51820", func() []netip.Addr {
		preferred := saved(5).Addr
		hosts := fmt.Sprintf("%s alive.example\n%s dead.example\n", preferred, nobody)
		if err := os.WriteFile(filepath.Join(c.dir, "hosts"), []byte(hosts), 0o644); err != nil {
			t.Fatal(err)
		}
		return []netip.Addr{preferred}
	})
	wantOrder("preferred name dead", "dead.example:51820", func() []netip.Addr { return []netip.Addr{nobody, saved(0).Addr} })
	wantOrder("preferred name unresolvable", "unknown.example:51820", lastUsed)

	var dead *labtest.Gateway
	wantOrder("last used dead", "none", func() []netip.Addr {
		dead = saved(0)
		dead.Kill()
		return []netip.Addr{dead.Addr, saved(1).Addr}
	})
	lab.Eventually(recoverLimit, "the client has a new default", func() bool { return !slices.Contains([]string{"", dead.Name}, c.defaultGateway()) })
	wantOrder("the new default after a restart", "none", lastUsed)

	dead.Start()
	dead.WaitReady()
	lab.Eventually(recoverLimit, "the client knows ten gateways again", func() bool { return c.knows(gws) })
	restart("all but the last of ten dead", "none", func() {
		survivor := saved(9)
		for _, g := range gws {
			if g != survivor {
				g.Kill()
			}
		}
		lab.Observe(5 * time.Second) // the survivor notices
	})
}

// TestLabConnectGatewaysReplaced replaces all gateways, one by one, by gateways with other addresses.
func TestLabConnectGatewaysReplaced(t *testing.T) {
	lab := newLab(t)
	gws := gatewaysWithResolver(t, lab)
	server := lab.Host("server")
	clients := make([]*connectClient, 30)
	for i := range clients {
		router := []labtest.Router{labtest.PortKept, labtest.Symmetric, labtest.Carrier}[i%3]
		clients[i] = newConnectClient(t, lab, gws[0], fmt.Sprintf("client%d", i), router)
	}
	waitEnrolled(lab, gws)
	for _, c := range clients {
		c.start()
	}
	awaitList := func() {
		for _, c := range clients {
			lab.Eventually(recoverLimit, c.name+" knows the running gateways", func() bool { return c.knows(gws) })
		}
	}
	awaitList()
	var pings []*labtest.Ping
	for _, c := range clients {
		pings = append(pings, c.Ping(server.LAN, 100*time.Millisecond))
	}

	var drains []labtest.Period
	for i := range gws {
		gws = append(gws, addGateway(lab, fmt.Sprintf("new%d", i+1), gws[0]))
		waitOneCluster(lab, gws)
		awaitList()
		logFenced(t, gws[0])
		began := time.Now()
		gws[0].Stop()
		t.Logf("%s drained: %v", gws[0].Name, clockTimes(began, time.Now()))
		drains = append(drains, labtest.Period{From: began, Until: time.Now()})
		gws = gws[1:]
		awaitList()
		lab.Observe(2 * time.Second)
	}

	logFenced(t, gws...)
	var answered, inside, outside int // pings; the lost ones by whether they were sent inside a drain
	for i, ping := range pings {
		log := ping.Log()
		answered += len(log.Replies)
		if len(log.Lost) > 0 {
			t.Logf("%s (%s) lost pings at %v", clients[i].name, clients[i].Router, clockTimes(log.Lost...))
		}
		for _, sent := range log.Lost {
			if slices.ContainsFunc(drains, func(d labtest.Period) bool { return !sent.Before(d.From) && !sent.After(d.Until) }) {
				inside++
			} else {
				outside++
			}
		}
	}
	lab.Must(inside+outside == 0, "%d pings answered, %d lost in the drains, %d lost outside them, target 0", answered, inside, outside)
	for i, c := range clients {
		awaitReply(lab, pings[i], drains[2].Until, c.name+" reaches the server through the new gateways")
		pings[i].Stop()
		c.process.Stop()
		c.start()
	}
	awaitList()
}

// logFenced logs how many packets gateways have dropped after a late heartbeat. On a host that is short of CPU time,
// these drops explain lost pings.
func logFenced(t *testing.T, gws ...*labtest.Gateway) {
	fenced := regexp.MustCompile(`(?m)^gatemesh_dropped_packets_total{reason="fenced"} .*`)
	for _, g := range gws {
		t.Logf("%s: %s", g.Name, fenced.FindString(g.CLI("gateway", "metrics")))
	}
}

// clockTimes returns minutes and seconds, for comparison with the logs.
func clockTimes(times ...time.Time) (texts []string) {
	for _, t := range times {
		texts = append(texts, t.Format("04:05.0"))
	}
	return texts
}

// TestLabConnectGaps measures the silence after each fault, for `gatemesh connect` and for a stock client.
func TestLabConnectGaps(t *testing.T) {
	const interval, patience = 10 * time.Millisecond, 20 * time.Second
	lab := newLab(t)
	gws := gatewaysWithResolver(t, lab)
	server := lab.Host("server")
	client := newConnectClient(t, lab, gws[0], "connect", labtest.NoRouter)
	stock := lab.Client("stock", gws[0].AddDevice("stock"))
	waitEnrolled(lab, gws)
	client.start()
	stock.Up()
	lab.Eventually(recoverLimit, "the client knows three gateways", func() bool { return client.knows(gws) })

	faults := []struct {
		name   string
		target time.Duration
		begin  func(device *labtest.Node, g *labtest.Gateway) (end func())
	}{
		{"gateway killed", 200 * time.Millisecond, func(_ *labtest.Node, g *labtest.Gateway) func() {
			g.Kill()
			return func() {
				g.Start()
				g.WaitReady()
				waitOneCluster(lab, gws)
			}
		}},
		{"network changed", 500 * time.Millisecond, func(device *labtest.Node, _ *labtest.Gateway) func() {
			a := device.Addr.As4()
			a[3] ^= 128
			device.Readdress(netip.PrefixFrom(netip.AddrFrom4(a), 24))
			return func() {}
		}},
		{"own path cut", 1500 * time.Millisecond, func(device *labtest.Node, g *labtest.Gateway) func() {
			lab.Cut([]*labtest.Node{device}, []*labtest.Node{g.Node})
			return lab.Heal
		}},
	}
	nameAt := map[string]string{}
	for _, g := range gws {
		nameAt[g.Public().String()] = g.Name
	}
	rounds := size(2, 20)
	for _, fault := range faults {
		for _, device := range []*labtest.Node{client.Node, stock.Node} {
			var gaps labtest.Durations
			for range rounds {
				ping := device.Ping(server.LAN, interval)
				awaitReply(lab, ping, time.Now(), device.Name+" reaches the server")
				lab.Observe(2 * time.Second) // the successor gets the keys
				serving := awaitGateway(lab, gws, device.Name+" sends to a gateway", func() string {
					if device == stock.Node {
						return nameAt[stock.Endpoint().String()]
					}
					return nameAt[client.status().Endpoint]
				})
				began := time.Now()
				end := fault.begin(device, serving)
				done := time.Now()
				back := lab.Within(patience, func() bool {
					_, ok := ping.Log().FirstAfter(done)
					return ok
				})
				gap, _ := ping.Stop().Gap(began, time.Now())
				end()
				if !back {
					lab.Must(device == stock.Node, "%s: only the stock client may stay away; %s is not back after %v", fault.name, device.Name, patience)
					break
				}
				gaps = append(gaps, gap)
			}
			if device == stock.Node {
				t.Logf("%s: stock client: %v", fault.name, gaps)
				continue
			}
			lab.Measure(gaps.P(1) <= fault.target, "%s: gatemesh connect: %v, target %v", fault.name, gaps, fault.target)
		}
	}
}

// TestLabConnectFrozen stops the clients' processes for ten minutes, in which the gateways and routers forget them.
func TestLabConnectFrozen(t *testing.T) {
	if !labtest.Full() {
		t.Skip("it takes ten minutes; -lab.full runs this test")
	}
	lab := newLab(t)
	gws := gatewaysWithResolver(t, lab)
	server := lab.Host("server")
	stock := lab.Client("stock", gws[0].AddDevice("stock"))
	var clients []*connectClient
	for i := range 20 {
		clients = append(clients, newConnectClient(t, lab, gws[0], fmt.Sprintf("client%d", i), labtest.PortKept))
	}
	waitEnrolled(lab, gws)
	stock.Up()
	_, err := stock.PingOnce(server.LAN, recoverLimit)
	lab.Must(err == nil, "the stock client reaches the server (%v)", err)
	stock.Process.Signal(syscall.SIGSTOP)
	for _, c := range clients {
		c.start()
		lab.Eventually(recoverLimit, c.name+" connects", func() bool { return c.knows(gws) })
		c.process.Signal(syscall.SIGSTOP)
	}
	lab.Observe(10 * time.Minute)

	thaw := func(device *labtest.Node, process *labtest.Process) time.Duration {
		began := time.Now()
		process.Signal(syscall.SIGCONT)
		ping := device.Ping(server.LAN, 10*time.Millisecond)
		defer ping.Stop()
		return awaitReply(lab, ping, began, device.Name+" reaches the server after the thaw")
	}
	var gaps labtest.Durations
	for _, c := range clients {
		gaps = append(gaps, thaw(c.Node, c.process))
	}
	lab.Measure(gaps.P(1) <= time.Second, "gatemesh connect has an answer after the thaw: %v, target 1 s", gaps)
	t.Logf("stock client: %v", labtest.Round(thaw(stock.Node, stock.Process)))
}
