package main

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"
)

// fleetLoad is one measurement with a fleet. Up is from the devices to the server.
type fleetLoad struct {
	Name     string
	Up, Down bool // if both are set, the directions alternate
	Rate     int  // packets per second in total; 0: as many as the gateway delivers, with fleetWindow packets in flight
	Unpinned bool // the gateway may use all cores, including the generator's
	Length   time.Duration
}

var fleetLoads = []fleetLoad{
	{Name: "fleet 10k", Up: true, Down: true, Rate: 10_000},
	{Name: "fleet 50k", Up: true, Down: true, Rate: 50_000},
	{Name: "fleet 100k", Up: true, Down: true, Rate: 100_000},
	{Name: "fleet saturated", Up: true, Down: true},
	{Name: "fleet saturated up", Up: true},
	{Name: "fleet saturated down", Down: true},
	{Name: "fleet 50k unpinned", Up: true, Down: true, Rate: 50_000, Unpinned: true},
	{Name: "fleet unlimited unpinned", Up: true, Down: true, Unpinned: true},
}

// chosenLoads returns the loads that the options name, either the unpinned loads or the others.
func chosenLoads(o options, unpinned bool) (loads []fleetLoad) {
	parts := strings.Split(o.parts, ",")
	for _, load := range fleetLoads {
		if load.Unpinned == unpinned && (slices.Contains(parts, "fleet") || slices.Contains(parts, load.Name)) {
			load.Length = time.Duration(o.seconds) * time.Second
			loads = append(loads, load)
		}
	}
	return loads
}

// fleet measures what packets cost a gateway that forwards them, with NAT, between n devices and a server. The gateway
// and its card are pinned to the core unless that is negative. The generator is pinned to another core.
func (l *lab) fleet(c candidate, n, core int, loads []fleetLoad, add func(string, float64)) (err error) {
	if len(loads) == 0 {
		return nil
	}
	defer func() { err = errors.Join(err, l.stopForwarding(c)) }()
	links := fleetLinks(c.name == trunkName)
	if c.name == trunkName {
		defer func() { err = errors.Join(err, l.unplugServer(exitLink)) }()
		if err := l.plugServer(exitLink); err != nil {
			return err
		}
	}
	for _, link := range links { // the generator counts frames
		if err := l.ip("netns exec " + link.ns + " ethtool -K " + link.name + " tx-udp-segmentation off"); err != nil {
			return err
		}
	}
	devices := l.devicesOf(n)
	g, err := l.startForwarding(c, core, devices, links...)
	if err != nil {
		return err
	}
	return l.loadFleet(c, g, devices, loads, add)
}

// fleetLinks returns the links between the generator and the gateways. The server is behind the last one.
func fleetLinks(exit bool) []cardLink {
	if exit {
		return []cardLink{deviceLink, exitLink}
	}
	return []cardLink{deviceLink}
}

// loadFleet runs the loads, which are all pinned or all unpinned, and then the round trips.
func (l *lab) loadFleet(c candidate, g *gateway, devices []device, loads []fleetLoad, add func(string, float64)) error {
	j := job{Server: g.public, Fleet: loads, Exit: g.exit != nil}
	for i, d := range devices {
		j.Devices = append(j.Devices, playedDevice{Private: d.private, To: outerOf(0), Address: g.addresses[i]})
	}
	child, err := l.startLoad(j, loadCore)
	if err != nil {
		return fmt.Errorf("%w\n%s", err, g.text())
	}
	defer child.end()
	child.linger = 0 // the generator waits for the last packet
	for _, load := range loads {
		if err := measureLoad(c, g, child, load, add); err != nil {
			return fmt.Errorf("%s: %w", load.Name, err)
		}
	}
	got, _, err := child.phase()
	if err != nil {
		return fmt.Errorf("round trips: %w", err)
	}
	if len(got.Waits) < roundTrips {
		return errors.New("the gateway no longer forwards correctly")
	}
	if !loads[0].Unpinned {
		add(fmt.Sprintf("fleet, %d devices, round trip µs", len(devices)), 1e6*median(got.Waits))
	}
	return nil
}

// measureLoad runs the child's next phase. The share of the packets that cross the TUN interface shows whether flows
// are offloaded.
func measureLoad(c candidate, g *gateway, child *loadChild, load fleetLoad, add func(string, float64)) error {
	tunPackets := func() (int, error) { return 0, nil }
	if c.hasTUN() {
		tunPackets = g.tunPackets
	}
	before, err1 := tunPackets()
	got, cpu, err2 := child.phase(g)
	after, err3 := tunPackets()
	if err := errors.Join(err1, err2, err3); err != nil {
		return err
	}
	// the gateway has sent something else, such as handshakes
	if got.Delivered == 0 || got.Delivered > got.Sent+got.Sent/20 {
		return fmt.Errorf("%d frames came for %d packets", got.Delivered, got.Sent)
	}
	prefix := fmt.Sprintf("%s, %d devices, ", load.Name, len(g.addresses))
	add(prefix+"packets/CPU ms", float64(got.Delivered)/cpu.Seconds()/1000)
	if g.process != nil || load.Unpinned { // the kernel has more cores than a pinned gateway
		lost := max(got.Sent-got.Delivered, 0) // keepalives count as delivered
		add(prefix+"loss %", 100*float64(lost)/float64(got.Sent))
	}
	if c.hasTUN() {
		add(prefix+"through the TUN %", 100*float64(after-before)/float64(got.Delivered))
	}
	return nil
}
