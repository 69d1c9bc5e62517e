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

// A Target is the destination of a probe. For the protocol "icmp", the port is only a marker in the payload of the echo
// request.
type Target struct {
	Protocol string // "tcp", "udp" or "icmp"
	netip.AddrPort
}

// Probe reports whether a target responds before ctx ends. A response is an accepted connection, a returned datagram or
// an echo reply. Probe sends a single packet, apart from TCP retransmissions. It calls the sending function once, when
// that packet is sent. Probe may be called from any goroutine.
func (n *Node) Probe(ctx context.Context, to Target, sending func()) (answered bool, err error) {
	sending = sync.OnceFunc(sending)
	defer sending()
	// An ICMP echo request with the port as its payload. UDP sends the same bytes.
	question := binary.BigEndian.AppendUint16([]byte{8, 0, 0, 0, 0, 0, 0, 1}, to.Port())
	var conn net.PacketConn
	err = n.inside(func() (err error) {
		switch {
		case to.Protocol == "tcp":
			d := net.Dialer{Control: func(string, string, syscall.RawConn) error {
				sending()
				return nil
			}}
			if c, err := d.DialContext(ctx, "tcp", to.AddrPort.String()); err == nil {
				answered = true
				c.Close()
			}
		case to.Protocol == "udp":
			conn, err = net.ListenPacket("udp", "")
		case to.Addr().Is4():
			conn, err = icmp.ListenPacket("udp4", "0.0.0.0")
		default:
			question[0] = 128 // the echo request of ICMPv6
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

// Answer makes the node respond to TCP or UDP probes of a target, until the returned Closer is closed.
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

// Arrivals records the probes that have reached nodes, whether or not they were answered. The zero value is ready for
// use.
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

// Forget discards the arrivals so far.
func (a *Arrivals) Forget() {
	a.mu.Lock()
	defer a.mu.Unlock()
	clear(a.seen)
}

// Watch records the probes that arrive for the given addresses of a node, until the test ends. It sees the packets on
// every interface, before any firewall. Watch also allows ICMP sockets on the node, so that the node can send ICMP
// probes.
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
	n.lab.tb.Cleanup(func() {
		socket.Close()
		wg.Wait()
	})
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
		dst = netip.AddrFrom4([4]byte(packet[16:]))
		protocol = packet[9]
		message = packet[20:]
	case len(packet) >= 50 && packet[0]>>4 == 6:
		dst = netip.AddrFrom16([16]byte(packet[24:]))
		protocol = packet[6]
		message = packet[40:]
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

// Senders records the source addresses of all IP packets that pass an interface of the node, in either direction, until
// the test ends. The returned function lists the addresses seen so far.
func (n *Node) Senders(iface string) func() []netip.Addr {
	n.lab.tb.Helper()
	socket := n.packetSocket(iface)
	seen := map[netip.Addr]bool{}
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
	n.lab.tb.Cleanup(func() {
		socket.Close()
		wg.Wait()
	})
	return func() []netip.Addr {
		mu.Lock()
		defer mu.Unlock()
		return slices.SortedFunc(maps.Keys(seen), netip.Addr.Compare)
	}
}
