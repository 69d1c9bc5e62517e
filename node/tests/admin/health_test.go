package admin

import (
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/netip"
	"strings"
	"testing"
	"time"

	"gatemesh/mesh/meshtest"
	"gatemesh/node"
	"gatemesh/node/api"
	"gatemesh/node/nodetest"
)

func withHealthPort(c *node.Config) { c.Health = ":8080" }

// askHealth asks the health port of a gateway, and returns status and body.
func askHealth(f *nodetest.Fleet, g *nodetest.Gateway, path string) string {
	f.T.Helper()
	dial := func(ctx context.Context, _, _ string) (net.Conn, error) {
		return f.Net.Host(meshtest.Addr(99)).Dial(ctx, netip.AddrPortFrom(g.Addr, 8080))
	}
	client := http.Client{Transport: &http.Transport{DialContext: dial, DisableKeepAlives: true}}
	resp, err := client.Get("http://gateway" + path)
	if err != nil {
		f.T.Fatal(err)
	}
	defer resp.Body.Close()
	body, _ := io.ReadAll(resp.Body)
	return fmt.Sprint(resp.StatusCode, " ", string(body))
}

// wantHealth checks the beginning of what askHealth returns.
func wantHealth(f *nodetest.Fleet, g *nodetest.Gateway, path, want string) {
	f.T.Helper()
	if got := askHealth(f, g, path); !strings.HasPrefix(got, want) {
		f.T.Errorf("%s of %s: %q, want %q", path, g.Name, got, want)
	}
}

func TestHealthPort(t *testing.T) {
	t.Parallel()
	nodetest.WithFleet(t, "it follows the gateway", 2, 1, func(f *nodetest.Fleet) {
		g := f.Last()
		for _, path := range []string{"/livez", "/readyz", "/healthz"} {
			wantHealth(f, g, path, "200 ok\n")
		}
		wantHealth(f, g, "/role", "200 active\n")
		wantHealth(f, g, "/api/v1/status", "404")
		if _, err := g.Drain(f.T.Context(), api.Drain{}); err != nil {
			f.T.Fatal(err)
		}
		wantHealth(f, g, "/readyz", "503 draining: ")
		wantHealth(f, g, "/healthz", "200 ok\n")
	}, withHealthPort)

	nodetest.WithFleet(t, "it answers during a join that takes long", 0, 0, func(f *nodetest.Fleet) {
		g := f.Gateway(1, "a")
		g.Start(withHealthPort, func(c *node.Config) { c.Join = meshtest.Addr(2).String() })
		time.Sleep(3 * time.Second)
		wantHealth(f, g, "/livez", "200 ok\n")
		wantHealth(f, g, "/readyz", "503 starting: waiting for its network or its cluster\n")
		wantHealth(f, g, "/healthz", "503 [+]loops ok\n[-]gateway-starting failed")
	})
}
