//go:build lab

package lab_test

import (
	"bytes"
	"crypto/rand"
	"errors"
	"io"
	"net"
	"net/netip"
	"slices"
	"strings"
	"testing"
	"time"

	"gatemesh/node/lab/labtest"
)

// branchEchoes returns an error unless a megabyte comes back unchanged, which takes packets of full size in both directions.
func branchEchoes(conn net.Conn) error {
	sent, back := make([]byte, 1<<20), make([]byte, 1<<20)
	_, _ = rand.Read(sent)
	_ = conn.SetDeadline(time.Now().Add(time.Minute))
	written := make(chan error, 1)
	go func() {
		_, err := conn.Write(sent)
		written <- err
	}()
	_, err := io.ReadFull(conn, back)
	if err = errors.Join(err, <-written); err == nil && !bytes.Equal(sent, back) {
		return errors.New("other bytes came back")
	}
	return err
}

// TestLabKernelBranch has the Linux kernel and wg-quick route a LAN, behind a NAT. The laptop and the exit to the server
// are at other gateways than the router. The connections stand while the router's gateway is killed.
func TestLabKernelBranch(t *testing.T) {
	if *kernelRelease == "" {
		t.Skip("-lab.kernel names no release")
	}
	lab := labtest.New(t)
	gws := threeGateways(t, lab)
	server := lab.Host("server")
	office := lab.Home("office", labtest.PortKept)
	gws[2].Run("ip", "addr", "add", "fd99::3/64", "dev", "eth1", "nodad")
	server.Run("ip", "addr", "add", "fd99::5/64", "dev", "eth1", "nodad")
	gws[0].CLI("network", "add", "servers", netip.PrefixFrom(server.LAN, 24).Masked().String()+",fd99::/64", "--via", gws[2].Name)
	file := gws[0].CLI("device", "add", "br1", "--networks", "10.20.0.0/16,fd20::/48")
	conf := gws[1].AddDevice("laptop", "--allowed-ips", "cluster")
	waitEnrolled(lab, gws)
	gws[0].CLI("rule", "allow", "--from", "laptop", "--to", "br1:tcp/7")

	// The router connects while only gw1 takes devices.
	gws[1].CLI("drain")
	gws[2].CLI("drain")
	office.Branch(*kernelRelease, file)
	lab.Eventually(recoverLimit, "the router is connected", func() bool { return servingNames(gws[0])["br1"] != "" })
	gws[1].CLI("drain", "--undo")
	gws[2].CLI("drain", "--undo")
	lab.Observe(2 * time.Second) // gw1 learns that the drains have ended
	laptop := lab.Client("laptop", conf)
	laptop.Up()
	lab.Eventually(recoverLimit, "the laptop is connected", func() bool { return servingNames(gws[0])["laptop"] != "" })
	lab.Observe(3 * time.Second) // successors get the keys
	serving := servingNames(gws[0])
	t.Logf("served by: %v", serving)
	if serving["br1"] != gws[0].Name || serving["laptop"] == gws[0].Name {
		t.Fatalf("the devices are served by %v, want br1 at gw1 and laptop at another gateway", serving)
	}

	echo := func(a string) netip.AddrPort { return netip.AddrPortFrom(netip.MustParseAddr(a), labtest.EchoPort) }
	server.Echo(echo("fd99::5"))
	office.Echo(echo("10.20.0.2"))
	office.Echo(echo("fd20::2"))
	connect := func() (conns []net.Conn) {
		for to, from := range map[string]*labtest.Node{
			server.LAN.String(): office.Node, "fd99::5": office.Node, "10.20.0.2": laptop.Node, "fd20::2": laptop.Node,
		} {
			conn, err := from.Dial(echo(to), recoverLimit)
			if err != nil {
				t.Fatalf("dial from %s to %s: %v", from.Name, to, err)
			}
			t.Cleanup(func() { conn.Close() })
			conns = append(conns, conn)
		}
		return conns
	}
	use := func(when string, conns []net.Conn) {
		for _, conn := range conns {
			began := time.Now()
			if err := branchEchoes(conn); err != nil {
				t.Fatalf("%s, a megabyte from %v to %v and back: %v", when, conn.LocalAddr(), conn.RemoteAddr(), err)
			}
			t.Logf("%s, %v to %v: %v", when, conn.LocalAddr(), conn.RemoteAddr(), time.Since(began).Round(time.Millisecond))
		}
	}
	standing := connect()
	use("at first", standing)
	gws[0].Kill()
	use("after the kill", standing)
	use("new connection", connect())
	t.Logf("served by: %v", servingNames(gws[1]))
}

// TestLabBranchFiles adds one shop without a summary and one inside it. The laptop loads no file for the second shop.
func TestLabBranchFiles(t *testing.T) {
	lab := newLab(t)
	gws := threeGateways(t, lab)
	g := gws[0]
	wantMarked := func(want ...string) {
		waitEnrolled(lab, gws)
		for _, g := range gws {
			var marked []string
			lab.Within(10*time.Second, func() bool {
				marked = nil
				for line := range strings.Lines(g.CLI("device", "list")) {
					if strings.Contains(line, "needs a new file") && !strings.Contains(line, "not seen in use") {
						marked = append(marked, strings.Fields(line)[0])
					}
				}
				return slices.Equal(marked, want)
			})
			lab.Must(slices.Equal(marked, want), "%s marks the files of %v, want %v", g.Name, marked, want)
		}
	}
	g.AddDevice("admin", "--allowed-ips", "cluster")
	g.AddDevice("guest", "--allowed-ips", "cluster")
	g.AddDevice("office", "--networks", "10.20.0.0/16")
	g.CLI("rule", "allow", "--from", "admin", "--to", "10.77.0.0/16")
	g.AddDevice("shop1", "--networks", "10.77.1.0/24")
	wantMarked("admin")

	g.CLI("cluster", "set", "branch-summary", "10.77.0.0/16")
	laptop := lab.Client("laptop", g.AddDevice("laptop", "--allowed-ips", "cluster"))
	g.CLI("rule", "allow", "--from", "laptop", "--to", "devices")
	shop := lab.Client("shop2", g.AddDevice("shop2", "--networks", "10.77.2.0/24"))
	wantMarked("admin") // the others lack the summary too, but no rule connects them with a branch
	greet(t, shop.Node, "10.77.2.5")
	connect(t, lab, []*labtest.Client{laptop, shop})
	waitGreeting(lab, laptop.Node, "", "10.77.2.5", "shop2 sees "+laptop.Config.Addresses[0].Addr().String())
}
