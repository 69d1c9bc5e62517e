package client

import (
	"bufio"
	"cmp"
	"context"
	"crypto/tls"
	"encoding/base64"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"gatemesh/internal/loop"
)

const (
	// maxProxyAnswer limits the size of a proxy's response header, in bytes.
	maxProxyAnswer = 16 << 10
	// proxyHeadStart is how long a connection through the proxy may take before a direct connection is tried, too.
	proxyHeadStart = 2 * time.Second
	// directTimeout limits that direct connection. It is short, because a network with a proxy often drops direct
	// connections, and the proxy is not tried again meanwhile.
	directTimeout = 3 * time.Second
	// uplinkHeadStart is how long a request to the device port waits for one uplink before it also tries the next.
	uplinkHeadStart = time.Second
)

// Dialer says how the client opens TCP connections to the device port of gateways, outside the tunnel. The zero value
// uses the system's network and the proxy of HTTPS_PROXY and NO_PROXY.
type Dialer struct {
	// Direct connects to a literal address without a proxy, like [net.Dialer.DialContext]. If nil, a net.Dialer is
	// used.
	Direct func(ctx context.Context, network, address string) (net.Conn, error)
	// Proxy selects the HTTP proxy, like [http.Transport.Proxy]. If nil, [http.ProxyFromEnvironment] is used.
	Proxy func(*http.Request) (*url.URL, error)
}

// connect opens a TCP connection to HOST:PORT. If a proxy applies, it uses CONNECT (RFC 9110, section 9.3.6) and lets
// the proxy resolve HOST. If the proxy fails, it connects directly: the device may have left the proxy's network. Its
// errors never contain the proxy's password.
func (u *uplink) connect(ctx context.Context, address string) (net.Conn, error) {
	proxy, err := u.client.options.Dialer.Proxy(&http.Request{URL: &url.URL{Scheme: "https", Host: address}})
	if err == nil && proxy == nil {
		return u.dial(ctx, address)
	}
	usable := err == nil && (proxy.Scheme == "http" || proxy.Scheme == "https")
	// any host on a guest network could answer, and read the password
	if usable && proxy.Scheme == "http" && u.Index != 0 {
		proxy = &url.URL{Scheme: proxy.Scheme, Host: proxy.Host}
	}
	// the proxy works and has tried; a direct attempt would only delay the change to another gateway
	var gatewayDown atomic.Bool
	c, failures := firstOf(ctx, proxyHeadStart, closeUnused, func(ctx context.Context) (net.Conn, error) {
		if !usable { // err may quote the password
			return nil, errors.New("HTTPS_PROXY is not a URL such as http://proxy.example.org:3128")
		}
		c, code, err := u.connectThrough(ctx, proxy, address)
		gatewayDown.Store(code >= http.StatusInternalServerError)
		if err != nil {
			return nil, fmt.Errorf("proxy %s: %s", proxy.Host, stableText(err))
		}
		return c, nil
	}, func(ctx context.Context) (net.Conn, error) {
		if gatewayDown.Load() {
			return nil, errors.ErrUnsupported
		}
		ctx, cancel := context.WithTimeout(ctx, directTimeout)
		defer cancel()
		return u.dial(ctx, address)
	})
	switch {
	case failures == nil:
		return c, nil
	case gatewayDown.Load():
		return nil, failures[0]
	}
	return nil, fmt.Errorf("%w; without the proxy: %s", failures[0], stableText(failures[1]))
}

// connectThrough also returns the status code of the proxy's answer, or 0 if there is no answer.
func (u *uplink) connectThrough(ctx context.Context, proxy *url.URL, address string) (c net.Conn, code int, err error) {
	sent := false
	if guard := &u.client.password; proxy.User != nil {
		if err := guard.admit(ctx, address); err != nil {
			return nil, 0, err
		}
		defer func() {
			if refusal := guard.record(address, sent, code); refusal != nil {
				err = refusal
			}
		}()
	}
	port := cmp.Or(proxy.Port(), map[string]string{"http": "80", "https": "443"}[proxy.Scheme])
	raw, err := u.dial(ctx, net.JoinHostPort(proxy.Hostname(), port))
	if err != nil {
		return nil, 0, err
	}
	c = raw
	sent = true
	if proxy.Scheme == "https" {
		c = tls.Client(raw, &tls.Config{ServerName: proxy.Hostname()})
	}
	stop := context.AfterFunc(ctx, func() { _ = raw.Close() })
	code, err = requestTunnel(c, proxy.User, address)
	if !stop() {
		return nil, code, errors.New("no answer to CONNECT in time")
	} else if err != nil {
		_ = raw.Close() // err takes precedence
		return nil, code, err
	}
	return c, code, nil
}

// requestTunnel sends CONNECT and returns the status code of the response. The buffered reader cannot consume tunnel
// data, because the server sends nothing until the client has sent its first message.
func requestTunnel(c net.Conn, user *url.Userinfo, address string) (code int, err error) {
	request := &http.Request{
		Method: http.MethodConnect, URL: &url.URL{Opaque: address}, Host: address, Header: http.Header{},
	}
	if user != nil {
		password, _ := user.Password()
		request.Header.Set("Proxy-Authorization",
			"Basic "+base64.StdEncoding.EncodeToString([]byte(user.Username()+":"+password)))
	}
	if err := request.Write(c); err != nil {
		return 0, err
	}
	answer, err := http.ReadResponse(bufio.NewReader(io.LimitReader(c, maxProxyAnswer)), request)
	if err != nil {
		return 0, errors.New("no HTTP answer to CONNECT")
	}
	code = answer.StatusCode
	if code/100 != 2 {
		return code, fmt.Errorf("CONNECT %s was refused: %d %s", address, code, http.StatusText(code))
	}
	return code, nil
}

// passwordPauses are the pauses after the first and the following refusals of the proxy's password. A directory that
// locks an account after five wrong passwords, and forgets them after half an hour without one, thus never locks it.
var passwordPauses = []time.Duration{time.Minute, 4 * time.Minute, 16 * time.Minute, time.Hour}

const (
	// untestedGap is how long a request waits for the answer to an earlier request, unless the proxy has just accepted
	// the password.
	untestedGap = time.Second
	// answerLife is how long the proxy's answer counts for other requests, too.
	answerLife = 5 * time.Second
	// othersFirst is how long the attempt after a pause is reserved for the address that has waited longest for such an
	// attempt.
	othersFirst = time.Minute
)

var errPassword = errors.New("the user or password is refused; the next attempts wait for up to an hour, or until the client restarts")

// passwordGuard keeps the client from locking the proxy's account with a wrong password. The zero value is ready for
// use. Its methods may be called concurrently.
type passwordGuard struct {
	mu       sync.Mutex // guards the fields below
	answered time.Time  // when the password was last accepted or refused
	refusals int        // since the password was last accepted
	next     time.Time  // when the password may be sent again
	// addresses whose requests have said nothing about the password since it was refused, oldest first
	inconclusive []string
}

// admit returns nil when the password may be sent once, in a request for the address. The caller must then call record.
func (g *passwordGuard) admit(ctx context.Context, address string) error {
	for {
		if admitted, err := g.tryAdmit(address); admitted || err != nil {
			return err
		}
		if err := loop.Sleep(ctx, untestedGap/20); err != nil {
			return err
		}
	}
}

func (g *passwordGuard) tryAdmit(address string) (bool, error) {
	g.mu.Lock()
	defer g.mu.Unlock()
	next := g.next.Add(othersFirst * time.Duration(1+slices.Index(g.inconclusive, address)))
	switch due := !time.Now().Before(next); {
	case g.refusals == 0 && time.Since(g.answered) < answerLife:
	case !due && g.refusals > 0:
		return false, errPassword
	case !due:
		return false, nil
	default:
		g.pause()
	}
	return true, nil
}

// pause sets g.next. g.mu must be held.
func (g *passwordGuard) pause() {
	g.next = time.Now().Add(untestedGap)
	if g.refusals > 0 {
		g.next = time.Now().Add(passwordPauses[min(g.refusals, len(passwordPauses))-1])
	}
}

// record takes the outcome of an admitted request: whether it was sent, and the status code of the answer, or 0 if
// there was none. It returns errPassword if the password was refused.
func (g *passwordGuard) record(address string, sent bool, code int) error {
	g.mu.Lock()
	defer g.mu.Unlock()
	switch {
	case code == http.StatusProxyAuthRequired, code == http.StatusUnauthorized: // tinyproxy answers 401
		if g.refusals == 0 || time.Since(g.answered) >= answerLife { // parallel requests count once
			g.refusals++
		}
		g.answered = time.Now()
		g.pause()
		return errPassword
	case code/100 == 2:
		g.answered = time.Now()
		g.refusals = 0
		g.next = time.Time{}
		g.inconclusive = nil
		return nil
	case !sent, code != 0: // this says nothing about the password: Squid refuses a port before it checks one
		g.next = time.Now()
	}
	if sent && g.refusals > 0 {
		g.inconclusive = append(slices.DeleteFunc(g.inconclusive, func(a string) bool { return a == address }), address)
	}
	return nil
}
