//go:build !linux && !windows

package host

import (
	"fmt"
	"net"

	"go4.org/netipx"
)

// readLinks returns the running links and their addresses.
func readLinks() (network, error) {
	n := newNetwork()
	links, err := net.Interfaces()
	if err != nil {
		return n, fmt.Errorf("list interfaces: %w", err)
	}
	for _, link := range links {
		if link.Flags&net.FlagRunning == 0 {
			continue
		}
		n.links[link.Index] = link.Name
		addresses, _ := link.Addrs() // the link may be gone by now
		for _, a := range addresses {
			if subnet, ok := a.(*net.IPNet); ok {
				p, _ := netipx.FromStdIPNet(subnet)
				n.addresses[link.Name] = append(n.addresses[link.Name], hostAddress{Prefix: p})
			}
		}
	}
	return n, nil
}
