package main

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
)

// cardLink is a veth pair between a gateway and another namespace. Both ends have the same name.
type cardLink struct {
	name    string
	ns      string // of the gateway
	farNS   string
	farAddr string
}

var (
	deviceLink = cardLink{"veth0", gatewayNS, clientNS, clientOuter}
	serverLink = cardLink{"server0", gatewayNS, serverNS, iperfAddr}
)

// The MAC addresses of a link's far end. The gateway always sends to farMAC.
const (
	farMAC  = "02:00:00:00:00:02"
	deafMAC = "02:00:00:00:00:99" // the far end counts the gateway's frames, and frees them before its IP stack
)

// makeCard makes the gateway's end of a link receive like a network card: into a ring, which a kernel thread empties
// with GRO. On a plain veth pair the sender would run, and pay for, the gateway's receive path. makeCard pins the
// thread to the core unless that is negative, and returns the thread's ID. The changes last until the link is deleted.
func (l *lab) makeCard(link cardLink, core int) (thread int, err error) {
	if err := l.ip(
		"-n "+link.farNS+" link set "+link.name+" address "+farMAC,
		"-n "+link.ns+" neigh replace "+link.farAddr+" lladdr "+farMAC+" dev "+link.name,
	); err != nil {
		return 0, err
	}
	return l.receiveInThread(link.name, link.ns, link.farNS, core)
}

// receiveInThread gives the end of a veth pair in the namespace ns a ring and a thread, as makeCard describes.
func (l *lab) receiveInThread(name, ns, senderNS string, core int) (thread int, err error) {
	prefix := "napi/" + name + "-"
	others := threadsNamed(prefix)
	if err := l.ip(
		"netns exec "+senderNS+" ethtool -K "+name+" tso off", // a sender with TSO bypasses the ring
		"netns exec "+ns+" ethtool -K "+name+" gro on",
	); err != nil {
		return 0, err
	}
	if _, err := l.in(ns, "1", "tee", "/sys/class/net/"+name+"/threaded"); err != nil {
		return 0, err
	}
	threads := slices.DeleteFunc(threadsNamed(prefix), func(id int) bool { return slices.Contains(others, id) })
	if len(threads) != 1 {
		return 0, &hintError{
			fmt.Errorf("%s has %d NAPI threads", name, len(threads)),
			"use Linux 5.13 or later, outside a container",
		}
	}
	if core >= 0 {
		_, err = l.run("", "taskset", "-pc", strconv.Itoa(core), strconv.Itoa(threads[0]))
	}
	return threads[0], err
}

// threadsNamed returns the IDs of the kernel threads whose names begin with one of the prefixes.
func threadsNamed(prefixes ...string) (ids []int) {
	paths, _ := filepath.Glob("/proc/[0-9]*/comm") // the pattern is valid
	for _, path := range paths {
		comm, _ := os.ReadFile(path) // empty if the thread has ended
		if slices.ContainsFunc(prefixes, func(prefix string) bool { return strings.HasPrefix(string(comm), prefix) }) {
			id, _ := strconv.Atoi(filepath.Base(filepath.Dir(path)))
			ids = append(ids, id)
		}
	}
	return ids
}

// startForwarding starts a gateway that forwards with NAT, behind a card on each of the links. The gateway's CPU time
// includes the cards' threads. The caller must call stopForwarding, also after an error.
func (l *lab) startForwarding(c candidate, core int, devices []device, links ...cardLink) (*gateway, error) {
	var threads []int
	for _, link := range links {
		thread, err := l.makeCard(link, core)
		if err != nil {
			return nil, err
		}
		threads = append(threads, thread)
	}
	if c.name == trunkName {
		more, err := l.plugTrunk(core)
		if err != nil {
			return nil, err
		}
		threads = append(threads, more...)
	}
	for _, ns := range []string{gatewayNS, exitNS} { // the previous gateway's devices had the same ports
		if _, err := l.in(ns, "", "conntrack", "-F"); err != nil {
			return nil, err
		}
	}
	g, err := c.start(l, core, devices)
	if err != nil {
		return nil, err
	}
	g.threads = threads
	if c.plain() {
		err = l.plainNAT(true)
	}
	return g, err
}

// stopForwarding stops all processes, and replaces the devices' link with a plain one.
func (l *lab) stopForwarding(c candidate) (err error) {
	l.stopAll()
	if c.plain() {
		err = l.plainNAT(false)
	}
	if c.name == trunkName {
		err = l.ip("-n " + gatewayNS + " link del " + trunkLink)
	}
	return errors.Join(err, l.ip("-n "+gatewayNS+" link del "+deviceLink.name), l.plug(0))
}

// plainNAT switches forwarding and masquerading for a plain WireGuard server on or off. gatemesh sets up both by
// itself.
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

// hasTUN reports whether the candidate's packets cross a TUN interface at the gateway of their device.
func (c candidate) hasTUN() bool { return c.name != kernelName && !c.onlyForwards() }

// tunPackets returns how many packets have crossed the gateway's TUN interface, in both directions.
func (g *gateway) tunPackets() (int, error) {
	table, err := os.ReadFile(fmt.Sprintf("/proc/%d/net/dev", g.process.cmd.Process.Pid))
	if err != nil {
		return 0, err
	}
	for line := range strings.Lines(string(table)) {
		if f := strings.Fields(line); len(f) > 10 && (f[0] == gatewayTUN+":" || f[0] == "gatemesh0:") {
			received, err1 := strconv.Atoi(f[2])
			sent, err2 := strconv.Atoi(f[10])
			return received + sent, errors.Join(err1, err2)
		}
	}
	return 0, errors.New("the gateway has no TUN interface")
}
