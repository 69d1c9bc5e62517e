//go:build lab

package lab_test

import (
	"fmt"
	"net/netip"
	"os"
	"path/filepath"
	"testing"
	"time"

	"gatemesh/internal/testenv"
	"gatemesh/node/lab/labtest"
)

// TestLabLeave imports a server, adds rules and a branch, and then replaces the gateway by wg-quick with wireguard-go.
// No client is touched, and each flow has the verdict that it had.
func TestLabLeave(t *testing.T) {
	patient(t)
	lab := newLab(t)
	testenv.NeedPrograms(t, "wg-quick", "nft")
	s := newStockServer(t, lab, labtest.WireGuardPort, "10.8.0.1/24")
	g := s.gws[0]
	host := lab.Host("server")
	anna := lab.Client("anna", s.peer("10.8.0.2/32"))
	guest := lab.Client("guest", s.peer("10.8.0.3/32"))
	g.Start("--name", g.Name, "--import", s.file(), "--yes")
	g.WaitReady()
	shop := lab.Client("shop", g.AddDevice("shop", "--networks", "10.20.0.0/24", "--endpoint", s.public.String()))
	expiring := lab.Client("vendor", g.AddDevice("vendor", "--endpoint", s.public.String()))

	till := netip.MustParseAddrPort("10.20.0.5:443")
	if err := shop.AddAddress("lo", netip.PrefixFrom(till.Addr(), 32)); err != nil {
		t.Fatal(err)
	}
	shop.Echo(till)
	echo, closedPort := netip.AddrPortFrom(host.LAN, labtest.EchoPort), netip.AddrPortFrom(host.LAN, 22)
	host.Echo(closedPort)
	onServer := netip.MustParseAddrPort("10.8.0.1:2222")
	g.Echo(onServer)
	g.CLI("rule", "set", "add", "staff", "10.8.0.2")
	g.CLI("rule", "allow", "--from", "set:staff", "--from", "vendor", "--to", host.LAN.String()+":tcp/7", "--to", "shop:tcp/443")
	g.CLI("rule", "allow", "--from", "set:staff", "--to", "gateways:tcp/2222")
	g.CLI("rule", "default", "--devices", "deny", "--networks", "deny", "--yes")
	for _, c := range []*labtest.Client{anna, guest, shop, expiring} {
		c.Up()
		c.Ping(onServer.Addr(), 200*time.Millisecond) // so that each client notices the new server
	}
	passes := func(c *labtest.Client, to netip.AddrPort) bool {
		_, err := c.Ask(to, time.Second)
		return err == nil
	}
	checkVerdicts := func(when string) {
		for _, c := range []*labtest.Client{anna, guest, shop, expiring} {
			lab.Eventually(ownRetry+recoverLimit, when+", "+c.Name+" reaches the server", func() bool {
				_, err := c.PingOnce(onServer.Addr(), time.Second)
				return err == nil
			})
		}
		for _, to := range []netip.AddrPort{echo, till, onServer} {
			lab.Must(passes(anna, to), "%s, anna reaches %s", when, to)
			lab.Must(!passes(guest, to), "%s, the guest does not reach %s", when, to)
		}
		lab.Must(!passes(anna, closedPort), "%s, anna does not reach %s", when, closedPort)
		lab.Must(passes(expiring, echo), "%s, the vendor reaches %s", when, echo)
	}
	checkVerdicts("with the gateway")

	expires := time.Now().Add(ownRetry + 25*time.Second)
	g.CLI("device", "set", "vendor", "--expires", expires.Format(time.RFC3339))
	name := fmt.Sprint("out", os.Getpid()) // all namespaces share the directory of wireguard-go's sockets
	file := filepath.Join(t.TempDir(), name+".conf")
	g.CLI("config", "wg-quick", "--out", file)
	g.Stop()
	stock, err := labtest.Module.Path()
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { g.Try("", "ip", "link", "del", name) }) // ends wireguard-go
	g.Run("env", "WG_QUICK_USERSPACE_IMPLEMENTATION="+stock, "wg-quick", "up", file)
	checkVerdicts("with wg-quick")

	lab.Observe(time.Until(expires) + time.Second)
	lab.Must(!passes(expiring, echo) && passes(anna, echo), "only the vendor's access has expired")
	g.Run("wg-quick", "down", file)
	_, err = g.Try("", "nft", "list", "table", "inet", "wg-"+name)
	lab.Must(err != nil, "wg-quick removes its table")
}
