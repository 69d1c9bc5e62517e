package main

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"
)

const fleetSize = 200

// fleetLoad is one measurement with a fleet. Up is from the devices to the server.
type fleetLoad struct {
	Name     string
	Up, Down bool // if both are set, the directions alternate
	Rate     int  // packets per second in total; 0: as many as one core can send, which saturates a pinned gateway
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

// fleet measures what packets cost a gateway that forwards them, with NAT, between many devices and a server. The gateway is pinned
// to the core unless that is negative. The generator is pinned to another core.
func (l *lab) fleet(c candidate, core int, loads []fleetLoad, add func(string, float64)) (err error) {
	if len(loads) == 0 {
		return nil
	}
	defer l.stopAll()
	devices := l.devicesOf(fleetSize)
	g, err := c.start(l, core, devices)
	if err != nil {
		return err
	}
	if c.name == "wireguard-go" || c.name == "fork" {
		defer func() { err = errors.Join(err, l.plainNAT(false)) }()
		if err := l.plainNAT(true); err != nil {
			return err
		}
	}
	j := job{Server: g.public, Fleet: loads}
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
		got, cpu, err := child.phase(g.process)
		if err != nil {
			return fmt.Errorf("%s: %w", load.Name, err)
		}
		if got.Delivered == 0 {
			return fmt.Errorf("%s: nothing was delivered", load.Name)
		}
		add(load.Name+", packets/CPU ms", float64(got.Delivered)/cpu.Seconds()/1000)
		add(load.Name+", loss %", 100*float64(max(got.Sent-got.Delivered, 0))/float64(got.Sent)) // keepalives count as delivered
	}
	return nil
}

// plainNAT switches forwarding and masquerading for a plain WireGuard server on or off. gatemesh sets up both by itself.
func (l *lab) plainNAT(on bool) error {
	forward, rules := "0", "delete table ip plain\n"
	if on {
		forward, rules = "1", fmt.Sprintf(
			"table ip plain { chain postrouting { type nat hook postrouting priority srcnat; iifname %q masquerade; }; }\n", gatewayTUN)
	}
	_, err1 := l.in(gatewayNS, "", "sysctl", "-qw", "net.ipv4.ip_forward="+forward)
	_, err2 := l.in(gatewayNS, rules, "nft", "-f", "-")
	return errors.Join(err1, err2)
}
