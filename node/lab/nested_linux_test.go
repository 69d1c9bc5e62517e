//go:build lab

package lab_test

import (
	"errors"
	"fmt"
	"io"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"gatemesh/node/lab/labtest"
)

const greetingPort = 79

// greet has a node answer each connection with "NAME sees SOURCE", until the test ends. The node gets these addresses.
func greet(t *testing.T, n *labtest.Node, addresses ...string) {
	t.Helper()
	for _, a := range addresses {
		n.Run("ip", "address", "add", a, "dev", "lo")
	}
	ln, err := n.Listen(netip.AddrPortFrom(netip.IPv6Unspecified(), greetingPort))
	if err != nil {
		t.Fatal(err)
	}
	var wg sync.WaitGroup
	wg.Go(func() {
		for {
			conn, err := ln.Accept()
			if err != nil {
				return
			}
			_, _ = fmt.Fprint(conn, n.Name, " sees ", netip.MustParseAddrPort(conn.RemoteAddr().String()).Addr())
			conn.Close()
		}
	})
	t.Cleanup(func() {
		ln.Close()
		wg.Wait()
	})
}

// greeting returns what greet answers at an address, or "". source may be "".
func greeting(from *labtest.Node, source, to string) string {
	local, _ := netip.ParseAddr(source)
	conn, err := from.DialFrom(local, netip.AddrPortFrom(netip.MustParseAddr(to), greetingPort), 2*time.Second)
	if err != nil {
		return ""
	}
	defer conn.Close()
	_ = conn.SetDeadline(time.Now().Add(2 * time.Second))
	text, _ := io.ReadAll(conn)
	return string(text)
}

func waitGreeting(lab *labtest.Lab, from *labtest.Node, source, to, want string) {
	var got string
	lab.Within(recoverLimit, func() bool {
		got = greeting(from, source, to)
		return got == want
	})
	lab.Must(got == want, "%s asks %s and gets %q, want %q", from.Name, to, got, want)
}

// TestLabNestedNetworks has a network inside a network inside a default route, each with another exit. The exit of the default
// route has no IPv6.
func TestLabNestedNetworks(t *testing.T) {
	lab := newLab(t)
	gws := threeGateways(t, lab)
	corp, db, outside := lab.Host("corp"), lab.Host("db"), lab.Host("outside")
	own, exit := gws[0], gws[2]
	if err := exit.Sysctl("net/ipv6/conf/all/disable_ipv6", "1"); err != nil {
		t.Fatal(err)
	}
	gws[1].CLI("drain")
	exit.CLI("drain")
	own.CLI("network", "add", "egress", "0.0.0.0/0,::/0", "--via", exit.Name)
	own.CLI("network", "add", "corp", netip.PrefixFrom(corp.LAN, 31).String(), "--via", gws[1].Name)
	own.CLI("network", "add", "db", netip.PrefixFrom(db.LAN, 32).String(), "--via", own.Name)
	laptop := lab.Client("laptop", own.AddDevice("laptop"))
	connect(t, lab, []*labtest.Client{laptop})
	for host, via := range map[*labtest.Host]*labtest.Gateway{corp: gws[1], db: own, outside: exit} {
		greet(t, host.Node)
		waitGreeting(lab, laptop.Node, "", host.LAN.String(), fmt.Sprint(host.Name, " sees ", via.LAN))
	}
	answers := func(h *labtest.Host) bool { return greeting(laptop.Node, "", h.LAN.String()) != "" }
	lab.Eventually(recoverLimit, "the exit refuses IPv6", func() bool {
		_, err := laptop.Dial(netip.MustParseAddrPort("[2001:db8::1]:80"), time.Second)
		return errors.Is(err, syscall.EHOSTUNREACH) || errors.Is(err, syscall.ENETUNREACH)
	})

	own.CLI("rule", "allow", "--from", "laptop", "--to", "network:corp")
	own.CLI("rule", "allow", "--from", "laptop", "--to", "network:egress")
	own.CLI("rule", "default", "--networks", "deny")
	lab.Eventually(recoverLimit, "a rule for the outer network leaves the inner network closed", func() bool { return !answers(db) })
	lab.Must(answers(corp), "the rule opens the outer network")
	lab.Must(!answers(outside), "a rule for the default route leaves the gateways' LAN closed")
	own.CLI("rule", "default", "--networks", "allow")
	lab.Eventually(recoverLimit, "the default route is open again", func() bool { return answers(outside) })

	exit.Kill()
	lab.Eventually(recoverLimit, "the dead exit is reported", func() bool {
		return strings.Contains(own.CLI("network", "show", "egress"), "is unreachable")
	})
	lab.Must(!answers(outside), "no other gateway steps in")
	lab.Must(answers(corp) && answers(db), "the other networks still answer")
	greet(t, own.Node)
	waitGreeting(lab, laptop.Node, "", own.LAN.String(), fmt.Sprint(own.Name, " sees ", laptop.Config.Addresses[0].Addr()))
}

// TestLabNestedBranches has a shop inside the range of the head office, inside a network. The head office runs `gatemesh connect`,
// and has one route for its whole range. Its core router also has the address of the shop's till.
func TestLabNestedBranches(t *testing.T) {
	const server, till = "172.16.0.5", "172.20.0.2"
	lab := newLab(t)
	gws := threeGateways(t, lab)
	g := gws[0]
	hq := lab.Node("hq", labtest.Internet, 240)
	core := lab.Node("core", 0, 0)
	link := lab.Segment("core", netip.MustParsePrefix("10.9.0.0/24"))
	link.Plug(hq, 1)
	link.Plug(core, 2)
	hq.Run("ip", "route", "add", "172.16.0.0/12", "via", "10.9.0.2")
	core.Run("ip", "route", "add", "default", "via", "10.9.0.1")
	greet(t, core, server, till)

	g.CLI("network", "add", "wide", "172.0.0.0/8", "--via", gws[1].Name)
	etc := t.TempDir()
	conf := filepath.Join(etc, "hq.conf")
	if err := os.WriteFile(conf, []byte(g.CLI("device", "add", "hq", "--networks", "172.16.0.0/12")), 0o600); err != nil {
		t.Fatal(err)
	}
	laptop := lab.Client("laptop", g.AddDevice("laptop"))
	sees := " sees " + laptop.Config.Addresses[0].Addr().String()
	g.CLI("rule", "allow", "--from", "laptop", "--to", "network:wide")
	g.CLI("rule", "allow", "--from", "laptop", "--to", "hq")
	waitEnrolled(lab, gws)
	hq.Start("connect", nil, slices.Concat([]string{"unshare", "--mount", "sh", "-ec", privateEtc, etc},
		[]string{g.Program(), "connect", "--state", filepath.Join(t.TempDir(), "state"), conf})...)
	connect(t, lab, []*labtest.Client{laptop})
	waitGreeting(lab, laptop.Node, "", till, "core"+sees)

	shop := lab.Client("shop", g.AddDevice("shop", "--networks", "172.20.0.0/24"))
	greet(t, shop.Node, till)
	connect(t, lab, []*labtest.Client{shop})
	lab.Eventually(recoverLimit, "the head office routes the shop into the tunnel", func() bool {
		return strings.Contains(hq.Run("ip", "route", "get", till), "gmconnect")
	})
	waitGreeting(lab, laptop.Node, "", server, "core"+sees)
	lab.Must(greeting(laptop.Node, "", till) == "", "the rules for the outer ranges leave the shop closed")
	g.CLI("rule", "allow", "--from", "laptop", "--to", "shop")
	g.CLI("rule", "allow", "--from", "shop", "--to", "hq")
	waitGreeting(lab, laptop.Node, "", till, "shop"+sees)
	core.Run("ip", "address", "delete", till+"/32", "dev", "lo")
	waitGreeting(lab, shop.Node, till, server, "core sees "+till)
}
