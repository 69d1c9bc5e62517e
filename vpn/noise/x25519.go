package noise

import (
	"crypto/ecdh"
	"crypto/rand"
	"errors"
	"runtime"

	"github.com/cloudflare/circl/dh/x25519"
)

// useCIRCL chooses the faster of two libraries for X25519 (RFC 7748), which is most of a handshake's cost. On amd64,
// CIRCL's assembly takes 60 % of the time of crypto/ecdh. Its portable code is no faster on 64-bit systems, and slower
// on 32-bit systems. BenchmarkX25519 compares them.
const useCIRCL = runtime.GOARCH == "amd64"

// ErrLowOrder means that a public key would give a shared secret of all zeros (RFC 7748 §6.1).
var ErrLowOrder = errors.New("public key of low order")

// errErased means that a key was used after it was erased. Its scalar is then zero, which anybody knows.
var errErased = errors.New("private key is erased")

// privateKey is an X25519 key with its public half.
type privateKey struct {
	scalar, public Key
	parsed         *ecdh.PrivateKey // nil if CIRCL is used
}

// newPrivateKey derives the public key, which costs one X25519.
func newPrivateKey(scalar Key, circl bool) (k privateKey) {
	k.scalar = scalar
	if circl {
		x25519.KeyGen((*x25519.Key)(&k.public), (*x25519.Key)(&k.scalar))
		return k
	}
	// a copy, so that only this path allocates
	onHeap := append([]byte(nil), scalar[:]...)
	defer clear(onHeap)
	parsed, err := ecdh.X25519().NewPrivateKey(onHeap)
	if err != nil {
		panic(err) // the key length is correct, so only a FIPS-only build can refuse this curve
	}
	k.parsed = parsed
	k.public = Key(parsed.PublicKey().Bytes())
	return k
}

func newEphemeral() privateKey {
	var scalar Key
	rand.Read(scalar[:])
	defer clear(scalar[:])
	return newPrivateKey(scalar, useCIRCL)
}

// dh returns the secret that k shares with a public key, or ErrLowOrder or errErased. It costs one X25519.
func (k *privateKey) dh(public Key) (secret [32]byte, err error) {
	if k.public == (Key{}) {
		return secret, errErased
	}
	if k.parsed == nil {
		if !x25519.Shared((*x25519.Key)(&secret), (*x25519.Key)(&k.scalar), (*x25519.Key)(&public)) {
			return [32]byte{}, ErrLowOrder
		}
		return secret, nil
	}
	point, err := ecdh.X25519().NewPublicKey(append([]byte(nil), public[:]...))
	if err != nil {
		panic(err) // all strings of 32 bytes are points
	}
	shared, err := k.parsed.ECDH(point)
	if err != nil {
		return secret, ErrLowOrder
	}
	defer clear(shared)
	return [32]byte(shared), nil
}

// erase overwrites the key. The copy inside crypto/ecdh cannot be erased.
func (k *privateKey) erase() { *k = privateKey{} }
