package labtest

import (
	"errors"
	"net"
	"net/netip"
	"slices"
	"sync"
	"time"

	"golang.zx2c4.com/wireguard/conn"
)

// bind is the socket of a [Device]. It handles one message at a time, because the batch buffers of wireguard-go's
// StdNetBind would cost megabytes per device.
type bind struct {
	node   *Node
	delay  time.Duration  // of what is sent
	remote netip.AddrPort // address that the socket is connected to; zero if unconnected

	mu      sync.Mutex // guards the fields below
	conn    *net.UDPConn
	delayed []datagram // oldest first
}

type datagram struct {
	payload []byte
	to      netip.AddrPort
}

var _ conn.Bind = (*bind)(nil)

// Bind returns a UDP socket on the node for a WireGuard device in this process.
func (n *Node) Bind() conn.Bind { return &bind{node: n} }

// Open implements conn.Bind.
func (b *bind) Open(port uint16) ([]conn.ReceiveFunc, uint16, error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.conn != nil {
		return nil, 0, conn.ErrBindAlreadyOpen
	}
	err := b.node.inside(func() (err error) {
		local := &net.UDPAddr{Port: int(port)}
		if b.remote.IsValid() {
			b.conn, err = net.DialUDP("udp", local, net.UDPAddrFromAddrPort(b.remote))
		} else {
			b.conn, err = net.ListenUDP("udp", local)
		}
		return err
	})
	if err != nil {
		return nil, 0, err
	}
	c := b.conn
	receive := func(packets [][]byte, sizes []int, eps []conn.Endpoint) (int, error) {
		n, from, err := c.ReadFromUDPAddrPort(packets[0])
		if err != nil && !errors.Is(err, net.ErrClosed) {
			return 0, nil // the error concerns only one message (an ICMP error, for example), so report no packet
		}
		sizes[0] = n
		eps[0] = endpoint(netip.AddrPortFrom(from.Addr().Unmap(), from.Port()))
		return 1, err
	}
	return []conn.ReceiveFunc{receive}, uint16(c.LocalAddr().(*net.UDPAddr).Port), nil
}

// Close implements conn.Bind.
func (b *bind) Close() error {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.conn == nil {
		return nil
	}
	err := b.conn.Close()
	b.conn = nil
	return err
}

// Send implements conn.Bind.
func (b *bind) Send(bufs [][]byte, ep conn.Endpoint) error {
	b.mu.Lock()
	defer b.mu.Unlock()
	to := netip.AddrPort(ep.(endpoint))
	for _, buf := range bufs {
		if b.delay > 0 {
			b.delayed = append(b.delayed, datagram{slices.Clone(buf), to})
			time.AfterFunc(b.delay, b.sendOldest)
		} else if err := b.write(datagram{buf, to}); err != nil {
			return err
		}
	}
	return nil
}

// sendOldest sends the oldest delayed datagram. Every delay timer calls it, so the datagrams stay in order even if the
// timers fire out of order.
func (b *bind) sendOldest() {
	b.mu.Lock()
	defer b.mu.Unlock()
	_ = b.write(b.delayed[0]) // lost on the way
	b.delayed = b.delayed[1:]
}

// write is called with mu held.
func (b *bind) write(d datagram) (err error) {
	switch {
	case b.conn == nil:
		err = net.ErrClosed
	case d.to == b.remote:
		_, err = b.conn.Write(d.payload)
	default:
		_, err = b.conn.WriteToUDPAddrPort(d.payload, d.to) // fails on a connected socket
	}
	return err
}

// ParseEndpoint implements conn.Bind.
func (b *bind) ParseEndpoint(s string) (conn.Endpoint, error) {
	addr, err := netip.ParseAddrPort(s)
	return endpoint(addr), err
}

// SetMark implements conn.Bind. It does nothing, because a socket in its own namespace needs no mark.
func (b *bind) SetMark(uint32) error { return nil }

// BatchSize implements conn.Bind.
func (b *bind) BatchSize() int { return 1 }

// endpoint is where a [Device] sends to.
type endpoint netip.AddrPort

func (e endpoint) ClearSrc()           {}
func (e endpoint) SrcToString() string { return "" }
func (e endpoint) SrcIP() netip.Addr   { return netip.Addr{} }
func (e endpoint) DstToString() string { return netip.AddrPort(e).String() }
func (e endpoint) DstIP() netip.Addr   { return netip.AddrPort(e).Addr() }
func (e endpoint) DstToBytes() []byte {
	b, _ := netip.AddrPort(e).MarshalBinary() // never fails
	return b
}
