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
	"testing/synctest"
	"time"

	"github.com/google/go-cmp/cmp"
	"github.com/google/go-cmp/cmp/cmpopts"

	"gatemesh/internal/gateway"
	"gatemesh/mesh"
	"gatemesh/mesh/meshtest"
)

// adoptee is a test implementation of [mesh.Adoptee].
type adoptee struct {
	answered atomic.Int32 // calls of Answered

	mu        sync.Mutex // guards the fields below
	code      [32]byte
	tries     []netip.Addr // of the calls of Code
	proven    int          // calls of Proven
	offers    []string     // of the calls of Accept
	codeErr   error        // returned by Code
	onAccept  func()       // called by Accept
	acceptErr error        // returned by Accept
}

func (c *adoptee) Code(from netip.Addr) ([32]byte, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.tries = append(c.tries, from)
	return c.code, c.codeErr
}

func (c *adoptee) Proven(netip.Addr) ([]byte, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.proven++
	return []byte("about"), nil
}

func (c *adoptee) Accept(_ context.Context, secret [32]byte, offer []byte) ([]byte, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.offers = append(c.offers, string(offer))
	if secret != c.code {
		return nil, errors.New("another code")
	}
	if c.onAccept != nil {
		c.onAccept()
	}
	return []byte("answer"), c.acceptErr
}

func (c *adoptee) Answered() { c.answered.Add(1) }

// adopteeCalls counts the calls of each method of an adoptee.
type adopteeCalls struct{ Code, Proven, Accept, Answered int }

func (c *adoptee) wantCalls(t *testing.T, when string, want adopteeCalls) {
	t.Helper()
	c.mu.Lock()
	defer c.mu.Unlock()
	got := adopteeCalls{Code: len(c.tries), Proven: c.proven, Accept: len(c.offers), Answered: int(c.answered.Load())}
	if got != want {
		t.Fatalf("%s, the adoptee has had the calls %+v, want %+v", when, got, want)
	}
}

// wantRefusal checks that err is a [mesh.RefusedError] with the reason, hint and finality of want.
func wantRefusal(t *testing.T, call string, err error, want mesh.RefusedError) {
	t.Helper()
	got, ok := errors.AsType[*mesh.RefusedError](err)
	if !ok {
		t.Errorf("%s = %v, want a *RefusedError", call, err)
	} else if diff := cmp.Diff(want, *got, cmpopts.IgnoreUnexported(want)); diff != "" {
		t.Errorf("%s returns another refusal (-want +got):\n%s", call, diff)
	}
}

// wantWrongGateway checks that err is a [mesh.WrongGatewayError] that names the gateway which has answered.
func wantWrongGateway(t *testing.T, call string, err error, answered gateway.ID) {
	t.Helper()
	if wrong, ok := errors.AsType[*mesh.WrongGatewayError](err); !ok || wrong.Got != answered {
		t.Errorf("%s = %v, want a *WrongGatewayError that names %v", call, err, answered)
	}
}

// offering returns a decide function for [mesh.Adopt] that offers a text, or makes no offer if the text is empty.
func offering(text string) func(gateway.ID, []byte) ([]byte, error) {
	return func(gateway.ID, []byte) ([]byte, error) {
		if text == "" {
			return nil, nil
		}
		return []byte(text), nil
	}
}

// An offer reaches a gateway only if it is the expected gateway and the code is right. Its refusals reach the caller.
func TestAdopt(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := meshtest.NewNetwork(1)
		c := &adoptee{code: [32]byte{7}}
		a := start(t, n, "a", 1, func(cfg *mesh.Config) { cfg.Adoption = c })
		unadoptable := start(t, n, "b", 2)
		cfg := mesh.AdoptConfig{Key: key("member"), Secret: c.code, Network: n.Host(meshtest.Addr(3))}

		// Without an offer, the member only reads the description.
		if got, err := mesh.Adopt(t.Context(), cfg, a.addr(), offering("")); err != nil || got != nil {
			t.Errorf("Adopt(no offer) = %q, %v, want nil, nil", got, err)
		}
		c.wantCalls(t, "without an offer", adopteeCalls{Code: 1, Proven: 1})

		// A whole adoption.
		got, err := mesh.Adopt(t.Context(), cfg, a.addr(), func(id gateway.ID, about []byte) ([]byte, error) {
			if id != a.id() {
				t.Errorf("decide gets the ID %v, want %v", id, a.id())
			}
			return append(about, " offer"...), nil
		})
		if err != nil || string(got) != "answer" {
			t.Errorf("Adopt() = %q, %v, want %q", got, err, "answer")
		}
		time.Sleep(time.Second) // for Answered
		c.wantCalls(t, "after an adoption", adopteeCalls{Code: 2, Proven: 2, Accept: 1, Answered: 1})
		if want := "about offer"; c.offers[0] != want {
			t.Errorf("Accept gets the offer %q, want %q", c.offers[0], want)
		}
		if want := meshtest.Addr(3); c.tries[0] != want {
			t.Errorf("Code gets the address %v, want %v", c.tries[0], want)
		}

		// The member has a wrong code, or reaches a wrong gateway.
		wrong := cfg
		wrong.Secret[9]++
		if _, err := mesh.Adopt(t.Context(), wrong, a.addr(), offering("x")); !errors.Is(err, mesh.ErrWrongCode) {
			t.Errorf("Adopt(a wrong code) = %v, want ErrWrongCode", err)
		}
		other := cfg
		other.Gateway = unadoptable.id()
		_, err = mesh.Adopt(t.Context(), other, a.addr(), offering("x"))
		wantWrongGateway(t, "Adopt(expecting another gateway)", err, a.id())
		c.wantCalls(t, "after a wrong code and a wrong gateway", adopteeCalls{Code: 3, Proven: 2, Accept: 1, Answered: 1})
		if _, err := mesh.Adopt(t.Context(), cfg, unadoptable.addr(), offering("x")); !errors.Is(err, mesh.ErrNotMember) {
			t.Errorf("Adopt(a gateway without Config.Adoption) = %v, want ErrNotMember", err)
		}

		// The adoptee refuses the attempt, and then the offer.
		c.codeErr = &mesh.RefusedError{Reason: "too many", Hint: "wait"}
		_, err = mesh.Adopt(t.Context(), cfg, a.addr(), offering("x"))
		wantRefusal(t, "Adopt(refused by Code)", err, mesh.RefusedError{Reason: "too many", Hint: "wait"})
		c.codeErr = nil
		c.acceptErr = &mesh.RefusedError{Reason: "not that"}
		_, err = mesh.Adopt(t.Context(), cfg, a.addr(), offering("x"))
		wantRefusal(t, "Adopt(refused by Accept)", err, mesh.RefusedError{Reason: "not that"})
		c.wantCalls(t, "after the refusals", adopteeCalls{Code: 5, Proven: 3, Accept: 2, Answered: 1})

		// The member gives up.
		stop := errors.New("changed my mind")
		_, err = mesh.Adopt(t.Context(), cfg, a.addr(), func(gateway.ID, []byte) ([]byte, error) { return nil, stop })
		if !errors.Is(err, stop) {
			t.Errorf("Adopt() = %v, want the error of decide", err)
		}
		closeAll(a, unadoptable)
	})
}

// If the connection breaks after an offer was accepted, the adopting member gets an error, but the adopted gateway
// completes its side.
func TestAdoptIsCutOff(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := meshtest.NewNetwork(1)
		c := &adoptee{code: [32]byte{7}}
		a := start(t, n, "a", 1, func(cfg *mesh.Config) { cfg.Adoption = c })
		cfg := mesh.AdoptConfig{Key: key("member"), Secret: c.code, Network: n.Host(meshtest.Addr(3))}
		c.onAccept = func() { n.Vanish(a.host) }
		var refused *mesh.RefusedError
		if _, err := mesh.Adopt(t.Context(), cfg, a.addr(), offering("offer")); err == nil || errors.As(err, &refused) {
			t.Errorf("Adopt(cut off during Accept) = %v, want a network error", err)
		}
		time.Sleep(2 * time.Minute) // beyond all timeouts of an adoption
		n.Return(a.host)
		c.wantCalls(t, "after a cut during Accept", adopteeCalls{Code: 1, Proven: 1, Accept: 1, Answered: 1})

		// If the connection breaks before the offer, nothing is accepted.
		_, err := mesh.Adopt(t.Context(), cfg, a.addr(), func(gateway.ID, []byte) ([]byte, error) {
			n.Vanish(a.host)
			return []byte("offer"), nil
		})
		if err == nil {
			t.Error("Adopt(cut off before the offer) = nil, want an error")
		}
		time.Sleep(2 * time.Minute)
		n.Return(a.host)
		c.wantCalls(t, "after a cut before the offer", adopteeCalls{Code: 2, Proven: 2, Accept: 1, Answered: 1})
		closeAll(a)
	})
}

// A newcomer sends the password only to the expected member, and gets that member's grant or refusal.
func TestLogin(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := meshtest.NewNetwork(1)
		var newcomer mesh.Newcomer
		var credentials string
		var refusal error
		a := start(t, n, "a", 1, func(cfg *mesh.Config) {
			cfg.Login = func(_ context.Context, c mesh.Newcomer, user, password, _ string) ([]byte, error) {
				newcomer = c
				credentials = user + "/" + password
				return []byte("grant"), refusal
			}
		})
		noLogin := start(t, n, "b", 2)
		cfg := mesh.LoginConfig{
			Key:      key("n"),
			Member:   a.id(),
			Name:     "n",
			Version:  "v",
			User:     "anna",
			Password: "hunter2",
			Network:  n.Host(meshtest.Addr(3)),
		}
		if got, err := mesh.Login(t.Context(), cfg, a.addr()); err != nil || string(got) != "grant" {
			t.Errorf("Login() = %q, %v, want %q", got, err, "grant")
		}
		if want := "anna/hunter2"; credentials != want {
			t.Errorf("Config.Login gets the credentials %q, want %q", credentials, want)
		}
		wantNewcomer(t, newcomer, "n", meshtest.Addr(3))
		if id, err := mesh.Identify(t.Context(), key("n"), cfg.Network, a.addr()); err != nil || id != a.id() {
			t.Errorf("Identify() = %v, %v, want %v", id, err, a.id())
		}

		refusal = &mesh.RefusedError{Reason: "locked", Hint: "wait"}
		_, err := mesh.Login(t.Context(), cfg, a.addr())
		wantRefusal(t, "Login(a locked account)", err, mesh.RefusedError{Reason: "locked", Hint: "wait"})

		credentials = ""
		cfg.Member = noLogin.id()
		_, err = mesh.Login(t.Context(), cfg, a.addr())
		wantWrongGateway(t, "Login(expecting another gateway)", err, a.id())
		if credentials != "" {
			t.Errorf("an unexpected gateway has got the credentials %q", credentials)
		}
		if _, err := mesh.Login(t.Context(), cfg, noLogin.addr()); !errors.Is(err, mesh.ErrNotMember) {
			t.Errorf("Login(a gateway without Config.Login) = %v, want ErrNotMember", err)
		}
		closeAll(a, noLogin)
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
	synctest.Test(t, func(t *testing.T) {
		n := meshtest.NewNetwork(1)
		c := &adoptee{code: [32]byte{7}}
		a := start(t, n, "a", 1, func(cfg *mesh.Config) { cfg.Adoption = c })
		r := startRelay(t, n, meshtest.Addr(4), a.addr(), "gatemesh-adopt/1")
		cfg := mesh.AdoptConfig{Key: key("member"), Secret: c.code, Network: n.Host(meshtest.Addr(3))}
		if _, err := mesh.Adopt(t.Context(), cfg, r.addr, offering("offer")); !errors.Is(err, mesh.ErrWrongCode) {
			t.Errorf("Adopt(through a man in the middle) = %v, want ErrWrongCode", err)
		}
		c.wantCalls(t, "after a forwarded proof", adopteeCalls{Code: 1})
		seen := r.text()
		if seen == "" {
			t.Error("the man in the middle has seen nothing, so the test shows nothing")
		}
		if bytes.Contains([]byte(seen), []byte("offer")) {
			t.Errorf("the man in the middle has seen the offer in %q", seen)
		}

		// A recorded proof is worthless on another connection.
		if len(replay(t, n.Host(meshtest.Addr(5)), a.addr(), []byte(seen))) == 0 {
			t.Error("no answer to the replayed proof")
		}
		c.wantCalls(t, "after a replayed proof", adopteeCalls{Code: 2})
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
	synctest.Test(t, func(t *testing.T) {
		n := meshtest.NewNetwork(1)
		asked := 0
		a := start(t, n, "a", 1, func(cfg *mesh.Config) {
			cfg.Login = func(context.Context, mesh.Newcomer, string, string, string) ([]byte, error) { asked++; return nil, nil }
		})
		r := startRelay(t, n, meshtest.Addr(4), a.addr(), "gatemesh-login/1")
		cfg := mesh.LoginConfig{
			Key:      key("n"),
			Member:   a.id(),
			User:     "anna",
			Password: "hunter2",
			Network:  n.Host(meshtest.Addr(3)),
		}
		hasLeaked := func() bool { return bytes.Contains([]byte(r.text()), []byte(cfg.Password)) }
		_, err := mesh.Login(t.Context(), cfg, r.addr)
		wantWrongGateway(t, "Login(through a man in the middle)", err, gatewayID(key("mallory")))
		if asked != 0 {
			t.Errorf("Config.Login was called %d times, want 0", asked)
		}
		if hasLeaked() {
			t.Errorf("the man in the middle has seen the password in %q", r.text())
		}

		// If the administrator confirms the wrong fingerprint, the password leaks. So the attack itself works.
		cfg.Member = gatewayID(key("mallory"))
		if _, err := mesh.Login(t.Context(), cfg, r.addr); err != nil {
			t.Errorf("Login(trusting the man in the middle) = %v, want nil", err)
		}
		if asked != 1 {
			t.Errorf("Config.Login was called %d times, want once", asked)
		}
		if !hasLeaked() {
			t.Error("a trusted man in the middle has not seen the password, so the test shows nothing")
		}
		closeAll(a)
	})
}
