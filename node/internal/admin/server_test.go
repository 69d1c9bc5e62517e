package admin

import (
	"context"
	"crypto/tls"
	"io"
	"log/slog"
	"net"
	"net/http"
	"net/http/httptest"
	"testing"

	"golang.org/x/net/http2"
)

// Anybody can fill the buffers that HTTP/2 offers, on every connection.
func TestStrangersGetLittleMemory(t *testing.T) {
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	lender := httptest.NewTLSServer(nil) // of a certificate
	lender.Close()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	must(err)
	ctx, stop := context.WithCancel(t.Context())
	served := make(chan error)
	go func() {
		served <- Serve(ctx, l, Config{
			Service: proxiedService{}, TLS: &tls.Config{Certificates: lender.TLS.Certificates}, Log: slog.New(slog.DiscardHandler),
		})
	}()
	defer func() { stop(); must(<-served) }()

	c, err := tls.Dial("tcp", l.Addr().String(), &tls.Config{InsecureSkipVerify: true, NextProtos: []string{"h2"}})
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
		t.Errorf("frames of %d bytes and a window of %d add up to %d MiB", frame, window, all)
	}
}

// A listener that fails is opened again by another Serve, and nothing else would ever close the connections of this one.
func TestFailedServeLeavesNoConnection(t *testing.T) {
	lender := httptest.NewTLSServer(nil) // of a certificate
	defer lender.Close()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	served := make(chan error)
	go func() {
		served <- Serve(t.Context(), l, Config{
			Service: proxiedService{}, TLS: &tls.Config{Certificates: lender.TLS.Certificates}, Log: slog.New(slog.DiscardHandler),
		})
	}()
	ask := func() error {
		resp, err := lender.Client().Get("https://" + l.Addr().String() + "/healthz")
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
	if err := l.Close(); err != nil {
		t.Fatal(err)
	}
	if <-served == nil {
		t.Error("Serve has not noticed the failure")
	}
	if ask() == nil {
		t.Error("a connection is served after Serve has returned")
	}
}

func TestFurtherConnectionsGetHTTP1(t *testing.T) {
	lender := httptest.NewTLSServer(nil) // of a certificate
	lender.Close()
	for _, protocols := range [][]string{nil, {"h2", "http/1.1"}} {
		l, err := net.Listen("tcp", "127.0.0.1:0")
		if err != nil {
			t.Fatal(err)
		}
		config := &tls.Config{Certificates: lender.TLS.Certificates, NextProtos: protocols}
		served := make(chan error)
		t.Cleanup(func() { <-served })
		go func() {
			served <- Serve(t.Context(), l, Config{Service: proxiedService{}, TLS: config, Log: slog.New(slog.DiscardHandler)})
		}()
		for i := 1; i <= maxHTTP2+1; i++ {
			client := http.Client{Transport: &http.Transport{TLSClientConfig: &tls.Config{InsecureSkipVerify: true}, ForceAttemptHTTP2: true}}
			defer client.CloseIdleConnections()
			resp, err := client.Head("https://" + l.Addr().String())
			if err != nil {
				t.Fatal(err)
			}
			resp.Body.Close()
			if resp.StatusCode != http.StatusOK || (resp.ProtoMajor == 2) != (i <= maxHTTP2) {
				t.Errorf("protocols %q, connection %d: %s %s", protocols, i, resp.Proto, resp.Status)
			}
		}
	}
}
