package admin

import (
	"context"
	"errors"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"net/netip"
	"net/url"
	"regexp"
	"testing"

	"gatemesh/node/api"
	"gatemesh/node/api/rpc"
)

var testProxies = []netip.Prefix{netip.MustParsePrefix("127.0.0.1/32"), netip.MustParsePrefix("10.0.0.0/24")}

func TestProxyClient(t *testing.T) {
	for name, c := range map[string]struct {
		peer   string
		header []string
		want   string
	}{
		"a stranger":                 {"192.0.2.1", []string{"198.51.100.1"}, "192.0.2.1"},
		"loopback that is not named": {"::1", []string{"198.51.100.1"}, "::1"},
		"a proxy":                    {"::ffff:127.0.0.1", []string{"198.51.100.1"}, "198.51.100.1"},
		"the client claims loopback": {"127.0.0.1", []string{"127.0.0.1, 198.51.100.1"}, "198.51.100.1"},
		"in a header of its own":     {"127.0.0.1", []string{"127.0.0.1", "198.51.100.1"}, "198.51.100.1"},
		"two proxies":                {"127.0.0.1", []string{"192.0.2.9, [2001:db8::1]:99, 10.0.0.7"}, "2001:db8::1"},
		"no header":                  {"127.0.0.1", nil, "127.0.0.1"},
		"malformed":                  {"127.0.0.1", []string{"192.0.2.9, unknown"}, "127.0.0.1"},
	} {
		if got := (Proxy{Trusted: testProxies}).client(netip.MustParseAddr(c.peer), c.header); got.String() != c.want {
			t.Errorf("%s: got %s", name, got)
		}
	}
}

// Nothing that a client writes before the proxy's own entry counts.
func FuzzProxyClient(f *testing.F) {
	f.Add("127.0.0.1,,10.0.0.1:1")
	f.Fuzz(func(t *testing.T, claim string) {
		p, proxy := Proxy{Trusted: testProxies}, testProxies[0].Addr()
		if got := p.client(proxy, []string{claim + ", 192.0.2.1"}); got.String() != "192.0.2.1" || !p.client(proxy, []string{claim}).IsValid() {
			t.Errorf("got %s", got)
		}
	})
}

type proxiedService struct{ rpc.OpenIDLogins }

func (s proxiedService) Routes(r *rpc.Router) {
	rpc.Serve(r, api.ShowCaller, func(ctx context.Context, _ string, _ api.None) (api.Caller, error) { return api.CallerOf(ctx), nil })
	rpc.ServeStream(r, api.Watch, s.Watch)
	rpc.ServeOpenID(r, s)
}

func (proxiedService) Authenticate(context.Context, string) (api.Caller, error) {
	return api.Caller{Role: api.Roles[0]}, nil
}

func (proxiedService) BeginOpenID(context.Context) (api.OpenIDStart, error) {
	return api.OpenIDStart{}, errors.New("no provider")
}

func (proxiedService) Watch(context.Context, func(api.ChangedTopics) error) error { return nil }

func TestBehindProxy(t *testing.T) {
	const page = "https://example.com/vpn"
	u, _ := url.Parse(page)
	var caller api.Caller
	h := Handler(Config{
		Service: proxiedService{}, Log: slog.New(slog.DiscardHandler), Proxy: Proxy{URL: u, Trusted: testProxies},
		Identify: func(ctx context.Context, c api.Caller) context.Context { caller = c; return ctx },
	})
	get := func(path string) *httptest.ResponseRecorder {
		w, r := httptest.NewRecorder(), httptest.NewRequest(http.MethodGet, "https://127.0.0.1:7443"+path, nil)
		r.RemoteAddr = "127.0.0.1:1234"
		r.Header.Set("X-Forwarded-For", "192.0.2.1")
		h.ServeHTTP(w, r)
		return w
	}
	for _, prefix := range []string{"/vpn", ""} { // the proxy may remove the path
		links := regexp.MustCompile(`(?:href|src)="([^"]*)"`).FindAllStringSubmatch(get(prefix+"/").Body.String(), -1)
		if len(links) == 0 {
			t.Errorf("%s/ is not the page", prefix)
		}
		for _, link := range links {
			if w := get(prefix + "/" + link[1]); link[1][0] == '/' || w.Code != http.StatusOK {
				t.Errorf("link %s: status %d", link[1], w.Code)
			}
		}
		if w := get(prefix + "/api/v1/changes"); w.Header().Get("X-Accel-Buffering") != "no" {
			t.Errorf("stream: %d, %v", w.Code, w.Header())
		}
		if caller.Origin != page || caller.Address.String() != "192.0.2.1" {
			t.Errorf("caller at %s from %s", caller.Origin, caller.Address)
		}
		if to := get(prefix + "/api/v1/login/oidc").Header().Get("Location"); to != page+"/" {
			t.Errorf("back to %s", to)
		}
	}
	if to := get("/vpn").Header().Get("Location"); to != "/vpn/" {
		t.Errorf("without the slash: to %q", to)
	}
}
