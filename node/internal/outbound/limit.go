package outbound

import (
	"fmt"
	"net"
	"net/http"
)

// LimitConn returns c with a Read that fails after n bytes in total.
func LimitConn(c net.Conn, n int) net.Conn { return &limitedConn{Conn: c, limit: n} }

type limitedConn struct {
	net.Conn
	limit, read int
}

// Read implements [net.Conn]. Only one goroutine at a time may call it.
func (c *limitedConn) Read(b []byte) (int, error) {
	if c.read >= c.limit {
		return 0, fmt.Errorf("the server sends more than %d bytes", c.limit)
	}
	n, err := c.Conn.Read(b[:min(len(b), c.limit-c.read)])
	c.read += n
	return n, err
}

// LimitResponses returns next with response bodies that fail with an [http.MaxBytesError] after n bytes.
func LimitResponses(next http.RoundTripper, n int64) http.RoundTripper {
	return limitedTransport{next, n}
}

type limitedTransport struct {
	next  http.RoundTripper
	limit int64
}

// RoundTrip implements [http.RoundTripper].
func (t limitedTransport) RoundTrip(r *http.Request) (*http.Response, error) {
	resp, err := t.next.RoundTrip(r)
	if err == nil {
		resp.Body = http.MaxBytesReader(nil, resp.Body, t.limit)
	}
	return resp, err
}
