//go:build lab

package lab_test

import (
	"fmt"
	"net/netip"
	"strings"
	"testing"

	"gatemesh/node/labtest"
)

// TestLabEqualLANs has two shops with the same LAN inside a summary. The kernels at both ends check the checksums.
func TestLabEqualLANs(t *testing.T) {
	lab := newLab(t)
	g := threeGateways(t, lab)[0]
	g.CLI("cluster", "set", "branch-summary", "10.77.0.0/16")
	g.CLI("rule", "default", "--devices", "allow")
	laptop := lab.Client("laptop", g.AddDevice("laptop", "--allowed-ips", "cluster"))
	clients := []*labtest.Client{laptop}
	for i := 1; i <= 2; i++ {
		name := fmt.Sprint("shop", i)
		shop := lab.Client(name, g.AddDevice(name, "--networks", fmt.Sprintf("10.77.%d.0/24=192.168.1.0/24", i)))
		shop.Run("ip", "address", "add", "192.168.1.5/32", "dev", "lo")
		shop.Echo(netip.AddrPortFrom(netip.MustParseAddr("192.168.1.5"), labtest.EchoPort))
		clients = append(clients, shop)
	}
	lab.Must(!strings.Contains(g.CLI("device", "list"), "old routes"), "the shops outdate no file")
	connect(t, lab, clients)
	for _, till := range []string{"10.77.1.5", "10.77.2.5"} {
		conn, err := laptop.Dial(netip.AddrPortFrom(netip.MustParseAddr(till), labtest.EchoPort), recoverLimit)
		if err != nil {
			t.Fatal(err)
		}
		if err := branchEchoes(conn); err != nil {
			t.Errorf("%s: %v", till, err)
		}
		conn.Close()
		laptop.Run("ping", "-c1", "-w20", "-s4000", till) // in fragments
		_, err = laptop.Dial(netip.AddrPortFrom(netip.MustParseAddr(till), 9), recoverLimit)
		lab.Must(strings.Contains(fmt.Sprint(err), "refused"), "a closed port refuses: %v", err)
	}
	clients[1].Run("ping", "-c1", "-w20", "-I", "192.168.1.5", "10.77.2.5")
}
