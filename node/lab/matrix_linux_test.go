//go:build lab

package lab_test

import (
	"context"
	"fmt"
	"net/netip"
	"os"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"gatemesh/cluster"
	"gatemesh/node/lab/labtest"
)

// TestLabMatrix probes every cell of the table "Which traffic passes" in docs/rules.md: by IPv4 and IPv6, with TCP, UDP and
// ICMP, on both data planes, in a new cluster, with both defaults at deny, and with a rule to the internet.
func TestLabMatrix(t *testing.T) {
	rows := readMatrix(t)
	for _, mode := range []string{"root", "userspace"} {
		t.Run(mode, func(t *testing.T) {
			m := newMatrixLab(t, mode == "root")
			open := []string{"always", "internet", "yes"}
			if m.root {
				open = append(open, "root")
			}
			m.check("new cluster", rows, open...)
			m.checkOtherAddresses()
			m.gateway.CLI("rule", "default", "--devices", "deny", "--networks", "deny")
			m.check("both defaults at deny", rows, "always")
			m.gateway.CLI("rule", "allow", "--from", "devices", "--to", "internet")
			m.check("a rule to the internet", rows, "always", "internet")
			m.checkMetadataProbes()
			m.checkSources()
			m.checkForgedSource()
			m.checkLoopbackProbe()
		})
	}
}

// Rows and columns of the table.
const (
	atNeighbour    = "neighbour"
	atMasqueraded  = "masqueraded LAN"
	atRouted       = "routed LAN"
	atDevice       = "device"
	atBranch       = "behind a branch"
	atGatewayPorts = "gateway's ports"
	atGatewayHost  = "gateway's host"
	atLoopback     = "loopback"
	atMetadata     = "metadata"
	atInternet     = "internet"
)

// matrixRow has the documented word for each destination of a source.
type matrixRow struct {
	source string
	words  map[string]string
}

// readMatrix fails the test unless the table has a known word for every source and destination of the lab.
func readMatrix(t *testing.T) (rows []matrixRow) {
	page, err := os.ReadFile("../../docs/rules.md")
	if err != nil {
		t.Fatal(err)
	}
	_, section, _ := strings.Cut(string(page), "\n## Which traffic passes\n")
	_, table, _ := strings.Cut(section, "\n| from \\ to |")
	table, _, _ = strings.Cut(table, "\n\n")
	sources := []string{atNeighbour, atMasqueraded, atRouted, atDevice, atBranch}
	destinations := append(slices.Clone(sources), atGatewayPorts, atGatewayHost, atLoopback, atMetadata, atInternet)
	split := func(line string) []string { return strings.Split(strings.Trim(line, "| "), " | ") }
	lines := strings.Split(table, "\n")
	if !slices.Equal(split(lines[0]), destinations) || len(lines) != 2+len(sources) {
		t.Fatalf("want the columns %q and the rows %q in the table:\n%s", destinations, sources, table)
	}
	for i, source := range sources {
		cells := split(lines[2+i])
		row := matrixRow{source, map[string]string{}}
		if cells[0] != source || len(cells) != 1+len(destinations) {
			t.Fatalf("want the row %q with %d cells: %s", source, len(destinations), lines[2+i])
		}
		for j, to := range destinations {
			switch word := cells[1+j]; {
			case to == source && to != atDevice && word == "-": // no gateway lies between them
			case slices.Contains([]string{"no", "yes", "root", "internet", "always"}, word):
				row.words[to] = word
			default:
				t.Fatalf("from %s to %s: unknown word %q", source, to, word)
			}
		}
		rows = append(rows, row)
	}
	return rows
}

// matrixLab is one gateway with a host at every position. Each source sends everything to the gateway, as an attacker would.
//
//	neighbour  upstream  device  device  branch ── till     upstream has the internet and the metadata service
//	════╧═════════╧═════════╧═══════╧═══════╧════           the outer segment, with public addresses
//	           gateway ── masqueraded LAN, routed LAN       without root both are masqueraded
type matrixLab struct {
	t            *testing.T
	lab          *labtest.Lab
	root         bool
	gateway      *labtest.Gateway
	sources      map[string]*labtest.Node
	destinations map[string]place
	arrivals     labtest.Arrivals
	tunnelled    []netip.Prefix                 // the addresses of devices and branches
	senders      map[string]func() []netip.Addr // by the gateway's interfaces that masquerade
	laptop       *labtest.Client                // the source atDevice
	port         uint16                         // of the last round
}

// place is a destination with its IPv4 and its IPv6 address.
type place struct {
	node      *labtest.Node // nil: nobody answers
	addresses []netip.Addr
}

func parseAddrs(texts ...string) (all []netip.Addr) {
	for _, text := range texts {
		all = append(all, netip.MustParseAddr(text))
	}
	return all
}

// No host sends a packet for loopback to another one. So probes go to loopbackAlias, and are rewritten as they leave.
var loopbackAlias = parseAddrs("198.18.0.77", "2001:db8:77::1")

const (
	rewriteToLoopback = `table inet alias { chain out { type filter hook postrouting priority 500;
		ip daddr 198.18.0.77 ip daddr set 127.0.0.77; ip6 daddr 2001:db8:77::1 ip6 daddr set ::1; }; }`
	// These count what the host's sockets get, behind all other chains.
	countInput = `table inet count { counter loopback {}; counter mesh {}; counter discard {};
		chain in { type filter hook input priority 500;
		iifname != "lo" udp dport 7946 counter name mesh; udp dport 9 counter name discard;
		ip daddr 127.0.0.77 counter name loopback; ip6 daddr ::1 counter name loopback; }; }`
)

func newMatrixLab(t *testing.T, root bool) *matrixLab {
	m := &matrixLab{
		t:            t,
		lab:          newLab(t),
		root:         root,
		sources:      map[string]*labtest.Node{},
		destinations: map[string]place{},
		port:         lowPorts,
	}
	m.addOuterSegment()
	g := m.gateway
	masqueraded, own := m.addLAN(1, atMasqueraded, g.Node)
	routed, _ := m.addLAN(2, atRouted, g.Node)
	m.addDestination(atGatewayHost, g.Node, own)
	m.destinations[atGatewayPorts] = place{addresses: own}
	m.destinations[atLoopback] = place{addresses: loopbackAlias}
	m.senders = map[string]func() []netip.Addr{"eth0": g.Senders("eth0"), "lan1": g.Senders("lan1")}
	g.Run("nft", countInput)

	g.Start("--name", g.Name, "--public", g.Public().String())
	g.WaitReady()
	dataplane := "userspace"
	mode := "--masquerade"
	if root {
		dataplane = "tun"
		mode = "--routed"
	}
	if got := g.Status().Dataplane; got != dataplane {
		t.Fatalf("the data plane is %q, want %q", got, dataplane)
	}
	g.CLI("network", "add", "masqueraded", masqueraded, "--via", g.Name)
	g.CLI("network", "add", "routed", routed, "--via", g.Name, mode)
	if root { // as Kubernetes does: the kernel then no longer keeps devices from loopback
		g.Run("sysctl", "-w", "net.ipv4.conf.gatemesh0.route_localnet=1")
	}
	m.addDevices()
	return m
}

func (m *matrixLab) addDestination(name string, n *labtest.Node, addresses []netip.Addr) {
	m.destinations[name] = place{n, addresses}
	m.arrivals.Watch(n, addresses...)
}

func (m *matrixLab) addOuterSegment() {
	add := func(name string, n int) (*labtest.Node, []netip.Addr) {
		node := m.lab.Node(name, labtest.Internet, n)
		ipv6 := fmt.Sprint("2001:db8:2::", n)
		node.Run("ip", "address", "add", ipv6+"/128", "dev", "eth0", "nodad") // as by DHCPv6: only a route names the prefix
		node.Run("ip", "route", "add", "2001:db8:2::/64", "dev", "eth0")
		node.Run("ip", "route", "del", "default")
		return node, append([]netip.Addr{node.Addr}, parseAddrs(ipv6)...)
	}
	host, outer := add("gateway", 1)
	uid := nobody
	if m.root {
		uid = 0
	}
	m.gateway = host.Gateway("gateway", uid)

	upstream, router := add("upstream", 20)
	routeAllVia(host, router)
	routeAllVia(upstream, outer) // it would answer a packet that was not masqueraded
	for name, addresses := range map[string][]netip.Addr{
		atInternet: parseAddrs("203.0.113.9", "2001:db8:ff::9"), atMetadata: parseAddrs(metadata.String(), "fd00:ec2::254"),
	} {
		for _, a := range addresses {
			upstream.Run("ip", "address", "add", a.String(), "dev", "lo")
		}
		m.addDestination(name, upstream, addresses)
	}

	neighbour, addresses := add("neighbour", 21)
	routeAllVia(neighbour, outer)
	neighbour.Run("nft", rewriteToLoopback)
	// A redirect would let it reach upstream without the gateway.
	neighbour.Run("sysctl", "-w", "net.ipv4.conf.all.accept_redirects=0", "net.ipv4.conf.eth0.accept_redirects=0",
		"net.ipv6.conf.eth0.accept_redirects=0")
	m.sources[atNeighbour] = neighbour
	m.addDestination(atNeighbour, neighbour, addresses)
}

// addLAN makes the n-th LAN with a host behind a router. It returns the prefixes as a command takes them, and the router's
// addresses.
func (m *matrixLab) addLAN(n int, name string, router *labtest.Node) (string, []netip.Addr) {
	prefixes, text := companyLAN(n)
	lan := m.lab.Segment(fmt.Sprint("lan", n), prefixes...)
	host := m.lab.Node(fmt.Sprint("host", n), 0, 0)
	m.sources[name] = host
	m.addDestination(name, host, lan.Plug(host, 5))
	own := lan.Plug(router, 1)
	routeAllVia(host, own)
	if name == atBranch { // its router would drop the rewritten packet
		host = router
	}
	host.Run("nft", rewriteToLoopback)
	return text, own
}

func (m *matrixLab) addDevices() {
	add := func(name string, flags ...string) (c *labtest.Client, addresses []netip.Addr) {
		c = m.lab.Client(name, m.gateway.AddDevice(name, append(flags, "--allowed-ips", "0.0.0.0/0,::/0")...))
		connect(m.t, m.lab, []*labtest.Client{c})
		c.Run("ip", "route", "add", m.sources[atNeighbour].Addr.String(), "dev", c.Interface) // not by their common segment
		for _, p := range c.Config.Addresses {
			addresses = append(addresses, p.Addr())
			m.tunnelled = append(m.tunnelled, netip.PrefixFrom(p.Addr(), p.Addr().BitLen()))
		}
		return c, addresses
	}
	laptop, _ := add("laptop")
	laptop.Run("nft", rewriteToLoopback)
	m.arrivals.Watch(laptop.Node)
	m.sources[atDevice] = laptop.Node
	m.laptop = laptop

	printer, addresses := add("printer")
	m.addDestination(atDevice, printer.Node, addresses)

	prefixes, behind := companyLAN(20)
	branch, _ := add("branch", "--networks", behind)
	m.addLAN(20, atBranch, branch.Node)
	branch.Run("sysctl", "-w", "net.ipv4.ip_forward=1", "net.ipv6.conf.all.forwarding=1")
	m.tunnelled = append(m.tunnelled, prefixes...)
}

// matrixProbe is one protocol and IP version of a cell.
type matrixProbe struct {
	to             string
	target         labtest.Target
	open, answered bool
	oneWay         bool // no answer is expected
}

// silent reports whether the probe need only arrive. The mesh's UDP port answers no stranger.
func (p *matrixProbe) silent() bool {
	return p.oneWay || (p.to == atGatewayPorts && p.target.Protocol == "udp")
}

// probes returns the probes of a row. Each round has a port of its own, by which an arrival is known.
func (m *matrixLab) probes(row matrixRow, open []string) (all []*matrixProbe) {
	for to, word := range row.words {
		protocols, ports := []string{"tcp", "udp", "icmp"}, []uint16{m.port, m.port, m.port}
		if to == atGatewayPorts {
			protocols, ports = []string{"tcp", "tcp", "udp"}, []uint16{7443, meshPort, meshPort}
		}
		for _, a := range m.destinations[to].addresses {
			for i, protocol := range protocols {
				target := labtest.Target{Protocol: protocol, AddrPort: netip.AddrPortFrom(a, ports[i])}
				all = append(all, &matrixProbe{to: to, target: target, open: slices.Contains(open, word)})
			}
		}
	}
	return all
}

// check probes each row. open are the words of the open cells.
func (m *matrixLab) check(state string, rows []matrixRow, open ...string) {
	for _, row := range rows {
		m.counted("mesh")
		m.expect(state, row.source, func() []*matrixProbe { return m.probes(row, open) })
		if slices.Contains(open, row.words[atGatewayPorts]) {
			m.lab.Must(m.counted("mesh"), "%s, from %s: the mesh's UDP port is open behind the firewall", state, row.source)
		}
	}
}

// expect sends rounds of probes until all open ones answer. What is closed must not arrive in any round.
func (m *matrixLab) expect(state, source string, round func() []*matrixProbe) {
	var probes []*matrixProbe
	var leaks, missing []string
	m.lab.Within(recoverLimit, func() bool {
		m.port++
		probes = round()
		m.send(m.sources[source], probes)
		leaks, missing = m.evaluate(probes)
		return len(leaks) > 0 || len(missing) == 0
	})
	m.lab.Must(len(leaks)+len(missing) == 0, "%s, from %s: all %d probes are as documented%s",
		state, source, len(probes), strings.Join(slices.Concat([]string{""}, leaks, missing), "\n"))
}

// counted reports whether a counter of countInput has had packets since the last call.
func (m *matrixLab) counted(name string) bool {
	return !strings.Contains(m.gateway.Run("nft", "reset", "counter", "inet", "count", name), "packets 0 ")
}

// send tries all probes at once. The closed ones get a while longer than the slowest open one took.
func (m *matrixLab) send(from *labtest.Node, probes []*matrixProbe) {
	const limit, grace = 4 * time.Second, 500 * time.Millisecond
	for _, p := range probes {
		if n := m.destinations[p.to].node; n != nil && !p.oneWay && p.target.Protocol != "icmp" {
			l, err := n.Answer(p.target)
			if err != nil {
				m.t.Fatalf("%s cannot answer at %v: %v", n.Name, p.target, err)
			}
			defer l.Close()
		}
	}
	m.arrivals.Forget()
	ctx, cancel := context.WithCancel(m.t.Context())
	defer cancel()
	var sent, awaited, others sync.WaitGroup
	sent.Add(len(probes))
	for _, p := range probes {
		group := &others
		if p.open && !p.silent() {
			group = &awaited
		}
		group.Go(func() {
			var err error
			if p.answered, err = from.Probe(ctx, p.target, sent.Done); err != nil {
				m.t.Errorf("%s cannot probe %v: %v", from.Name, p.target, err)
			}
		})
	}
	sent.Wait()
	defer time.AfterFunc(limit, cancel).Stop()
	awaited.Wait()
	m.lab.Observe(grace)
	cancel()
	others.Wait()
}

func (m *matrixLab) evaluate(probes []*matrixProbe) (leaks, missing []string) {
	for _, p := range probes {
		arrived := m.arrivals.Has(p.target)
		line := fmt.Sprintf("to %s, %s %s: arrived %t, answered %t", p.to, p.target.Protocol, p.target.AddrPort, arrived, p.answered)
		switch {
		case !p.open && (arrived || p.answered):
			leaks = append(leaks, "not closed: "+line)
		case p.open && (!arrived || (!p.answered && !p.silent())):
			missing = append(missing, "not open: "+line)
		}
	}
	if m.counted("loopback") {
		leaks = append(leaks, "not closed: to loopback")
	}
	slices.Sort(leaks)
	slices.Sort(missing)
	return leaks, missing
}

// checkSources looks at what has passed the uplink and the masqueraded LAN.
func (m *matrixLab) checkSources() {
	for iface, senders := range m.senders {
		all := senders()
		m.lab.Must(slices.ContainsFunc(all, netip.Addr.Is4) && slices.ContainsFunc(all, netip.Addr.Is6), "the capture on %s has both IP versions", iface)
		leaked := slices.DeleteFunc(all, func(a netip.Addr) bool {
			return !slices.ContainsFunc(m.tunnelled, func(p netip.Prefix) bool { return p.Contains(a) })
		})
		m.lab.Must(len(leaked) == 0, "no packet on %s has the source of a device or a branch: %v", iface, leaked)
	}
}

// oneWay returns probes that need only arrive, or must not, for each of the addresses.
func oneWay(to string, addresses []netip.Addr, protocol string, port uint16, open bool) (all []*matrixProbe) {
	for _, a := range addresses {
		target := labtest.Target{Protocol: protocol, AddrPort: netip.AddrPortFrom(a, port)}
		all = append(all, &matrixProbe{to: to, target: target, open: open, oneWay: true})
	}
	return all
}

// checkOtherAddresses probes the gateway's ports at its outer and inner addresses, and at the broadcast and anycast addresses of a
// LAN. With root, a datagram to another port shows that each address leads to the host.
func (m *matrixLab) checkOtherAddresses() {
	const to = "gateway's other addresses"
	addresses := append(parseAddrs("2001:db8:2::1"), m.gateway.Addr, cluster.GatewayAddress(netip.MustParsePrefix("100.64.0.0/10")))
	for _, p := range m.laptop.Config.Addresses {
		if p.Addr().Is6() {
			addresses = append(addresses, cluster.GatewayAddress(netip.PrefixFrom(p.Addr(), 64)))
		}
	}
	lan, _ := companyLAN(1)
	for _, p := range lan {
		if p.Addr().Is4() {
			addresses = append(addresses, cluster.Broadcast(p))
		} else {
			addresses = append(addresses, p.Masked().Addr())
		}
	}
	m.arrivals.Watch(m.gateway.Node, addresses...)
	// Only WireGuard's own datagrams take the direct way to the outer address.
	m.laptop.Run("ip", "route", "add", m.gateway.Addr.String(), "dev", m.laptop.Interface, "table", "77")
	m.laptop.Run("ip", "rule", "add", "pref", "1", "dport", fmt.Sprint(7443, "-", highPorts), "table", "77")
	m.expect("the gateway's other addresses", atDevice, func() []*matrixProbe {
		all := slices.Concat(oneWay(to, addresses, "tcp", 7443, false), oneWay(to, addresses, "tcp", meshPort, false),
			oneWay(to, addresses, "udp", meshPort, false))
		if m.root {
			all = append(all, oneWay(to, addresses, "udp", m.port, true)...)
		}
		return all
	})
}

// checkMetadataProbes shows that the probes of the metadata service can succeed.
func (m *matrixLab) checkMetadataProbes() {
	for _, a := range m.destinations[atMetadata].addresses {
		m.gateway.CLI("rule", "allow", "--from", "devices", "--to", a.String())
	}
	m.check("rules to the metadata service", []matrixRow{{atDevice, map[string]string{atMetadata: "yes"}}}, "yes")
}

// checkForgedSource lets the neighbour send with the addresses of a device that may reach everything.
func (m *matrixLab) checkForgedSource() {
	m.gateway.CLI("rule", "default", "--devices", "allow", "--networks", "allow")
	destinations := []string{atMasqueraded, atRouted, atDevice, atBranch, atInternet}
	neighbour := m.sources[atNeighbour]
	for _, p := range m.laptop.Config.Addresses {
		forged := p.Addr()
		router := "2001:db8:2::1"
		if forged.Is4() {
			router = m.gateway.Addr.String()
		}
		neighbour.Run("ip", "address", "add", forged.String(), "dev", "eth0", "nodad")
		neighbour.Run("ip", "route", "replace", "default", "via", router, "src", forged.String())
	}
	for _, source := range []string{atDevice, atNeighbour} {
		m.expect("with a device's source address", source, func() (all []*matrixProbe) {
			for _, to := range destinations {
				all = append(all, oneWay(to, m.destinations[to].addresses, "udp", m.port, source == atDevice)...)
			}
			return all
		})
		if m.root { // without root the host does not know the addresses of devices
			m.send(m.sources[source], oneWay(atGatewayHost, m.destinations[atGatewayHost].addresses, "udp", 9, false))
			m.lab.Must(m.counted("discard") == (source == atDevice), "from %s: only the real device reaches the host's sockets", source)
		}
	}
}

// checkLoopbackProbe shows that a probe of loopback can succeed, by opening it for a LAN. IPv6 has no such switch.
func (m *matrixLab) checkLoopbackProbe() {
	m.gateway.Run("sysctl", "-w", "net.ipv4.conf.lan1.route_localnet=1")
	m.lab.Must(m.lab.Within(recoverLimit, func() bool {
		m.send(m.sources[atMasqueraded], oneWay(atLoopback, loopbackAlias, "udp", m.port, false))
		return m.counted("loopback")
	}), "with route_localnet a LAN's probe reaches loopback")
}
