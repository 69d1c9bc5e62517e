//go:build lab

package lab_test

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"net/netip"
	"slices"
	"strings"
	"testing"
	"time"

	"gatemesh/node/api"
	"gatemesh/node/lab/labtest"
)

// Networks that a phone visits. Each has a segment of that name, whose first address is the router's.
var phoneNetworks = []struct{ name, prefix, nat string }{
	{name: "wifi", prefix: "10.2.0.0/24"}, // at the office's firewall
	{name: "home", prefix: "192.168.1.0/24", nat: "masquerade"},
	{name: "cell", prefix: "10.50.0.0/24", nat: "masquerade fully-random"},
}

const officeWiFi, cellular = 0, 2 // in phoneNetworks

// mappedOffice is an office whose firewall maps 192.0.2.N to the host 10.1.0.1N.
type mappedOffice struct {
	t        *testing.T
	lab      *labtest.Lab
	firewall *labtest.Node
	hosts    *labtest.Segment
	networks []*labtest.Segment
	gateways []*labtest.Gateway
	phones   int
}

func newMappedOffice(t *testing.T) *mappedOffice {
	lab := newLab(t)
	o := &mappedOffice{t: t, lab: lab, firewall: lab.Node("firewall", labtest.Internet, 10)}
	o.hosts = lab.Segment("dmz", netip.MustParsePrefix("10.1.0.0/24"))
	o.hosts.Plug(o.firewall, 1)
	o.firewall.Run("nft", `table ip nat { chain pre { type nat hook prerouting priority -100; };
		chain post { type nat hook postrouting priority 100; }; }`)
	for i, n := range phoneNetworks {
		router := o.firewall
		if n.nat != "" {
			router = lab.Node(n.name, labtest.Internet, 20+i)
			router.Run("nft", `table ip nat { chain post { type nat hook postrouting priority 100; oifname eth0 `+n.nat+`; };
				chain input { type filter hook input priority 0; iifname eth0 ct state new drop; }; }`)
		}
		o.networks = append(o.networks, lab.Segment(n.name, netip.MustParsePrefix(n.prefix)))
		o.networks[i].Plug(router, 1)
		o.check(router.Sysctl("net/ipv4/ip_forward", "1"))
	}
	return o
}

func (o *mappedOffice) check(err error) {
	o.t.Helper()
	if err != nil {
		o.t.Fatal(err)
	}
}

// host adds host number n, and returns its public endpoint.
func (o *mappedOffice) host(name string, n int) (*labtest.Node, string) {
	node := o.lab.Node(name, 0, 0)
	public := fmt.Sprint("192.0.2.", n)
	private := o.hosts.Plug(node, 10+n)[0]
	node.Run("ip", "route", "add", "default", "via", "10.1.0.1")
	o.firewall.Run("ip", "address", "add", public+"/24", "dev", "eth0")
	o.firewall.Run("nft", fmt.Sprintf("add rule ip nat pre ip daddr %[1]s dnat to %[2]s; add rule ip nat post oifname eth0 ip saddr %[2]s snat to %[1]s",
		public, private))
	return node, fmt.Sprint(public, ":", labtest.WireGuardPort)
}

func (o *mappedOffice) addGateway() {
	name := fmt.Sprint("gw", len(o.gateways)+1)
	node, public := o.host(name, len(o.gateways)+1)
	g := node.Gateway(name, 0)
	flags := []string{"--name", name, "--public", public}
	if len(o.gateways) > 0 {
		flags = append(flags, "--key", o.gateways[0].Key(), "--join", "10.1.0.11")
	}
	g.OwnBootID()
	g.Start(flags...)
	g.WaitReady()
	o.gateways = append(o.gateways, g)
}

// A labPhone is a stock client with an interface for each of phoneNetworks, of which one is up.
type labPhone struct {
	*labtest.Device
	ping *labtest.Pinger
}

func (o *mappedOffice) phone(name string, conf labtest.Config, network int) *labPhone {
	node := o.lab.Node(name, 0, 0)
	o.phones++
	for _, s := range o.networks {
		s.Plug(node, 10+o.phones)
	}
	p := &labPhone{Device: node.Device(conf)}
	o.check(errors.Join(p.move(network), p.Up()))
	return p
}

func (p *labPhone) move(to int) error {
	var commands strings.Builder
	for _, n := range phoneNetworks {
		fmt.Fprintf(&commands, "link set %s down\n", n.name)
	}
	n := phoneNetworks[to]
	fmt.Fprintf(&commands, "link set %s up\nroute add default via %v\n", n.name, netip.MustParsePrefix(n.prefix).Addr().Next())
	_, err := p.Try(commands.String(), "ip", "-batch", "-")
	return err
}

// pingAll has phones ping for at least a time, and until all have replies. It returns, for each phone, the time until its
// last outage ended.
func (o *mappedOffice) pingAll(phones []*labPhone, atLeast time.Duration) (back []time.Duration) {
	begin := time.Now()
	for _, p := range phones {
		p.ping = p.Ping(inner, 2*pingEvery)
	}
	o.lab.Observe(atLeast)
	for _, p := range phones {
		now := time.Now().Add(-time.Second)
		if !o.lab.Within(recoverLimit, func() bool { return p.ping.Answered(now) > 0 }) {
			o.t.Fatalf("%s is cut off; it sends to %v", p.Name, p.Endpoint())
		}
	}
	for _, p := range phones {
		back = append(back, max(0, outages{}.with(p.ping, begin).took[0]))
	}
	for _, p := range phones {
		go p.ping.Stop() // each waits for late answers
	}
	o.lab.Observe(500 * time.Millisecond)
	return back
}

// TestLabPhoneLeavesOffice has phones connect in the office, where some are steered, and then leave for the mobile network.
func TestLabPhoneLeavesOffice(t *testing.T) {
	for _, file := range []fileKind{fileNew, fileOld} {
		t.Run(string(file)+" file", func(t *testing.T) {
			o := newMappedOffice(t)
			o.addGateway()
			o.addGateway()
			waitOneCluster(o.lab, o.gateways)
			steerToAnyAddress(o.gateways[0]) // so that only the kinds of the addresses keep the phones safe
			var phones []*labPhone
			for i := range 8 {
				name := fmt.Sprint("phone", i)
				conf := file.add(o.gateways[0], name)
				waitEnrolled(o.lab, o.gateways)
				phones = append(phones, o.phone(name, conf, officeWiFi))
				o.pingAll(phones[i:], 0)
			}
			steered := 0
			for _, serving := range servingNames(o.gateways[0]) {
				if serving == "gw2" {
					steered++
				}
			}
			o.lab.Must(steered > 0, "%d phones were steered", steered)
			for _, p := range phones {
				o.lab.Must(!p.Endpoint().Addr().IsPrivate(), "%s sends to a public address: %v", p.Name, p.Endpoint())
				o.check(p.move(cellular))
			}
			back := labtest.Durations(o.pingAll(phones, time.Second))
			o.lab.Measure(back.P(1) <= time.Second, "all phones are back within 1 s: %v", back)
		})
	}
}

// TestLabNeverWorseThanOneServer runs ten random scenarios side by side. In each, a phone of the cluster and a phone of one
// wireguard-go do the same, while gateways are drained and a third gateway joins.
func TestLabNeverWorseThanOneServer(t *testing.T) {
	const scenarios, steps = 10, 8
	o := newMappedOffice(t)
	random := rand.New(rand.NewPCG(33, 0))
	o.addGateway()
	o.addGateway()
	waitOneCluster(o.lab, o.gateways)
	phones := o.pairsOfPhones(scenarios, random)
	o.pingAll(phones, time.Second)
	var lags labtest.Durations
	for step := range steps {
		serving := servingNames(o.gateways[0])[fmt.Sprint("phone", random.IntN(scenarios))]
		drained := o.gateways[max(0, slices.IndexFunc(o.gateways, func(g *labtest.Gateway) bool { return g.Name == serving }))]
		if step == 2 {
			o.addGateway()
			o.lab.Observe(7 * time.Second) // it is given devices
		} else {
			drainAsFarAsPossible(t, drained)
		}
		did := make([]string, scenarios)
		for i := range did {
			did[i] = o.step(phones[2*i:2*i+2], random)
		}
		back := o.pingAll(phones, 4*time.Second)
		for i := range did {
			withCluster, withServer := back[2*i], back[2*i+1]
			lags = append(lags, withCluster-withServer)
			if withCluster > withServer+time.Second {
				t.Logf("scenario %d, step %d, %s: back after %v, with one server after %v", i, step, did[i], withCluster, withServer)
			}
		}
		drained.CLI("drain", "--undo")
		waitOneCluster(o.lab, o.gateways)
	}
	o.lab.Measure(lags.P(1) <= time.Second, "in %d steps the cluster's phone is back at most 1 s after the server's: %v", len(lags), lags)
}

// pairsOfPhones starts a wireguard-go in the office, and returns in turn a phone of the cluster and a phone of that server.
func (o *mappedOffice) pairsOfPhones(n int, random *rand.Rand) (phones []*labPhone) {
	node, endpoint := o.host("server", 9)
	private, public := labtest.NewKey()
	server := labtest.Config{PrivateKey: private, ListenPort: labtest.WireGuardPort, Addresses: []netip.Prefix{netip.PrefixFrom(inner, 10)}}
	var files []labtest.Config
	for i := range n {
		file := []fileKind{fileNew, fileOld}[i%2].add(o.gateways[0], fmt.Sprint("phone", i))
		secret, key := labtest.NewKey()
		own := []netip.Prefix{netip.PrefixFrom(netip.AddrFrom4([4]byte{100, 64, 1, byte(i + 1)}), 32)}
		server.Peers = append(server.Peers, labtest.Peer{PublicKey: key, AllowedIPs: own})
		peer := labtest.Peer{PublicKey: public, Endpoint: endpoint, AllowedIPs: server.Addresses, Keepalive: file.Peers[0].Keepalive}
		files = append(files, file, labtest.Config{PrivateKey: secret, Addresses: own, Peers: []labtest.Peer{peer}})
	}
	node.Stock(labtest.Module, server).Up()
	waitEnrolled(o.lab, o.gateways)
	for i := range n {
		network := random.IntN(len(phoneNetworks))
		phones = append(phones, o.phone(fmt.Sprint("phone", i), files[2*i], network), o.phone(fmt.Sprint("single", i), files[2*i+1], network))
	}
	return phones
}

// step has both phones of a scenario do the same, and returns what that was.
func (o *mappedOffice) step(pair []*labPhone, random *rand.Rand) (did string) {
	kind := random.IntN(5) // two in five are moves
	to := random.IntN(len(phoneNetworks))
	for _, p := range pair {
		switch kind {
		case 0:
			did = "new port"
			o.check(p.Roam())
		case 1:
			did = "reload"
			p.Down()
			o.check(p.Up())
		case 2:
			did = "sleep, and wake at " + phoneNetworks[to].name
			o.check(errors.Join(p.Sleep(), p.move(to), p.Wake()))
		default:
			did = "move to " + phoneNetworks[to].name
			o.check(p.move(to))
		}
	}
	return did
}

// TestLabRoamingClientKeepsFailover has a client that roams miss its paths in a drain.
func TestLabRoamingClientKeepsFailover(t *testing.T) {
	start := func(t *testing.T) (*labtest.Lab, []*labtest.Gateway, *resident) {
		lab := newLab(t)
		gws := threeGateways(t, lab)
		r := newResident(gws[0], "anna", lab.Home("home", labtest.Symmetric), fileNew)
		waitEnrolled(lab, gws)
		r.boot(t)
		r.waitReply(lab, r.Started)
		lab.Observe(2 * time.Second) // the paths open
		return lab, gws, r
	}
	// drain drains the device's serving gateway, undoes that, and returns the new serving gateway.
	drain := func(t *testing.T, lab *labtest.Lab, gws []*labtest.Gateway, serving *labtest.Gateway) (next *labtest.Gateway) {
		drainAsFarAsPossible(t, serving)
		serving.CLI("drain", "--undo")
		waitOneCluster(lab, gws)
		for _, g := range gws {
			if g.Name == servingNames(gws[0])["anna"] {
				next = g
			}
		}
		if next == nil {
			t.Fatal("nobody serves the device")
		}
		return next
	}
	t.Run("a new port, then drains in turn", func(t *testing.T) {
		lab, gws, r := start(t)
		r.home.RestartRouter()
		r.waitReply(lab, time.Now())
		serving := drain(t, lab, gws, gws[0])
		serving = drain(t, lab, gws, serving)
		lab.Observe(27 * time.Second) // the paths open again
		forecast := forecasts(gws[0], serving)["anna"]
		lab.Must(forecast == api.Likely || forecast == api.Survives, "the device is predicted to survive the loss of its serving gateway: %s", forecast)
		serving.Kill()
		r.waitReply(lab, time.Now())
	})
	t.Run("the proxy dies, and only a third gateway reaches it", func(t *testing.T) {
		lab, gws, r := start(t)
		home := []*labtest.Node{r.home.Outside}
		lab.Cut(home, []*labtest.Node{gws[1].Node, gws[2].Node})
		serving := drain(t, lab, gws, gws[0])
		lab.Heal()
		lab.Cut(home, []*labtest.Node{serving.Node})
		at := gws[0].Kill()
		r.waitReply(lab, time.Now())
		lab.Measure(time.Since(at) <= 3*time.Second, "back within 3 s: %v", labtest.Round(time.Since(at)))
	})
}

// TestLabNewPortAfterTakeover gives a device a new port just after its new gateway has sent an initiation to the old port.
func TestLabNewPortAfterTakeover(t *testing.T) {
	lab := newLab(t)
	gws := threeGateways(t, lab)
	r := newResident(gws[0], "anna", lab.Home("home", labtest.NoRouter), fileOld)
	r.boot(t)
	r.waitReply(lab, r.Started)
	lab.Observe(2 * time.Second) // the successor gets the keys
	// An initiation has 148 bytes, and the UDP header 8.
	r.home.Run("nft", "table ip lose { chain input { type filter hook input priority 0; udp length 156 counter drop; }; }")
	gws[0].Kill()
	lab.Eventually(recoverLimit, "an initiation is lost", func() bool { return !strings.Contains(r.home.Run("nft", "list ruleset"), "packets 0") })
	r.home.Run("nft", "delete table ip lose")
	if err := r.Roam(); err != nil {
		t.Fatal(err)
	}
	at := time.Now()
	r.waitReply(lab, at)
	lab.Must(time.Since(at) < 3*time.Second, "back before the initiation is repeated after 5 s: %v", labtest.Round(time.Since(at)))
}
