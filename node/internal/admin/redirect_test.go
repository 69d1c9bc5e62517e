package admin

import (
	"bufio"
	"context"
	"crypto/tls"
	"log/slog"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
)

func TestPlainHTTPIsRedirected(t *testing.T) {
	lender := httptest.NewTLSServer(nil) // of a certificate, and of a client that trusts it
	defer lender.Close()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	ctx, stop := context.WithCancel(t.Context())
	served := make(chan error)
	go func() {
		served <- Serve(ctx, l, Config{
			Service: proxiedService{}, TLS: &tls.Config{Certificates: lender.TLS.Certificates}, Log: slog.New(slog.DiscardHandler),
		})
	}()
	defer func() { stop(); <-served }()
	for header, want := range map[string]string{"Accept": "https 200", "Authorization": "http 400", "X-Forwarded-For": "http 400"} {
		r := httptest.NewRequest(http.MethodGet, "http://"+l.Addr().String()+"/icon.svg", nil)
		r.RequestURI = ""
		r.Header.Set(header, "x")
		response, err := lender.Client().Do(r)
		if err != nil {
			t.Fatal(err)
		}
		response.Body.Close()
		if got := response.Request.URL.Scheme + " " + response.Status; !strings.HasPrefix(got, want) {
			t.Errorf("with %s: got %s, want %s", header, got, want)
		}
	}
}

func FuzzPlainResponse(f *testing.F) {
	f.Add("GET / HTTP/1.1\r\nHost: [fd00::1]:7443\r\n\r\n")
	f.Add("GET /a%0d%0aSet-Cookie:%20b HTTP/1.1\r\nHost: c\r\n\r\n")
	f.Fuzz(func(t *testing.T, request string) {
		r, err := http.ReadResponse(bufio.NewReader(strings.NewReader(plainResponse(strings.NewReader(request)))), nil)
		if err != nil || (r.StatusCode != http.StatusBadRequest && (len(r.Header) != 2 || !strings.HasPrefix(r.Header.Get("Location"), "https://"))) {
			t.Errorf("got %+v, %v", r, err)
		}
	})
}
