package netstack

import (
	"context"
	"fmt"
	"io"
	"net"
	"net/netip"
	"sync/atomic"
	"syscall"
	"time"

	"golang.org/x/sync/errgroup"
	"gvisor.dev/gvisor/pkg/buffer"
	"gvisor.dev/gvisor/pkg/tcpip"
	"gvisor.dev/gvisor/pkg/tcpip/adapters/gonet"
	"gvisor.dev/gvisor/pkg/tcpip/transport/tcp"
	"gvisor.dev/gvisor/pkg/waiter"

	"gatemesh/vpn/packet"
)

// handleSYN handles a device's SYN. It either refuses the SYN with an RST or dials the destination. The handshake with
// the device completes only after the dial succeeds, so the device sees the same result as without a gateway. The stack
// calls handleSYN in a new goroutine.
func (u *Stack) handleSYN(r *tcp.ForwarderRequest) {
	id := r.ID()
	device := fromStack(id.RemoteAddress)
	destination := netip.AddrPortFrom(fromStack(id.LocalAddress), id.LocalPort)
	var release, endDial func()
	if u.permits(packet.ProtocolTCP, device, destination) {
		release, endDial = u.reserve(device)
	}
	if release == nil {
		u.refused.Add(1)
		r.Complete(true)
		return
	}
	defer u.wg.Done()
	defer release()
	c, err := u.connect(r, destination)
	endDial()
	if err != nil {
		u.log.Debug("connection not made", "device", device, "destination", destination, "error", err)
		return
	}
	u.dialed.Add(1)
	ends, source := endsOf(c.host.LocalAddr(), c.host.RemoteAddr()), netip.AddrPortFrom(device, id.RemotePort)
	u.sources.Store(ends, source)
	u.reportConnection(source, destination, c.host)
	defer u.sources.CompareAndDelete(ends, source) // a new connection may have the same ends by then
	up := u.buffers.open(device, receiveSizes, newReceiveQueue(c.endpoint, c.host))
	defer up.close()
	down := u.buffers.open(device, sendSizes,
		&sendQueue{endpoint: c.endpoint, host: c.host, mtu: u.mtu, closed: c.closing})
	defer down.close()
	c.run(u.connCtx, u.connIdle, up, down)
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

// connect dials the destination and then completes or refuses the device's handshake.
func (u *Stack) connect(r *tcp.ForwarderRequest, destination netip.AddrPort) (c proxiedConn, err error) {
	ctx, cancel := context.WithTimeout(u.connCtx, u.dialTimeout)
	host, err := u.dial(ctx, "tcp", destination.String())
	cancel()
	if err != nil {
		u.failed.Add(1) // before the device gets the reset
		r.Complete(true)
		return c, fmt.Errorf("dial: %w", err)
	}
	var queue waiter.Queue
	endpoint, failure := r.CreateEndpoint(&queue)
	r.Complete(failure != nil)
	if failure != nil {
		u.failed.Add(1)
		reset(host)
		return c, fmt.Errorf("device went away: %s", failure)
	}
	return proxiedConn{
		device: gonet.NewTCPConn(&queue, endpoint), endpoint: endpoint, events: &queue, host: host,
		closing: new(atomic.Bool),
	}, nil
}

const connLimitHint = "one device gets only a share of the limit; if the limit is below 4096, raise the memory limit or `ulimit -Hn` " +
	"and restart the gateway"

// reserve takes one unit each from the connection and dial quotas, and increments u.wg. It returns the functions that
// release the units, or nil functions if a limit is reached.
func (u *Stack) reserve(device netip.Addr) (release, endDial func()) {
	u.mu.Lock()
	defer u.mu.Unlock()
	if u.closed {
		return nil, nil
	}
	if endDial = u.dials.Take(device); endDial == nil {
		return nil, nil
	}
	if release = u.conns.Take(device); release == nil {
		endDial()
		u.warnOfLimit.Do(func() {
			u.log.Warn("too many TCP connections through the userspace data plane",
				"device", device, "open", u.conns.inUse(),
				"limit", u.conns.all, "hint", connLimitHint)
		})
		return nil, nil
	}
	u.wg.Add(1)
	return release, endDial
}

// proxiedConn pairs a device's TCP connection with the host connection that carries it to the destination.
type proxiedConn struct {
	device   *gonet.TCPConn
	endpoint tcpip.Endpoint // the gVisor endpoint underlying the device field
	events   *waiter.Queue  // of endpoint
	host     net.Conn
	closing  *atomic.Bool // set when the last data for the device has been written
}

// run copies data in both directions until both reach EOF, either fails, the idle timeout expires, or ctx is done. EOF
// is passed on to the other side as a FIN. In all other cases both connections are reset.
func (c proxiedConn) run(ctx context.Context, idle time.Duration, up, down *tcpBuffer) {
	defer c.device.Close()
	defer context.AfterFunc(ctx, c.abort)()
	timer := time.AfterFunc(idle, c.abort)
	defer timer.Stop()
	entry, changed := waiter.NewChannelEntry(waiter.ReadableEvents | waiter.EventHUp)
	c.events.EventRegister(&entry)
	defer c.events.EventUnregister(&entry)

	alive := func() { timer.Reset(idle) }
	awaitDevice := func() error {
		for c.endpoint.Readiness(waiter.ReadableEvents) == 0 {
			<-changed
		}
		return nil
	}
	var g errgroup.Group
	g.Go(func() error {
		host, awaitHost := hostReader(c.host)
		err := copyData(c.device, host, awaitHost, down, alive)
		c.closing.Store(true)
		c.finish(c.device, err)
		return nil
	})
	c.finish(c.host, copyData(c.host, c.device, awaitDevice, up, alive))
	_ = g.Wait() // always nil
	c.host.Close()

	// The connection counts against the limits while the stack holds data for the device. Not every change of state has
	// an event.
	for !finAcknowledged(c.endpoint) {
		select {
		case <-changed:
		case <-time.After(time.Second):
		}
	}
}

// finish ends the direction towards dst, given the result of copyData.
func (c proxiedConn) finish(dst net.Conn, err error) {
	if err != nil || closeWrite(dst) != nil {
		c.abort()
	}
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

// copyData copies from src until EOF, and calls alive after each read that returns data. It calls await before each
// read, so that an idle connection holds no copy buffer.
func copyData(dst io.Writer, src io.Reader, await func() error, b *tcpBuffer, alive func()) error {
	for {
		if err := await(); err != nil {
			return err
		}
		view := buffer.NewViewSize(b.beginCopy())
		n, err := src.Read(view.AsSlice())
		if n > 0 {
			alive()
			if _, failure := dst.Write(view.AsSlice()[:n]); failure != nil {
				err = failure
			}
		}
		view.Release()
		b.endCopy(n)
		if err == io.EOF {
			return nil
		}
		if err != nil {
			return err
		}
	}
}

// abort closes both connections with RST.
func (c proxiedConn) abort() {
	c.endpoint.Abort()
	reset(c.host)
}

// reset closes a host's connection, with RST if possible.
func reset(host net.Conn) {
	if l, ok := host.(interface{ SetLinger(sec int) error }); ok {
		_ = l.SetLinger(0) // fails if it is closed already
	}
	host.Close()
}

// closeWrite half-closes dst, or closes it fully if it does not support that.
func closeWrite(dst net.Conn) error {
	if c, ok := dst.(interface{ CloseWrite() error }); ok {
		return c.CloseWrite()
	}
	return dst.Close()
}
