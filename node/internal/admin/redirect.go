package admin

import (
	"bufio"
	"bytes"
	"errors"
	"io"
	"net"
	"net/http"
	"net/url"
	"strings"
)

// redirectingListener is for a TLS server. It sends a browser that speaks plain HTTP to the same address with https,
// because people type an address without its scheme.
type redirectingListener struct{ net.Listener }

func (l redirectingListener) Accept() (net.Conn, error) {
	c, err := l.Listener.Accept()
	if err != nil {
		return nil, err
	}
	return &redirectingConn{Conn: c}, nil
}

type redirectingConn struct {
	net.Conn
	begun bool // a byte has been read
}

var errPlainHTTP = errors.New("the client has sent plain HTTP")

// Read answers a plain GET, and then fails. The deadline of the TLS handshake limits that. No TLS record begins with
// 'G'.
func (c *redirectingConn) Read(p []byte) (int, error) {
	n, err := c.Conn.Read(p)
	if c.begun || n == 0 {
		return n, err
	}
	c.begun = true
	if p[0] != 'G' {
		return n, err
	}
	response := plainResponse(io.MultiReader(bytes.NewReader(p[:n]), c.Conn))
	_, _ = io.WriteString(c.Conn, response) // fails only if the client has disconnected
	return 0, errPlainHTTP
}

// plainResponse reads a request, and returns the whole response. It refuses what a misconfigured program sends: a
// redirect would hide that an API token travels unencrypted, and would send a reverse proxy's clients in a circle.
func plainResponse(from io.Reader) string {
	const refusal = "HTTP/1.0 400 Bad Request\r\n\r\nThis port serves only HTTPS.\n"
	r, err := http.ReadRequest(bufio.NewReader(io.LimitReader(from, maxHeader)))
	if err != nil {
		return refusal
	}
	hasToken := r.Header.Get("Authorization") != ""
	fromProxy := r.Header.Get("Forwarded") != "" || r.Header.Get("X-Forwarded-For") != ""
	if hasToken || fromProxy {
		return refusal
	}
	if r.Host == "" || !strings.HasPrefix(r.URL.Path, "/") {
		return refusal
	}
	to := url.URL{Scheme: "https", Host: r.Host, Path: r.URL.Path} // String escapes both
	return "HTTP/1.0 307 Temporary Redirect\r\nLocation: " + to.String() + "\r\nContent-Length: 0\r\n\r\n"
}
