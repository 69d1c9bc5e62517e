package netstack

import (
	"errors"
	"fmt"
	"io"
	"math/bits"
	"net"
	"net/netip"
	"os"
	"sync"
	"syscall"
	"time"

	"gvisor.dev/gvisor/pkg/tcpip/stack"
	"gvisor.dev/gvisor/pkg/tcpip/transport/tcp"

	"gatemesh/vpn/packet"
	"gatemesh/vpn/stacklink"
)

// deviceProbes ends the connections of a device that is gone, after the 2 hours and 4 minutes of RFC 5382 REQ-5. Each
// segment of the device restarts that time.
var deviceProbes = net.KeepAliveConfig{Idle: 2 * time.Hour, Interval: 30 * time.Second, Count: 8}

// endsOfDevice returns the source and destination of a device's connection.
func endsOfDevice(id stack.TransportEndpointID) (source, destination netip.AddrPort) {
	return netip.AddrPortFrom(fromStack(id.RemoteAddress), id.RemotePort),
		netip.AddrPortFrom(fromStack(id.LocalAddress), id.LocalPort)
}

// serve carries a connection whose SYN handleTCP has admitted. The handshake with the device completes only after the
// dial succeeds, so the device sees the same result as without a gateway. The stack calls serve in a new goroutine.
func (u *Stack) serve(r *tcp.ForwarderRequest) {
	defer u.wg.Done()
	entry := u.tcp.find(r.ID())
	defer u.tcp.retire(entry)
	source, destination := endsOfDevice(entry.id)
	device, host, server, err := u.connect(r, entry)
	if err != nil {
		u.log.Debug("connection not made", "device", source.Addr(), "destination", destination, "error", err)
		return
	}
	u.dialed.Add(1)
	ends := endsOf(host.LocalAddr(), host.RemoteAddr())
	u.sources.Store(ends, source)
	u.reportSocket(packet.ProtocolTCP, source, destination, host)
	defer u.sources.CompareAndDelete(ends, source) // a new connection may have the same ends by then
	up := u.buffers.open(source.Addr(), receiveSizes, newReceiveQueue(device.Endpoint(), host))
	defer up.close()
	down := u.buffers.open(source.Addr(), sendSizes, &sendQueue{device: device, host: host, mtu: u.mtu})
	defer down.close()
	device.KeepAlive(deviceProbes)
	fromHost, awaitHost := hostReader(host)
	awaitDevice := func() error {
		device.AwaitReadable()
		return nil
	}
	permitted, release := u.servers.whilePermitted(u.connCtx, destination.Addr(), server)
	defer release()
	device.Relay(permitted, host,
		func(dst io.Writer) error { return copyData(dst, fromHost, awaitHost, down) },
		func(dst io.Writer) error { return copyData(dst, device, awaitDevice, up) })
}

// hostEnds identifies a host's TCP connection by its source and destination.
type hostEnds struct{ from, to string }

func endsOf(from, to fmt.Stringer) hostEnds { return hostEnds{from.String(), to.String()} }

// DeviceBehind returns the address of the device for which the stack has opened the host's TCP connection from one
// address to another. A server on this host otherwise sees all devices at the host's own address. The result is valid
// from before the connection carries data until it is closed. ok is false for any other connection.
func (u *Stack) DeviceBehind(from, to netip.AddrPort) (device netip.AddrPort, ok bool) {
	found, _ := u.sources.Load(endsOf(from, to))
	device, ok = found.(netip.AddrPort)
	return device, ok
}

// connect dials the destination, and then completes the device's handshake or passes the failure on.
func (u *Stack) connect(
	r *tcp.ForwarderRequest, entry *tcpEntry,
) (device *stacklink.Conn, host net.Conn, server netip.Addr, err error) {
	source, destination := endsOfDevice(entry.id)
	host, server, err = u.dialFor(u.connCtx, "tcp", source.Addr(), destination)
	if err != nil {
		u.failed.Add(1) // before the device learns of the failure
		reset, unreachable := answerTo(err, destination.Addr())
		syn := u.tcp.fail(entry, r, reset)
		if unreachable.from.IsValid() {
			u.toDevice(unreachable.from, source.Addr(), packet.ICMPOf(source.Addr()), 0,
				unreachable.message(source.Addr(), destination.Addr(), packet.ProtocolTCP, syn[:]))
		}
		return nil, nil, server, fmt.Errorf("dial: %w", err)
	}
	if device, err = u.link.Accept(r); err != nil {
		u.failed.Add(1)
		u.tcp.fail(entry, r, true)
		stacklink.Reset(host)
		return nil, nil, server, fmt.Errorf("device went away: %w", err)
	}
	u.tcp.establish(entry, r, device)
	return device, host, server, nil
}

// answerTo returns what a device gets for its SYN after a dial has failed: a reset, an ICMP error, or nothing. A silent
// destination gets no answer, so the device decides how long it tries. Its next SYN starts another dial.
func answerTo(err error, destination netip.Addr) (reset bool, unreachable icmpError) {
	failure, ok := errors.AsType[net.Error](err)
	switch {
	case ok && failure.Timeout():
		return false, icmpError{}
	case errors.Is(err, syscall.EHOSTUNREACH):
		return false, destinationUnreachable(destination, 1, 3) // host, address
	case routeError(err) == errNoRoute:
		return false, destinationUnreachable(destination, 0, packet.NoRoute6) // network
	case errors.Is(err, os.ErrPermission):
		return false, destinationUnreachable(destination, 13, 1) // administratively prohibited
	}
	return true, icmpError{}
}

// hostReader returns a reader of host, and a function that blocks until host is probably readable. If host is not a
// socket, the function returns at once.
func hostReader(host net.Conn) (r io.Reader, await func() error) {
	if socket, ok := host.(syscall.Conn); ok {
		if raw, err := socket.SyscallConn(); err == nil {
			return socketReader(host, raw)
		}
	}
	return host, func() error { return nil }
}

// copyData copies from src until EOF. It calls await before each read, so that an idle connection holds no copy buffer.
func copyData(dst io.Writer, src io.Reader, await func() error, b *tcpBuffer) error {
	for {
		if err := await(); err != nil {
			return err
		}
		n, err := copyOnce(dst, src, b.beginCopy())
		b.endCopy(n)
		if err == io.EOF {
			return nil
		}
		if err != nil {
			return err
		}
	}
}

// copyBuffers has, at index i, the *[]byte of length 1<<i. gVisor's pool would clear a buffer for each use.
var copyBuffers [17]sync.Pool

// copyOnce reads at most size bytes, which is at most maxCopy, and writes them. It returns the number of bytes read.
func copyOnce(dst io.Writer, src io.Reader, size int) (int, error) {
	i := bits.Len(uint(size - 1))
	b, ok := copyBuffers[i].Get().(*[]byte)
	if !ok {
		b = new(make([]byte, 1<<i))
	}
	defer copyBuffers[i].Put(b)
	n, err := src.Read((*b)[:size])
	if n > 0 {
		if _, err := dst.Write((*b)[:n]); err != nil {
			return n, err
		}
	}
	return n, err
}
