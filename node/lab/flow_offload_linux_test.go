//go:build lab

package lab_test

import (
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/cilium/ebpf/link"

	"gatemesh/node/lab/labtest"
)

// offloadCounts holds a gateway's packets so far.
type offloadCounts struct{ received, sent, dropped, kernel uint64 }

// countOffload reads the counts from the output of `status --json` and from /proc/net/dev.
func countOffload(t *testing.T, status, interfaces string) (c offloadCounts) {
	t.Helper()
	var s labtest.StatusInfo
	if err := json.Unmarshal([]byte(status), &s); err != nil {
		t.Fatalf("decode the status: %v\n%s", err, status)
	}
	if s.FlowOffload == nil || !s.FlowOffload.On {
		t.Fatalf("status does not show flow offload as on: %s", status)
	}
	_, tunnel, _ := strings.Cut(interfaces, "gatemesh0:")
	for _, column := range []int{1, 9} { // received and sent packets
		packets, _ := strconv.ParseUint(strings.Fields(tunnel)[column], 10, 64)
		c.kernel += packets
	}
	c.received = s.FlowOffload.Received
	c.sent = s.FlowOffload.Sent
	c.dropped = s.FlowOffload.Dropped
	return c
}

func countsOf(t *testing.T, g *labtest.Gateway) func() offloadCounts {
	return func() offloadCounts { return countOffload(t, g.CLI("status", "--json"), g.Run("cat", "/proc/net/dev")) }
}

// waitOffloaded waits until nearly all packets are offloaded.
func waitOffloaded(lab *labtest.Lab, count func() offloadCounts) {
	lab.Eventually(recoverLimit, "the packets are offloaded", func() bool {
		before := count()
		lab.Observe(500 * time.Millisecond)
		after := count()
		return min(after.received-before.received, after.sent-before.sent) > 10*(1+after.kernel-before.kernel)
	})
}

// streamBothWays checks that bulk transfers arrive, and that most of their packets are offloaded.
func streamBothWays(lab *labtest.Lab, c *labtest.Client, host *labtest.Host, d time.Duration, count func() offloadCounts) {
	for _, direction := range []string{"--no-delay", "--reverse"} {
		before := count()
		s, err := c.Stream(host, d, direction)
		after := count()
		lab.Must(err == nil && s.Bytes > 1<<16, "iperf3 %s transfers more than 64 KiB: %+v, %v", direction, s, err)
		received := after.received - before.received
		sent := after.sent - before.sent
		kernel := after.kernel - before.kernel
		lab.Must(received > kernel && sent > kernel/2,
			"iperf3 %s: most packets are offloaded: %d received, %d sent, %d dropped; %d through the TUN",
			direction, received, sent, after.dropped-before.dropped, kernel)
	}
}

// TestLabFlowOffloadChanges changes the host under an offloaded flow, so that the kernel would no longer forward the flow.
func TestLabFlowOffloadChanges(t *testing.T) {
	lab := newLab(t)
	g, host := lab.Gateway("gw1"), lab.Host("host")
	c := gatewayWithClient(t, lab, g, "--flow-offload")
	streamBothWays(lab, c, host, 2*time.Second, countsOf(t, g))
	pings := c.PingUDP(host.EchoUDP(), 5*time.Millisecond)
	rule := func(hook, text string) string {
		return fmt.Sprintf("nft 'table inet later { chain c { type filter hook %s priority 0; %s; }; }'", hook, text)
	}
	const noRule = "nft delete table inet later"
	for _, change := range []struct{ make, undo string }{
		{rule("forward", "iifname gatemesh0 drop"), noRule},
		{rule("forward", "oifname gatemesh0 drop"), noRule},
		{rule("input", "udp dport 51820 drop"), noRule},
		{rule("output", "udp sport 51820 drop"), noRule},
		{"iptables-nft -A FORWARD -p udp -j DROP", "iptables-nft -F"},
		{"ip route add blackhole " + host.LAN.String(), "ip route del " + host.LAN.String()},
		{"ip rule add iif gatemesh0 blackhole", "ip rule del iif gatemesh0 blackhole"},
		{"ip neighbour replace " + host.LAN.String() + " dev eth1 lladdr 02:00:00:00:00:99", "ip neighbour del " + host.LAN.String() + " dev eth1"},
		{"ip xfrm policy add dst " + host.LAN.String() + " dir fwd action block", "ip xfrm policy flush"},
		{"iptables-legacy -A FORWARD -p udp -j DROP", "iptables-legacy -F"}, // the table stays
		{"iptables-legacy -A INPUT -p udp -j DROP", "iptables-legacy -F"},
	} {
		if g.Status().FlowOffload.ShortLeases == "" {
			waitOffloaded(lab, countsOf(t, g))
		} else {
			lab.Eventually(recoverLimit, "flows with short leases", func() bool { return g.Status().FlowOffload.Flows >= 2 })
		}
		g.Run("sh", "-c", change.make)
		changed := time.Now()
		lab.Observe(3 * time.Second)
		replies := pings.Log().Replies
		took := replies[len(replies)-1].At.Sub(changed)
		lab.Must(took < 2500*time.Millisecond, "the flow ends after %s", change.make)
		lab.Measure(took <= time.Second, "the flow ends within 1 s: %v", max(took, 0).Round(time.Millisecond))
		g.Run("sh", "-c", change.undo)
		undone := time.Now()
		lab.Eventually(recoverLimit, "the flow is back", func() bool { return pings.Answered(undone) > 0 })
		lab.Eventually(recoverLimit, "flow offload is on", func() bool { return g.Status().FlowOffload.On }) // IPsec switches it off
		t.Logf("duplicate replies so far: %d", pings.Log().Duplicates)
	}
	waitPrints(t, lab, g, "status --verbose", "short leases because of iptables-legacy")
	lab.Must(pings.Stop().Duplicates == 0, "no packet took both ways")
}

// TestLabFlowOffloadKill kills a gateway with offloaded connections of both IP versions, and starts it without flow offload.
func TestLabFlowOffloadKill(t *testing.T) {
	s := newServerSite(t, 1, false)
	lab, g := s.lab, s.gws[0]
	g.Stop()
	g.Start(append(s.flags[g], "--flow-offload")...)
	g.WaitReady()
	s.clients = append(s.clients, s.addStock("laptop", labtest.PortKept))
	s.waitClients()
	connections := s.open()
	defer closeAll(connections)
	waitOffloaded(lab, countsOf(t, g))

	var links []link.ID
	files, _ := filepath.Glob(fmt.Sprintf("/proc/%d/fdinfo/*", g.Process.PID()))
	for _, file := range files {
		info, _ := os.ReadFile(file) // the descriptor may have been closed
		if m := regexp.MustCompile(`link_id:\s*(\d+)`).FindSubmatch(info); m != nil {
			id, _ := strconv.Atoi(string(m[1]))
			links = append(links, link.ID(id))
		}
	}
	lab.Must(len(links) == 5, "programs are attached to both sides of two cards, and to the TUN: %d", len(links))
	g.Kill()
	for _, id := range links {
		lab.Eventually(recoverLimit, "a program is detached", func() bool {
			l, err := link.NewFromID(id)
			if err == nil {
				l.Close()
			}
			return errors.Is(err, os.ErrNotExist)
		})
	}
	sockets := g.Run("cat", "/proc/net/packet")
	lab.Must(strings.Count(sockets, "\n") == 1, "no packet socket is left: %s", sockets)

	g.Start(append(s.flags[g], "--flow-offload=false")...)
	g.WaitReady()
	lab.Must(g.Status().FlowOffload == nil, "the gateway runs without flow offload")
	for _, outcome := range labtest.Check(connections, hangLimit) {
		lab.Must(outcome.Lost == "", "the connection has survived: %+v", outcome)
	}
}

// TestLabFlowOffloadRestart kills a gateway that has many packet sockets. It starts the gateway again as soon as the
// ports are free, while the kernel may still be releasing those sockets.
func TestLabFlowOffloadRestart(t *testing.T) {
	lab := newLab(t)
	g, host := lab.Gateway("gw1"), lab.Host("host")
	g.Wrap("env", "GOMAXPROCS=16")
	c := gatewayWithClient(t, lab, g, "--flow-offload")
	pings := c.PingUDP(host.EchoUDP(), 5*time.Millisecond)
	waitOffloaded(lab, countsOf(t, g))
	packetSockets := func() int { return strings.Count(g.Run("cat", "/proc/net/packet"), "\n") }
	before := packetSockets()
	lab.Must(!portsAreFree(g), "the gateway has its ports")

	g.Process.MayEnd()
	g.Process.Signal(syscall.SIGKILL)
	took := lab.Eventually(recoverLimit, "the ports are free", func() bool { return portsAreFree(g) })
	lab.Measure(took <= 250*time.Millisecond, "ports free after kill -9, ≤ 0.25 s: %v", took.Round(time.Millisecond))

	next := g.Node.Gateway("gw1-again", 0)
	next.Data = g.Data
	next.Wrap("env", "GOMAXPROCS=16")
	next.Start("--flow-offload")
	next.WaitReady()
	restarted := time.Now()
	lab.Eventually(recoverLimit, "the flow is back", func() bool { return pings.Answered(restarted) > 0 })
	waitOffloaded(lab, countsOf(t, next))
	lab.Eventually(recoverLimit, "the killed process has ended", g.Process.Ended)
	lab.Must(packetSockets() == before, "the killed process has left no packet socket")
	lab.Must(pings.Stop().Duplicates == 0, "no packet was received twice")
}

// portsAreFree reports whether another program can bind the ports of a gateway's mesh and of WireGuard.
func portsAreFree(g *labtest.Gateway) bool {
	for _, port := range []int{meshPort, labtest.WireGuardPort} {
		c, err := g.DialWith(&net.Dialer{LocalAddr: &net.UDPAddr{Port: port}}, "udp", g.Public())
		if err != nil {
			return false
		}
		c.Close()
	}
	l, err := g.Listen(netip.AddrPortFrom(g.Addr, meshPort))
	if err != nil {
		return false
	}
	l.Close()
	return true
}

// TestLabFlowOffloadFallback starts gateways with and without the privileges for flow offload.
func TestLabFlowOffloadFallback(t *testing.T) {
	var capabilities []string // those of the unit, and then that of the drop-in
	for _, name := range []string{"packaging/systemd/gatemesh.service", "docs/host.md"} {
		unit, err := os.ReadFile("../../" + name)
		if err != nil {
			t.Fatal(err)
		}
		ambient := regexp.MustCompile(`(?m)^ *AmbientCapabilities=(.*)$`).FindSubmatch(unit)[1]
		capabilities = append(capabilities, strings.Fields(strings.ReplaceAll(strings.ToLower(string(ambient)), "cap_", ""))...)
	}
	for name, c := range map[string]struct {
		capabilities []string
		status       string
	}{
		"drop-in":    {capabilities, "on at eth0, eth1"},
		"unit":       {capabilities[:len(capabilities)-1], "off: the process lacks CAP_BPF"},
		"no net_raw": {[]string{"net_admin", "bpf"}, "off: the process lacks CAP_NET_RAW"},
		"userspace":  {nil, "off: it needs the data plane tun"},
	} {
		t.Run(name, func(t *testing.T) {
			lab := newLab(t)
			g := lab.Node("gw1", labtest.Internet|labtest.LAN, 1).Gateway("gw1", nobody)
			host := lab.Host("host")
			g.Capabilities = c.capabilities
			client := gatewayWithClient(t, lab, g, "--flow-offload")
			waitPrints(t, lab, g, "status --verbose", c.status)
			began := time.Now()
			pings := client.PingUDP(host.EchoUDP(), 5*time.Millisecond)
			lab.Eventually(recoverLimit, "packets pass", func() bool { return pings.Answered(began) > 200 })
			f := g.Status().FlowOffload
			lab.Must(f.On == (f.Received > 0) && f.On == (f.Sent > 0), "the counts agree with the status: %+v", *f)
		})
	}
}

// TestLabFlowOffloadCards runs the gateway in an emulated machine, because a veth interface has no driver that merges, splits or
// tags packets.
func TestLabFlowOffloadCards(t *testing.T) {
	if *kernelRelease == "" {
		t.Skip("-lab.kernel names no release")
	}
	for _, c := range []struct {
		model  string
		tagged bool
	}{{"virtio-net-pci", false}, {"e1000e", false}, {"e1000e", true}} {
		t.Run(fmt.Sprintf("%s,VLAN=%v", c.model, c.tagged), func(t *testing.T) {
			lab := newLab(t)
			m := lab.Machine("gw1", 1, labtest.MachineConfig{
				Release: *kernelRelease,
				Card:    c.model,
				Tagged:  c.tagged,
				Modules: []string{"e1000e", "8021q", "bridge"},
			})
			host := lab.Host("host")
			const cli = "gatemesh --socket /tmp/data/gatemesh.sock "
			m.Run(fmt.Sprintf("gatemesh up --data /tmp/data --flow-offload --admin off --public %v </dev/null >/tmp/log 2>&1 &",
				netip.AddrPortFrom(m.Addr, labtest.WireGuardPort)))
			defer func() { t.Log(m.Run("uname -r; cat /tmp/log;" + cli + "status --verbose")) }()
			m.Run("for i in $(seq 150); do grep -q 'gateway ready' /tmp/log && break; sleep 1; done")
			conf, err := labtest.ParseConfig(m.Run(cli + "device add laptop --allowed-ips 198.51.100.0/24 2>>/tmp/log"))
			if err != nil {
				t.Fatal(err)
			}
			client := lab.Client("laptop", conf)
			client.Up()
			count := func() offloadCounts { return countOffload(t, m.Run(cli+"status --json"), m.Run("cat /proc/net/dev")) }
			pings := client.PingUDP(host.EchoUDP(), 20*time.Millisecond)
			waitOffloaded(lab, count)
			began := time.Now()
			lab.Eventually(recoverLimit, "offloaded pings are answered", func() bool { return pings.Answered(began) > 100 })
			lab.Must(pings.Stop().Duplicates == 0, "no packet took both ways")
			streamBothWays(lab, client, host, 8*time.Second, count)
		})
	}
}
