package kernel

import (
	"fmt"
	"net/netip"
	"regexp"
	"strconv"
	"strings"
	"testing"
	"time"

	"gvisor.dev/gvisor/pkg/tcpip/header"

	"gatemesh/vpn/host"
)

var droppedAsTooFast = regexp.MustCompile(`limit rate over .* counter packets [1-9]`)

func TestFlowsOfOneDeviceAreLimited(t *testing.T) {
	n := newTestNet(t)
	startHelper(t, n.lan).must(helperRequest{Do: "serve"})
	gw := startHelper(t, n.gw)
	o := openRequest(t, 1)
	o.Config.Networks.Branches = mustPrefixes("10.20.0.0/24 10.20.1.0/24")
	o.Config.Networks.ByDevice = [][]netip.Prefix{o.Config.Networks.Branches}
	gw.must(o)
	if want := fmt.Sprint("ct count ", hostFlowLimits().address); !strings.Contains(n.in("nft", "list", "ruleset"), want) {
		t.Fatalf("the table has no %q", want)
	}

	// An IPv4 address, an IPv6 address, a branch and a sender to the host each open ten times the limit of an address.
	// A branch may have four times that limit.
	const limit = 10
	gw.must(helperRequest{Do: "limit", ID: "1", Flows: limit})
	n.in("nft", `table inet count { chain c { type filter hook prerouting priority 0;
		ip saddr 10.101.0.7 counter; ip6 saddr fd00:1::7 counter; ip saddr 10.20.0.0/16 counter; ip saddr 10.101.0.8 counter; }; }`)
	flood := helperRequest{Do: "send", ID: "1"}
	add := func(src string, dst netip.Addr, port int) {
		datagram := make(header.UDP, header.UDPMinimumSize)
		datagram.Encode(&header.UDPFields{SrcPort: uint16(2000 + port), DstPort: 9, Length: header.UDPMinimumSize})
		flood.Packets = append(flood.Packets, rawPacket(netip.MustParseAddr(src), dst, uint8(header.UDPProtocolNumber), datagram, 6))
	}
	for i := range 10 * limit {
		add("10.101.0.7", lan4.Addr(), i)
		add("fd00:1::7", lan6.Addr(), i)
		add(fmt.Sprintf("10.20.%d.%d", i%2, i+1), lan4.Addr(), 0)
		add("10.101.0.8", o.Config.Addresses[0].Addr(), i)
	}
	add("10.101.0.7", lan4.Addr(), 0) // an admitted flow goes on
	gw.must(flood)
	gw.expectReachesLAN("1")
	if got, want := n.counted(n.gw), fmt.Sprint(limit+1, limit, 4*limit, limit); got != want {
		t.Errorf("packets that passed by IPv4, by IPv6, from a branch and to the host: %s, want %s", got, want)
	}
	if got, want := gw.must(helperRequest{Do: "dropped"}).Text, fmt.Sprint((9+9+6+9)*limit); got != want {
		t.Errorf("%s flows count as dropped, want %s", got, want)
	}
	limited := gw.must(helperRequest{Do: "limited"}).Text
	for _, want := range []string{"10.101.0.7", "10.101.0.8", "fd00:1::7", "10.20.1.100"} {
		if !strings.Contains(limited, want) {
			t.Errorf("LimitedSources() = %s, want %s among them", limited, want)
		}
	}
	if served := o.Device[0].String(); strings.Contains(limited, served) {
		t.Errorf("LimitedSources() = %s, want no %s", limited, served)
	}

	// Slow flows are refused too, while the admitted flows last.
	passed := n.counted(n.gw)
	time.Sleep(600 * time.Millisecond) // the rate admits another flow by then; the count must not
	flood.Packets = nil
	add("10.101.0.7", lan4.Addr(), 500)
	add("fd00:1::7", lan6.Addr(), 500)
	add("10.20.0.200", lan4.Addr(), 500)
	gw.must(flood)
	gw.expectReachesLAN("1")
	if got := n.counted(n.gw); got != passed {
		t.Errorf("after slow flows above the limits, %s packets have passed, want %s as before", got, passed)
	}
	if rules := n.in("nft", "list", "table", "inet", "gatemesh0"); len(droppedAsTooFast.FindAllString(rules, -1)) != 3 {
		t.Errorf("floods of an address, by IPv4 and IPv6, and of a branch must be dropped before they are counted: %s", rules)
	}
	if set := n.in("nft", "list", "set", "inet", "gatemesh0", "flows_ipv4"); strings.Contains(set, "10.20.") {
		t.Errorf("addresses of a branch take room in the set: %s", set)
	}
	n.in("sh", "-ec", "rules=$(nft list ruleset); nft flush ruleset; echo \"$rules\" | nft -f -") // a saved ruleset can be loaded
}

func TestFlowLimitsFitTheTable(t *testing.T) {
	for size, want := range map[int]flowLimits{
		8192:   {address: 2048, branch: 2048},
		65536:  {address: 8192, branch: 16384},
		262144: {address: 8192, branch: 32768},
	} {
		if got := flowLimitsFor(size); got != want {
			t.Errorf("flowLimitsFor(%d) = %+v, want %+v", size, got, want)
		}
	}
}

func hostFlowLimits() flowLimits {
	text, _ := host.ReadSysctl(host.ConntrackMax) // missing until the conntrack module is loaded
	size, _ := strconv.Atoi(text)
	return flowLimitsFor(size)
}
