//go:build lab

package lab_test

import (
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"strings"
	"testing"

	"gatemesh/node/lab/labtest"
)

// threeSites is the lab of TestLabNetworks. The sites meet only on the internet, but for the servers. rome2 starts later.
//
//	anna bert carl dora printer branch ── till       a host behind the branch
//	══╧════╧════╧════╧════╧═══════╧═══════════       internet
//	berlin      paris ──┬── rome ──┬── rome2         gateways
//	  │           │     │    │     │     │
//	office       LAN  servers LAN ─┘    LAN          a host in each; only office and servers are named
type threeSites struct {
	t        *testing.T
	lab      *labtest.Lab
	root     bool // the gateways run as root, and so with a TUN
	gateways map[string]*labtest.Gateway
	running  []*labtest.Gateway
	clients  map[string]*labtest.Client
	ends     []*end
	arrivals labtest.Arrivals
	rules    map[string]companyRule // by ID
	networks bool                   // the default: what lies behind gateways is open
	round    int                    // of probes
}

// end is a place where probes begin or end.
type end struct {
	name      string
	node      *labtest.Node // nil: every gateway
	addresses []netip.Addr
	selectors []string // the words of rules that stand for it
	kind      endKind
	gateway   string // of an unnamed host: the gateway that reaches the host
}

type endKind int

const (
	endDevice endKind = iota // or a host behind one
	endNamed                 // a host in a named network
	endUnnamed
	endMetadata
	endGateway
)

var (
	companyDevices = []struct{ name, tag string }{
		{name: "anna", tag: "admin"},
		{name: "bert", tag: "helpdesk"},
		{name: "carl", tag: "helpdesk"},
		{name: "dora"},
		{name: "printer", tag: "office"},
		{name: "branch", tag: "office"},
	}
	metadata = netip.MustParseAddr("169.254.169.254")
)

// companyLAN returns the prefixes of the n-th LAN, also as a command takes them.
func companyLAN(n int) ([]netip.Prefix, string) {
	ipv4, ipv6 := fmt.Sprintf("10.%d.0.0/24", n), fmt.Sprintf("fd10:%d::/64", n)
	return []netip.Prefix{netip.MustParsePrefix(ipv4), netip.MustParsePrefix(ipv6)}, ipv4 + "," + ipv6
}

func newThreeSites(t *testing.T, root bool) *threeSites {
	c := &threeSites{
		t:        t,
		lab:      newLab(t),
		root:     root,
		gateways: map[string]*labtest.Gateway{},
		clients:  map[string]*labtest.Client{},
		rules:    map[string]companyRule{},
	}
	c.addSites()
	for _, name := range []string{"berlin", "paris", "rome"} {
		c.join(name)
	}
	_, office := companyLAN(1)
	_, servers := companyLAN(99)
	c.cli("network", "add", "office", office, "--via", "berlin")
	c.cli("network", "add", "servers", servers, "--via", "paris,rome")
	c.addDevices()
	return c
}

func (c *threeSites) add(e *end) *end {
	c.ends = append(c.ends, e)
	if e.node != nil {
		c.arrivals.Watch(e.node, e.addresses...)
	}
	return e
}

func (c *threeSites) end(name string) *end {
	return c.ends[slices.IndexFunc(c.ends, func(e *end) bool { return e.name == name })]
}

// addLAN makes the n-th LAN with a host in it.
func (c *threeSites) addLAN(n int, host *end) *labtest.Segment {
	prefixes, _ := companyLAN(n)
	lan := c.lab.Segment(fmt.Sprint("lan", n), prefixes...)
	host.node = c.lab.Node(host.name, 0, 0)
	host.addresses = lan.Plug(host.node, 5)
	c.add(host)
	return lan
}

func (c *threeSites) addSites() {
	uid := nobody
	if c.root {
		uid = 0
	}
	servers := c.addLAN(99, &end{name: "server", kind: endNamed, selectors: []string{"network:servers"}})
	c.add(&end{name: "metadata", kind: endMetadata, addresses: []netip.Addr{metadata}, selectors: []string{metadata.String()}})
	for i, name := range []string{"berlin", "paris", "rome", "rome2"} {
		g := c.lab.Node(name, labtest.Internet, i+1).Gateway(name, uid)
		c.gateways[name] = g
		host := &end{name: "host-" + name, kind: endUnnamed, gateway: name}
		if name == "berlin" {
			host = &end{name: "office", kind: endNamed, selectors: []string{"network:office"}}
		}
		own := c.addLAN(i+1, host).Plug(g.Node, 1)
		if name == "berlin" { // the other hosts have no route back, and depend on masquerading
			routeAllVia(host.node, own)
		} else {
			own = append(own, servers.Plug(g.Node, 10+i)...)
			g.Run("ip", "link", "set", "lan99", "multicast", "off") // else gateways find each other there, and dial like a probe
		}
		c.add(&end{name: name, kind: endGateway, node: g.Node, addresses: own})
		c.arrivals.Watch(g.Node, inner)
		host.node.Run("ip", "address", "add", metadata.String(), "dev", "lo")
		g.Run("ip", "route", "add", metadata.String(), "via", host.addresses[0].String())
		c.arrivals.Watch(host.node, metadata)
	}
	c.add(&end{name: "inner", kind: endGateway, addresses: []netip.Addr{inner}})
}

func routeAllVia(n *labtest.Node, router []netip.Addr) {
	for _, a := range router {
		n.Run("ip", "route", "add", "default", "via", a.String())
	}
}

// join starts a gateway for the first time.
func (c *threeSites) join(name string) {
	g := c.gateways[name]
	flags := []string{"--name", name, "--site", strings.TrimSuffix(name, "2"), "--public", g.Public().String()}
	if len(c.running) > 0 {
		flags = append(flags, "--key", c.running[0].Key(), "--join", c.running[0].Addr.String())
	}
	g.Start(flags...)
	g.WaitReady()
	c.running = append(c.running, g)
	c.lab.Eventually(recoverLimit, "the first gateway has the entry of "+name, func() bool {
		return strings.Contains(c.cli("gateway", "list", "--json"), g.Public().String())
	})
	want := "userspace"
	if c.root {
		want = "tun"
	}
	if got := g.Status().Dataplane; got != want {
		c.t.Fatalf("%s has the data plane %q, want %q", name, got, want)
	}
}

func (c *threeSites) cli(args ...string) string {
	c.t.Helper()
	return strings.TrimSpace(c.running[0].CLI(args...))
}

func (c *threeSites) addDevices() {
	_, behind := companyLAN(20)
	waitOneCluster(c.lab, c.running)
	for i, d := range companyDevices {
		e := &end{name: d.name, selectors: []string{d.name, "devices"}}
		var flags []string
		if d.tag != "" {
			e.selectors = append(e.selectors, "tag:"+d.tag)
			flags = append(flags, "--tag", d.tag)
		}
		if d.name == "branch" {
			flags = append(flags, "--networks", behind)
		}
		conf := c.running[i%len(c.running)].AddDevice(d.name, flags...) // it stays at the site that its file names
		for _, p := range conf.Addresses {
			e.addresses = append(e.addresses, p.Addr())
		}
		c.clients[d.name] = c.lab.Client(d.name, conf)
		e.node = c.clients[d.name].Node
		c.add(e)
	}
	branch := c.end("branch")
	till := &end{name: "till", selectors: branch.selectors}
	router := c.addLAN(20, till).Plug(branch.node, 1)
	routeAllVia(till.node, router)
	branch.node.Run("sysctl", "-w", "net.ipv4.ip_forward=1", "net.ipv6.conf.all.forwarding=1")

	connect(c.t, c.lab, slices.Collect(maps.Values(c.clients)))
}

// servedBy returns the names of the gateways that devices send to, by the names of their ends.
func (c *threeSites) servedBy() map[string]string {
	at := map[string]string{}
	for name, client := range c.clients {
		endpoint := client.Endpoint()
		for _, g := range c.gateways {
			if g.Public() == endpoint {
				at[name] = g.Name
			}
		}
	}
	at["till"] = at["branch"]
	return at
}

// allow adds a rule and returns its ID.
func (c *threeSites) allow(r companyRule) string {
	to := r.to
	if len(r.ports) > 0 {
		to += ":" + strings.Join(r.ports, ",")
	}
	id := c.cli("rule", "allow", "--from", r.from, "--to", to)
	c.rules[id] = r
	return id
}

func (c *threeSites) remove(id string) {
	c.cli("rule", "remove", id)
	delete(c.rules, id)
}

// waitRules waits until all gateways list the same rules, which they then enforce.
func (c *threeSites) waitRules() {
	want := c.cli("rule", "list", "--json")
	for _, g := range c.running[1:] {
		c.lab.Eventually(recoverLimit, g.Name+" has the rules", func() bool {
			return strings.TrimSpace(g.CLI("rule", "list", "--json")) == want
		})
	}
}
