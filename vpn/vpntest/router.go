package vpntest

import (
	"net/netip"
	"time"
)

// NAT is a router's port mapping and filtering behaviour (RFC 4787, sections 4.1 and 5).
type NAT string

// Kinds of routers.
const (
	// PortKept keeps a socket's port, and accepts datagrams from the addresses and ports that the socket has sent to.
	// From outside, a firewall without NAT looks the same.
	PortKept NAT = "port kept"
	// Symmetric uses a different public port for each destination, and accepts only that destination's datagrams on the
	// port.
	Symmetric NAT = "symmetric"
	// FullCone keeps a socket's port, and accepts datagrams from anywhere once the socket has sent one.
	FullCone NAT = "full cone"
)

const (
	mappingTimeout  = 30 * time.Second // the shortest that is common in routers
	firstMappedPort = 1024
)

// A Router is a NAT between the Internet and all sockets of one host. The host's address is the router's public
// address, so two Binds on that host are like two devices in one home. A mapping expires after 30 s without outgoing
// traffic. Taps see datagrams with their public addresses, including datagrams that the router then drops.
type Router struct {
	net  *Internet // its mu guards the fields below
	kind NAT

	mappings map[flow]mapping
	nextPort uint16
}

// flow is a socket's port and destination. With FullCone, only the port is set.
type flow struct {
	port   uint16
	remote netip.AddrPort
}

type mapping struct {
	port    uint16 // outside
	expires time.Time
}

// Router puts a host behind a new router, or returns the host's existing router.
func (n *Internet) Router(host netip.Addr, kind NAT) *Router {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.routers[host] == nil {
		n.routers[host] = &Router{net: n, kind: kind, mappings: make(map[flow]mapping), nextPort: firstMappedPort}
	}
	return n.routers[host]
}

// Restart makes the router forget all mappings. A Symmetric router then assigns different ports.
func (r *Router) Restart() {
	r.net.mu.Lock()
	defer r.net.mu.Unlock()
	clear(r.mappings)
}

func (r *Router) flow(port uint16, remote netip.AddrPort) flow {
	if r.kind == FullCone {
		return flow{port: port}
	}
	return flow{port, remote}
}

// source returns the public source address of a socket's datagram, and creates or refreshes the mapping for replies.
func (n *Internet) source(local, to netip.AddrPort) netip.AddrPort {
	n.mu.Lock()
	defer n.mu.Unlock()
	r := n.routers[local.Addr()]
	if r == nil {
		return local
	}
	f := r.flow(local.Port(), to)
	now := time.Now()
	m := r.mappings[f]
	switch {
	case r.kind != Symmetric:
		m.port = local.Port()
	case !now.Before(m.expires):
		m.port = r.nextPort
		r.nextPort++
	}
	m.expires = now.Add(mappingTimeout)
	r.mappings[f] = m
	return netip.AddrPortFrom(local.Addr(), m.port)
}

// receiver returns the socket that gets a datagram, or nil. It is called with mu held.
func (n *Internet) receiver(d Datagram) *Bind {
	r := n.routers[d.To.Addr()]
	if r == nil {
		return n.sockets[netip.AddrPortFrom(n.hostOf(d.To.Addr()), d.To.Port())]
	}
	for f, m := range r.mappings {
		if m.port == d.To.Port() && f == r.flow(f.port, d.From) && time.Now().Before(m.expires) {
			return n.sockets[netip.AddrPortFrom(d.To.Addr(), f.port)]
		}
	}
	return nil
}
