package vpntest

import (
	"net/netip"
	"time"
)

// NAT is how a router maps ports and whom it lets in (RFC 4787, sections 4.1 and 5).
type NAT string

// Kinds of routers.
const (
	// PortKept keeps a socket's port, and lets in the addresses and ports that the socket has sent to. From outside,
	// a firewall without NAT looks the same.
	PortKept NAT = "port kept"
	// Symmetric shows each destination another port, and lets in only that destination there.
	Symmetric NAT = "symmetric"
	// FullCone keeps a socket's port, and lets everybody in once the socket has sent.
	FullCone NAT = "full cone"
)

const (
	mappingTimeout  = 30 * time.Second // as short as routers have it
	firstMappedPort = 1024
)

// A Router stands between the Internet and all sockets of one host address, which is its public one: two Binds on that
// host are two devices in one home. It forgets a mapping through which nothing has gone out for 30 s. Taps see
// datagrams as they are outside, also those that it then drops.
type Router struct {
	net  *Internet // its mu guards the fields below
	kind NAT

	mappings map[flow]mapping
	nextPort uint16
}

// flow is a socket's port and where it sends to; at a full cone, the port alone.
type flow struct {
	port   uint16
	remote netip.AddrPort
}

type mapping struct {
	port    uint16 // outside
	expires time.Time
}

// Router puts a router before a host. If the host has one, it returns that one.
func (n *Internet) Router(host netip.Addr, kind NAT) *Router {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.routers[host] == nil {
		n.routers[host] = &Router{net: n, kind: kind, mappings: make(map[flow]mapping), nextPort: firstMappedPort}
	}
	return n.routers[host]
}

// Restart makes the router forget all mappings. A symmetric one gives other ports afterwards.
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

// source returns the address under which a socket's datagram leaves its host, and opens the way back.
func (n *Internet) source(local, to netip.AddrPort) netip.AddrPort {
	n.mu.Lock()
	defer n.mu.Unlock()
	r := n.routers[local.Addr()]
	if r == nil {
		return local
	}
	f, now := r.flow(local.Port(), to), time.Now()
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
