package mesh_test

import (
	"bytes"
	"context"
	"crypto/ed25519"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"io"
	"math/big"
	"net"
	"net/netip"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"gatemesh/internal/gateway"
	"gatemesh/mesh"
	"gatemesh/mesh/meshtest"
)

// adoptee is a test implementation of [mesh.Adoptee].
type adoptee struct {
	taken atomic.Int32

	mu     sync.Mutex // guards the fields below
	code   [32]byte
	tries  []netip.Addr
	right  int
	offers []string
	refuse error  // returned by Code
	cut    func() // called by Accept
	no     error  // returned by Accept
}

func (c *adoptee) Code(from netip.Addr) ([32]byte, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.tries = append(c.tries, from)
	return c.code, c.refuse
}

func (c *adoptee) Proven(netip.Addr) ([]byte, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.right++
	return []byte("about"), nil
}

func (c *adoptee) Accept(_ context.Context, secret [32]byte, offer []byte) ([]byte, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.offers = append(c.offers, string(offer))
	if secret != c.code {
		return nil, errors.New("another code")
	}
	if c.cut != nil {
		c.cut()
	}
	return []byte("answer"), c.no
}

func (c *adoptee) Answered() { c.taken.Add(1) }

func offering(text string) func(gateway.ID, []byte) ([]byte, error) {
	return func(gateway.ID, []byte) ([]byte, error) {
		if text == "" {
			return nil, nil
		}
		return []byte(text), nil
	}
}

func TestAdopt(t *testing.T) {
	bubble(t, func(t *testing.T) {
		n := meshtest.NewNetwork(1)
		c := &adoptee{code: [32]byte{7}}
		a := start(t, n, "a", 1, func(cfg *mesh.Config) { cfg.Adoption = c })
		deaf := start(t, n, "b", 2)
		cfg := mesh.AdoptConfig{Key: key("member"), Secret: c.code, Network: n.Host(meshtest.Addr(3))}

		if got, err := mesh.Adopt(t.Context(), cfg, a.addr(), offering("")); err != nil || got != nil || len(c.offers) != 0 ||
			c.taken.Load() != 0 {
			t.Errorf("looked: %q, %v, %v", got, err, c.offers)
		}
		var seen gateway.ID
		got, err := mesh.Adopt(t.Context(), cfg, a.addr(), func(id gateway.ID, about []byte) ([]byte, error) {
			seen = id
			return append(about, " offer"...), nil
		})
		time.Sleep(time.Second) // for Answered
		if err != nil || string(got) != "answer" || seen != a.id() || c.right != 2 || c.taken.Load() != 1 ||
			c.offers[0] != "about offer" {
			t.Errorf("%q, %v, %v", got, err, c.offers)
		}
		if c.tries[0] != meshtest.Addr(3) {
			t.Errorf("tried from %v", c.tries)
		}

		wrong := cfg
		wrong.Secret[9]++
		if _, err := mesh.Adopt(t.Context(), wrong, a.addr(), offering("x")); !errors.Is(err, mesh.ErrWrongCode) ||
			c.right != 2 {
			t.Errorf("wrong code: %v", err)
		}
		other := cfg
		other.Gateway = deaf.id()
		var who *mesh.WrongGatewayError
		if _, err := mesh.Adopt(t.Context(), other, a.addr(), offering("x")); !errors.As(err, &who) || who.Got != a.id() ||
			len(c.tries) != 3 {
			t.Errorf("another gateway: %v, %d tries", err, len(c.tries))
		}
		if _, err := mesh.Adopt(t.Context(), cfg, deaf.addr(), offering("x")); !errors.Is(err, mesh.ErrNotMember) {
			t.Errorf("cannot be adopted: %v", err)
		}
		var no *mesh.RefusedError
		c.refuse = &mesh.RefusedError{Reason: "too many", Hint: "wait"}
		if _, err := mesh.Adopt(t.Context(), cfg, a.addr(), offering("x")); !errors.As(err, &no) || no.Reason != "too many" ||
			no.Hint != "wait" {
			t.Errorf("refused: %v", err)
		}
		c.refuse, c.no = nil, &mesh.RefusedError{Reason: "not that"}
		if _, err := mesh.Adopt(t.Context(), cfg, a.addr(), offering("x")); !errors.As(err, &no) || no.Reason != "not that" ||
			c.taken.Load() != 1 {
			t.Errorf("offer refused: %v, %d taken", err, c.taken.Load())
		}
		stop := errors.New("changed my mind")
		_, err = mesh.Adopt(t.Context(), cfg, a.addr(), func(gateway.ID, []byte) ([]byte, error) { return nil, stop })
		if !errors.Is(err, stop) {
			t.Error(err)
		}
		closeAll(a, deaf)
	})
}

// If the connection breaks after an offer was accepted, the adopting side gets an error, while the
// adopted one keeps its word.
func TestAdoptIsCutOff(t *testing.T) {
	bubble(t, func(t *testing.T) {
		n := meshtest.NewNetwork(1)
		c := &adoptee{code: [32]byte{7}}
		a := start(t, n, "a", 1, func(cfg *mesh.Config) { cfg.Adoption = c })
		cfg := mesh.AdoptConfig{Key: key("member"), Secret: c.code, Network: n.Host(meshtest.Addr(3))}
		c.cut = func() { n.Vanish(a.host) }
		var no *mesh.RefusedError
		if _, err := mesh.Adopt(t.Context(), cfg, a.addr(), offering("offer")); err == nil || errors.As(err, &no) {
			t.Errorf("cut off: %v", err)
		}
		time.Sleep(2 * time.Minute)
		n.Return(a.host)
		if len(c.offers) != 1 || c.taken.Load() != 1 {
			t.Errorf("%d offers, %d taken", len(c.offers), c.taken.Load())
		}
		// If it breaks before the offer, nothing happens.
		_, err := mesh.Adopt(t.Context(), cfg, a.addr(), func(gateway.ID, []byte) ([]byte, error) {
			n.Vanish(a.host)
			return []byte("offer"), nil
		})
		if err == nil {
			t.Error("an answer from beyond")
		}
		time.Sleep(2 * time.Minute)
		n.Return(a.host)
		if len(c.offers) != 1 || c.taken.Load() != 1 {
			t.Errorf("%d offers, %d taken", len(c.offers), c.taken.Load())
		}
		closeAll(a)
	})
}

func TestLogin(t *testing.T) {
	bubble(t, func(t *testing.T) {
		n := meshtest.NewNetwork(1)
		var came mesh.Newcomer
		var said string
		var refuse error
		a := start(t, n, "a", 1, func(cfg *mesh.Config) {
			cfg.Login = func(_ context.Context, c mesh.Newcomer, user, password, _ string) ([]byte, error) {
				came, said = c, user+"/"+password
				return []byte("grant"), refuse
			}
		})
		deaf := start(t, n, "b", 2)
		cfg := mesh.LoginConfig{
			Key: key("n"), Member: a.id(), Name: "n", Version: "v", User: "anna", Password: "geheim",
			Network: n.Host(meshtest.Addr(3)),
		}
		got, err := mesh.Login(t.Context(), cfg, a.addr())
		if err != nil || string(got) != "grant" || said != "anna/geheim" || came.Name != "n" ||
			came.Addr.Addr() != meshtest.Addr(3) ||
			!came.Key.Equal(key("n").Public()) {
			t.Errorf("%q, %v, %q, %+v", got, err, said, came)
		}
		if id, err := mesh.Identify(t.Context(), key("n"), cfg.Network, a.addr()); err != nil || id != a.id() {
			t.Errorf("met %v, %v", id, err)
		}
		refuse = &mesh.RefusedError{Reason: "locked", Hint: "wait"}
		var no *mesh.RefusedError
		if _, err := mesh.Login(t.Context(), cfg, a.addr()); !errors.As(err, &no) || no.Reason != "locked" ||
			no.Hint != "wait" {
			t.Errorf("refused: %v", err)
		}
		said = ""
		cfg.Member = deaf.id()
		var who *mesh.WrongGatewayError
		if _, err := mesh.Login(t.Context(), cfg, a.addr()); !errors.As(err, &who) || who.Got != a.id() || said != "" {
			t.Errorf("another gateway: %v, said %q", err, said)
		}
		if _, err := mesh.Login(t.Context(), cfg, deaf.addr()); !errors.Is(err, mesh.ErrNotMember) {
			t.Errorf("no login there: %v", err)
		}
		closeAll(a, deaf)
	})
}

// relay is a man in the middle: it speaks TLS to both sides with a key of its own and records what
// it passes on.
type relay struct {
	addr   netip.AddrPort
	mu     sync.Mutex // guards the fields below
	passed bytes.Buffer
}

func (r *relay) text() string {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.passed.String()
}

func (r *relay) Write(b []byte) (int, error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.passed.Write(b)
}

func startRelay(t *testing.T, n *meshtest.Network, host netip.Addr, to netip.AddrPort, proto string) *relay {
	t.Helper()
	h := n.Host(host)
	k := key("mallory")
	der, err := x509.CreateCertificate(nil, &x509.Certificate{SerialNumber: big.NewInt(1)}, &x509.Certificate{},
		k.Public(), k)
	if err != nil {
		t.Fatal(err)
	}
	cfg := &tls.Config{
		Certificates: []tls.Certificate{{Certificate: [][]byte{der}, PrivateKey: k}}, NextProtos: []string{proto},
		ClientAuth: tls.RequireAnyClientCert, InsecureSkipVerify: true, MinVersion: tls.VersionTLS13,
	}
	l, err := h.Listen(":7946")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = l.Close() })
	r := &relay{addr: netip.AddrPortFrom(host, 7946)}
	go func() {
		for {
			in, err := l.Accept()
			if err != nil {
				return
			}
			go r.pass(h, in, to, cfg)
		}
	}()
	return r
}

func (r *relay) pass(h mesh.Network, in net.Conn, to netip.AddrPort, cfg *tls.Config) {
	defer in.Close()
	out, err := h.Dial(context.Background(), to)
	if err != nil {
		return
	}
	defer out.Close()
	deadline := time.Now().Add(20 * time.Second)
	_, _ = in.SetDeadline(deadline), out.SetDeadline(deadline)
	a, b := tls.Server(in, cfg), tls.Client(out, cfg)
	if a.Handshake() != nil || b.Handshake() != nil {
		return
	}
	done := make(chan struct{})
	go func() {
		defer close(done)
		_, _ = io.Copy(a, io.TeeReader(b, r))
		_ = a.CloseWrite()
	}()
	_, _ = io.Copy(b, io.TeeReader(a, r))
	_ = b.CloseWrite()
	<-done
}

// A man in the middle of an adoption cannot use the proofs, because each connection has its own
// exporter. It learns neither the code nor the offer.
func TestAdoptWithManInTheMiddle(t *testing.T) {
	bubble(t, func(t *testing.T) {
		n := meshtest.NewNetwork(1)
		c := &adoptee{code: [32]byte{7}}
		a := start(t, n, "a", 1, func(cfg *mesh.Config) { cfg.Adoption = c })
		r := startRelay(t, n, meshtest.Addr(4), a.addr(), "gatemesh-adopt/1")
		cfg := mesh.AdoptConfig{Key: key("member"), Secret: c.code, Network: n.Host(meshtest.Addr(3))}
		if _, err := mesh.Adopt(t.Context(), cfg, r.addr, offering("offer")); !errors.Is(err, mesh.ErrWrongCode) {
			t.Errorf("relayed: %v", err)
		}
		if c.right != 0 || len(c.offers) != 0 || len(c.tries) != 1 {
			t.Errorf("%+v", c)
		}
		if len(r.text()) == 0 || bytes.Contains([]byte(r.text()), []byte("offer")) {
			t.Errorf("passed on: %q", r.text())
		}

		// A recorded proof is worthless on another connection.
		seen := r.text()
		if len(replay(t, n.Host(meshtest.Addr(5)), a.addr(), []byte(seen))) == 0 {
			t.Error("no answer to the replayed proof")
		}
		if c.right != 0 || len(c.tries) != 2 {
			t.Errorf("replayed: %+v", c)
		}
		closeAll(a)
	})
}

// replay sends recorded bytes on a new connection and returns the answer.
func replay(t *testing.T, h mesh.Network, to netip.AddrPort, b []byte) []byte {
	t.Helper()
	k := key("member") // even with the same key
	der, err := x509.CreateCertificate(nil, &x509.Certificate{SerialNumber: big.NewInt(1)}, &x509.Certificate{},
		k.Public().(ed25519.PublicKey), k)
	if err != nil {
		t.Fatal(err)
	}
	raw, err := h.Dial(t.Context(), to)
	if err != nil {
		t.Fatal(err)
	}
	defer raw.Close()
	c := tls.Client(raw, &tls.Config{
		Certificates:       []tls.Certificate{{Certificate: [][]byte{der}, PrivateKey: k}},
		NextProtos:         []string{"gatemesh-adopt/1"},
		InsecureSkipVerify: true, MinVersion: tls.VersionTLS13,
	})
	if _, err := c.Write(b); err != nil {
		t.Fatal(err)
	}
	_ = raw.SetReadDeadline(time.Now().Add(10 * time.Second))
	answer, _ := io.ReadAll(c)
	return answer
}

// A man in the middle has another fingerprint, so the newcomer does not send the password.
func TestLoginWithManInTheMiddle(t *testing.T) {
	bubble(t, func(t *testing.T) {
		n := meshtest.NewNetwork(1)
		asked := 0
		a := start(t, n, "a", 1, func(cfg *mesh.Config) {
			cfg.Login = func(context.Context, mesh.Newcomer, string, string, string) ([]byte, error) { asked++; return nil, nil }
		})
		r := startRelay(t, n, meshtest.Addr(4), a.addr(), "gatemesh-login/1")
		cfg := mesh.LoginConfig{
			Key: key("n"), Member: a.id(), User: "anna", Password: "geheim",
			Network: n.Host(meshtest.Addr(3)),
		}
		var who *mesh.WrongGatewayError
		if _, err := mesh.Login(t.Context(), cfg, r.addr); !errors.As(err, &who) || who.Got != gatewayID(key("mallory")) {
			t.Errorf("relayed: %v", err)
		}
		if asked != 0 || bytes.Contains([]byte(r.text()), []byte("geheim")) {
			t.Errorf("asked %d times, passed on %q", asked, r.text())
		}
		cfg.Member = gatewayID(key("mallory")) // if the administrator confirms the wrong fingerprint, the password leaks
		if _, err := mesh.Login(t.Context(), cfg, r.addr); err != nil || asked != 1 ||
			!bytes.Contains([]byte(r.text()), []byte("geheim")) {
			t.Errorf("the relay does not work: %v", err)
		}
		closeAll(a)
	})
}
