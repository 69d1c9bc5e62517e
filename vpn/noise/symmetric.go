package noise

import (
	"crypto/cipher"

	"golang.org/x/crypto/blake2s"
	"golang.org/x/crypto/chacha20poly1305"
)

// The constants of whitepaper §5.4.
const (
	construction = "Noise_IKpsk2_25519_ChaChaPoly_BLAKE2s"
	identifier   = "WireGuard v1 zx2c4 Jason@zx2c4.com"
	labelMAC1    = "mac1----"
	labelCookie  = "cookie--"
)

var (
	initialChain = blake2s.Sum256([]byte(construction))
	initialHash  = hash(initialChain[:], []byte(identifier))
	zeroNonce    [chacha20poly1305.NonceSize]byte
)

// DeriveKey returns HASH(label || key), as the whitepaper derives the keys for mac1 and cookies. Each use needs a label
// of its own, with at most 96 bytes.
func DeriveKey(label string, key Key) Key { return hash([]byte(label), key[:]) }

// hash and hmac copy their input to buffers of these sizes, so that they allocate nothing. The lengths of all inputs are
// fixed by the protocol, so a longer input is a bug in the caller.
const (
	maxHashInput = 128
	maxHMACInput = 64
)

// hash is HASH(a || b). It panics if a and b together are longer than maxHashInput.
func hash(a, b []byte) [32]byte {
	if len(a)+len(b) > maxHashInput {
		panic("noise: input of hash is too long")
	}
	var buf [maxHashInput]byte
	n := copy(buf[:], a)
	n += copy(buf[n:], b)
	return blake2s.Sum256(buf[:n])
}

// hmac is HMAC-BLAKE2s(key, a || b) (RFC 2104). It panics if a and b together are longer than maxHMACInput.
func hmac(key *[32]byte, a, b []byte) [32]byte {
	if len(a)+len(b) > maxHMACInput {
		panic("noise: input of hmac is too long")
	}
	var inner [blake2s.BlockSize + maxHMACInput]byte
	var outer [blake2s.BlockSize + 32]byte
	for i := range blake2s.BlockSize {
		inner[i], outer[i] = 0x36, 0x5c
	}
	for i, k := range key {
		inner[i] ^= k
		outer[i] ^= k
	}
	n := blake2s.BlockSize
	n += copy(inner[n:], a)
	n += copy(inner[n:], b)
	sum := blake2s.Sum256(inner[:n])
	copy(outer[blake2s.BlockSize:], sum[:])
	return blake2s.Sum256(outer[:])
}

// kdf is HKDF with up to three outputs (whitepaper §5.4: Kdf1, Kdf2, Kdf3). input has at most 64 bytes.
func kdf(chain *[32]byte, input []byte, n int) (t1, t2, t3 [32]byte) {
	prk := hmac(chain, input, nil)
	t1 = hmac(&prk, []byte{1}, nil)
	if n > 1 {
		t2 = hmac(&prk, t1[:], []byte{2})
	}
	if n > 2 {
		t3 = hmac(&prk, t2[:], []byte{3})
	}
	clear(prk[:])
	return t1, t2, t3
}

// symmetric is the running state of a handshake: chaining key C and transcript hash H.
type symmetric struct {
	chain, hash [32]byte
}

// newSymmetric returns the initial handshake state, with the responder's static key already mixed in. Both sides know
// that key.
func newSymmetric(responder Key) symmetric {
	return symmetric{initialChain, hash(initialHash[:], responder[:])}
}

func (s *symmetric) mixHash(data []byte) { s.hash = hash(s.hash[:], data) }

func (s *symmetric) mixKey(input []byte) { s.chain, _, _ = kdf(&s.chain, input, 1) }

// mixDH performs Noise's MixKey with a shared secret. The returned key encrypts the next field.
func (s *symmetric) mixDH(secret []byte) (key [32]byte) {
	s.chain, key, _ = kdf(&s.chain, secret, 2)
	return key
}

// mixPSK performs Noise's MixKeyAndHash with the preshared key. The returned key encrypts the next field.
func (s *symmetric) mixPSK(psk *Key) (key [32]byte) {
	var tau [32]byte
	s.chain, tau, key = kdf(&s.chain, psk[:], 3)
	s.mixHash(tau[:])
	return key
}

// seal appends the encrypted plaintext to dst[:0] and mixes it into the hash. It erases the key.
func (s *symmetric) seal(key *[32]byte, dst, plaintext []byte) {
	sealed := NewAEAD(key).Seal(dst[:0], zeroNonce[:], plaintext, s.hash[:])
	s.mixHash(sealed)
	clear(key[:])
}

// open decrypts a ciphertext into dst[:0] and mixes the ciphertext into the hash. It reports whether the ciphertext is
// authentic.
func (s *symmetric) open(key *[32]byte, dst, sealed []byte) bool {
	_, err := NewAEAD(key).Open(dst[:0], zeroNonce[:], sealed, s.hash[:])
	s.mixHash(sealed)
	clear(key[:])
	return err == nil
}

// split ends the handshake: the initiator sends with the first key and receives with the second.
func (s *symmetric) split() (initiator, responder [32]byte) {
	initiator, responder, _ = kdf(&s.chain, nil, 2)
	s.erase()
	return initiator, responder
}

func (s *symmetric) erase() {
	clear(s.chain[:])
	clear(s.hash[:])
}

// NewAEAD returns a ChaCha20-Poly1305 cipher with a copy of the key.
func NewAEAD(key *[32]byte) cipher.AEAD {
	aead, err := chacha20poly1305.New(key[:])
	if err != nil {
		panic(err) // the key length is correct, so only a FIPS-only build can refuse this cipher
	}
	return aead
}
