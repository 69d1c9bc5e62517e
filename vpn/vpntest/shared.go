package vpntest

import (
	"net/netip"
	"time"

	"golang.zx2c4.com/wireguard/conn"
)

// Lend gives a host an additional address for the given duration; 0 removes the address. Several hosts may have the
// same address.
func (n *Internet) Lend(addr, host netip.Addr, d time.Duration) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.lent[[2]netip.Addr{addr, host}] = time.Now().Add(d)
}

// Has reports whether an address is lent to a host.
func (n *Internet) Has(addr, host netip.Addr) bool {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.has(addr, host)
}

func (n *Internet) has(addr, host netip.Addr) bool {
	return time.Now().Before(n.lent[[2]netip.Addr{addr, host}])
}

// Announce directs the datagrams for an address from Lend to the given host, as gratuitous ARP does. It returns false
// if the host is down.
func (n *Internet) Announce(addr, host netip.Addr) bool {
	n.mu.Lock()
	defer n.mu.Unlock()
	if !n.down[host] {
		n.announced[addr] = host
	}
	return !n.down[host]
}

// hostOf returns where datagrams for an address arrive. It is called with mu held.
func (n *Internet) hostOf(addr netip.Addr) netip.Addr {
	if host, ok := n.announced[addr]; ok && n.has(addr, host) {
		return host
	}
	return addr
}

// WithSource returns the endpoint with the address to send from.
func (e *Endpoint) WithSource(src netip.Addr) conn.Endpoint { return &Endpoint{e.AddrPort, src} }
