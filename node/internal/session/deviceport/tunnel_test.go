package deviceport

import (
	"context"
	"crypto/tls"
	"log/slog"
	"net"
	"net/netip"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"gatemesh/mesh/meshtest"
	"gatemesh/vpn/client/control"
	"gatemesh/vpn/wsconn"
)

// fakeStream is in use from its first datagram on.
type fakeStream struct{ used, closed atomic.Bool }

func (s *fakeStream) Receive([][]byte) { s.used.Store(true) }
func (s *fakeStream) InUse() bool      { return s.used.Load() }
func (s *fakeStream) Close()           { s.closed.Store(true) }

func TestTunnelStaysOpenOnlyForASession(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		network := meshtest.NewNetwork(1)
		at := netip.AddrPortFrom(meshtest.Addr(1), 443)
		p := New(Config{
			Listen:  func() (net.Listener, error) { return network.Host(at.Addr()).Listen(":443") },
			Wanted:  func() (bool, error) { return true, nil },
			Secrets: func() [][32]byte { return [][32]byte{{1}} },
			Log:     slog.New(slog.DiscardHandler),
		})
		opened := make(chan *fakeStream)
		p.Handle(TunnelPattern, TunnelHandler(func(netip.AddrPort, func([][]byte)) Stream {
			s := new(fakeStream)
			opened <- s
			return s
		}))
		go func() { _ = p.Run(t.Context()) }()
		synctest.Wait()
		host := network.Host(meshtest.Addr(2))
		dial := func() net.Conn {
			c, err := host.Dial(t.Context(), at)
			if err != nil {
				t.Fatal(err)
			}
			context.AfterFunc(t.Context(), func() { _ = c.Close() })
			return c
		}
		connect := func(datagrams ...[]byte) *fakeStream {
			c := tls.Client(dial(), control.TLSConfig(PinOf([32]byte{1})))
			if err := c.HandshakeContext(t.Context()); err != nil {
				t.Fatal(err)
			}
			socket, err := wsconn.Upgrade(t.Context(), c, at.String())
			if err != nil {
				t.Fatal(err)
			}
			q := wsconn.NewQueue()
			q.Send(datagrams)
			go func() { _ = socket.Run(t.Context(), q, func([][]byte) {}) }()
			return <-opened
		}

		// A flood displaces only the tunnel without a session.
		device := connect([]byte{1})
		stranger := connect()
		for range maxUnauthenticated + 1 { // from the device's own address, as behind a NAT
			time.Sleep(time.Millisecond)
			dial()
		}
		time.Sleep(time.Second)
		if device.closed.Load() {
			t.Error("a flood has closed the device's connection")
		}
		if !stranger.closed.Load() {
			t.Error("a flood has not displaced the connection without a session")
		}

		// Without a flood, a tunnel may be without a session for 10 s.
		anonymous := connect()
		time.Sleep(11 * time.Second)
		if !anonymous.closed.Load() {
			t.Error("a connection without a session is open after 11 s")
		}
		time.Sleep(time.Minute)
		if device.closed.Load() {
			t.Error("the device's connection was closed while its session lasts")
		}
		device.used.Store(false)
		time.Sleep(11 * time.Second)
		if !device.closed.Load() {
			t.Error("the connection outlasts its session")
		}
	})
}
