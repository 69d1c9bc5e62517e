package admin

import (
	"context"
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"encoding/hex"
	"net"
	"net/netip"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"gatemesh/node"
	"gatemesh/node/api"
	"gatemesh/node/nodetest"
)

func defaultAdminPort(c *node.Config) { c.Admin, c.AdminOptional = node.DefaultAdmin, true }

func authorityAt(t *testing.T, g *nodetest.Gateway) api.Authority {
	t.Helper()
	a, err := g.API().Trust.Authority(context.Background())
	if err != nil {
		t.Fatal(err)
	}
	return a
}

// shakeHands returns the fingerprint of what a gateway presents to a client that trusts a; "" if that refuses it.
func shakeHands(t *testing.T, w *nodetest.World, g *nodetest.Gateway, a api.Authority) string {
	t.Helper()
	raw, err := w.Net.Host(netip.MustParseAddr("192.0.2.77")).Dial(t.Context(), netip.AddrPortFrom(g.Addr, 7443))
	if err != nil {
		t.Fatal(err)
	}
	defer raw.Close()
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM([]byte(a.Certificate))
	conn := tls.Client(raw, &tls.Config{RootCAs: roots, ServerName: g.Addr.String()})
	if conn.Handshake() != nil {
		return ""
	}
	sum := sha256.Sum256(conn.ConnectionState().PeerCertificates[0].Raw)
	return hex.EncodeToString(sum[:])
}

func TestAdminPortAuthority(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w, ctx := nodetest.New(t, 1), t.Context()
		a, b, c := w.Gateway(1, "a"), w.Gateway(2, "b"), w.Gateway(3, "c")
		a.Start(defaultAdminPort)
		w.WaitReady(15*time.Second, a)
		alone := authorityAt(t, a)
		first := shakeHands(t, w, a, alone)
		b.Start(defaultAdminPort)
		c.Start()
		w.WaitReady(15*time.Second, a, b, c)
		time.Sleep(time.Second)

		all := authorityAt(t, c)
		if all.Fingerprint != alone.Fingerprint || authorityAt(t, a).Certificate != all.Certificate {
			t.Errorf("authority %v became %v", alone, all)
		}
		if first == "" || shakeHands(t, w, a, alone) != first || shakeHands(t, w, b, alone) != "" || shakeHands(t, w, b, all) == "" {
			t.Error("the certificates of the authority hold for other gateways than they name")
		}
		a.Kill()
		list, err := c.API().Gateways.ListGateways(ctx)
		url := "https://" + a.Addr.String() + ":7443"
		if err != nil || list[0].Admin != url || list[2].Admin != "" || list[2].Dataplane != node.DataplaneUserspace {
			t.Errorf("gateways %+v, %v", list, err)
		}
		a.Start(defaultAdminPort)
		w.WaitReady(15*time.Second, a, b, c)
		if st, _ := a.Status(ctx); st.Admin.Fingerprint != first || st.Admin.Authority != all.Fingerprint || st.Admin.URL != url {
			t.Errorf("after a restart: %+v", st.Admin)
		}

		b.Kill()
		if _, err := c.API().Trust.EvictGateway(ctx, "b", api.EvictOptions{}); err != nil {
			t.Fatal(err)
		}
		time.Sleep(time.Second)
		after := authorityAt(t, c)
		if shakeHands(t, w, a, all) != "" || shakeHands(t, w, a, after) == "" || slices.Contains(after.Names, b.Addr.String()) {
			t.Errorf("after an eviction: %v", after)
		}
	})
}

func TestAdminPortInContainer(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w := nodetest.New(t, 1)
		a, b := w.Gateway(1, "a"), w.Gateway(2, "b")
		public := func(c *node.Config) { c.Admin, c.Public = node.DefaultAdmin, "vpn.example.org:51820" }
		container := func(c *node.Config) { c.Container = true }
		mustLink := func(when, host string) {
			t.Helper()
			want := "https://" + host + ":7443"
			if st, err := a.Status(t.Context()); err != nil || st.Admin.URL != want {
				t.Errorf("%s: the page is at %+v, want %s; %v", when, st.Admin, want, err)
			}
			list := nodetest.Must(a.API().Gateways.ListGateways(t.Context()))
			own := list[slices.IndexFunc(list, func(g api.Gateway) bool { return g.Name == "a" })]
			if own.Admin != want || !strings.HasPrefix(own.Mesh, a.Addr.String()+":") {
				t.Errorf("%s: the list has the page at %s, want %s; and the mesh at %s", when, own.Admin, want, own.Mesh)
			}
			// An address inside the tunnel does not depend on the container.
			if login := nodetest.Must(a.API().Rulebook.ShowLoginPolicy(t.Context())).URL; login != want && !strings.HasPrefix(login, "https://100.") {
				t.Errorf("%s: owners log in at %s, want %s", when, login, want)
			}
		}
		restart := func(changes ...func(*node.Config)) {
			a.Kill()
			a.Start(changes...)
			w.WaitReady(15*time.Second, a)
		}
		a.Start(public)
		w.WaitReady(15*time.Second, a)
		mustLink("on a host", a.Addr.String())
		restart(public, container, func(c *node.Config) { c.Admin = a.Addr.String() + ":7443" })
		mustLink("with an address in --admin", a.Addr.String())
		restart(public, container)
		mustLink("in a container", "vpn.example.org")
		b.Start(public, container)
		w.WaitReady(15*time.Second, a, b)
		time.Sleep(time.Second)
		mustLink("with a shared public address", a.Addr.String())
	})
}

func TestAdminPortTaken(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w := nodetest.New(t, 1)
		g := w.Gateway(1, "a")
		var other net.Listener
		take := func(c *node.Config) { other, _ = c.Network.Listen(node.DefaultAdmin) }
		g.Start(take, func(c *node.Config) { c.Admin = node.DefaultAdmin })
		if err := g.Ended(time.Minute); err == nil || !strings.Contains(err.Error(), "TCP port :7443 is not free") {
			t.Errorf("with a port that was asked for: %v", err)
		}
		g.Start(take, defaultAdminPort)
		w.WaitReady(15*time.Second, g)
		if st, _ := g.Status(t.Context()); st.Admin != nil || len(st.Problems) != 1 || st.Problems[0].Name != "admin-port" {
			t.Errorf("with the default port: %+v", st)
		}
		_ = other.Close()
		time.Sleep(16 * time.Second)
		if st, _ := g.Status(t.Context()); st.Admin == nil || len(st.Problems) > 0 {
			t.Errorf("with a port that has become free: %+v", st)
		}
		if shakeHands(t, w, g, authorityAt(t, g)) == "" {
			t.Error("the port is not served")
		}
	})
}
