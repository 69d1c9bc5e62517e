package labtest

import (
	"context"
	"encoding/binary"
	"errors"
	"io"
	"maps"
	"net"
	"net/netip"
	"os"
	"slices"
	"sync"
	"syscall"
	"time"

	"golang.org/x/net/icmp"
	"golang.org/x/sys/unix"
)

// A Target is where a probe leads. The port of "icmp" is a mark in the echo request.
type Target struct {
	Protocol string // "tcp", "udp" or "icmp"
	netip.AddrPort
}

// Probe reports whether a target answers before ctx ends: accepts a connection, sends a datagram back, or replies to an echo
// request. It sends one packet, but for TCP's repetitions. It calls sending once, when that packet leaves. Any goroutine may
// call it.
func (n *Node) Probe(ctx context.Context, to Target, sending func()) (answered bool, err error) {
	sending = sync.OnceFunc(sending)
	defer sending()
	question := binary.BigEndian.AppendUint16([]byte{8, 0, 0, 0, 0, 0, 0, 1}, to.Port())
	var conn net.PacketConn
	err = n.inside(func() (err error) {
		switch {
		case to.Protocol == "tcp":
			d := net.Dialer{Control: func(string, string, syscall.RawConn) error { sending(); return nil }}
			if c, err := d.DialContext(ctx, "tcp", to.AddrPort.String()); err == nil {
				answered = true
				c.Close()
			}
		case to.Protocol == "udp":
			conn, err = net.ListenPacket("udp", "")
		case to.Addr().Is4():
			conn, err = icmp.ListenPacket("udp4", "0.0.0.0")
		default:
			question[0] = 128
			conn, err = icmp.ListenPacket("udp6", "::")
		}
		return err
	})
	if err != nil || to.Protocol == "tcp" {
		return answered, err
	}
	defer conn.Close()
	defer context.AfterFunc(ctx, func() { _ = conn.SetDeadline(time.Unix(1, 0)) })()
	if _, err := conn.WriteTo(question, net.UDPAddrFromAddrPort(to.AddrPort)); err != nil {
		return false, nil // no route
	}
	sending()
	answer := make([]byte, 64)
	size, from, err := conn.ReadFrom(answer)
	return err == nil && size == len(question) && slices.Equal(answer[8:size], question[8:]) &&
		from.(*net.UDPAddr).AddrPort().Addr().Unmap() == to.Addr(), nil
}

// Answer has the node answer probes of a target, TCP or UDP, until the result is closed.
func (n *Node) Answer(at Target) (io.Closer, error) {
	if at.Protocol == "tcp" {
		return n.Listen(at.AddrPort) // the kernel completes the handshake
	}
	var conn net.PacketConn
	err := n.inside(func() (err error) {
		conn, err = net.ListenPacket("udp", at.AddrPort.String())
		return err
	})
	if err != nil {
		return nil, err
	}
	go func() {
		b := make([]byte, 64)
		for {
			size, from, err := conn.ReadFrom(b)
			if err != nil {
				return
			}
			_, _ = conn.WriteTo(b[:size], from) // the probe then misses its answer
		}
	}()
	return conn, nil
}

// Arrivals are the probes that have come to nodes, answered or not. The zero value is ready for use.
type Arrivals struct {
	mu   sync.Mutex // guards seen
	seen map[Target]bool
}

// Has reports whether a SYN, a datagram or an echo request has come to a target.
func (a *Arrivals) Has(at Target) bool {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.seen[at]
}

// Forget forgets all so far.
func (a *Arrivals) Forget() {
	a.mu.Lock()
	defer a.mu.Unlock()
	clear(a.seen)
}

// Watch notes what comes to some addresses of a node, by any interface and before any firewall, until the test ends. It also
// lets the node send probes.
func (a *Arrivals) Watch(n *Node, addresses ...netip.Addr) {
	n.lab.tb.Helper()
	var fd int
	err := n.inside(func() (err error) {
		all := binary.NativeEndian.Uint16(binary.BigEndian.AppendUint16(nil, unix.ETH_P_ALL))
		if fd, err = unix.Socket(unix.AF_PACKET, unix.SOCK_DGRAM|unix.SOCK_NONBLOCK|unix.SOCK_CLOEXEC, int(all)); err != nil {
			return err
		}
		return errors.Join(
			unix.SetsockoptInt(fd, unix.SOL_SOCKET, unix.SO_RCVBUFFORCE, 16<<20),
			unix.SetsockoptInt(fd, unix.SOL_PACKET, unix.PACKET_IGNORE_OUTGOING, 1),
		)
	})
	if err := errors.Join(err, n.Sysctl("net/ipv4/ping_group_range", "0 2147483647")); err != nil {
		n.lab.tb.Fatalf("%s: watch arrivals: %v", n.Name, err)
	}
	socket := os.NewFile(uintptr(fd), "arrivals")
	var wg sync.WaitGroup
	wg.Go(func() {
		b := make([]byte, 128)
		for {
			size, err := socket.Read(b)
			if err != nil {
				return
			}
			if at, ok := targetOf(b[:size]); ok && slices.Contains(addresses, at.Addr()) {
				a.add(at)
			}
		}
	})
	n.lab.tb.Cleanup(func() { socket.Close(); wg.Wait() })
}

func (a *Arrivals) add(at Target) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.seen == nil {
		a.seen = make(map[Target]bool)
	}
	a.seen[at] = true
}

// targetOf reads a packet that may be a probe.
func targetOf(packet []byte) (_ Target, ok bool) {
	var dst netip.Addr
	var protocol byte
	var message []byte
	switch {
	case len(packet) >= 30 && packet[0] == 0x45:
		dst, protocol, message = netip.AddrFrom4([4]byte(packet[16:])), packet[9], packet[20:]
	case len(packet) >= 50 && packet[0]>>4 == 6:
		dst, protocol, message = netip.AddrFrom16([16]byte(packet[24:])), packet[6], packet[40:]
	}
	target := func(protocol string, port []byte) (Target, bool) {
		return Target{protocol, netip.AddrPortFrom(dst, binary.BigEndian.Uint16(port))}, true
	}
	const syn, ack = 0x02, 0x10
	switch {
	case protocol == unix.IPPROTO_TCP && len(message) >= 20 && message[13]&(syn|ack) == syn:
		return target("tcp", message[2:])
	case protocol == unix.IPPROTO_UDP:
		return target("udp", message[2:])
	case protocol == unix.IPPROTO_ICMP && message[0] == 8, protocol == unix.IPPROTO_ICMPV6 && message[0] == 128:
		return target("icmp", message[8:])
	}
	return Target{}, false
}

// Senders notes the source addresses of all IP packets that pass an interface of the node, in either direction, until the test
// ends. The result returns those so far.
func (n *Node) Senders(iface string) func() []netip.Addr {
	n.lab.tb.Helper()
	socket, seen := n.packetSocket(iface), map[netip.Addr]bool{}
	var mu sync.Mutex // guards seen
	var wg sync.WaitGroup
	wg.Go(func() {
		b := make([]byte, 40)
		for {
			size, err := socket.Read(b)
			if errors.Is(err, os.ErrClosed) {
				return
			}
			mu.Lock()
			switch {
			case size >= 20 && b[0]>>4 == 4:
				seen[netip.AddrFrom4([4]byte(b[12:]))] = true
			case size == 40 && b[0]>>4 == 6:
				seen[netip.AddrFrom16([16]byte(b[8:]))] = true
			}
			mu.Unlock()
		}
	})
	n.lab.tb.Cleanup(func() { socket.Close(); wg.Wait() })
	return func() []netip.Addr {
		mu.Lock()
		defer mu.Unlock()
		return slices.SortedFunc(maps.Keys(seen), netip.Addr.Compare)
	}
}
