package labtest

import (
	"encoding/binary"
	"net"
	"net/netip"
	"sync"
	"time"
)

// ListenUDP opens an IPv4 socket on the node until the test ends.
func (n *Node) ListenUDP(addr netip.AddrPort) (conn *net.UDPConn) {
	n.lab.tb.Helper()
	err := n.inside(func() (err error) {
		conn, err = net.ListenUDP("udp4", net.UDPAddrFromAddrPort(addr))
		return err
	})
	if err != nil {
		n.lab.tb.Fatalf("%s: %v", n.Name, err)
	}
	n.lab.tb.Cleanup(func() { conn.Close() })
	return conn
}

// serveUDP calls handle with each datagram until the test ends.
func (l *Lab) serveUDP(conn *net.UDPConn, handle func(datagram []byte, from netip.AddrPort)) {
	var wg sync.WaitGroup
	wg.Go(func() {
		buf := make([]byte, maxFrame)
		for {
			n, from, err := conn.ReadFromUDPAddrPort(buf)
			if err != nil {
				return
			}
			handle(buf[:n], from)
		}
	})
	l.tb.Cleanup(func() {
		conn.Close()
		wg.Wait()
	})
}

// EchoUDP starts a UDP echo server on the host, and returns the server's address.
func (h *Host) EchoUDP() netip.AddrPort {
	h.lab.tb.Helper()
	addr := netip.AddrPortFrom(h.LAN, EchoPort)
	conn := h.ListenUDP(addr)
	h.lab.serveUDP(conn, func(datagram []byte, from netip.AddrPort) {
		_, _ = conn.WriteToUDPAddrPort(datagram, from) // the sender counts it as lost
	})
	return addr
}

// PingUDP sends a datagram to an echo now and every interval. It works with clients that carry no ICMP, too.
func (n *Node) PingUDP(echo netip.AddrPort, interval time.Duration) *Pinger {
	n.lab.tb.Helper()
	conn := n.ListenUDP(netip.AddrPortFrom(netip.IPv4Unspecified(), 0))
	p := n.lab.newPinger(echo.Addr(), interval, func(seq uint32) {
		_, _ = conn.WriteToUDPAddrPort(binary.BigEndian.AppendUint32(nil, seq), echo) // counts as lost
	})
	n.lab.serveUDP(conn, func(datagram []byte, _ netip.AddrPort) {
		if len(datagram) == 4 {
			p.note(int(binary.BigEndian.Uint32(datagram)), time.Now())
		}
	})
	go p.run()
	return p
}
