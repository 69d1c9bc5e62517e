package certificate

import (
	"context"
	"crypto/tls"
	"io"
	"log"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"github.com/letsencrypt/pebble/v2/ca"
	"github.com/letsencrypt/pebble/v2/db"
	"github.com/letsencrypt/pebble/v2/va"
	"github.com/letsencrypt/pebble/v2/wfe"
	"github.com/miekg/dns"

	"gatemesh/node/api"
)

const domain = "gw.example.com"

// startPebble starts Let's Encrypt's test authority. For it every name leads to loopback, and port is 443.
func startPebble(t *testing.T, port int) (*httptest.Server, *ca.CAImpl) {
	t.Setenv("PEBBLE_VA_NOSLEEP", "1")
	t.Setenv("PEBBLE_WFE_NONCEREJECT", "0") // each costs a second
	names := must(net.Listen("tcp", "127.0.0.1:0"))
	t.Cleanup(func() { _ = names.Close() })
	go dns.ActivateAndServe(names, nil, dns.HandlerFunc(func(w dns.ResponseWriter, q *dns.Msg) {
		answer := new(dns.Msg).SetReply(q)
		if q.Question[0].Qtype == dns.TypeA {
			answer.Answer = []dns.RR{must(dns.NewRR(q.Question[0].Name + " A 127.0.0.1"))}
		}
		_ = w.WriteMsg(answer)
	}))
	quiet, store := log.New(io.Discard, "", 0), db.NewMemoryStore()
	issuer := ca.New(quiet, store, "", "ecdsa", 0, 1, map[string]ca.Profile{"default": {ValidityPeriod: 90 * 24 * 3600}})
	front := wfe.New(quiet, store, va.New(quiet, 0, port, true, names.Addr().String(), store), issuer, nil, true, false, 1, 1)
	server := httptest.NewTLSServer(front.Handler())
	t.Cleanup(server.Close)
	return server, issuer
}

func TestACME(t *testing.T) {
	l := must(net.Listen("tcp", "127.0.0.1:0"))
	pebble, issuer := startPebble(t, l.Addr().(*net.TCPAddr).Port)
	root := issuer.GetRootCert(0).Cert
	start := func(g *testGateway) *Keeper {
		g.Domain, g.Directory = domain, pebble.URL+wfe.DirectoryPath
		k := g.start()
		k.acme.client.HTTPClient = pebble.Client()
		return k
	}
	g := newGateway(t)
	k := start(g)
	url := k.URL("192.0.2.1", 7443, g.own)
	if p := k.Describe(url); p.URL != "https://"+domain || p.Issuer != api.IssuerCluster {
		t.Errorf("before the first order: %+v", p)
	}
	server := &http.Server{TLSConfig: k.TLS(), ErrorLog: log.New(io.Discard, "", 0), ReadHeaderTimeout: time.Minute}
	go server.ServeTLS(l, "", "")
	defer server.Close()

	// run lets the Keeper work until it has got something else than it had.
	run := func(k *Keeper) {
		ctx, stop := context.WithCancel(t.Context())
		was := k.acme.is.Load()
		go func() {
			for end := time.Now().Add(time.Minute); k.acme.is.Load() == was && time.Now().Before(end); {
				time.Sleep(10 * time.Millisecond)
			}
			stop()
		}()
		k.Run(ctx)
	}
	run(k)
	wantProblem(t, k, "")
	conn := must(tls.Dial("tcp", l.Addr().String(), &tls.Config{ServerName: domain, InsecureSkipVerify: true}))
	leaf := conn.ConnectionState().PeerCertificates[0]
	_ = conn.Close()
	first := *k.Describe(url)
	if err := verify(presented(k, domain), root, domain, g.Now()); err != nil || first.Fingerprint != fingerprint(leaf.Raw) {
		t.Fatalf("%+v: %v", first, err)
	}
	if err := verify(presented(k, "192.0.2.1"), rootOf(k), "192.0.2.1", g.Now()); err != nil {
		t.Errorf("under its address: %v", err)
	}
	if again := *start(g).Describe(url); again != first || first.Issuer != api.IssuerACME {
		t.Errorf("%+v, after a restart %+v", first, again)
	}

	other := newGateway(t) // the name does not lead to it
	other.Identity = append([]byte{1}, other.Identity[1:]...)
	second := start(other)
	run(second)
	wantProblem(t, second, "prove the domain")
	if err := verify(presented(second, domain), rootOf(second), domain, g.Now()); err != nil {
		t.Errorf("without ACME: %v", err)
	}

	g.ahead.Store(int64(61 * day))
	run(k)
	renewed := *k.Describe(url)
	if wantProblem(t, k, ""); renewed.Fingerprint == first.Fingerprint {
		t.Error("not renewed")
	}
	pebble.Close()
	run(k)
	if wantProblem(t, k, "was not renewed"); *k.Describe(url) != renewed {
		t.Error("a failure has ended the certificate")
	}
	g.ahead.Store(int64(91 * day))
	if wantProblem(t, k, "no ACME certificate could be obtained"); k.Describe(url).Issuer != api.IssuerCluster {
		t.Error("an expired certificate is served")
	}
}

func TestACMEResponseIsBounded(t *testing.T) {
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		_, _ = io.WriteString(w, strings.Repeat(" ", 1<<20)+`{"newOrder": "/order"}`)
	}))
	defer server.Close()
	g := newGateway(t)
	g.Domain, g.Directory = domain, server.URL
	if _, err := g.start().acme.client.Discover(t.Context()); err == nil || !strings.Contains(err.Error(), "too large") {
		t.Errorf("got %v", err)
	}
}
