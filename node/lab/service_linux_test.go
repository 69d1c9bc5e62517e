//go:build lab

package lab_test

import (
	"os"
	"regexp"
	"strings"
	"testing"

	"gatemesh/node/lab/labtest"
)

// TestLabServiceUser runs a gateway as the systemd unit does: not as root, and with the unit's capabilities.
func TestLabServiceUser(t *testing.T) {
	lab := newLab(t)
	unit, err := os.ReadFile("../../packaging/systemd/gatemesh.service")
	if err != nil {
		t.Fatal(err)
	}
	ambient := regexp.MustCompile(`(?ms)^User=gatemesh$.*^AmbientCapabilities=(.*?)$`).FindSubmatch(unit)
	if ambient == nil {
		t.Fatal("the unit has no user of its own with ambient capabilities")
	}
	g := lab.Node("gw1", labtest.Internet|labtest.LAN, 1).Gateway("gw1", nobody)
	host := lab.Host("host")
	g.Capabilities = strings.Fields(strings.ReplaceAll(strings.ToLower(string(ambient[1])), "cap_", ""))
	g.Run("nft", "-f", "../../vpn/kernel/testdata/firewalld.nft")
	g.Run("ip", "route", "add", "blackhole", "10.77.0.0/24")
	c := gatewayWithClient(t, lab, g, "--open-firewall", "--virtual-address", virtualLAN.String(), "--dns", ":53")
	waitEcho(lab, c, host.LAN, "through a gateway that is not root")
	waitPrints(t, lab, g, "status", virtualLAN.Addr().String()+" held by gw1") // root asks at the user's socket
	waitPrints(t, lab, g, "doctor --verbose", "the host does not forward other")

	_, err = g.TryCLI("cluster", "set", "pool", "10.77.0.0/16")
	lab.Must(err != nil && strings.Contains(err.Error(), "overlaps routes"), "a pool that the host routes is refused: %v", err)
	g.Stop()
	left := g.Run("sh", "-c", "nft list tables; cat /proc/sys/net/ipv4/ip_forward")
	lab.Must(strings.Join(strings.Fields(left), " ") == "table inet firewalld 0", "the host is as before: %s", left)
}
