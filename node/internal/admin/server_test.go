package admin

import (
	"crypto/tls"
	"io"
	"log/slog"
	"net"
	"net/http"
	"net/http/httptest"
	"sync"
	"testing"

	"golang.org/x/net/http2"
)

// testServer is a call of Serve on a loopback port.
type testServer struct {
	net.Listener
	client *http.Client // trusts the server's certificate
	wait   func() error // returns the result of Serve
}

// startServer serves until the test ends. The protocols are the NextProtos of the TLS configuration.
func startServer(t *testing.T, protocols ...string) *testServer {
	t.Helper()
	other := httptest.NewTLSServer(nil) // only for its certificate and its client
	t.Cleanup(other.Close)
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	cfg := Config{
		Service: proxiedService{},
		TLS:     &tls.Config{Certificates: other.TLS.Certificates, NextProtos: protocols},
		Log:     slog.New(slog.DiscardHandler),
	}
	served := make(chan error)
	go func() { served <- Serve(t.Context(), l, cfg) }()
	wait := sync.OnceValue(func() error { return <-served })
	t.Cleanup(func() { _ = wait() }) // a test that needs the result checks it
	return &testServer{Listener: l, client: other.Client(), wait: wait}
}

// Anybody can fill the buffers that HTTP/2 offers, on every connection.
func TestStrangersGetLittleMemory(t *testing.T) {
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	s := startServer(t)
	t.Cleanup(func() { must(s.wait()) })

	// The server has sent its settings and its window by the time that it answers a ping.
	c, err := tls.Dial("tcp", s.Addr().String(), &tls.Config{InsecureSkipVerify: true, NextProtos: []string{"h2"}})
	must(err)
	defer c.Close()
	_, err = c.Write([]byte(http2.ClientPreface))
	must(err)
	frames := http2.NewFramer(c, c)
	must(frames.WriteSettings())
	must(frames.WritePing(false, [8]byte{}))
	var frame uint32
	window := uint32(1<<16 - 1) // RFC 9113, section 6.9.2
	for answered := false; !answered; {
		f, err := frames.ReadFrame()
		must(err)
		switch f := f.(type) {
		case *http2.SettingsFrame:
			size, _ := f.Value(http2.SettingMaxFrameSize)
			frame = max(frame, size)
		case *http2.WindowUpdateFrame:
			window += f.Increment
		case *http2.PingFrame:
			answered = true
		}
	}
	if all := maxConnections * int(frame+window) >> 20; all > 100 {
		t.Errorf("frames of %d bytes and a window of %d add up to %d MiB for all connections, want at most 100", frame, window, all)
	}
}

// A listener that fails is opened again by another Serve, and nothing else would ever close the first Serve's connections.
func TestFailedServeLeavesNoConnection(t *testing.T) {
	s := startServer(t)
	ask := func() error {
		resp, err := s.client.Get("https://" + s.Addr().String() + "/healthz")
		if err != nil {
			return err
		}
		defer resp.Body.Close()
		_, err = io.Copy(io.Discard, resp.Body) // so that the connection is kept
		return err
	}
	if err := ask(); err != nil {
		t.Fatal(err)
	}
	if err := s.Close(); err != nil {
		t.Fatal(err)
	}
	if s.wait() == nil {
		t.Error("Serve with a closed listener = nil, want an error")
	}
	if ask() == nil {
		t.Error("a connection is served after Serve has returned")
	}
}

// Only the first maxHTTP2 connections get HTTP/2, whether or not the TLS configuration names protocols.
func TestFurtherConnectionsGetHTTP1(t *testing.T) {
	for _, protocols := range [][]string{nil, {"h2", "http/1.1"}} {
		s := startServer(t, protocols...)
		for i := 1; i <= maxHTTP2+1; i++ {
			client := http.Client{Transport: &http.Transport{TLSClientConfig: &tls.Config{InsecureSkipVerify: true}, ForceAttemptHTTP2: true}}
			defer client.CloseIdleConnections()
			resp, err := client.Head("https://" + s.Addr().String())
			if err != nil {
				t.Fatal(err)
			}
			resp.Body.Close()
			if resp.StatusCode != http.StatusOK {
				t.Errorf("with the protocols %q, connection %d gets %s, want 200", protocols, i, resp.Status)
			}
			want := 2
			if i > maxHTTP2 {
				want = 1
			}
			if resp.ProtoMajor != want {
				t.Errorf("with the protocols %q, connection %d gets %s, want HTTP/%d", protocols, i, resp.Proto, want)
			}
		}
	}
}
