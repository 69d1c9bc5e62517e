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
	"slices"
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
		n.uplink = &uplink{agent: &Client{options: Options{Dialer: Dialer{Direct: n.dial, Proxy: http.ProxyURL(proxy)}}}}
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
				t.Fatalf("the error is %v", err)
			}
		}
		if len(n.refusals) > 6 || len(n.refusals) < 5 || n.refusals[4]-n.refusals[3] < time.Hour {
			t.Errorf("the password was refused after %v", n.refusals)
		}

		n.answer = func(string) int { return http.StatusOK }
		time.Sleep(time.Hour)
		for range 3 {
			if err := n.connect("192.0.2.1:443"); err != nil {
				t.Errorf("after the account was repaired: %v", err)
			}
		}
		n.answer, n.refusals = func(string) int { return http.StatusProxyAuthRequired }, nil
		for range 3 {
			if err := n.connect("192.0.2.1:443"); !strings.Contains(fmt.Sprint(err), "password is refused") || len(n.refusals) != 1 {
				t.Errorf("after the password was changed: %v, and %d refusals", err, len(n.refusals))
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
		if err := dials.Wait(); err == nil || len(n.refusals) != 1 {
			t.Errorf("%d refusals, %v", len(n.refusals), err)
		}
	})
}

func TestDeadGatewayDoesNotUseUpEveryAttempt(t *testing.T) {
	withProxy(t, func(t *testing.T, n *proxyNetwork) {
		const dead, alive = "192.0.2.1:443", "192.0.2.2:443"
		n.answer = func(string) int { return http.StatusProxyAuthRequired }
		_ = n.connect(dead)
		n.answer = func(string) int { return http.StatusServiceUnavailable } // the second gateway restarts
		time.Sleep(2 * time.Minute)
		_, _ = n.connect(dead), n.connect(alive)
		n.answer = func(address string) int { return map[string]int{alive: http.StatusOK}[address] }
		for n.connect(dead) != nil && n.connect(alive) != nil {
			if time.Sleep(5 * time.Second); time.Since(n.start) > 10*time.Minute {
				t.Fatal("no connection through the proxy")
			}
		}
	})
}

func TestProxyPasswordStaysOffOtherUplinks(t *testing.T) {
	withProxy(t, func(t *testing.T, n *proxyNetwork) {
		var request strings.Builder
		n.uplink.Index, n.uplink.Dial = 2, func(context.Context, string, string) (net.Conn, error) {
			if request.Len() > 0 {
				return nil, errors.New("connection refused")
			}
			return recorder{written: &request}, nil
		}
		if _ = n.connect("192.0.2.1:443"); !strings.HasPrefix(request.String(), "CONNECT") || strings.Contains(request.String(), "Authorization") {
			t.Errorf("the request is %q", &request)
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
	const unreachable, hung = -1, 0
	direct := []int{unreachable, hung, http.StatusForbidden, http.StatusProxyAuthRequired}
	for _, code := range append(direct, http.StatusServiceUnavailable) {
		withProxy(t, func(t *testing.T, n *proxyNetwork) {
			if n.open = true; code != unreachable {
				n.answer = func(string) int { return code }
			}
			if err := n.connect("192.0.2.1:443"); (err == nil) != slices.Contains(direct, code) || time.Since(n.start) > proxyHeadStart {
				t.Errorf("%d: got %v after %v", code, err, time.Since(n.start))
			}
		})
	}
}
