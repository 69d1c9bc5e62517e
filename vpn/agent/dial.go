package agent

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
)

// maxProxyAnswer limits the size of a proxy's response header, in bytes.
const maxProxyAnswer = 16 << 10

// Dialer opens TCP connections to the device port of gateways, outside the tunnel. The zero value uses the system's
// network and the proxy of HTTPS_PROXY and NO_PROXY.
type Dialer struct {
	// Direct connects without a proxy, like [net.Dialer.DialContext]. If nil, a net.Dialer is used.
	Direct func(ctx context.Context, network, address string) (net.Conn, error)
	// Proxy selects the HTTP proxy, like [http.Transport.Proxy]. If nil, [http.ProxyFromEnvironment] is used.
	Proxy func(*http.Request) (*url.URL, error)
}

// DialContext connects to HOST:PORT. If a proxy applies, it uses CONNECT (RFC 9110, section 9.3.6) and lets the proxy resolve
// HOST. Its errors never contain the proxy's password.
func (d Dialer) DialContext(ctx context.Context, network, address string) (net.Conn, error) {
	if d.Direct == nil {
		d.Direct = new(net.Dialer).DialContext
	}
	if d.Proxy == nil {
		d.Proxy = http.ProxyFromEnvironment
	}
	proxy, err := d.Proxy(&http.Request{URL: &url.URL{Scheme: "https", Host: address}})
	switch {
	case err != nil || proxy != nil && proxy.Scheme != "http" && proxy.Scheme != "https": // err may quote the password
		return nil, errors.New("HTTPS_PROXY is not a URL such as http://proxy.example.org:3128")
	case proxy == nil:
		return d.Direct(ctx, network, address)
	}
	c, err := d.dialThrough(ctx, proxy, address)
	if err != nil {
		return nil, fmt.Errorf("proxy %s: %w", proxy.Host, err)
	}
	return c, nil
}

func (d Dialer) dialThrough(ctx context.Context, proxy *url.URL, address string) (net.Conn, error) {
	port := cmp.Or(proxy.Port(), map[string]string{"http": "80", "https": "443"}[proxy.Scheme])
	raw, err := d.Direct(ctx, "tcp", net.JoinHostPort(proxy.Hostname(), port))
	if err != nil {
		return nil, err
	}
	c := raw
	if proxy.Scheme == "https" {
		c = tls.Client(raw, &tls.Config{ServerName: proxy.Hostname()})
	}
	stop := context.AfterFunc(ctx, func() { _ = raw.Close() })
	if err = requestTunnel(c, proxy.User, address); !stop() {
		return nil, context.Cause(ctx)
	} else if err != nil {
		_ = raw.Close() // err takes precedence
		return nil, err
	}
	return c, nil
}

// requestTunnel sends CONNECT and reads the response. Buffered reading loses no data, because the client speaks first in the
// tunnel.
func requestTunnel(c net.Conn, user *url.Userinfo, address string) error {
	request := &http.Request{Method: http.MethodConnect, URL: &url.URL{Opaque: address}, Host: address, Header: http.Header{}}
	if user != nil {
		password, _ := user.Password()
		request.Header.Set("Proxy-Authorization", "Basic "+base64.StdEncoding.EncodeToString([]byte(user.Username()+":"+password)))
	}
	if err := request.Write(c); err != nil {
		return err
	}
	answer, err := http.ReadResponse(bufio.NewReader(io.LimitReader(c, maxProxyAnswer)), request)
	if err != nil {
		return errors.New("no HTTP answer to CONNECT")
	}
	if code := answer.StatusCode; code/100 != 2 {
		return fmt.Errorf("CONNECT %s was refused: %d %s", address, code, http.StatusText(code))
	}
	return nil
}
