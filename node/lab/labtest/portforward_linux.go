package labtest

import "fmt"

// Behind turns n into a NAT router, and returns a new machine behind that router. The machine has the address
// 192.168.1.2, as in every [Home]. The parameter forward maps TCP and UDP ports of the router to ports of the machine.
func (n *Node) Behind(name string, forward map[uint16]uint16) *Node {
	n.lab.tb.Helper()
	rules := ""
	for from, to := range forward {
		rules += fmt.Sprintf("iifname %s meta l4proto { tcp, udp } th dport %d dnat to 192.168.1.2:%d; ",
			internetName, from, to)
	}
	_, err := n.Try(fmt.Sprintf(`table ip router {
	chain in { type nat hook prerouting priority dstnat; %s }
	chain out { type nat hook postrouting priority srcnat; oifname %s masquerade; }
}`, rules, internetName), "nft", "-f", "-")
	var inside *Node
	if err == nil {
		inside, err = n.routeFor(name, homeRouter)
	}
	if err != nil {
		n.lab.tb.Fatalf("make %s a router: %v", n.Name, err)
	}
	return inside
}
