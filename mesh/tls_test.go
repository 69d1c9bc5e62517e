package mesh

import (
	"crypto/ed25519"
	"crypto/tls"
	"net"
	"os"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"golang.org/x/sync/errgroup"
)

func newTestIdentity(t *testing.T) identity {
	t.Helper()
	_, key, _ := ed25519.GenerateKey(nil)
	self, err := newIdentity(key)
	if err != nil {
		t.Fatal(err)
	}
	return self
}

// handshakeWith runs a handshake between self and a peer that offers only one key exchange, and returns the error of self.
func handshakeWith(t *testing.T, self identity, dials bool, offered tls.CurveID) error {
	config := newTestIdentity(t).config(protoLink)
	config.CurvePreferences = []tls.CurveID{offered}
	ours, theirs := net.Pipe()
	peer := tls.Client(theirs, config)
	if dials {
		peer = tls.Server(theirs, config)
	}
	var g errgroup.Group
	g.Go(peer.Handshake)
	_, err := self.handshake(t.Context(), ours, dials, protoLink)
	ours.Close()
	_ = g.Wait()
	return err
}

func TestOnlyTheHybridKeyExchangeIsAccepted(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		for _, offered := range []tls.CurveID{tls.X25519MLKEM768, tls.X25519, tls.CurveP256} {
			for _, dials := range []bool{true, false} {
				err := handshakeWith(t, newTestIdentity(t), dials, offered)
				if (err == nil) != (offered == tls.X25519MLKEM768) {
					t.Errorf("handshake(the peer offers %v, we dial: %t) = %v, want success only with X25519MLKEM768", offered, dials, err)
				}
			}
		}
	})
}

func TestSilentPeersHoldNoHandshakeSlot(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		self := newTestIdentity(t)
		var g errgroup.Group
		for i := range 2 * cap(self.slots) {
			ours, _ := net.Pipe()
			g.Go(func() error {
				_, err := self.handshake(t.Context(), ours, i%2 == 0, protoLink)
				return err
			})
		}
		synctest.Wait()
		began := time.Now()
		if err := handshakeWith(t, self, true, tls.X25519MLKEM768); err != nil {
			t.Error(err)
		}
		if waited := time.Since(began); waited > 0 {
			t.Errorf("the handshake waited %v for silent peers", waited)
		}
		_ = g.Wait()
		if held := len(self.slots); held > 0 {
			t.Errorf("failed handshakes still hold %d slots", held)
		}
	})
}

func TestLateResetIsNoRefusal(t *testing.T) {
	for _, c := range []struct {
		err  error
		took time.Duration
		want bool
	}{
		{syscall.ECONNREFUSED, time.Millisecond, true},
		{syscall.ECONNRESET, time.Millisecond, true},
		{syscall.ECONNRESET, handshakeTimeout, false},
		{os.ErrDeadlineExceeded, time.Second, false},
	} {
		if got := isConnRefused(c.err, c.took); got != c.want {
			t.Errorf("isConnRefused(%v, %v) = %t, want %t", c.err, c.took, got, c.want)
		}
	}
}
