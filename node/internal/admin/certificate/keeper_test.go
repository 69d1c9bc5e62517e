package certificate

import (
	"context"
	"crypto/ed25519"
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"log/slog"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"gatemesh/cluster"
	"gatemesh/cluster/model"
	"gatemesh/internal/gateway"
	"gatemesh/node/api"
)

// testGateway is what outlives a Keeper.
type testGateway struct {
	Config
	t     *testing.T
	own   model.Gateway
	ahead atomic.Int64 // of its clock, a time.Duration
}

func newGateway(t *testing.T) *testGateway {
	g := &testGateway{t: t, own: model.Gateway{Public: "gw.example.com:51820", Admin: "https://192.0.2.1:7443"}}
	g.Config = Config{
		Identity: ed25519.NewKeyFromSeed(make([]byte, 32)), Data: t.TempDir(), Log: slog.New(slog.DiscardHandler),
		Now: func() time.Time { return time.Now().Add(time.Duration(g.ahead.Load())) },
	}
	g.Store = must(cluster.Open(cluster.Config{Node: gateway.ID{1}, Log: g.Log}))
	background(t, func(ctx context.Context) { _ = g.Store.Run(ctx); _ = g.Store.Close() })
	return g
}

// background runs f until the test ends.
func background(t *testing.T, f func(context.Context)) {
	done := make(chan struct{})
	go func() { defer close(done); f(t.Context()) }()
	t.Cleanup(func() { <-done })
}

func (g *testGateway) start() *Keeper { return g.update(must(New(g.Config))) }

func (g *testGateway) update(k *Keeper) *Keeper {
	g.t.Helper()
	if err := k.Update(g.t.Context(), g.own); err != nil {
		g.t.Fatal(err)
	}
	return k
}

func wantProblem(t *testing.T, k *Keeper, text string) {
	t.Helper()
	if all := k.Problems(); len(all) != min(1, len(text)) || (text != "" && !strings.Contains(all[0].Text, text)) {
		t.Errorf("problems %v, want %q", all, text)
	}
}

type connAt struct {
	net.Conn
	local netip.Addr
}

func (c connAt) LocalAddr() net.Addr {
	return net.TCPAddrFromAddrPort(netip.AddrPortFrom(c.local, 7443))
}

// presented returns what a client gets that connects to a name or an address.
func presented(k *Keeper, host string) *tls.Certificate {
	hello := &tls.ClientHelloInfo{ServerName: host, Conn: connAt{local: netip.MustParseAddr("192.0.2.1")}}
	if a, err := netip.ParseAddr(host); err == nil {
		hello = &tls.ClientHelloInfo{Conn: connAt{local: a}}
	}
	return must(k.TLS().GetCertificate(hello))
}

func rootOf(k *Keeper) *x509.Certificate {
	block, _ := pem.Decode([]byte(must(k.Authority()).Certificate))
	return must(x509.ParseCertificate(block.Bytes))
}

func TestNewNamesKeepOldTrust(t *testing.T) {
	g := newGateway(t)
	k := g.start()
	old, before := rootOf(k), *k.Describe(g.own.Admin)
	g.own.Virtual = []netip.Addr{netip.MustParseAddr("192.0.2.100")}
	names := []byte("vpn.example.com,example.com,*.vpn.example.org")
	if err := g.Store.SetSettings(t.Context(), map[string][]byte{model.SettingAdminNames: names}); err != nil {
		t.Fatal(err)
	}
	g.update(k)
	for name, known := range map[string]bool{
		"gw.example.com": true, "192.0.2.1": true, "localhost": true, "::1": true,
		"VPN.example.com": false, "a.vpn.example.org": false, "vpn.example.org": false, "192.0.2.100": false,
	} {
		if err := verify(presented(k, name), rootOf(k), name, g.Now()); err != nil {
			t.Errorf("%s: %v", name, err)
		}
		if err := verify(presented(k, name), old, name, g.Now()); (err == nil) != known {
			t.Errorf("%s under the old certificate: %v", name, err)
		}
	}
	if after := *k.Describe(g.own.Admin); after != before || old.SerialNumber.Cmp(rootOf(k).SerialNumber) == 0 {
		t.Errorf("%v became %v, or the serial number stayed", before, after)
	}
	wantProblem(t, k, "does not cover example.com")
}

// At any time a restart changes nothing, and a client's clock may be four weeks off.
func TestRenewal(t *testing.T) {
	g := newGateway(t)
	k := g.start()
	seen := map[string]bool{}
	for at := -400 * day; at < 1000*day; at += 25 * day {
		g.ahead.Store(int64(at))
		cert := presented(g.update(k), "192.0.2.1")
		seen[fingerprint(cert.Leaf.Raw)] = true
		if got := g.start().Describe(g.own.Admin); got.Fingerprint != fingerprint(cert.Leaf.Raw) || lifetime(cert.Leaf) >= 397*day {
			t.Errorf("after %v: %v, lifetime %v", at, got, lifetime(cert.Leaf))
		}
		for _, off := range []time.Duration{-28 * day, 28 * day} {
			if err := verify(cert, rootOf(k), "192.0.2.1", g.Now().Add(off)); err != nil {
				t.Errorf("after %v: %v", at, err)
			}
		}
	}
	if len(seen) != 5 {
		t.Errorf("%d certificates in five periods", len(seen))
	}
}

func TestFullDisk(t *testing.T) {
	g := newGateway(t)
	full := cluster.ReadOnlyReason("", "the disk is full")
	g.Store.SetReadOnly(full)
	k := g.start()
	wantProblem(t, k, "provisional")
	if _, err := k.Authority(); err == nil || presented(k, "localhost").Leaf.VerifyHostname("localhost") != nil {
		t.Error("a provisional authority is handed out, or signs nothing")
	}
	g.Store.ClearReadOnly(full)
	wantProblem(t, g.update(k), "")
	g.Store.SetReadOnly(full)
	if was, is := *k.Describe(g.own.Admin), *g.start().Describe(g.own.Admin); was != is {
		t.Errorf("%v became %v", was, is)
	}
}

// pemOf returns a certificate for a name and its key.
func pemOf(name string, from time.Time) (cert, key string) {
	c := must(authorityFor(name).issue(must(deriveKey([]byte(from.String()), "")), []string{name}, from))
	return string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: c.Leaf.Raw})),
		string(pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: must(x509.MarshalPKCS8PrivateKey(c.PrivateKey))}))
}

func TestFiles(t *testing.T) {
	g := newGateway(t)
	g.Files = Files{filepath.Join(g.Data, "cert"), filepath.Join(g.Data, "key")}
	write := func(cert, key string) {
		for path, text := range map[string]string{g.Files.Cert: cert, g.Files.Key: key} {
			if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
				t.Fatal(err)
			}
		}
	}
	refused := func(text string) {
		t.Helper()
		if _, err := New(g.Config); err == nil || !strings.Contains(err.Error(), text) {
			t.Errorf("got %v, want %q", err, text)
		}
	}
	refused("cannot read the certificate")
	cert, key := pemOf("admin.example.com", g.Now())
	next, nextKey := pemOf("admin.example.com", g.Now().Add(300*day))
	old, oldKey := pemOf("admin.example.com", g.Now().Add(-400*day))
	for text, files := range map[string][2]string{
		"does not match": {cert, nextKey}, "holds no certificate": {key, cert}, "holds no private key": {cert, ""},
		"expired on": {old, oldKey}, "not a valid certificate": {cert[:100], key}, "not a regular file": {cert, strings.Repeat(key, 5000)},
		"has a passphrase": {cert, "-----BEGIN ENCRYPTED PRIVATE KEY-----\nAAAA\n-----END ENCRYPTED PRIVATE KEY-----\n"},
	} {
		write(files[0], files[1])
		refused(text)
	}

	write(cert, key)
	k := g.start()
	first := *k.Describe(k.URL("192.0.2.1", 443, g.own))
	if first.URL != "https://admin.example.com" || first.Issuer != api.IssuerFile || first.Authority != "" {
		t.Errorf("%+v", first)
	}
	step := func(problem string, renewed bool) {
		t.Helper()
		wantProblem(t, g.update(k), problem)
		if is := fingerprint(presented(k, "192.0.2.1").Leaf.Raw); (is != first.Fingerprint) != renewed {
			t.Errorf("%q: certificate %s", problem, is)
		}
	}
	step("", false)
	write(next, nextKey)
	step("not valid before", false)
	write(cert, key)
	g.ahead.Store(int64(340 * day))
	step("expires on", false)
	write(next, key)
	step("does not match", false)
	g.ahead.Store(int64(370 * day))
	step("expired on", false)
	write(next, nextKey)
	step("", true)
}
