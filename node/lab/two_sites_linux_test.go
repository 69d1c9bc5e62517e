//go:build lab

package lab_test

import (
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"testing"
	"time"

	"gatemesh/node/lab/labtest"
)

// siteLayout says how the gateways of TestLabTwoSites are set up.
type siteLayout struct {
	office       int // gateways
	cloud        int
	officeLowest bool // the office has the lowest ID, which wins a tie; otherwise the cloud has
	line         bool // the mesh runs on a private line
	routed       bool // the office's network is routed, through a virtual address
}

// twoSites is an office and a cloud with default settings, and a plain server in the office as the control.
type twoSites struct {
	*chaos
	server      *labtest.ConnectionServer
	plain       *labtest.Node
	controlFile labtest.Config
	control     *labtest.Pinger
}

// routeBack is the next hop of a routed network for the addresses of devices.
var routeBack = netip.MustParsePrefix("198.51.100.251/24")

// TestLabTwoSites compares a cluster whose gateways are in an office and in a cloud with one plain server in the office. The
// devices are behind routers, and have default files.
func TestLabTwoSites(t *testing.T) {
	patient(t)
	apart := func(s *twoSites) { s.drop(labtest.AllIP) }
	for _, c := range []struct {
		name   string
		layout siteLayout
		fault  func(*twoSites)
		target time.Duration
	}{
		{
			name:   "2+3 apart",
			layout: siteLayout{office: 2, cloud: 3},
			fault:  apart,
			target: 2 * time.Second,
		},
		{
			name:   "1+1 apart, cloud lowest",
			layout: siteLayout{office: 1, cloud: 1},
			fault:  apart,
			target: 2 * time.Second,
		},
		{
			name:   "1+1 apart, office lowest",
			layout: siteLayout{office: 1, cloud: 1, officeLowest: true},
			fault:  apart,
			target: 2 * time.Second,
		},
		{
			name:   "1+2 nothing to the cloud",
			layout: siteLayout{office: 1, cloud: 2},
			fault:  (*twoSites).dropToCloud,
			target: 2 * time.Second,
		},
		{
			name:   "1+2 nothing to the office",
			layout: siteLayout{office: 1, cloud: 2},
			fault:  (*twoSites).dropToOffice,
			target: 2 * time.Second,
		},
		{
			name:   "private line",
			layout: siteLayout{office: 1, cloud: 2, line: true},
			fault:  func(s *twoSites) { s.line.Cut(s.sites()) },
			target: time.Second,
		},
		{
			name:   "TCP blocked",
			layout: siteLayout{office: 1, cloud: 1},
			fault:  func(s *twoSites) { s.drop(labtest.TCP) },
			target: time.Second,
		},
		{
			name:   "WireGuard port blocked",
			layout: siteLayout{office: 2, cloud: 3},
			fault:  (*twoSites).dropTrunks,
			target: 3 * time.Second,
		},
	} {
		t.Run(c.name, func(t *testing.T) {
			s := startTwoSites(t, c.layout)
			s.startPings()
			s.measure(c.target, func() { c.fault(s) }, s.lab.Heal)
		})
	}
	t.Run("holder's mesh port", testBlockedHolder)
	t.Run("LAN cable", testLANCable)
	t.Run("uplink", testOnlyUplink)
	t.Run("first replies", testFirstReplies)
}

func startTwoSites(t *testing.T, layout siteLayout) *twoSites {
	patient(t)
	s := &twoSites{chaos: emptyChaos(t)}
	if layout.line {
		s.line = s.lab.Segment("line", linePrefix)
	}
	s.addGateways(layout.office+layout.cloud, 0)
	s.chooseOffice(layout)
	s.server = s.lab.Host("server").ServeConnections()
	s.plain, s.controlFile = s.startControl(s.server.LAN)
	add := []string{"network", "add", "office", routeBack.Masked().String(), "--via", s.exits(), "--yes"}
	if layout.routed {
		s.gws[0].CLI("cluster", "set", "virtual-addresses", routeBack.String())
		soleHolder(s.lab, s.gws, routeBack)
		s.server.Run("ip", "route", "add", "100.64.0.0/12", "via", routeBack.Addr().String())
		add = append(add, "--routed")
	}
	s.gws[0].CLI(add...)
	return s
}

// chooseOffice connects some gateways to the LAN, and moves them to the front. Gateways draw their IDs, so the choice
// follows their start.
func (s *twoSites) chooseOffice(layout siteLayout) {
	ids := map[string]string{}
	for _, g := range s.gws[0].Gateways() {
		ids[g.Name] = g.ID
	}
	slices.SortFunc(s.gws, func(a, b *labtest.Gateway) int { return strings.Compare(ids[a.Name], ids[b.Name]) })
	if !layout.officeLowest {
		slices.Reverse(s.gws)
	}
	for i, g := range s.gws[:layout.office] {
		g.JoinLAN(i + 1)
	}
	s.t.Logf("in the office: %s", s.exits())
}

// eachHome calls start with a default file for each kind of router. The gateways take turns to write the files.
func (s *twoSites) eachHome(start func(name string, router labtest.Router, conf labtest.Config)) {
	for i, router := range labtest.Routers[1:] {
		name := strings.ReplaceAll(string(router), " ", "-")
		start(name, router, s.gws[i%len(s.gws)].AddDevice(name))
	}
	s.lab.Observe(6 * time.Second) // successors get their copies, and the paths to the backup gateways open
}

func (s *twoSites) startPings() {
	s.control = s.pingFromHome("control", labtest.PortKept, s.controlFile, s.server.LAN)
	s.eachHome(func(name string, router labtest.Router, conf labtest.Config) {
		s.pingers = append(s.pingers, s.pingFromHome(name, router, conf, s.server.LAN))
	})
}

func (s *twoSites) drop(traffic labtest.Traffic) {
	office, cloud := s.sites()
	s.lab.Drop(traffic, office, cloud)
}

func (s *twoSites) dropTrunks() { s.drop(labtest.Port(labtest.WireGuardPort)) }

func (s *twoSites) dropToCloud() {
	office, cloud := s.sites()
	s.lab.DropOneWay(labtest.AllIP, office, cloud)
}

func (s *twoSites) dropToOffice() {
	office, cloud := s.sites()
	s.lab.DropOneWay(labtest.AllIP, cloud, office)
}

// measure lets a fault last for 12 s. Every device must reach the server in its last quarter, and after the repair. That is
// before a client would make a new handshake by itself. The target is for the longest silence, including the repair.
func (s *twoSites) measure(target time.Duration, begin, end func()) {
	began := time.Now()
	s.t.Logf("%s the fault begins", clock())
	begin()
	s.lab.Observe(9 * time.Second)
	late := time.Now()
	s.lab.Observe(3 * time.Second)
	s.lab.Must(s.control.Answered(late) > 0, "the plain server's device reaches the server during the fault")
	cutOff := s.silentSince(late)
	s.lab.Must(len(cutOff) == 0, "every device reaches the server during the fault; those that do not: %q", cutOff)
	s.t.Logf("%s the fault ends", clock())
	end()
	waitOneCluster(s.lab, s.gws)
	s.lab.Observe(3 * time.Second)
	until := time.Now()
	s.lab.Eventually(recoverLimit, "every device reaches the server after the fault", func() bool { return s.silentSince(until) == nil })
	var gaps labtest.Durations
	for i, p := range s.pingers {
		log := p.Log()
		gap, _ := log.Gap(began, until)
		gaps = append(gaps, gap)
		if silences := log.Silences(labtest.Period{From: began, Until: until}, shortestSilence); len(silences) > 0 {
			s.t.Logf("%s was silent %v", labtest.Routers[i+1], silences)
		}
	}
	plain, _ := s.control.Log().Gap(began, until)
	s.lab.Measure(gaps.P(1) <= target, "longest silence ≤ %v: %v; with the plain server %v", target, gaps, labtest.Round(plain))
}

// silentSince returns the routers of the devices that have had no answer to the pings since t.
func (s *twoSites) silentSince(t time.Time) (routers []labtest.Router) {
	for i, p := range s.pingers {
		if p.Answered(t) == 0 {
			routers = append(routers, labtest.Routers[i+1])
		}
	}
	return routers
}

// testBlockedHolder blocks the mesh port of the gateway that holds the virtual address, to which the server sends its replies.
// One device can use no other gateway, so the holder stays in service and keeps the address.
func testBlockedHolder(t *testing.T) {
	s := startTwoSites(t, siteLayout{office: 2, cloud: 1, routed: true})
	holder := soleHolder(s.lab, s.gws, routeBack)
	conf := holder.AddDevice("one-peer", "--no-backup-gateways", "--endpoint", holder.Public().String())
	s.pingFromHome("one-peer", labtest.PortKept, conf, inner)
	s.startPings()
	blocked, others := s.sides(holder)
	s.measure(time.Second, func() { s.lab.Drop(labtest.Port(meshPort), blocked, others) }, s.lab.Heal)
}

// testLANCable pulls the LAN cable of each of two exits in turn, because all devices may use the same exit. The network has no probe.
func testLANCable(t *testing.T) {
	s := startTwoSites(t, siteLayout{office: 2, cloud: 1})
	s.startPings()
	for _, g := range s.inOffice() {
		s.measure(3*time.Second, func() { g.SetCarrier(labtest.LAN, false) }, func() { g.SetCarrier(labtest.LAN, true) })
	}
}

// testOnlyUplink takes the office off the internet for 15 s. Connections through the plain server survive that, and so must
// those through the cluster.
func testOnlyUplink(t *testing.T) {
	s := startTwoSites(t, siteLayout{office: 1, cloud: 2})
	control := s.openFromHome("control", labtest.PortKept, s.controlFile)
	var connections []*labtest.Connection
	s.eachHome(func(name string, router labtest.Router, conf labtest.Config) {
		connections = append(connections, s.openFromHome(name, router, conf)...)
	})
	setUplink := func(carrier bool) {
		s.t.Logf("%s the uplink has a carrier: %v", clock(), carrier)
		s.inOffice()[0].SetCarrier(labtest.Internet, carrier)
		s.plain.SetCarrier(labtest.Internet, carrier)
	}
	setUplink(false)
	s.lab.Observe(15 * time.Second)
	setUplink(true)
	outcomes := labtest.Check(slices.Concat(control, connections), recoverLimit)
	lost, plain := summarize(outcomes[:len(control)])
	s.lab.Must(len(lost) == 0, "0 of %d connections through the plain server are lost: %s", len(control), describeLost(lost))
	lost, slowest := summarize(outcomes[len(control):])
	s.lab.Must(len(lost) == 0, "0 of %d connections are lost: %s", len(connections), describeLost(lost))
	t.Logf("longest stall %v (%s); with the plain server %v", labtest.Round(slowest.Stall), slowest.Name, labtest.Round(plain.Stall))
}

// openFromHome starts a stock client behind a router, and opens a connection of each pattern to the server.
func (s *twoSites) openFromHome(name string, router labtest.Router, conf labtest.Config) (connections []*labtest.Connection) {
	home := s.lab.Home(name, router)
	home.Stock(labtest.Module, conf).Up()
	for _, pattern := range labtest.Patterns {
		c, err := s.server.Open(home.Node, s.server.LAN, pattern, recoverLimit)
		s.must(err)
		s.t.Cleanup(c.Close)
		connections = append(connections, c)
	}
	return connections
}

// testFirstReplies has devices without a session send one ping each, as a phone does that has been idle. Their gateway is in
// the cloud, so the ping crosses the trunk before the exit has learned who serves the device.
func testFirstReplies(t *testing.T) {
	const devices = 50
	s := startTwoSites(t, siteLayout{office: 1, cloud: 1})
	exit := s.gws[0]
	cloud := s.gws[1]
	exit.CLI("gateway", "set", exit.Name, "--role", "standby", "--yes")
	var files []labtest.Config
	for i := range devices {
		files = append(files, cloud.AddDevice(fmt.Sprint("phone", i)).Quiet())
	}
	s.lab.Observe(2 * time.Second) // the trunk opens
	home := s.lab.Home("home", labtest.PortKept)
	began := time.Now()
	pingOnce := func(conf labtest.Config) (*labtest.Device, *labtest.Pinger) {
		d := home.Device(conf)
		s.must(d.Up())
		p := d.Ping(s.server.LAN, time.Hour)
		s.lab.Within(200*time.Millisecond, func() bool { return p.Answered(began) > 0 }) // one device after another
		return d, p
	}
	_, control := pingOnce(s.controlFile.Quiet())
	var pingers []*labtest.Pinger
	for _, conf := range files {
		d, p := pingOnce(conf)
		if d.Endpoint() != cloud.Public() {
			t.Fatalf("a device sends to %v, want the cloud's %v", d.Endpoint(), cloud.Public())
		}
		pingers = append(pingers, p)
	}
	s.lab.Within(10*time.Second, func() bool {
		pingers = slices.DeleteFunc(pingers, func(p *labtest.Pinger) bool { return p.Answered(began) > 0 })
		return len(pingers) == 0
	})
	s.lab.Must(control.Answered(began) == 1, "the first reply through the plain server arrives")
	s.lab.Must(len(pingers) == 0, "0 of %d first replies are lost: %d", devices, len(pingers))
	counter := strings.Fields(s.server.Run("nstat", "--ignore", "--noupdate", "--zeros", "IcmpInDestUnreachs"))
	refusals := counter[slices.Index(counter, "IcmpInDestUnreachs")+1]
	s.lab.Must(refusals == "0", "the server gets 0 ICMP errors: %s", refusals)
}
