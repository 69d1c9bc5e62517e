package admin

import (
	"bufio"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
)

// A browser's plain request is redirected to HTTPS. A request with an API token, or from a proxy, is refused.
func TestPlainHTTPIsRedirected(t *testing.T) {
	s := startServer(t)
	for header, want := range map[string]string{"Accept": "https 200", "Authorization": "http 400", "X-Forwarded-For": "http 400"} {
		r := httptest.NewRequest(http.MethodGet, "http://"+s.Addr().String()+"/icon.svg", nil)
		r.RequestURI = ""
		r.Header.Set(header, "x")
		response, err := s.client.Do(r)
		if err != nil {
			t.Fatal(err)
		}
		response.Body.Close()
		if got := response.Request.URL.Scheme + " " + response.Status; !strings.HasPrefix(got, want) {
			t.Errorf("a plain GET with the header %s ends with %q, want %q", header, got, want)
		}
	}
}

// Each plain request gets a refusal or a redirect to HTTPS, and cannot add a header to the redirect.
func FuzzPlainResponse(f *testing.F) {
	f.Add("GET / HTTP/1.1\r\nHost: [fd00::1]:7443\r\n\r\n")
	f.Add("GET /a%0d%0aSet-Cookie:%20b HTTP/1.1\r\nHost: c\r\n\r\n")
	f.Fuzz(func(t *testing.T, request string) {
		r, err := http.ReadResponse(bufio.NewReader(strings.NewReader(plainResponse(strings.NewReader(request)))), nil)
		if err != nil {
			t.Fatalf("plainResponse(%q) is malformed: %v", request, err)
		}
		if r.StatusCode == http.StatusBadRequest {
			return
		}
		if len(r.Header) != 2 {
			t.Errorf("plainResponse(%q) has the headers %v, want only Location and Content-Length", request, r.Header)
		}
		if to := r.Header.Get("Location"); !strings.HasPrefix(to, "https://") {
			t.Errorf("plainResponse(%q) redirects to %q, want an https URL", request, to)
		}
	})
}
