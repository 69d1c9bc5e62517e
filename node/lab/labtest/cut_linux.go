package labtest

import (
	"fmt"
	"strings"
)

// Cut drops all traffic between the nodes in a and the nodes in b, in both directions and on both networks. It replaces
// any earlier cut. The switch drops the packets silently, so the nodes get no error.
func (l *Lab) Cut(a, b []*Node) {
	l.tb.Helper()
	l.cut(between(a, b) + between(b, a))
}

// CutOneWay is like Cut, but drops only the traffic from a to b.
func (l *Lab) CutOneWay(a, b []*Node) {
	l.tb.Helper()
	l.cut(between(a, b))
}

// DropFramesAbove makes the switch silently drop frames to and from the given nodes that are longer than size bytes.
// The size includes the Ethernet header.
func (l *Lab) DropFramesAbove(size int, nodes []*Node) {
	l.tb.Helper()
	for _, n := range nodes {
		// with offload, the switch would pass oversized TCP frames
		n.Run("ip", "link", "set", internetName, "gso_max_segs", "1")
		l.sw.Run("ip", "link", "set", n.port, "mtu", fmt.Sprint(size-14))
	}
}

// Heal ends Cut and CutOneWay.
func (l *Lab) Heal() {
	l.tb.Helper()
	l.cut("")
}

func (l *Lab) cut(rules string) {
	l.tb.Helper()
	text := fmt.Sprintf(`
table bridge cut {}
delete table bridge cut
table bridge cut {
	chain forward { type filter hook forward priority 0; %s }
}
`, rules)
	if _, err := l.sw.Try(text, "nft", "-f", "-"); err != nil {
		l.tb.Fatalf("cut the network: %v", err)
	}
}

// between returns the nft rule that drops traffic from a to b.
func between(a, b []*Node) string {
	return fmt.Sprintf("iifname { %s } oifname { %s } drop; ", ports(a...), ports(b...))
}

// ports returns the names of the switch ports that the nodes are plugged into, as a list for nft.
func ports(nodes ...*Node) string {
	var names []string
	for _, n := range nodes {
		for _, port := range []string{n.port, n.lanPort} {
			if port != "" {
				names = append(names, fmt.Sprintf("%q", port))
			}
		}
	}
	return strings.Join(names, ", ")
}
