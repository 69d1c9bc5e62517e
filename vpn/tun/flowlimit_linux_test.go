package tun

import (
	"fmt"
	"net/netip"
	"strings"
	"testing"

	"gvisor.dev/gvisor/pkg/tcpip/header"
)

func TestFlowsOfOneDeviceAreLimited(t *testing.T) {
	n := newTestNet(t)
	startHelper(t, n.lan).must(tunOrder{Do: "serve"})
	gw, o := startHelper(t, n.gw), gatewayOrder(t, 1)
	o.Config.Networks.Branches = mustPrefixes("10.20.0.0/16")
	gw.must(o)
	if want := fmt.Sprint("ct count ", flowLimit()); !strings.Contains(n.in("nft", "list", "ruleset"), want) {
		t.Fatalf("the table has no %q", want)
	}
	const limit = 10
	gw.must(tunOrder{Do: "limit", ID: "1", Flows: limit})
	n.in("nft", `table inet count { chain c { type filter hook prerouting priority 0;
		ip saddr 10.101.0.7 counter; ip6 saddr fd00:1::7 counter; ip saddr 10.20.0.0/16 counter; ip saddr 10.101.0.8 counter; }; }`)
	flood := tunOrder{Do: "send", ID: "1"}
	add := func(src string, dst netip.Addr, port int) {
		datagram := make(header.UDP, header.UDPMinimumSize)
		datagram.Encode(&header.UDPFields{SrcPort: uint16(2000 + port), DstPort: 9, Length: header.UDPMinimumSize})
		flood.Packets = append(flood.Packets, rawPacket(netip.MustParseAddr(src), dst, uint8(header.UDPProtocolNumber), datagram, 6))
	}
	for i := range 10 * limit {
		add("10.101.0.7", lan4.Addr(), i)
		add("fd00:1::7", lan6.Addr(), i)
		add(fmt.Sprint("10.20.0.", i+1), lan4.Addr(), 0)
		add("10.101.0.8", o.Config.Addresses[0].Addr(), i)
	}
	add("10.101.0.7", lan4.Addr(), 0) // an admitted flow goes on
	gw.must(flood)
	gw.reaches("1")
	if got, want := n.counted(n.gw), fmt.Sprint(limit+1, limit, branchFactor*limit, limit); got != want {
		t.Errorf("packets that passed by IPv4, by IPv6, from a branch and to the host: %s, want %s", got, want)
	}
	n.in("sh", "-ec", "rules=$(nft list ruleset); nft flush ruleset; echo \"$rules\" | nft -f -") // a saved ruleset can be loaded
}
