package mesh

import (
	"context"
	"crypto/ed25519"
	"crypto/sha256"
	"errors"
	"net"
	"net/netip"
	"sync/atomic"
	"testing"
)

func keyOf(s string) ed25519.PrivateKey {
	sum := sha256.Sum256([]byte(s))
	return ed25519.NewKeyFromSeed(sum[:])
}

// startManInTheMiddle is a man in the middle of a join: it acts as a member to newcomers and as a newcomer to
// the member, and passes frames on. seen counts the frames from newcomers.
func startManInTheMiddle(t *testing.T, key ed25519.PrivateKey, member netip.AddrPort) (at netip.AddrPort, seen *atomic.Int32) {
	t.Helper()
	self, err := newIdentity(key)
	if err != nil {
		t.Fatal(err)
	}
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { l.Close() })
	seen = &atomic.Int32{}
	relay := func(raw net.Conn) {
		defer raw.Close()
		front, err := self.handshake(context.Background(), raw, false, protoJoin)
		if err != nil {
			return
		}
		onward, err := net.Dial("tcp", member.String())
		if err != nil {
			return
		}
		defer onward.Close()
		back, err := self.handshake(context.Background(), onward, true, protoJoin)
		if err != nil {
			return
		}
		pass := func(from, to *wire, count *atomic.Int32) {
			for {
				k, body, err := readFrame(from.conn, joinLimit)
				if err != nil {
					from.close()
					to.close()
					return
				}
				count.Add(1)
				if _, err := to.conn.Write(frame(k, body)); err != nil {
					return
				}
			}
		}
		go pass(back, front, &atomic.Int32{})
		pass(front, back, seen)
	}
	go func() {
		for {
			raw, err := l.Accept()
			if err != nil {
				return
			}
			go relay(raw)
		}
	}()
	return netip.MustParseAddrPort(l.Addr().String()), seen
}

// frame encodes a frame whose body is already encoded.
func frame(k kind, body []byte) []byte {
	f := encode(k, nil)
	n := 1 + len(body)
	f[0], f[1], f[2], f[3] = byte(n>>24), byte(n>>16), byte(n>>8), byte(n)
	return append(f, body...)
}

// A proof is valid on one connection only, even between the same two gateways.
func TestProofsOfTwoConnectionsDiffer(t *testing.T) {
	newcomer, member := keyOf("newcomer"), keyOf("member")
	prove := func() string {
		a, b := net.Pipe()
		defer a.Close()
		defer b.Close()
		ours, theirs := must(newIdentity(newcomer)), must(newIdentity(member))
		go func() { _, _ = theirs.handshake(t.Context(), b, false, protoJoin) }()
		w, err := ours.handshake(t.Context(), a, true, protoJoin)
		if err != nil {
			t.Fatal(err)
		}
		p, err := Credential{Kind: CredentialKey}.prove(w, newcomerSide, ours.public(), w.key)
		if err != nil {
			t.Fatal(err)
		}
		return string(p)
	}
	if first, second := prove(), prove(); first == second {
		t.Error("a proof can be used on another connection")
	}
}

// A man in the middle of a join learns nothing and cannot join: the proofs cover the connection and
// both keys. A newcomer that knows the member's fingerprint does not even send its proof.
func TestManInTheMiddleOfAJoin(t *testing.T) {
	welcomed := atomic.Int32{}
	m, err := New(Config{
		Key: keyOf("member"), Listen: "127.0.0.1:0", Cluster: [16]byte{1},
		Secrets: func(string, []byte) ([][32]byte, error) { return [][32]byte{{3}}, nil },
		Accept:  func(context.Context, Newcomer) ([]byte, error) { welcomed.Add(1); return nil, nil },
	})
	if err != nil {
		t.Fatal(err)
	}
	ctx, stop := context.WithCancel(context.Background())
	done := make(chan error, 1)
	go func() { done <- m.Run(ctx) }()
	t.Cleanup(func() { stop(); <-done; m.Close() })
	at, seen := startManInTheMiddle(t, keyOf("middle"), m.Addr())
	pin := sha256.Sum256(keyOf("member").Public().(ed25519.PublicKey))
	join := func(addr netip.AddrPort, c Credential) error {
		_, _, err := Join(t.Context(), JoinConfig{Key: keyOf("newcomer"), Credential: c}, addr)
		return err
	}
	token := Credential{Kind: CredentialToken, ID: []byte("claims"), Secret: [32]byte{3}}
	for _, c := range []Credential{{Secret: [32]byte{3}}, token} {
		if err := join(at, c); !errors.Is(err, ErrWrongKey) {
			t.Errorf("Join(kind %q, through a man in the middle) = %v, want ErrWrongKey", c.Kind, err)
		}
	}
	if seen.Load() == 0 {
		t.Error("the man in the middle has seen no frame, so the test shows nothing")
	}
	if n := welcomed.Load(); n != 0 {
		t.Errorf("%d newcomers were admitted through a man in the middle, want 0", n)
	}

	// The newcomer knows the member's fingerprint.
	seen.Store(0)
	token.Fingerprint = pin[:16]
	if err := join(at, token); !errors.Is(err, ErrWrongMember) {
		t.Errorf("Join(with a fingerprint, through a man in the middle) = %v, want ErrWrongMember", err)
	}
	if n := seen.Load(); n != 0 {
		t.Errorf("despite the fingerprint the man in the middle has seen %d frames, want 0", n)
	}

	// The man in the middle has the token and answers the newcomer himself.
	own, err := New(Config{
		Key: keyOf("middle"), Listen: "127.0.0.1:0", Cluster: [16]byte{1}, Secrets: m.cfg.Secrets, Accept: m.cfg.Accept,
	})
	if err != nil {
		t.Fatal(err)
	}
	ended := make(chan error, 1)
	go func() { ended <- own.Run(ctx) }()
	t.Cleanup(func() { stop(); <-ended; own.Close() })
	if err := join(own.Addr(), token); !errors.Is(err, ErrWrongMember) {
		t.Errorf("Join(at an impostor with the token) = %v, want ErrWrongMember", err)
	}
	if n := welcomed.Load(); n != 0 {
		t.Errorf("the impostor has admitted %d newcomers, want 0", n)
	}

	if err := join(m.Addr(), token); err != nil {
		t.Errorf("Join(at the member itself) = %v, want nil", err)
	}
	if n := welcomed.Load(); n != 1 {
		t.Errorf("the member has admitted %d newcomers, want 1", n)
	}
}
