package vpn

import (
	"testing"
	"time"

	"gatemesh/vpn/noise"
	"gatemesh/vpn/vpntest"
)

// newRemote returns the other side of a handshake of id, and the secret that both static keys share.
func newRemote(id *noise.Identity, public Key) (*noise.Remote, noise.Secret, error) {
	r := noise.NewRemote(public)
	secret, err := id.Shared(r)
	return r, secret, err
}

// someSecret returns the static shared secret of two random keys.
func someSecret(tb testing.TB) noise.Secret {
	tb.Helper()
	private, public := vpntest.NewKey()
	id, err := noise.NewIdentity(private)
	if err != nil {
		tb.Fatal(err)
	}
	_, secret, err := newRemote(id, public)
	if err != nil {
		tb.Fatal(err)
	}
	return secret
}

// ForgeInitiation makes an initiation in a device's name with the responder's private key instead of the device's.
func ForgeInitiation(tb testing.TB, responder, device Key, at time.Time) []byte {
	tb.Helper()
	id, err := noise.NewIdentity(responder)
	if err != nil {
		tb.Fatal(err)
	}
	_, secret, err := newRemote(id, device)
	if err != nil {
		tb.Fatal(err)
	}
	to := noise.NewRemote(id.Public)
	m, _, err := newInitiation(&noise.Identity{Public: device}, to, &secret, 1, stamp(at))
	if err != nil {
		tb.Fatal(err)
	}
	to.PutMAC1(m[:])
	return m[:]
}
