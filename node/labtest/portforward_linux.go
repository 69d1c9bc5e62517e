package labtest

import "fmt"

// Behind makes n a router with NAT and returns the one machine behind it, which has the address 192.168.1.2 as in every
// home. forward maps ports of the router to those of the machine, for TCP and UDP.
func (n *Node) Behind(name string, forward map[uint16]uint16) *Node {
	n.lab.tb.Helper()
	inside := n.lab.addNode(name)
	n.Run("ip", "link", "add", "home", "up", "type", "veth", "peer", "name", internetName, "netns", inside.ns)
	n.Run("ip", "addr", "add", "192.168.1.1/24", "dev", "home")
	inside.Run("ip", "link", "set", internetName, "up")
	inside.Run("ip", "addr", "add", "192.168.1.2/24", "dev", internetName)
	inside.Run("ip", "route", "add", "default", "via", "192.168.1.1")
	rules := ""
	for from, to := range forward {
		rules += fmt.Sprintf("iifname %s meta l4proto { tcp, udp } th dport %d dnat to 192.168.1.2:%d; ", internetName, from, to)
	}
	_, err := n.Try(fmt.Sprintf(`table ip router {
	chain in { type nat hook prerouting priority dstnat; %s }
	chain out { type nat hook postrouting priority srcnat; oifname %s masquerade; }
}`, rules, internetName), "nft", "-f", "-")
	if err == nil {
		err = n.Sysctl("net/ipv4/ip_forward", "1")
	}
	if err != nil {
		n.lab.tb.Fatalf("make %s a router: %v", n.Name, err)
	}
	return inside
}
