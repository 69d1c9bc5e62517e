package labtest

import (
	"encoding/binary"
	"net"
	"net/netip"
	"sync"
	"sync/atomic"
	"time"
)

// ListenUDP opens a socket on the node until the test ends. It is an IPv4 socket unless addr is an IPv6 address.
func (n *Node) ListenUDP(addr netip.AddrPort) (conn *net.UDPConn) {
	n.lab.tb.Helper()
	network := "udp4"
	if addr.Addr().Is6() {
		network = "udp6"
	}
	err := n.inside(func() (err error) {
		conn, err = net.ListenUDP(network, net.UDPAddrFromAddrPort(addr))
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
	h.ServeUDP(addr, func(datagram []byte, _ netip.AddrPort) []byte { return datagram })
	return addr
}

// ServeUDP answers the datagrams to an address of the node with what the function reply returns, until the test ends.
func (n *Node) ServeUDP(addr netip.AddrPort, reply func(datagram []byte, from netip.AddrPort) []byte) {
	n.lab.tb.Helper()
	conn := n.ListenUDP(addr)
	n.lab.serveUDP(conn, func(datagram []byte, from netip.AddrPort) {
		_, _ = conn.WriteToUDPAddrPort(reply(datagram, from), from) // the sender counts it as lost
	})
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

// PingUDPAnew is like PingUDP, but begins a new flow after three requests without a reply. So it measures the tunnel,
// and not how long an open flow waits for the return of its exit.
func (n *Node) PingUDPAnew(echo netip.AddrPort, interval time.Duration) (p *Pinger) {
	var conn *net.UDPConn
	var readers sync.WaitGroup
	var unanswered atomic.Int32
	read := func(conn *net.UDPConn) {
		defer conn.Close()
		buf := make([]byte, 4)
		for {
			if _, err := conn.Read(buf); err != nil {
				return
			}
			p.note(int(binary.BigEndian.Uint32(buf)), time.Now())
			unanswered.Store(0)
		}
	}
	p = n.lab.newPinger(echo.Addr(), interval, func(seq uint32) {
		if unanswered.Add(1) > 3 || conn == nil {
			unanswered.Store(1)
			var next *net.UDPConn
			err := n.inside(func() (err error) {
				next, err = net.ListenUDP("udp4", nil)
				return err
			})
			if err != nil {
				n.lab.tb.Errorf("%s: %v", n.Name, err)
				return
			}
			if conn != nil {
				_ = conn.SetReadDeadline(time.Now().Add(time.Second)) // the reply may only be late
			}
			conn = next
			readers.Go(func() { read(next) })
		}
		_, _ = conn.WriteToUDPAddrPort(binary.BigEndian.AppendUint32(nil, seq), echo) // counts as lost
	})
	n.lab.tb.Cleanup(func() {
		<-p.done
		if conn != nil {
			conn.Close()
		}
		readers.Wait()
	})
	go p.run()
	return p
}
