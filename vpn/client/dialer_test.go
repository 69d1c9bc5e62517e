package client

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"golang.org/x/sync/errgroup"
)

// proxyNetwork has an HTTP proxy, and gateways that can be reached directly if the field open is set.
type proxyNetwork struct {
	uplink *uplink
	start  time.Time
	served errgroup.Group

	mu       sync.Mutex
	open     bool
	answer   func(address string) int // the proxy's status code; 0: it never answers; nil: it refuses connections
	refusals []time.Duration          // when the proxy has refused the password
}

func withProxy(t *testing.T, test func(*testing.T, *proxyNetwork)) {
	synctest.Test(t, func(t *testing.T) {
		n := &proxyNetwork{start: time.Now()}
		proxy := &url.URL{Scheme: "http", User: url.UserPassword("kiosk", "secret"), Host: "192.0.2.8:3128"}
		n.uplink = &uplink{client: &Client{options: Options{Dialer: Dialer{Direct: n.dial, Proxy: http.ProxyURL(proxy)}}}}
		test(t, n)
		_ = n.served.Wait()
	})
}

func (n *proxyNetwork) dial(_ context.Context, _, address string) (net.Conn, error) {
	near, far := net.Pipe()
	switch answer := n.answer; {
	case address != "192.0.2.8:3128" && n.open:
	case address != "192.0.2.8:3128" || answer == nil:
		return nil, errors.New("connection refused")
	default:
		n.served.Go(func() error {
			request, err := http.ReadRequest(bufio.NewReader(far))
			if err != nil {
				return err
			}
			time.Sleep(100 * time.Millisecond)
			code := answer(request.Host)
			if code == http.StatusProxyAuthRequired {
				n.mu.Lock()
				n.refusals = append(n.refusals, time.Since(n.start).Round(time.Minute))
				n.mu.Unlock()
			}
			if code != 0 {
				_, err = fmt.Fprintf(far, "HTTP/1.1 %d\r\n\r\n", code)
			}
			return err
		})
	}
	return near, nil
}

func (n *proxyNetwork) connect(address string) error {
	ctx, cancel := context.WithTimeout(context.Background(), dialTimeout)
	defer cancel()
	_, err := n.uplink.connect(ctx, address)
	return err
}

// A directory locks an account after a few wrong passwords, so the pauses between attempts grow to an hour.
func TestWrongProxyPasswordIsSentRarely(t *testing.T) {
	withProxy(t, func(t *testing.T, n *proxyNetwork) {
		n.answer = func(address string) int {
			if !strings.HasSuffix(address, ":443") { // like Squid, whatever the password
				return http.StatusForbidden
			}
			return http.StatusProxyAuthRequired
		}
		for ; time.Since(n.start) < 3*time.Hour; time.Sleep(10 * time.Second) {
			var dials errgroup.Group
			for _, address := range []string{"192.0.2.1:443", "192.0.2.2:443", "192.0.2.3:443", "192.0.2.1:51820"} {
				dials.Go(func() error { return n.connect(address) })
			}
			if err := dials.Wait(); err == nil || strings.Contains(err.Error(), "secret") {
				t.Fatalf("connect = %v, want an error without the password", err)
			}
		}
		if got := len(n.refusals); got < 5 || got > 6 {
			t.Fatalf("in three hours the password was refused at %v, want 5 or 6 times", n.refusals)
		}
		if pause := n.refusals[4] - n.refusals[3]; pause < time.Hour {
			t.Errorf("the fourth pause is %v, want at least 1h", pause)
		}

		n.answer = func(string) int { return http.StatusOK }
		time.Sleep(time.Hour)
		for range 3 {
			if err := n.connect("192.0.2.1:443"); err != nil {
				t.Errorf("after the account was repaired, connect = %v, want nil", err)
			}
		}

		n.answer = func(string) int { return http.StatusProxyAuthRequired }
		n.refusals = nil
		for range 3 {
			if err := n.connect("192.0.2.1:443"); !strings.Contains(fmt.Sprint(err), "password is refused") {
				t.Errorf("after the password was changed, connect = %v, want an error about the password", err)
			}
			if len(n.refusals) != 1 {
				t.Errorf("after the password was changed, the proxy has refused it %d times, want once", len(n.refusals))
			}
		}
	})
}

func TestChangedProxyPasswordIsSentOnce(t *testing.T) {
	withProxy(t, func(t *testing.T, n *proxyNetwork) {
		n.answer = func(string) int { return http.StatusOK }
		if err := n.connect("192.0.2.1:443"); err != nil {
			t.Fatal(err)
		}
		time.Sleep(time.Hour)
		n.answer = func(string) int { return http.StatusProxyAuthRequired }
		var dials errgroup.Group
		for i := range 5 {
			dials.Go(func() error { return n.connect(fmt.Sprintf("192.0.2.%d:443", i+1)) })
		}
		if dials.Wait() == nil {
			t.Error("all five dials succeeded with a refused password, want an error")
		}
		if len(n.refusals) != 1 {
			t.Errorf("five parallel dials caused %d refusals, want 1", len(n.refusals))
		}
	})
}

// After a refusal the password is sent only once in each pause. A gateway that never answers must not get every turn.
func TestDeadGatewayDoesNotUseUpEveryAttempt(t *testing.T) {
	withProxy(t, func(t *testing.T, n *proxyNetwork) {
		const dead, alive = "192.0.2.1:443", "192.0.2.2:443"
		n.answer = func(string) int { return http.StatusProxyAuthRequired }
		_ = n.connect(dead)
		n.answer = func(string) int { return http.StatusServiceUnavailable } // the second gateway restarts
		time.Sleep(2 * time.Minute)
		_ = n.connect(dead)
		_ = n.connect(alive)
		n.answer = func(address string) int { return map[string]int{alive: http.StatusOK}[address] }
		for n.connect(dead) != nil && n.connect(alive) != nil {
			time.Sleep(5 * time.Second)
			if time.Since(n.start) > 10*time.Minute {
				t.Fatal("after ten minutes there is no connection through the proxy")
			}
		}
	})
}

func TestProxyPasswordStaysOffOtherUplinks(t *testing.T) {
	withProxy(t, func(t *testing.T, n *proxyNetwork) {
		var request strings.Builder
		n.uplink.Index = 2
		n.uplink.Dial = func(context.Context, string, string) (net.Conn, error) {
			if request.Len() > 0 {
				return nil, errors.New("connection refused")
			}
			return recorder{written: &request}, nil
		}
		_ = n.connect("192.0.2.1:443") // fails, because the recorder does not answer
		if !strings.HasPrefix(request.String(), "CONNECT") || strings.Contains(request.String(), "Authorization") {
			t.Errorf("the request is %q, want CONNECT without Authorization", &request)
		}
	})
}

// recorder is a connection that ends without an answer.
type recorder struct {
	net.Conn
	written io.Writer
}

func (r recorder) Write(b []byte) (int, error) { return r.written.Write(b) }
func (recorder) Read([]byte) (int, error)      { return 0, io.EOF }
func (recorder) Close() error                  { return nil }

func TestDirectConnectionWhenTheProxyFails(t *testing.T) {
	answers := func(code int) func(string) int { return func(string) int { return code } }
	for name, c := range map[string]struct {
		answer     func(string) int // see proxyNetwork.answer
		wantDirect bool
	}{
		"proxy unreachable":                   {nil, true},
		"proxy hangs":                         {answers(0), true},
		"port forbidden":                      {answers(http.StatusForbidden), true},
		"password refused":                    {answers(http.StatusProxyAuthRequired), true},
		"proxy says that the gateway is down": {answers(http.StatusServiceUnavailable), false},
	} {
		t.Run(name, func(t *testing.T) {
			withProxy(t, func(t *testing.T, n *proxyNetwork) {
				n.open = true
				n.answer = c.answer
				if err := n.connect("192.0.2.1:443"); (err == nil) != c.wantDirect {
					t.Errorf("connect = %v, want a connection: %t", err, c.wantDirect)
				}
				if took := time.Since(n.start); took > proxyHeadStart {
					t.Errorf("connect took %v, want at most %v", took, proxyHeadStart)
				}
			})
		})
	}
}
