package labtest

import (
	"fmt"
	"strings"
)

// Cut lets nothing pass, on either network, from the nodes of a to those of b, and
// nothing back; it takes the place of an earlier one. It happens in the switch:
// nobody is told.
func (l *Lab) Cut(a, b []*Node) {
	l.tb.Helper()
	l.cut(between(a, b) + between(b, a))
}

// CutOneWay is Cut from a to b; the other way everything passes.
func (l *Lab) CutOneWay(a, b []*Node) {
	l.tb.Helper()
	l.cut(between(a, b))
}

// DropFramesAbove makes the switch drop longer frames to and from nodes, in bytes with the Ethernet
// header. Nobody is told.
func (l *Lab) DropFramesAbove(size int, nodes []*Node) {
	l.tb.Helper()
	for _, n := range nodes {
		n.Run("ip", "link", "set", internetName, "gso_max_segs", "1") // or TCP's segments would pass in one piece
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

// between is the rule that drops what goes from a to b.
func between(a, b []*Node) string {
	return fmt.Sprintf("iifname { %s } oifname { %s } drop; ", ports(a...), ports(b...))
}

// ports lists for nft where the nodes are plugged into the switch.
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
