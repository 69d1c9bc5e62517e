package mesh

import (
	"context"
	"errors"
	"net"
	"net/netip"
	"slices"
)

// A link-local IPv6 address is valid on one network link only (RFC 4007), and a socket needs its zone. Gateways exchange such
// addresses without zones, because interface names differ between hosts. So a dial or a packet to such an address is tried on
// all interfaces; at most one reaches the peer.

// maxLinks limits the number of interfaces to try.
const maxLinks = 16

var errNoLink = errors.New("no interface for a link-local address")

// onLinks returns a copy of a for each interface's zone if a is link-local and has no zone. Otherwise it returns only a.
func onLinks(a netip.AddrPort) []netip.AddrPort {
	ip := a.Addr()
	if !ip.Is6() || !ip.IsLinkLocalUnicast() || ip.Zone() != "" {
		return []netip.AddrPort{a}
	}
	var all []netip.AddrPort
	for _, link := range links() {
		all = append(all, netip.AddrPortFrom(ip.WithZone(link), a.Port()))
	}
	return all
}

// links returns the names of the interfaces that have a link-local IPv6 address.
func links() (names []string) {
	cards, err := net.Interfaces()
	if err != nil {
		return nil
	}
	for _, c := range cards {
		addrs, err := c.Addrs()
		if err != nil || c.Flags&net.FlagUp == 0 || len(names) == maxLinks {
			continue
		}
		if slices.ContainsFunc(addrs, func(a net.Addr) bool {
			n, ok := a.(*net.IPNet)
			return ok && n.IP.To4() == nil && n.IP.IsLinkLocalUnicast()
		}) {
			names = append(names, c.Name)
		}
	}
	return names
}

// dialAny dials all addrs at once and returns the first TCP connection.
func dialAny(ctx context.Context, d net.Dialer, addrs []netip.AddrPort) (net.Conn, error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	type result struct {
		conn net.Conn
		err  error
	}
	results := make(chan result, len(addrs))
	for _, a := range addrs {
		go func() {
			conn, err := d.DialContext(ctx, "tcp", a.String())
			results <- result{conn, err}
		}()
	}
	var first net.Conn
	err := errNoLink
	for i := range addrs {
		r := <-results
		switch {
		case r.err == nil && first == nil:
			first = r.conn
			cancel()
		case r.err == nil:
			r.conn.Close()
		case i == 0:
			err = r.err
		default:
			err = errors.Join(err, r.err)
		}
	}
	if first != nil {
		return first, nil
	}
	return nil, err
}

// linkConn is a UDP socket that can send to link-local addresses without a zone.
type linkConn struct{ *net.UDPConn }

// WriteTo implements [net.PacketConn].
func (c linkConn) WriteTo(b []byte, to net.Addr) (n int, err error) {
	u, ok := to.(*net.UDPAddr)
	if !ok {
		return c.UDPConn.WriteTo(b, to)
	}
	err = &net.OpError{Op: "write", Net: "udp", Addr: to, Err: errNoLink}
	sent := false
	for _, a := range onLinks(u.AddrPort()) {
		if n, err = c.WriteToUDPAddrPort(b, a); err == nil {
			sent = true
		}
	}
	if sent {
		return len(b), nil
	}
	return n, err
}
