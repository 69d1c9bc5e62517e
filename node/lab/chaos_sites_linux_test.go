//go:build lab

package lab_test

import (
	"context"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"syscall"
	"time"

	"gatemesh/node/lab/labtest"
)

// The layout with two sites, of TestLabChaos and TestLabTwoSites. The gateways on the LAN are the office, and the exits of
// its network. The others are the cloud. Faults between the sites drop IP packets between these groups, and no others.
//
//	device … device   control's device        each behind a router
//	══╤════════╤═════════╤═════════╤═══       internet
//	cloud …  office …  control                gateways, and a plain WireGuard server
//	           ╧═════════╧════╤════           LAN
//	                        server

// linePrefix is the network of a private line between the sites.
var linePrefix = netip.MustParsePrefix("10.98.0.0/24")

// inOffice returns the gateways of the office.
func (c *chaos) inOffice() []*labtest.Gateway {
	return slices.DeleteFunc(slices.Clone(c.gws), func(g *labtest.Gateway) bool { return !g.LAN.IsValid() })
}

// sites returns the hosts of the gateways at each site.
func (c *chaos) sites() (office, cloud []*labtest.Node) { return c.sides(c.inOffice()...) }

// exits returns the names of the office's gateways, with commas.
func (c *chaos) exits() string {
	var names []string
	for _, g := range c.inOffice() {
		names = append(names, g.Name)
	}
	return strings.Join(names, ",")
}

// startControl starts a plain WireGuard server in the office, and returns its host and the file of its only device.
func (c *chaos) startControl(server netip.Addr) (*labtest.Node, labtest.Config) {
	s := &plainServer{
		lab:  c.lab,
		host: c.lab.Node("plain", labtest.Internet|labtest.LAN, labtest.MaxGateways-1),
	}
	c.must(s.host.Sysctl("net/ipv4/ip_forward", "1"))
	s.host.Run("nft", "table ip wg { chain out { type nat hook postrouting priority srcnat; oifname eth1 masquerade; }; }")
	conf := labtest.Config{
		ListenPort: labtest.WireGuardPort,
		Addresses:  prefixList("100.64.0.1/24"),
	}
	conf.PrivateKey, s.key = labtest.NewKey()
	s.start(conf)
	file := s.addDevice("control", nil)
	file.Peers[0].AllowedIPs = []netip.Prefix{netip.PrefixFrom(server, 32)}
	return s.host, file
}

// pingFromHome starts a stock client behind a router, and waits until its pings are answered.
func (c *chaos) pingFromHome(name string, router labtest.Router, conf labtest.Config, server netip.Addr) *labtest.Pinger {
	d := c.lab.Home(name, router).Device(conf)
	c.must(d.Up())
	p := d.Ping(server, pingEvery)
	c.lab.Eventually(recoverLimit, name+" reaches the server", func() bool { return p.Answered(d.Started) > 0 })
	return p
}

// Names of the faults that only the layout with two sites has.
const (
	sitesApart       = "sites"
	sitesApartOneWay = "sites-one-way"
	sitesMesh        = "sites-mesh"
	sitesMeshOneWay  = "sites-mesh-one-way"
	sitesTrunk       = "sites-trunk"
	sitesTrunkOneWay = "sites-trunk-one-way"
	lanCable         = "lan-cable"
	stutter          = "stutter"
	hangingDisk      = "hanging-disk"
)

// longFault is long enough for a violation of the rule to fail the test.
const longFault = failoverTime + clientRecovery + 2*time.Second

// longFaults holds the kinds of fault that last for longFault the first time, and one time in three afterwards. By then status
// must list a problem with the given code.
var longFaults = map[string]string{
	sitesApart:       "gateway-down",
	sitesApartOneWay: "gateway-down",
	sitesMesh:        "mesh-in-trunk",
	sitesMeshOneWay:  "mesh-in-trunk",
	sitesTrunk:       "trunk-fallback",
	sitesTrunkOneWay: "trunk-fallback",
	lanCable:         "network-degraded",
	stutter:          "gateway-stutters",
	hangingDisk:      "disk-fault",
}

// mustList fails the test unless a gateway's status lists a problem.
func (c *chaos) mustList(g *labtest.Gateway, code string) {
	if status := g.CLI("status"); !strings.Contains(status, "["+code+"]") {
		c.lab.Must(false, "status at %s lists %s:\n%s", g.Name, code, status)
	}
}

func (c *chaos) siteFaults() []faultKind {
	mesh := labtest.Port(meshPort)
	trunk := labtest.Port(labtest.WireGuardPort)
	return []faultKind{
		{sitesApart, c.betweenSites(disconnected, labtest.AllIP, c.lab.Drop)},
		{sitesApartOneWay, c.betweenSites(disconnected, labtest.AllIP, c.dropEitherWay)},
		{sitesMesh, c.betweenSites(meshBlocked, mesh, c.lab.Drop)},
		{sitesMeshOneWay, c.betweenSites(meshBlocked, mesh, c.dropEitherWay)},
		{sitesTrunk, c.betweenSites(trunkBlocked, trunk, c.lab.Drop)},
		{sitesTrunkOneWay, c.betweenSites(trunkBlocked, trunk, c.dropEitherWay)},
		{lanCable, c.lasting(c.pullLANCable, func(g *labtest.Gateway) { g.SetCarrier(labtest.LAN, true) })},
		{stutter, c.stutter},
		{hangingDisk, c.hangDisk},
	}
}

// betweenSites returns a fault that drops traffic between the sites. Its effect is on the office, which is the smaller side.
func (c *chaos) betweenSites(
	kind effectKind, traffic labtest.Traffic, drop func(labtest.Traffic, []*labtest.Node, []*labtest.Node),
) func(*labtest.Gateway) {
	begin := func(*labtest.Gateway) {
		c.note(kind, c.inOffice()...)
		office, cloud := c.sites()
		drop(traffic, office, cloud)
	}
	return c.lasting(begin, func(*labtest.Gateway) { c.lab.Heal() })
}

// dropEitherWay drops traffic in a direction that it draws.
func (c *chaos) dropEitherWay(traffic labtest.Traffic, office, cloud []*labtest.Node) {
	if c.rnd.IntN(2) == 0 {
		c.t.Logf("%s   from the office to the cloud", clock())
		c.lab.DropOneWay(traffic, office, cloud)
		return
	}
	c.t.Logf("%s   from the cloud to the office", clock())
	c.lab.DropOneWay(traffic, cloud, office)
}

func (c *chaos) pullLANCable(g *labtest.Gateway) {
	c.note(noCarrier, g)
	g.SetCarrier(labtest.LAN, false)
}

func (c *chaos) hangDisk(g *labtest.Gateway) {
	c.note(diskHangs, g)
	thaw := freezeFileSystem(c.t, g.Data)
	c.pause()
	thaw()
}

// stutter lets a gateway run for 0.3 s in every 3.3 s. Short pauses come first, as on a host that begins to swap. They make
// the other gateways grant it a slack; they would otherwise take the first long pause for a death.
func (c *chaos) stutter(g *labtest.Gateway) {
	c.note(stuttering, g)
	suspend := func(pause, run time.Duration) {
		g.Process.Signal(syscall.SIGSTOP)
		c.lab.Observe(pause)
		g.Process.Signal(syscall.SIGCONT)
		c.lab.Observe(run)
	}
	ctx, cancel := context.WithCancel(c.t.Context())
	var pauses sync.WaitGroup
	defer pauses.Wait()
	defer cancel()
	pauses.Go(func() {
		for range 10 {
			suspend(250*time.Millisecond, 150*time.Millisecond)
		}
		for ctx.Err() == nil {
			suspend(3*time.Second, 300*time.Millisecond)
		}
	})
	c.lab.Observe(stepBackTime)
	c.pause()
}
