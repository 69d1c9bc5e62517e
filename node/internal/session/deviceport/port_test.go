package deviceport

import (
	"context"
	"crypto/tls"
	"errors"
	"io"
	"log/slog"
	"net"
	"net/http"
	"net/netip"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"gatemesh/mesh/meshtest"
	"gatemesh/vpn/client/control"
)

var (
	portAddr      = netip.AddrPortFrom(meshtest.Addr(1), 51820)
	currentSecret = [32]byte{1}
	oldSecret     = [32]byte{2}
)

// site is an open port on a network in memory. It answers POST /echo.
type site struct {
	*Port
	t     *testing.T
	net   *meshtest.Network
	taken atomic.Bool // another program has the port
}

// The states of the port when a test begins.
const (
	portFree  = false
	portTaken = true
)

// withSite runs a test in a synctest bubble.
func withSite(t *testing.T, taken bool, test func(*site)) {
	synctest.Test(t, func(t *testing.T) {
		s := &site{t: t, net: meshtest.NewNetwork(1)}
		s.taken.Store(taken)
		gateway := s.net.Host(portAddr.Addr())
		s.Port = New(Config{
			Listen: func() (net.Listener, error) {
				if s.taken.Load() {
					return nil, errors.New("address already in use")
				}
				return gateway.Listen(":51820")
			},
			Wanted:  func() (bool, error) { return true, nil },
			Secrets: func() [][32]byte { return [][32]byte{currentSecret, oldSecret} },
			Log:     slog.New(slog.DiscardHandler),
		})
		s.Handle("POST /echo", http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			if _, err := io.ReadAll(r.Body); err != nil {
				w.WriteHeader(http.StatusRequestEntityTooLarge)
			}
		}))
		ctx, cancel := context.WithCancel(t.Context())
		done := make(chan error)
		go func() { done <- s.Run(ctx) }()
		synctest.Wait()
		defer func() {
			cancel()
			<-done
			time.Sleep(time.Second) // for the goroutines of the connections to end
		}()
		test(s)
	})
}

func (s *site) dial(from *meshtest.Host) net.Conn {
	c, err := from.Dial(s.t.Context(), portAddr)
	if err != nil {
		s.t.Fatal(err)
	}
	return c
}

// post sends a body of that size, and returns an error unless the status is 200.
func post(c net.Conn, secret [32]byte, size int) error {
	defer c.Close()
	secure := tls.Client(c, control.TLSConfig(PinOf(secret)))
	if err := secure.Handshake(); err != nil {
		return err
	}
	client := http.Client{Transport: &http.Transport{
		DialContext: func(context.Context, string, string) (net.Conn, error) { return secure, nil },
	}}
	answer, err := client.Post("http://gatemesh/echo", "", strings.NewReader(strings.Repeat("x", size)))
	if err != nil {
		return err
	}
	defer answer.Body.Close()
	if answer.StatusCode != http.StatusOK {
		return errors.New(answer.Status)
	}
	return nil
}

// The port accepts the pins of the current and the previous secret, and bodies up to maxBody.
func TestPinsAndSizes(t *testing.T) {
	withSite(t, portFree, func(s *site) {
		device := s.net.Host(meshtest.Addr(2))
		if err := post(s.dial(device), currentSecret, maxBody); err != nil {
			s.t.Errorf("post of the largest body: %v", err)
		}
		if err := post(s.dial(device), oldSecret, 0); err != nil {
			s.t.Errorf("post with the previous pin: %v", err)
		}
		if err := post(s.dial(device), [32]byte{3}, 0); !errors.Is(err, control.ErrOtherServer) {
			s.t.Errorf("post with the pin of another cluster = %v, want ErrOtherServer", err)
		}
		if post(s.dial(device), currentSecret, maxBody+1) == nil {
			s.t.Error("a body beyond the limit was read")
		}
	})
}

func TestTakenPortIsTriedAgain(t *testing.T) {
	withSite(t, portTaken, func(s *site) {
		if state := s.State(); state.Open || state.Err == nil {
			s.t.Errorf("while the port is taken, State() = %+v, want closed with an error", state)
		}
		s.taken.Store(false)
		time.Sleep(retryWait + time.Second)
		if state := s.State(); state != (State{Open: true}) {
			s.t.Errorf("after the retry, State() = %+v, want open", state)
		}
	})
}

func isOpen(c net.Conn) bool {
	_ = c.SetReadDeadline(time.Now().Add(time.Microsecond))
	_, err := c.Read(make([]byte, 1))
	timeout, ok := errors.AsType[net.Error](err)
	return ok && timeout.Timeout()
}

// Strangers open connections faster than the port allows, and send nothing.
func TestFloodKeepsNoDeviceOut(t *testing.T) {
	withSite(t, portFree, func(s *site) {
		s.net.Latency(time.Microsecond, 0)
		device := s.net.Host(meshtest.Addr(2))
		early := s.dial(device) // the oldest connection of all
		var idle []net.Conn
		anonymous := s.net.Host(meshtest.Addr(3))
		for range sharedBurst + 500 {
			idle = append(idle, s.dial(anonymous))
			time.Sleep(time.Millisecond)
		}
		countOpen := func() (n int) {
			for _, c := range idle {
				if isOpen(c) {
					n++
				}
			}
			return n
		}
		if isOpen(idle[len(idle)-1]) && isOpen(idle[len(idle)-2]) && isOpen(idle[len(idle)-3]) {
			s.t.Error("the rate of connections is not limited")
		}
		if n := countOpen(); n != maxUnauthenticated-1 {
			s.t.Errorf("the stranger has %d connections, want %d", n, maxUnauthenticated-1)
		}
		if err := post(early, currentSecret, 0); err != nil {
			s.t.Errorf("post over the device's old connection: %v", err)
		}
		if err := post(s.dial(device), currentSecret, 0); err != nil {
			s.t.Errorf("post over a new connection of the device: %v", err)
		}

		time.Sleep(readTimeout + time.Second)
		if n := countOpen(); n > 0 {
			s.t.Errorf("%d idle connections are open after readTimeout, want none", n)
		}
	})
}
