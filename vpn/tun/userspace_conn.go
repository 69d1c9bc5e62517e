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
	spliceBuffer   = 16 << 10  // bytes, each direction
	stackBuffer    = 256 << 10 // initial TCP buffer of the stack; bytes, each direction
	minStackBuffer = 4 << 10
	maxStackBuffer = 1 << 20
)

// handleSYN refuses a device's SYN with RST, or dials the destination and only then completes the handshake, so that the device
// sees the same result as without a gateway. The stack calls it in a new goroutine.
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

// reserve takes connection and dial quota and increments u.wg. It returns nil functions if a limit is reached.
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

// proxiedConn pairs a device's TCP connection with the host connection that carries it to the destination.
type proxiedConn struct {
	device   *gonet.TCPConn
	endpoint tcpip.Endpoint // underlies device
	host     net.Conn
}

// run copies in both directions until both reach EOF, either fails, the idle timeout expires, or ctx is done. EOF is passed on
// as FIN, and everything else as RST.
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
	_ = g.Wait() // send handles the errors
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

// copyData copies from src until EOF. It calls alive after each read that returns data.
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

func fromStack(a tcpip.Address) netip.Addr {
	addr, _ := netip.AddrFromSlice(a.AsSlice())
	return addr
}

func toStack(a netip.Addr) tcpip.Address { return tcpip.AddrFromSlice(a.AsSlice()) }
