package vpn

import (
	"crypto/cipher"
	"crypto/ecdh"
	"crypto/rand"
	"crypto/subtle"
	"errors"
	"runtime"
	"slices"
	"time"

	"github.com/cloudflare/circl/dh/x25519"
	"golang.org/x/crypto/blake2s"
	"golang.org/x/crypto/chacha20poly1305"
)

var ErrForged = errors.New("handshake message does not authenticate")

// Identity is a static key of ours with the values derived from it.
type Identity struct {
	privateKey
	mac1Key [32]byte // mac1 key for messages to us
}

func NewIdentity(private Key) (*Identity, error) {
	if private == (Key{}) {
		return nil, errors.New("private key is zero")
	}
	k := newPrivateKey(private, useCIRCL)
	return &Identity{k, mac1Key(k.public)}, nil
}

// Remote is a device's static key with the values derived from it.
type Remote struct {
	Key       Key
	mac1Key   [32]byte // mac1 key for messages to the device
	cookieKey [32]byte // key for cookie replies from the device
}

func NewRemote(key Key) *Remote {
	return &Remote{Key: key, mac1Key: mac1Key(key), cookieKey: hash([]byte(labelCookie), key[:])}
}

// Shared computes the static shared secret. It costs one X25519.
func (id *Identity) Shared(r *Remote) (secret [32]byte, err error) { return id.dh(r.Key) }

// Keys is the result of a handshake.
type Keys struct {
	Send, Receive [32]byte
	Local, Remote uint32 // receiver indices: of the gateway and of the device
}

// Incoming is a received initiation whose static key field has been decrypted. The device that it names is
// authenticated only when the timestamp decrypts too.
type Incoming struct {
	symmetric
	Device    Key
	ephemeral Key
	sender    uint32
	timestamp [28]byte  // sealed
	verified  Timestamp // after authentication; zero before
}

// OpenInitiation decrypts the device's key in an initiation with valid length, type and mac1. It costs one X25519.
func (id *Identity) OpenInitiation(m []byte) (*Incoming, error) {
	in := &Incoming{
		symmetric: newSymmetric(id.public), ephemeral: Key(m[8:40]), sender: le.Uint32(m[4:]),
		timestamp: [28]byte(m[88:116]),
	}
	in.mixHash(m[8:40])
	in.mixKey(m[8:40])
	secret, err := id.dh(in.ephemeral)
	if err != nil {
		return nil, err
	}
	key := in.mixDH(secret[:])
	clear(secret[:])
	if !in.open(&key, in.Device[:], m[40:88]) {
		return nil, ErrForged
	}
	return in, nil
}

// OpenTimestamp authenticates the device with the static shared secret. It may be called once.
func (in *Incoming) OpenTimestamp(static *[32]byte) (ts Timestamp, err error) {
	key := in.mixDH(static[:])
	if !in.open(&key, ts[:], in.timestamp[:]) {
		return Timestamp{}, ErrForged
	}
	return ts, nil
}

// OpenedInitiationSize is the length of an opened initiation. That is the initiation as received (148 bytes), followed
// by the result of authenticating it: the chaining key (32), the transcript hash (32) and the timestamp (12). With
// these, another gateway can respond without repeating two X25519 operations. The chaining key is secret, although
// session keys also depend on an ephemeral key that the responder has yet to create.
const OpenedInitiationSize = initiationSize + 32 + 32 + len(Timestamp{})

// Opened returns the opened form of the authenticated initiation m.
func (in *Incoming) Opened(m []byte) []byte {
	return slices.Concat(m, in.chain[:], in.hash[:], in.verified[:])
}

// ParseOpened reverses incoming.opened for an initiation of the given device. It returns nil if b is malformed.
func ParseOpened(device Key, b []byte) *Incoming {
	if len(b) != OpenedInitiationSize || messageType(b[:initiationSize]) != typeInitiation {
		return nil
	}
	state := b[initiationSize:]
	return &Incoming{
		symmetric: symmetric{chain: [32]byte(state), hash: [32]byte(state[32:])},
		Device:    device, ephemeral: Key(b[8:40]), sender: le.Uint32(b[4:]), verified: Timestamp(state[64:]),
	}
}

// Respond creates the response, without MACs, and the keys. It consumes the handshake state and costs three X25519
// operations.
func (in *Incoming) Respond(device Key, psk *Key, local uint32) (m [responseSize]byte, k Keys, err error) {
	ephemeral := newEphemeral()
	defer ephemeral.erase()
	le.PutUint32(m[:], typeResponse)
	le.PutUint32(m[4:], local)
	le.PutUint32(m[8:], in.sender)
	copy(m[12:44], ephemeral.public[:])
	in.mixHash(m[12:44])
	in.mixKey(m[12:44])
	for _, public := range []Key{in.ephemeral, device} {
		secret, err := ephemeral.dh(public)
		if err != nil {
			return m, k, err
		}
		in.mixKey(secret[:])
		clear(secret[:])
	}
	key := in.mixPSK(psk)
	in.seal(&key, m[44:44], nil)
	k = Keys{Local: local, Remote: in.sender}
	k.Receive, k.Send = in.split()
	return m, k, nil
}

// outgoing is an initiation of ours that waits for its response.
type outgoing struct {
	symmetric
	ephemeral privateKey
	local     uint32
	created   time.Duration // on the engine's clock
	identity  *Identity
	other     *outgoing // the same initiation under another cluster key; nil: none
}

func (out *outgoing) erase() {
	out.symmetric.erase()
	out.ephemeral.erase()
}

// timedOut reports whether it is too late to accept a response. Without a time limit, an attacker could hold back the
// response and complete the handshake at any time.
//
// Normally a retransmission replaces the initiation before the limit is reached. The limit matters when the device has
// completed a handshake of its own in the meantime, because that stops the retransmissions. Even then, a response
// within the limit must be accepted, because the device relies on the keys from that response.
func (out *outgoing) timedOut(now time.Duration) bool {
	return now-out.created > RekeyTimeout+rekeyTimeoutJitter
}

// initiate creates an initiation, without MACs. It costs two X25519 operations.
func (id *Identity) initiate(
	r *Remote, secret *[32]byte, local uint32, ts Timestamp,
) (m [initiationSize]byte, out *outgoing, err error) {
	out = &outgoing{symmetric: newSymmetric(r.Key), ephemeral: newEphemeral(), local: local, identity: id}
	le.PutUint32(m[:], typeInitiation)
	le.PutUint32(m[4:], local)
	copy(m[8:40], out.ephemeral.public[:])
	out.mixHash(m[8:40])
	out.mixKey(m[8:40])
	es, err := out.ephemeral.dh(r.Key)
	if err != nil {
		return m, nil, err
	}
	key := out.mixDH(es[:])
	clear(es[:])
	out.seal(&key, m[40:40], id.public[:])
	key = out.mixDH(secret[:])
	out.seal(&key, m[88:88], ts[:])
	return m, out, nil
}

// finish authenticates a response with valid length, type and mac1, and derives the keys. out is passed by value, so
// that a forged response cannot consume the state. It costs two X25519 operations.
func (id *Identity) finish(out outgoing, psk *Key, m []byte) (k Keys, err error) {
	defer out.erase()
	out.mixHash(m[12:44])
	out.mixKey(m[12:44])
	for _, private := range []*privateKey{&out.ephemeral, &id.privateKey} {
		secret, err := private.dh(Key(m[12:44]))
		if err != nil {
			return k, err
		}
		out.mixKey(secret[:])
		clear(secret[:])
	}
	key := out.mixPSK(psk)
	if !out.open(&key, nil, m[44:60]) {
		return k, ErrForged
	}
	k = Keys{Local: out.local, Remote: le.Uint32(m[4:])}
	k.Send, k.Receive = out.split()
	return k, nil
}

// Noise_IKpsk2_25519_ChaChaPoly_BLAKE2s (whitepaper §5.4; T. Perrin, "The Noise Protocol Framework", revision 34).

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

// hash is HASH(a || b). a and b together have at most 128 bytes.
func hash(a, b []byte) [32]byte {
	var buf [128]byte
	n := copy(buf[:], a)
	n += copy(buf[n:], b)
	return blake2s.Sum256(buf[:n])
}

// hmac is HMAC-BLAKE2s(key, a || b) without allocation. a and b together have at most 64 bytes.
func hmac(key *[32]byte, a, b []byte) [32]byte {
	var inner [blake2s.BlockSize + 64]byte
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
	sealed := newAEAD(key).Seal(dst[:0], zeroNonce[:], plaintext, s.hash[:])
	s.mixHash(sealed)
	clear(key[:])
}

// open decrypts a ciphertext into dst[:0] and mixes the ciphertext into the hash. It reports whether the ciphertext is
// authentic.
func (s *symmetric) open(key *[32]byte, dst, sealed []byte) bool {
	_, err := newAEAD(key).Open(dst[:0], zeroNonce[:], sealed, s.hash[:])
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

// newAEAD returns a ChaCha20-Poly1305 cipher with a copy of the key.
func newAEAD(key *[32]byte) cipher.AEAD {
	aead, err := chacha20poly1305.New(key[:])
	if err != nil {
		panic(err) // the key length is correct, so only a FIPS-only build can refuse this cipher
	}
	return aead
}

// mac is MAC(key, data): keyed BLAKE2s with 16 bytes of output.
func mac(key, data []byte) (sum [macSize]byte) {
	h, err := blake2s.New128(key)
	if err != nil {
		panic(err) // keys have 32 or 16 bytes
	}
	h.Write(data)
	h.Sum(sum[:0])
	return sum
}

func mac1Key(public Key) [32]byte { return hash([]byte(labelMAC1), public[:]) }

// checkMAC1 reports whether the mac1 of a handshake message is valid under the given mac1 key. A valid mac1 proves that
// the sender knows the recipient's public key (whitepaper §5.3).
func checkMAC1(key *[32]byte, m []byte) bool {
	at := len(m) - 2*macSize
	sum := mac(key[:], m[:at])
	return subtle.ConstantTimeCompare(sum[:], m[at:at+macSize]) == 1
}

// putMAC1 fills in mac1 of a handshake message and returns it.
func putMAC1(key *[32]byte, m []byte) [macSize]byte {
	at := len(m) - 2*macSize
	sum := mac(key[:], m[:at])
	copy(m[at:], sum[:])
	return sum
}

// useCIRCL chooses the faster of two libraries for X25519 (RFC 7748), which is most of a handshake's cost. On amd64,
// CIRCL's assembly takes 60 % of the time of crypto/ecdh. Its portable code is no faster on 64-bit systems, and slower
// on 32-bit systems. BenchmarkX25519 compares them.
const useCIRCL = runtime.GOARCH == "amd64"

var ErrLowOrder = errors.New("public key of low order")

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
	parsed, err := ecdh.X25519().NewPrivateKey(append([]byte(nil), scalar[:]...))
	if err != nil {
		panic(err) // the key length is correct, so only a FIPS-only build can refuse this curve
	}
	k.parsed, k.public = parsed, Key(parsed.PublicKey().Bytes())
	return k
}

func newEphemeral() privateKey {
	var scalar Key
	rand.Read(scalar[:])
	defer clear(scalar[:])
	return newPrivateKey(scalar, useCIRCL)
}

// dh returns the secret that k shares with a public key, or errLowOrder. It costs one X25519.
func (k *privateKey) dh(public Key) (secret [32]byte, err error) {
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
