package client

import (
	"crypto/cipher"
	"crypto/hmac"
	"crypto/rand"
	"hash"

	"github.com/cloudflare/circl/dh/x25519"
	"golang.org/x/crypto/blake2s"
	"golang.org/x/crypto/chacha20poly1305"
)

// KeyPair is an X25519 key.
type KeyPair struct {
	Public  [32]byte
	private x25519.Key
}

// NewKeyPair returns a random key.
func NewKeyPair() KeyPair {
	var private [32]byte
	rand.Read(private[:])
	return KeyPairOf(private)
}

// KeyPairOf derives a key pair from a private key.
func KeyPairOf(private [32]byte) KeyPair {
	k := KeyPair{private: private}
	x25519.KeyGen((*x25519.Key)(&k.Public), &k.private)
	return k
}

// shared returns the X25519 shared secret, or nil if the public key is of low order.
func (k *KeyPair) shared(public []byte) []byte {
	var secret x25519.Key
	if !x25519.Shared(&secret, &k.private, (*x25519.Key)(public)) {
		return nil
	}
	return secret[:]
}

// noise is the symmetric state of Noise_IKpsk2_25519_ChaChaPoly_BLAKE2s.
type noise struct{ chain, hash [32]byte }

func beginNoise(responder [32]byte) (n noise) {
	n.chain = blake2s.Sum256([]byte("Noise_IKpsk2_25519_ChaChaPoly_BLAKE2s"))
	n.hash = blake2s.Sum256(append(n.chain[:], "WireGuard v1 zx2c4 Jason@zx2c4.com"...))
	n.mixHash(responder[:])
	return n
}

func (n *noise) mixHash(data []byte) { n.hash = blake2s.Sum256(append(n.hash[:], data...)) }

func (n *noise) mixKey(input []byte) { n.chain = n.kdf(input, 1)[0] }

func (n *noise) mixEphemeral(public []byte) {
	n.mixHash(public)
	n.mixKey(public)
}

func (n *noise) mixDH(shared []byte) (key [32]byte) {
	t := n.kdf(shared, 2)
	n.chain = t[0]
	return t[1]
}

func (n *noise) mixPreshared(preshared [32]byte) (key [32]byte) {
	t := n.kdf(preshared[:], 3)
	n.chain = t[0]
	n.mixHash(t[1][:])
	return t[2]
}

// seal appends the encrypted plaintext to m and mixes it in.
func (n *noise) seal(m []byte, key [32]byte, plaintext []byte) []byte {
	at := len(m)
	m = newAEAD(key).Seal(m, make([]byte, chacha20poly1305.NonceSize), plaintext, n.hash[:])
	n.mixHash(m[at:])
	return m
}

// open undoes seal.
func (n *noise) open(key [32]byte, sealed []byte) (plaintext []byte, ok bool) {
	plaintext, err := newAEAD(key).Open(nil, make([]byte, chacha20poly1305.NonceSize), sealed, n.hash[:])
	n.mixHash(sealed)
	return plaintext, err == nil
}

// kdf is HKDF with HMAC-BLAKE2s.
func (n *noise) kdf(input []byte, outputs int) (t [3][32]byte) {
	mac := newHMAC(n.chain[:])
	mac.Write(input)
	mac = newHMAC(mac.Sum(nil))
	var last []byte
	for i := range outputs {
		mac.Reset()
		mac.Write(append(last, byte(i+1)))
		last = mac.Sum(nil)
		t[i] = [32]byte(last)
	}
	return t
}

func newHMAC(key []byte) hash.Hash {
	return hmac.New(func() hash.Hash { return must(blake2s.New256(nil)) }, key)
}

// labelled derives the mac1 or cookie key for messages to the owner of a public key.
func labelled(label string, public [32]byte) [32]byte {
	return blake2s.Sum256(append([]byte(label), public[:]...))
}

func mac(key, data []byte) [macSize]byte {
	h := must(blake2s.New128(key))
	h.Write(data)
	return [macSize]byte(h.Sum(nil))
}

func newAEAD(key [32]byte) cipher.AEAD { return must(chacha20poly1305.New(key[:])) }

// must panics if err is not nil. It is for constructors that fail only on a wrong key length.
func must[T any](v T, err error) T {
	if err != nil {
		panic(err)
	}
	return v
}
