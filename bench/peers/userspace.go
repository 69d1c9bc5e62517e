package main

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"runtime"
	"strings"
	"syscall"
	"time"

	"golang.org/x/sync/errgroup"
	"golang.org/x/sys/unix"

	"gatemesh/node/api"
)

// The userspace data plane is measured with and without a delaying relay between client and gateway.
const (
	relayPort  = 51000
	relayDelay = 10 * time.Millisecond // in each direction
)

// userspace measures what TCP costs a gateway without privileges, and the rate of one stream over a long path.
func (l *lab) userspace(program string, o options, add func(string, float64)) (err error) {
	defer l.stopAll()
	defer func() { err = errors.Join(err, l.unplugServer()) }()
	if err := l.plugServer(); err != nil {
		return err
	}
	g, err := l.startUserspace(program)
	if err != nil {
		return err
	}
	if err := l.bothWays(g, "userspace", o.seconds, add); err != nil {
		return err
	}
	stop, err := startRelay(outerOf(0))
	if err != nil {
		return fmt.Errorf("relay: %w", err)
	}
	defer func() { err = errors.Join(err, stop()) }()
	time.Sleep(200 * time.Millisecond) // a late packet on the direct path would make the client roam back
	relay := fmt.Sprintf("%s:%d", clientOuter, relayPort)
	if _, err := l.in(clientNS, "", "wg", "set", clientTUN, "peer", text(g.public), "endpoint", relay); err != nil {
		return err
	}
	if err := l.bothWays(g, "userspace 20 ms", o.seconds, add); err != nil {
		return err
	}
	if out, err := l.in(clientNS, "", "wg", "show", clientTUN, "endpoints"); err != nil || !strings.Contains(out, relay) {
		return fmt.Errorf("the client has bypassed the relay (%v): %s", err, out)
	}
	return rest(g, "rss, userspace after load, MB", 0, add)
}

// startUserspace starts a gateway with the userspace data plane, and connects a client. In the result, inner is the server's
// address.
func (l *lab) startUserspace(program string) (*gateway, error) {
	data, devices := filepath.Join(l.dir, program+"-userspace"), l.devicesOf(1)
	if err := os.MkdirAll(data, 0o700); err != nil {
		return nil, err
	}
	p, err := l.start(gatewayNS, -1, nil, filepath.Join(l.dir, program), "up", "--data", data, "--name", gatewayNS,
		"--public", outerOf(0).String(), "--dataplane", "userspace")
	if err == nil {
		err = l.ready(p)
	}
	if err != nil {
		return nil, err
	}
	files, err := l.enrol(data, devices, func(int) api.FileOptions { return api.FileOptions{} })
	if err != nil {
		return nil, err
	}
	g := &gateway{process: p, public: parseKey(files[0].PublicKey), inner: netip.MustParseAddr(iperfAddr), address: addressOf(files[0])}
	return g, l.connect(g, devices[0])
}

// delayed is the result of one read of the relay: datagrams of one sender, side by side.
type delayed struct {
	data    []byte
	control []byte // UDP_SEGMENT with the size of the datagrams; nil for a single datagram
	to      netip.AddrPort
	due     time.Time
}

// startRelay passes datagrams between the first device and a gateway after relayDelay, until stop is called. The relay keeps
// merged datagrams merged, so that it takes little of the machine.
func startRelay(gateway netip.AddrPort) (stop func() error, err error) {
	c, err := listenRelay()
	if err != nil {
		return nil, err
	}
	client := netip.AddrPortFrom(netip.MustParseAddr(clientOuter), clientPort)
	queue := make(chan delayed, 1<<14)
	var group errgroup.Group
	group.Go(func() error {
		defer close(queue)
		buf, control := make([]byte, 1<<16), make([]byte, 64)
		for {
			n, controlLen, _, from, err := c.ReadMsgUDPAddrPort(buf, control)
			if err != nil {
				return err
			}
			d := delayed{data: bytes.Clone(buf[:n]), to: gateway, due: time.Now().Add(relayDelay)}
			if from == gateway {
				d.to = client
			}
			if controlLen > 0 { // UDP_GRO
				d.control = segmentControl(uint16(binary.NativeEndian.Uint32(control[unix.CmsgLen(0):])))
			}
			queue <- d
		}
	})
	group.Go(func() error {
		for d := range queue {
			time.Sleep(time.Until(d.due))
			_, _, _ = c.WriteMsgUDPAddrPort(d.data, d.control, d.to) // a failure is a loss
		}
		return nil
	})
	return func() error {
		c.Close()
		if err := group.Wait(); !errors.Is(err, net.ErrClosed) {
			return fmt.Errorf("relay: %w", err)
		}
		return nil
	}, nil
}

// segmentControl returns the control message UDP_SEGMENT.
func segmentControl(size uint16) []byte {
	h := unix.Cmsghdr{Level: unix.SOL_UDP, Type: unix.UDP_SEGMENT}
	h.SetLen(unix.CmsgLen(2))
	b, _ := binary.Append(nil, binary.NativeEndian, h) // cannot fail for a struct of integers
	return binary.NativeEndian.AppendUint16(b, size)
}

// listenRelay opens the relay's socket in the client's namespace.
func listenRelay() (c *net.UDPConn, err error) {
	ns, err := os.Open("/run/netns/" + clientNS)
	if err != nil {
		return nil, err
	}
	defer ns.Close()
	config := net.ListenConfig{Control: func(_, _ string, raw syscall.RawConn) (err error) {
		failed := raw.Control(func(fd uintptr) {
			err = errors.Join(unix.SetsockoptInt(int(fd), unix.SOL_UDP, unix.UDP_GRO, 1),
				unix.SetsockoptInt(int(fd), unix.SOL_SOCKET, unix.SO_RCVBUFFORCE, 16<<20))
		})
		return errors.Join(failed, err)
	}}
	var thread errgroup.Group
	thread.Go(func() error {
		runtime.LockOSThread() // the thread ends with the goroutine
		if err := unix.Setns(int(ns.Fd()), unix.CLONE_NEWNET); err != nil {
			return err
		}
		socket, err := config.ListenPacket(context.Background(), "udp4", fmt.Sprintf("%s:%d", clientOuter, relayPort))
		c, _ = socket.(*net.UDPConn)
		return err
	})
	err = thread.Wait()
	return c, err
}
