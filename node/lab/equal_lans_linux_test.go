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

// TestLabEqualLANs has two shops with the same LANs. The kernels at both ends check the checksums.
func TestLabEqualLANs(t *testing.T) {
	const till, till6 = "192.168.1.5", "fd01::5"
	lab := newLab(t)
	gws := threeGateways(t, lab)
	server := lab.Host("server")
	g := gws[0]
	routes := "cluster,10.77.0.0/16,fd77::/16," + server.LAN.String() + "/32"
	laptop := lab.Client("laptop", g.AddDevice("laptop", "--allowed-ips", routes))
	var shops []*labtest.Client
	for i := 1; i <= 2; i++ {
		name := fmt.Sprint("shop", i)
		networks := fmt.Sprintf("10.77.%d.0/24=192.168.1.0/24,fd77:%d::/64=fd01::/64", i, i)
		shop := lab.Client(name, g.AddDevice(name, "--networks", networks, "--allowed-ips", routes))
		greet(t, shop.Node, till, till6)
		shop.Echo(netip.AddrPortFrom(netip.MustParseAddr(till), labtest.EchoPort))
		shops = append(shops, shop)
	}

	// Rules name the shops by their mapped addresses.
	g.CLI("rule", "allow", "--from", "laptop", "--to", "shop1")
	waitEnrolled(lab, gws)
	connect(t, lab, append(shops, laptop))
	sees, sees6 := " sees "+laptop.Config.Addresses[0].Addr().String(), " sees "+laptop.Config.Addresses[1].Addr().String()
	waitGreeting(lab, laptop.Node, "", "10.77.1.5", "shop1"+sees)
	lab.Must(greeting(laptop.Node, "", "10.77.2.5") == "", "a rule for one shop leaves the other closed")
	g.CLI("rule", "allow", "--from", "laptop", "--to", "10.77.2.5")
	g.CLI("rule", "allow", "--from", "laptop", "--to", "fd77:2::5")
	g.CLI("rule", "allow", "--from", "shop1", "--to", "shop2")
	reachAll := func() {
		for i, shop := range shops {
			waitGreeting(lab, laptop.Node, "", fmt.Sprintf("10.77.%d.5", i+1), shop.Name+sees)
			waitGreeting(lab, laptop.Node, "", fmt.Sprintf("fd77:%d::5", i+1), shop.Name+sees6)
		}
		waitGreeting(lab, shops[0].Node, till, "10.77.2.5", "shop2 sees 10.77.1.5")
		waitGreeting(lab, shops[0].Node, till6, "fd77:2::5", "shop2 sees fd77:1::5")
	}
	reachAll()
	lab.Must(greeting(shops[1].Node, till, "10.77.1.5") == "", "the rule between the shops has one direction")
	for _, to := range []string{"10.77.1.5", "fd77:1::5"} {
		laptop.Run("ping", "-c1", "-w20", "-s4000", to) // in fragments
	}
	lab.Eventually(recoverLimit, "the ICMP error of a closed UDP port finds its socket", func() bool {
		out, _ := laptop.Try("", "timeout", "2", "bash", "-c", "exec 3<>/dev/udp/10.77.1.5/9; echo >&3; LC_ALL=C cat <&3 2>&1")
		return strings.Contains(out, "refused")
	})
	greet(t, server.Node)
	lab.Must(greeting(shops[0].Node, till, server.LAN.String()) != "", "a till reaches a server behind the gateways")
	sendsAsOtherShop(lab, g, shops[1], laptop)

	// A connection to a mapped address survives a drain and a failover.
	conn, err := laptop.Dial(netip.AddrPortFrom(netip.MustParseAddr("10.77.1.5"), labtest.EchoPort), recoverLimit)
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	serving := func() *labtest.Gateway {
		name := servingNames(g)["shop1"]
		return gws[slices.IndexFunc(gws, func(g *labtest.Gateway) bool { return g.Name == name })]
	}
	stands := func(when string) {
		err := branchEchoes(conn)
		lab.Must(err == nil, "the connection stands %s: %v", when, err)
		reachAll()
	}
	stands("at first")
	drained := serving()
	drained.CLI("drain")
	stands("after a drain")
	lab.Observe(3 * time.Second) // the successor gets the keys
	lab.Must(serving() != drained, "the drain has moved the shop")
	drained.CLI("drain", "--undo")
	lab.Observe(3 * time.Second)
	serving().Kill()
	stands("after a failover")
}

// sendsAsOtherShop has the second shop ping from the mapped addresses of both shops. Only its own may arrive.
func sendsAsOtherShop(lab *labtest.Lab, g *labtest.Gateway, shop, laptop *labtest.Client) {
	forged, own := netip.MustParseAddr("10.77.1.66"), netip.MustParseAddr("10.77.2.66")
	g.CLI("rule", "allow", "--from", "10.77.0.0/16", "--to", "laptop:icmp")
	senders := laptop.Senders(laptop.Interface)
	shop.Run("ip", "address", "add", forged.String(), "dev", "lo")
	shop.Run("ip", "address", "add", "192.168.1.66", "dev", "lo")
	ping := func(from string) bool {
		_, err := shop.Try("", "ping", "-c1", "-w2", "-I", from, laptop.Config.Addresses[0].Addr().String())
		return err == nil
	}
	lab.Eventually(recoverLimit, "the shop pings the laptop", func() bool { return ping("192.168.1.66") })
	ping(forged.String())
	lab.Must(slices.Contains(senders(), own), "the laptop has seen the shop's own address %v: %v", own, senders())
	lab.Must(!slices.Contains(senders(), forged), "the laptop has not seen the forged address %v", forged)
}
