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

// userspaceLimits limit the resources that devices can use.
type userspaceLimits struct {
	conns      int           // of all devices; each needs a descriptor and two buffers
	perDevice  int           // of one device address
	handshakes int           // connections being made; further SYNs are dropped, and devices repeat them
	dials      int           // of these, of one device address; further SYNs are refused
	dial       time.Duration // until a destination answers
	idle       time.Duration // without data in either direction
}

var defaultUserspaceLimits = userspaceLimits{
	conns:      4096,
	perDevice:  256,
	handshakes: 1024,
	dials:      64,
	dial:       10 * time.Second,
	idle:       2*time.Hour + 4*time.Minute, // RFC 5382 REQ-5
}

const (
	spliceBuffer     = 16 << 10  // bytes, each direction
	stackBuffer      = 256 << 10 // bytes, each direction, of the stack to the device; at the beginning
	leastStackBuffer = 4 << 10
	mostStackBuffer  = 1 << 20 // at most
)

// deviceLoad counts the connections of a device address.
type deviceLoad struct {
	conns   int // including those that are being dialed
	dialing int // being dialed
}

// handleSYN handles a device's SYN: it refuses it with RST, or dials the destination and then completes the device's
// handshake, so that the device sees the same as without a gateway. The stack calls it in its own goroutine.
func (u *Userspace) handleSYN(r *tcp.ForwarderRequest) {
	id := r.ID()
	device := fromStack(id.RemoteAddress)
	destination := netip.AddrPortFrom(fromStack(id.LocalAddress), id.LocalPort)
	if !forwardable(destination.Addr(), *u.own.Load()) || !u.reserve(device) {
		u.refused.Add(1)
		r.Complete(true)
		return
	}
	defer u.release(device)
	c, err := u.connect(r, destination)
	u.endDial(device)
	if err != nil {
		u.failed.Add(1)
		u.log.Debug("connection not made", "device", device, "destination", destination, "error", err)
		return
	}
	u.dialed.Add(1)
	c.run(u.ctx, u.limits.idle)
}

// connect dials the destination and then completes or refuses the device's handshake.
func (u *Userspace) connect(r *tcp.ForwarderRequest, destination netip.AddrPort) (c proxiedConn, err error) {
	ctx, cancel := context.WithTimeout(u.ctx, u.limits.dial)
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

// reserve counts a connection, unless a limit is reached.
func (u *Userspace) reserve(device netip.Addr) bool {
	u.mu.Lock()
	defer u.mu.Unlock()
	l := u.byDevice[device]
	if u.closed || u.conns >= u.limits.conns || l.conns >= u.limits.perDevice || l.dialing >= u.limits.dials {
		return false
	}
	u.conns++
	u.byDevice[device] = deviceLoad{l.conns + 1, l.dialing + 1}
	u.wg.Add(1)
	return true
}

// endDial notes that a connection is not being dialed any more.
func (u *Userspace) endDial(device netip.Addr) {
	u.mu.Lock()
	defer u.mu.Unlock()
	l := u.byDevice[device]
	u.byDevice[device] = deviceLoad{l.conns, l.dialing - 1}
}

func (u *Userspace) release(device netip.Addr) {
	u.mu.Lock()
	defer u.mu.Unlock()
	u.conns--
	if l := u.byDevice[device]; l.conns > 1 {
		u.byDevice[device] = deviceLoad{l.conns - 1, l.dialing}
	} else {
		delete(u.byDevice, device)
	}
	u.wg.Done()
}

// forwardable reports whether devices may connect to dst through the host. They may not reach the host itself or its
// link, in any notation, nor the gateway's inner addresses.
func forwardable(dst netip.Addr, own []netip.Addr) bool {
	for _, a := range own {
		if dst == a {
			return false
		}
	}
	dst = dst.Unmap()
	switch {
	case !dst.IsValid(), dst.IsUnspecified(), dst.IsLoopback(), dst.IsMulticast(), dst.IsLinkLocalUnicast():
		return false
	case dst.Is4():
		b := dst.As4()
		return b[0] != 0 && b != [4]byte{255, 255, 255, 255} // RFC 1122 section 3.2.1.3
	}
	b := dst.As16()
	return [12]byte(b[:12]) != [12]byte{} // ::/96, IPv4-compatible, RFC 4291 section 2.5.5.1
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
