package netstack

import (
	"context"
	"errors"
	"net"
	"net/netip"
	"os"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"gatemesh/vpn/packet"
	"gatemesh/vpn/tun/tuntest"
)

var (
	firstName  = netip.MustParseAddrPort("198.18.0.1:80")
	secondName = netip.MustParseAddrPort("198.18.0.2:80")
)

func TestResolvedConnection(t *testing.T) {
	dialed := make(chan string, 8)
	change := func(c *Config) {
		c.Resolve = func(_ context.Context, device, destination netip.Addr) ([]netip.Addr, error) {
			if device != device4 || destination != firstName.Addr() {
				return nil, nil
			}
			return []netip.Addr{server4.Addr(), server6.Addr()}, nil
		}
		dial := c.Dial
		c.Dial = func(ctx context.Context, network, address string) (net.Conn, error) {
			dialed <- address
			if address == server4.String() {
				return nil, errors.New("refused")
			}
			return dial(ctx, network, address)
		}
	}
	inUserspace(t, change, func(u *Stack, d *tuntest.Device, l *net.TCPListener) {
		if _, err := d.Dial(secondName); err == nil {
			t.Errorf("Dial(%s) succeeded, want a refusal: it stands for no server", secondName)
		}
		device, host := connectDevice(t, d, l, firstName)
		defer host.Close()
		exchange(t, device, host, []byte("hello"))
		if got, want := []string{<-dialed, <-dialed}, []string{server4.String(), server6.String()}; !slices.Equal(got, want) {
			t.Errorf("dialed %v, want %v", got, want)
		}
		if got := u.Destinations(); !slices.Equal(got, []netip.Addr{firstName.Addr()}) {
			t.Errorf("Destinations() = %v, want %s", got, firstName.Addr())
		}
	})
}

func TestRecheckResetsOnlyForbiddenConnections(t *testing.T) {
	var firstIsForbidden atomic.Bool
	change := func(c *Config) {
		c.Resolve = func(context.Context, netip.Addr, netip.Addr) ([]netip.Addr, error) {
			return []netip.Addr{server4.Addr()}, nil
		}
		c.Permits = func(destination, server netip.Addr) bool {
			return server == server4.Addr() && (destination != firstName.Addr() || !firstIsForbidden.Load())
		}
	}
	inUserspace(t, change, func(u *Stack, d *tuntest.Device, l *net.TCPListener) {
		first, firstHost := connectDevice(t, d, l, firstName)
		defer firstHost.Close()
		second, secondHost := connectDevice(t, d, l, secondName)
		defer secondHost.Close()
		exchange(t, first, firstHost, []byte("hello"))
		firstIsForbidden.Store(true)
		u.Recheck()
		for side, c := range map[string]net.Conn{"device": first, "server": firstHost} {
			c.SetReadDeadline(time.Now().Add(30 * time.Second))
			if _, err := c.Read(make([]byte, 1)); err == nil || os.IsTimeout(err) {
				t.Errorf("the %s's Read = %v, want a reset", side, err)
			}
		}
		exchange(t, second, secondHost, []byte("hello"))
	})
}

// resolvingRig is a stack whose destinations all stand for one UDP server, which a test can move.
type resolvingRig struct {
	*testing.T
	stack    *Stack
	server   atomic.Pointer[netip.Addr] // nil: there is none
	mirrors  atomic.Bool                // the servers return each datagram
	received chan string                // the server's address and the payload
}

func withResolvingRig(t *testing.T, test func(*resolvingRig)) {
	r := &resolvingRig{T: t, received: make(chan string, 64)}
	r.server.Store(new(server4.Addr()))
	var servers sync.WaitGroup
	defer servers.Wait()
	u, err := New(Config{
		Resolve: func(context.Context, netip.Addr, netip.Addr) ([]netip.Addr, error) {
			if a := r.server.Load(); a != nil {
				return []netip.Addr{*a}, nil
			}
			return nil, nil
		},
		Dial: func(_ context.Context, _, address string) (net.Conn, error) {
			near, far := net.Pipe()
			servers.Go(func() { r.serve(far, address) })
			return near, nil
		},
	})
	if err != nil {
		t.Fatal(err)
	}
	defer u.Close()
	r.stack = u
	test(r)
}

func (r *resolvingRig) serve(c net.Conn, address string) {
	for b := make([]byte, 1500); ; {
		n, err := c.Read(b)
		if err != nil {
			return
		}
		r.received <- address + " " + string(b[:n])
		if r.mirrors.Load() {
			c.Write(b[:n])
		}
	}
}

var resolvingDevice = netip.AddrPortFrom(device4, 4000)

func (r *resolvingRig) send(to netip.AddrPort, payload string) {
	r.stack.Write([][]byte{packet.AppendDatagram(nil, resolvingDevice, to, 1, 0, []byte(payload))}, 0)
}

// read returns the stack's next packet for the device.
func (r *resolvingRig) read() []byte {
	r.Helper()
	stop := time.AfterFunc(30*time.Second, func() { r.stack.Close() })
	defer stop.Stop()
	bufs, sizes := [][]byte{make([]byte, 1500)}, []int{0}
	if _, err := r.stack.Read(bufs, sizes, 0); errors.Is(err, os.ErrClosed) {
		r.Fatal("the device got no packet")
	}
	return bufs[0][:sizes[0]]
}

func TestResolvedDatagramsKeepTheirDestination(t *testing.T) {
	withResolvingRig(t, func(r *resolvingRig) {
		r.mirrors.Store(true)
		for _, to := range []netip.AddrPort{firstName, secondName, firstName} {
			r.send(to, to.String())
			reply := r.read()
			_, src, _, _ := packet.ParseIP(reply)
			if got := string(packet.Payload(reply)); src != to.Addr() || got != to.String() {
				t.Errorf("a datagram to %s got the reply %q from %s, want its own payload from that address", to, got, src)
			}
		}
	})
}

func TestDatagramWithoutServerIsRefused(t *testing.T) {
	withResolvingRig(t, func(r *resolvingRig) {
		r.server.Store(nil)
		r.send(firstName, "hello")
		if got := r.read()[packet.IPv4Header:][:2]; !slices.Equal(got, []byte{3, 3}) {
			t.Errorf("the device got type and code %v, want port unreachable", got)
		}
	})
}

// A device that keeps its source port, as for SIP or WireGuard, never starts a new flow by itself.
func TestUnansweredFlowFollowsItsServer(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		withResolvingRig(t, func(r *resolvingRig) {
			sendFor := func(d time.Duration) (last string) {
				for end := time.Now().Add(d); time.Now().Before(end); time.Sleep(7 * time.Second) {
					r.send(firstName, "hello")
					last = <-r.received
				}
				return last
			}
			if got, want := sendFor(2*recheckAfter), server4.String()+" hello"; got != want {
				t.Errorf("before the move, the last datagram was %q, want %q", got, want)
			}
			r.server.Store(new(server6.Addr()))
			if got, want := sendFor(2*recheckAfter), server6.String()+" hello"; got != want {
				t.Errorf("after the move, the last datagram was %q, want %q", got, want)
			}
		})
	})
}
