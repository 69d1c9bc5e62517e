package tun

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/netip"
	"time"

	"golang.org/x/sync/errgroup"
	"gvisor.dev/gvisor/pkg/tcpip"
	"gvisor.dev/gvisor/pkg/tcpip/adapters/gonet"
	"gvisor.dev/gvisor/pkg/tcpip/transport/tcp"
	"gvisor.dev/gvisor/pkg/waiter"
)

const (
	spliceBuffer     = 16 << 10  // bytes, each direction
	stackBuffer      = 256 << 10 // bytes, each direction, of the stack to the device; at the beginning
	leastStackBuffer = 4 << 10
	mostStackBuffer  = 1 << 20 // at most
)

// handleSYN handles a device's SYN: it refuses it with RST, or dials the destination and then completes the device's
// handshake, so that the device sees the same as without a gateway. The stack calls it in its own goroutine.
func (u *Userspace) handleSYN(r *tcp.ForwarderRequest) {
	id := r.ID()
	device := fromStack(id.RemoteAddress)
	destination := netip.AddrPortFrom(fromStack(id.LocalAddress), id.LocalPort)
	var release, endDial func()
	if u.permits(protocolTCP, device, destination) {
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
		u.failed.Add(1)
		u.log.Debug("connection not made", "device", device, "destination", destination, "error", err)
		return
	}
	u.dialed.Add(1)
	c.run(u.ctx, u.connIdle)
}

// connect dials the destination and then completes or refuses the device's handshake.
func (u *Userspace) connect(r *tcp.ForwarderRequest, destination netip.AddrPort) (c proxiedConn, err error) {
	ctx, cancel := context.WithTimeout(u.ctx, u.dialTimeout)
	host, err := u.dial(ctx, "tcp", destination.String())
	cancel()
	if err != nil {
		r.Complete(true)
		return c, fmt.Errorf("dial: %w", err)
	}
	var queue waiter.Queue
	endpoint, failure := r.CreateEndpoint(&queue)
	r.Complete(failure != nil)
	if failure != nil {
		reset(host)
		return c, fmt.Errorf("device went away: %s", failure)
	}
	return proxiedConn{device: gonet.NewTCPConn(&queue, endpoint), endpoint: endpoint, host: host}, nil
}

// reserve counts a connection, in u.wg too, and its dial. It returns nil if a limit is reached.
func (u *Userspace) reserve(device netip.Addr) (release, endDial func()) {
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
		return nil, nil
	}
	u.wg.Add(1)
	return release, endDial
}

// proxiedConn is a device's connection with the host's connection that replaces it.
type proxiedConn struct {
	device   *gonet.TCPConn
	endpoint tcpip.Endpoint // of device
	host     net.Conn
}

// run copies in both directions until both have ended, one has failed, no data came for the time idle, or ctx is done.
// It passes the end of data on as such, and any other end as RST.
func (c proxiedConn) run(ctx context.Context, idle time.Duration) {
	defer c.device.Close()
	defer c.host.Close()
	defer context.AfterFunc(ctx, c.abort)()
	timer := time.AfterFunc(idle, c.abort)
	defer timer.Stop()

	var g errgroup.Group
	alive := func() { timer.Reset(idle) }
	g.Go(func() error { return c.send(c.host, c.device, alive) })
	g.Go(func() error { return c.send(c.device, c.host, alive) })
	_ = g.Wait() // both connections are closed
}

// send copies one direction.
func (c proxiedConn) send(dst, src net.Conn, alive func()) error {
	err := copyData(dst, src, alive)
	if err == nil {
		err = closeWrite(dst)
	}
	if err != nil {
		c.abort()
	}
	return err
}

// copyData copies until the end of src's data. It calls alive whenever there was some.
func copyData(dst io.Writer, src io.Reader, alive func()) error {
	buf := make([]byte, spliceBuffer)
	for {
		n, err := src.Read(buf)
		if n > 0 {
			alive()
			if _, err := dst.Write(buf[:n]); err != nil {
				return err
			}
		}
		if errors.Is(err, io.EOF) {
			return nil
		}
		if err != nil {
			return err
		}
	}
}

// abort ends both connections with RST.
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

// closeWrite ends the sending direction of dst, or closes dst if that is not possible.
func closeWrite(dst net.Conn) error {
	if c, ok := dst.(interface{ CloseWrite() error }); ok {
		return c.CloseWrite()
	}
	return dst.Close()
}

func fromStack(a tcpip.Address) netip.Addr {
	addr, _ := netip.AddrFromSlice(a.AsSlice())
	return addr
}

func toStack(a netip.Addr) tcpip.Address { return tcpip.AddrFromSlice(a.AsSlice()) }
