//go:build lab

package lab_test

import (
	"context"
	"fmt"
	"net"
	"net/http"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"gatemesh/internal/testenv"
	"gatemesh/node/api"
	"gatemesh/node/api/rpc"
	"gatemesh/node/lab/labtest"
)

// balancerHost is the number of the balancer's addresses. docs/availability.md#behind-a-load-balancer has the same.
const balancerHost = 40

// TestLabBalancer puts three gateways behind each kind of load balancer, with the flags and files of the manual. Six
// stock clients, three of them behind routers, can reach only the balancer.
func TestLabBalancer(t *testing.T) {
	for name, start := range map[string]func(*balancedCluster){
		"nginx":              (*balancedCluster).startNginx,
		"Traefik":            (*balancedCluster).startTraefik,
		"DNAT":               func(c *balancedCluster) { c.startDNAT(false) },
		"DNAT with new port": func(c *balancedCluster) { c.startDNAT(true) },
	} {
		t.Run(name, func(t *testing.T) {
			c := newBalancedCluster(t)
			start(c)
			c.tellCluster()
			c.connect()
			c.checkDoctor()
			c.rollingUpdate()
			c.checkKill()
			c.checkSilentHost()
		})
	}
	t.Run("Traefik with its default timeout", func(t *testing.T) {
		c := newBalancedCluster(t)
		c.defaultTimeout = true
		c.startTraefik()
		c.tellCluster() // the balancer's address on the lab's LAN is not private, so only the setting identifies it
		c.connect()
		took := c.lab.Eventually(3*time.Minute, "doctor names the balancer", func() bool {
			out, _ := c.gateways[0].TryCLI("doctor") // other checks may fail
			return strings.Contains(out, c.host.LAN.String()+" forgets idle flows")
		})
		t.Logf("doctor named the balancer %v after the devices fell idle", labtest.Round(took))
	})
}

type balancedCluster struct {
	t              *testing.T
	lab            *labtest.Lab
	host           *labtest.Node // of the balancer
	gateways       []*labtest.Gateway
	devices        []*labtest.Device
	defaultTimeout bool // Traefik's file does not set udp.timeout

	healthChecked bool // the balancer leaves out the gateways that are not ready

	// Without a health check: leaveOut reconfigures the balancer without a gateway, as an administrator does for an update.
	leaveOut func(*labtest.Gateway)
	// With a health check: when the balancer last moved flows, and how many gateways it uses.
	moved    atomic.Pointer[time.Time]
	backends atomic.Int32
}

// restoreAll puts all gateways back into a balancer without a health check.
func (c *balancedCluster) restoreAll() { c.leaveOut(nil) }

// page returns the code blocks under a heading of the page on load balancers.
func (c *balancedCluster) page(heading string) (blocks []string) {
	page, err := os.ReadFile("../../docs/availability.md")
	if err != nil {
		c.t.Fatal(err)
	}
	_, section, _ := strings.Cut(string(page), "# "+heading+"\n")
	section, _, _ = strings.Cut(section, "\n#")
	for paragraph := range strings.SplitSeq(section, "\n\n") {
		if strings.HasPrefix(paragraph, "    ") {
			blocks = append(blocks, strings.TrimSpace(strings.ReplaceAll(paragraph, "\n    ", "\n"))+"\n")
		}
	}
	if len(blocks) == 0 {
		c.t.Fatalf("the page has no code under the heading %q", heading)
	}
	return blocks
}

func newBalancedCluster(t *testing.T) *balancedCluster {
	c := &balancedCluster{t: t, lab: newLab(t)}
	c.host = c.lab.Node("balancer", labtest.Internet|labtest.LAN, balancerHost)
	flags := strings.Fields(c.page("Behind a load balancer")[0])[2:]
	for i := range 3 {
		name := fmt.Sprint("gw", i+1)
		g := c.lab.Node(name, labtest.LAN, i+1).Gateway(name, 0)
		g.OwnBootID()
		g.Run("ip", "route", "add", "default", "via", c.host.LAN.String())
		own := append([]string{"--name", name}, flags...)
		if i > 0 {
			own = append(own, "--key", c.gateways[0].Key(), "--join", c.gateways[0].LAN.String())
		}
		g.Start(own...)
		g.WaitReady()
		c.gateways = append(c.gateways, g)
	}
	waitOneCluster(c.lab, c.gateways)
	return c
}

// writeWithout writes a balancer's file without the line of the gateway g. If g is nil, it writes all lines.
func (c *balancedCluster) writeWithout(path, text string, g *labtest.Gateway) {
	lines := slices.DeleteFunc(slices.Collect(strings.Lines(text)), func(line string) bool {
		return g != nil && strings.Contains(line, g.LAN.String()+":")
	})
	if err := os.WriteFile(path, []byte(strings.Join(lines, "")), 0o644); err != nil {
		c.t.Fatal(err)
	}
}

func (c *balancedCluster) waitListening() {
	c.lab.Eventually(recoverLimit, "the balancer listens", func() bool { return c.host.Run("ss", "-Huln", "sport", "=", "51820") != "" })
}

func (c *balancedCluster) startNginx() {
	testenv.NeedPrograms(c.t, "nginx")
	dir := c.t.TempDir()
	text := c.page("nginx")[0]
	conf, pid := filepath.Join(dir, "nginx.conf"), filepath.Join(dir, "pid")
	c.writeWithout(conf, text, nil)
	// As root: a worker that changes its user would outlive a test that crashes.
	command := []string{"nginx", "-e", "stderr", "-c", conf, "-g", "daemon off; user root; pid " + pid + ";"}
	c.host.Start("nginx", nil, command...)
	c.waitListening()
	c.leaveOut = func(g *labtest.Gateway) {
		c.writeWithout(conf, text, g)
		c.host.Run(append(command, "-s", "reload")...)
		c.t.Logf("%s nginx reloads", clock())
		c.lab.Observe(time.Second)
	}
}

func (c *balancedCluster) startTraefik() {
	testenv.NeedPrograms(c.t, "traefik")
	const reloadTime = 5 * time.Second // Traefik reads its file at most every 2 s
	dir := c.t.TempDir()
	blocks := c.page("Traefik")
	staticFile, routesFile, closeFlows := blocks[0], blocks[1], blocks[2]
	routes := filepath.Join(dir, "routes.yml")
	if c.defaultTimeout {
		staticFile, _, _ = strings.Cut(staticFile, "    udp:")
		staticFile += "providers: {file: {filename: routes.yml}}\n"
	}
	c.writeWithout(filepath.Join(dir, "traefik.yml"), staticFile+"global: {checkNewVersion: false}\n", nil)
	c.writeWithout(routes, routesFile, nil)
	traefik := c.host.Start("traefik", nil, "env", "--chdir", dir, "traefik", "--configFile=traefik.yml")
	c.t.Cleanup(func() { traefik.Kill() }) // it would wait for its flows
	c.waitListening()
	c.lab.Observe(reloadTime)
	c.leaveOut = func(g *labtest.Gateway) {
		c.writeWithout(routes, routesFile, g)
		c.lab.Observe(reloadTime)
		if g != nil {
			c.host.Run(strings.Fields(strings.ReplaceAll(closeFlows, c.gateways[0].LAN.String(), g.LAN.String()))...)
			c.t.Logf("%s flows to %s are closed", clock(), g.Name)
		}
	}
}

// startDNAT makes a balancer like kube-proxy. It leaves a gateway out after three failed checks, half a second apart.
func (c *balancedCluster) startDNAT(masquerade bool) {
	testenv.NeedPrograms(c.t, "conntrack")
	c.healthChecked = true
	if err := c.host.Sysctl("net/ipv4/ip_forward", "1"); err != nil {
		c.t.Fatal(err)
	}
	// Gateways reach out through a NAT, as in a cloud's private subnet. So a direct answer would lead a device away.
	c.host.Run("nft", `table ip lb { chain pre { type nat hook prerouting priority -100; };
		chain post { type nat hook postrouting priority 100; oifname eth0 masquerade fully-random; }; }`)
	// So would a reply that is in flight when its flow is deleted. The rule of docs/availability.md drops such
	// replies. Here it applies for only a second around the deletion, so that it hides no direct answer at other times.
	c.host.Run("nft", `table ip lb { set removed { type ipv4_addr; timeout 1s; };
		chain forward { type filter hook forward priority 0; ip saddr @removed udp sport 51820 ct state new drop; }; }`)
	if masquerade {
		c.host.Run("nft", "add rule ip lb post ct status dnat masquerade fully-random")
	}
	var checker sync.WaitGroup
	c.t.Cleanup(checker.Wait)
	checker.Go(func() {
		failures := map[*labtest.Gateway]int{}
		var used []*labtest.Gateway
		for ; c.t.Context().Err() == nil; time.Sleep(500 * time.Millisecond) {
			healthy := slices.DeleteFunc(slices.Clone(c.gateways), func(g *labtest.Gateway) bool {
				failures[g]++
				if c.isReady(g) {
					failures[g] = 0
				}
				return failures[g] >= 3
			})
			if len(healthy) > 0 && !slices.Equal(healthy, used) {
				c.setBackends(used, healthy)
				used = healthy
			}
		}
	})
	c.waitBackends()
}

func (c *balancedCluster) waitBackends() {
	c.lab.Eventually(recoverLimit, "the balancer uses all gateways", func() bool { return c.backends.Load() == 3 })
}

func (c *balancedCluster) isReady(g *labtest.Gateway) bool {
	dial := func(context.Context, string, string) (net.Conn, error) {
		return c.host.Dial(netip.AddrPortFrom(g.LAN, 8080), time.Second)
	}
	client := http.Client{Timeout: time.Second, Transport: &http.Transport{DialContext: dial, DisableKeepAlives: true}}
	response, err := client.Get("http://gateway/readyz")
	if err != nil {
		return false
	}
	defer response.Body.Close()
	return response.StatusCode == http.StatusOK
}

// setBackends gives new flows to the healthy gateways, and ends the flows of the others.
func (c *balancedCluster) setBackends(used, healthy []*labtest.Gateway) {
	var targets []string
	for i, g := range healthy {
		targets = append(targets, fmt.Sprintf("%d : %s", i, g.LAN))
	}
	rule := fmt.Sprintf("flush chain ip lb pre; add rule ip lb pre ip daddr %s udp dport 51820 dnat to numgen inc mod %d map { %s }",
		c.host.Addr, len(targets), strings.Join(targets, ", "))
	removed := slices.DeleteFunc(slices.Clone(used), func(g *labtest.Gateway) bool { return slices.Contains(healthy, g) })
	for _, g := range removed {
		rule += fmt.Sprintf("; add element ip lb removed { %s }", g.LAN)
	}
	if _, err := c.host.Try("", "nft", rule); err != nil && c.t.Context().Err() == nil {
		c.t.Error(err)
	}
	for _, g := range removed {
		_, _ = c.host.Try("", "conntrack", "-D", "-p", "udp", "--reply-src", g.LAN.String()) // it fails if there is no flow
		c.moved.Store(new(time.Now()))
	}
	c.backends.Store(int32(len(healthy)))
}

// tellCluster runs the page's command for this kind of balancer.
func (c *balancedCluster) tellCluster() {
	blocks := c.page("Behind a load balancer")
	withHealthCheck, command := blocks[1], blocks[2]
	if c.healthChecked {
		command = withHealthCheck
	}
	c.gateways[0].CLI(strings.Fields(command)[1:]...)
}

func (c *balancedCluster) connect() {
	for i := range 6 {
		name := fmt.Sprint("d", i+1)
		router := []labtest.Router{labtest.NoRouter, labtest.PortKept}[i/3]
		c.devices = append(c.devices, c.lab.Home(name, router).Device(c.gateways[0].AddDevice(name)))
	}
	waitEnrolled(c.lab, c.gateways)
	for _, d := range c.devices {
		if err := d.Up(); err != nil {
			c.t.Fatal(err)
		}
	}
	c.settle()
}

// settle waits until all devices have replies, and their keys have been renewed and copied.
func (c *balancedCluster) settle() {
	c.watch(func(pingers []*labtest.Pinger) {
		c.lab.Must(c.allReply(pingers, time.Now(), recoverLimit), "all devices have replies")
		c.lab.Observe(5 * time.Second)
	})
	for _, d := range c.devices {
		if at := d.Endpoint(); at != netip.AddrPortFrom(c.host.Addr, labtest.WireGuardPort) {
			c.t.Errorf("%s has left the balancer for %v", d.Name, at)
		}
	}
}

// watch has all devices ping while a function runs.
func (c *balancedCluster) watch(during func([]*labtest.Pinger)) (logs []labtest.PingLog) {
	var pingers []*labtest.Pinger
	for _, d := range c.devices {
		pingers = append(pingers, d.Ping(inner, pingEvery))
	}
	c.lab.Observe(time.Second)
	during(pingers)
	for _, p := range pingers {
		logs = append(logs, p.Stop())
	}
	return logs
}

func (c *balancedCluster) allReply(pingers []*labtest.Pinger, since time.Time, limit time.Duration) bool {
	return c.lab.Within(limit, func() bool {
		return !slices.ContainsFunc(pingers, func(p *labtest.Pinger) bool { return p.Answered(since) == 0 })
	})
}

// checkDoctor expects that the probes of both peers count, at whichever gateway they arrive.
func (c *balancedCluster) checkDoctor() {
	if c.healthChecked { // this DNAT does not lead the gateways' own datagrams back to them
		return
	}
	for _, g := range c.gateways {
		out, _ := g.TryCLI("doctor", "--verbose") // other checks may fail
		c.lab.Must(strings.Contains(out, "is reached by 2 of 2 gateways"), "doctor at %s finds the public port open", g.Name)
	}
}

func (c *balancedCluster) restart(g *labtest.Gateway) {
	g.Start()
	waitOneCluster(c.lab, c.gateways)
	if c.healthChecked {
		c.waitBackends()
	} else {
		c.restoreAll()
	}
}

func (c *balancedCluster) rollingUpdate() {
	var stops labtest.Durations
	logs := c.watch(func([]*labtest.Pinger) {
		for _, g := range c.gateways {
			begin := time.Now()
			g.Process.MayEnd()
			g.Process.Signal(syscall.SIGTERM)
			if !c.healthChecked {
				c.lab.Observe(time.Second)
				c.leaveOut(g)
			}
			c.lab.Eventually(recoverLimit, g.Name+" has ended", g.Process.Ended)
			stops = append(stops, time.Since(begin))
			c.restart(g)
		}
	})
	lost, answered := 0, 0
	for i, log := range logs {
		lost += len(log.Lost)
		answered += len(log.Replies)
		for _, at := range log.Lost[:min(len(log.Lost), 5)] {
			c.t.Logf("%s lost the ping of %s", c.devices[i].Name, at.Format(time.StampMilli))
		}
	}
	c.lab.Measure(lost == 0, "rolling update: %d of %d pings lost; stops took %v", lost, lost+answered, stops)
	c.lab.Must(lost <= 2*len(c.devices), "rolling update: at most the answers are lost that were under way when a flow ended")
	c.settle()
}

// busiest returns the gateway to which most devices send.
func (c *balancedCluster) busiest() *labtest.Gateway {
	var devices []api.Device
	c.gateways[0].JSON(&devices, "device", "list")
	flows := map[string]int{}
	for _, d := range devices {
		if d.Reach != nil && d.Reach.Proxy != "" {
			flows[d.Reach.Proxy]++
		} else {
			flows[d.Gateway]++
		}
	}
	return slices.MaxFunc(c.gateways, func(a, b *labtest.Gateway) int { return flows[a.Name] - flows[b.Name] })
}

// checkKill kills a gateway's process, and expects all devices back. Every balancer notices the kill; nginx and Traefik
// need up to three datagrams of a device for that.
func (c *balancedCluster) checkKill() {
	g := c.busiest()
	var killed time.Time
	logs := c.watch(func(pingers []*labtest.Pinger) {
		killed = g.Kill()
		c.lab.Must(c.allReply(pingers, time.Now(), recoverLimit), "all devices return after a kill")
		c.lab.Observe(time.Second)
	})
	c.measureGap("kill", logs, killed)
	c.restart(g)
	c.settle()
}

func (c *balancedCluster) measureGap(fault string, logs []labtest.PingLog, at time.Time) {
	var worst time.Duration
	delay := 3 * pingEvery
	if c.healthChecked {
		delay = c.moved.Load().Sub(at)
	}
	for _, log := range logs {
		gap, _ := log.Gap(at, time.Now())
		worst = max(worst, gap)
	}
	c.lab.Measure(worst <= delay+500*time.Millisecond, "%s: gap %v, of which the balancer took %v", fault, labtest.Round(worst), labtest.Round(delay))
}

// checkSilentHost takes a gateway's host off the network. The devices return only behind a health check, and the overview
// must have predicted that.
func (c *balancedCluster) checkSilentHost() {
	g := c.busiest()
	var killed time.Time
	client := rpc.NewClient(g.Socket())
	defer client.Close()
	o, err := api.ShowOverview.Call(c.t.Context(), client, "", nil)
	if err != nil {
		c.t.Fatal(err)
	}
	// When the balancer's ARP entry expires, after 15 to 45 s, Traefik gets an error and opens a new flow. Keep the host silent.
	if err := c.host.Sysctl("net/ipv4/neigh/eth1/ucast_solicit", "100"); err != nil {
		c.t.Fatal(err)
	}
	logs := c.watch(func(pingers []*labtest.Pinger) {
		g.Run("ip", "link", "set", "eth1", "down")
		killed = g.Kill()
		back := c.allReply(pingers, time.Now(), killRecovery)
		c.lab.Must(back == c.healthChecked, "all devices return: %v, want %v", back, c.healthChecked)
		c.lab.Must(back == o.CanLoseOne, "the overview has predicted that: it said %v: %s", o.CanLoseOne, o.Because)
	})
	if c.healthChecked {
		c.measureGap("silent host", logs, killed)
	}
}
