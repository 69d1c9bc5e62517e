package loadgen

import (
	"bytes"
	"crypto/cipher"
	"crypto/hmac"
	"crypto/rand"
	"encoding/binary"
	"errors"
	"hash"
	"time"

	"github.com/cloudflare/circl/dh/x25519"
	"golang.org/x/crypto/blake2s"
	"golang.org/x/crypto/chacha20poly1305"
	"golang.zx2c4.com/wireguard/replay"
)

// Types and sizes of messages (whitepaper §5.4).
const (
	typeInitiation = 1
	typeResponse   = 2
	typeCookie     = 3
	typeTransport  = 4

	InitiationSize = 148
	ResponseSize   = 92
	cookieSize     = 64
	transportSize  = 32 // with an empty payload

	headerSize = 16 // header size of a transport message
	macSize    = 16

	rejectAfterMessages = 1<<64 - 1<<13 - 1
)

var le = binary.LittleEndian

// Initiator is a device's side of the handshakes with one peer, without timers. It is immutable and safe for
// concurrent use.
type Initiator struct {
	static    KeyPair
	server    [32]byte
	preshared [32]byte
	secret    []byte // shared secret of the two static keys
	mac1      [32]byte
}

// Handshake is an initiation that waits for its response.
type Handshake struct {
	noise
	from      *Initiator
	ephemeral KeyPair
	index     uint32
}

// Session holds the keys of one handshake. It is not safe for concurrent use.
type Session struct {
	send, receive cipher.AEAD
	local, remote uint32 // receiver indices
	counter       uint64
	seen          *replay.Filter // nil until the first message: it needs 1 KB, and backup peers send nothing
	nonce         [chacha20poly1305.NonceSize]byte
}

// NewInitiator returns an Initiator for handshakes with the peer whose public key is server. An all-zero preshared key
// means none.
func NewInitiator(private, server, preshared [32]byte) (*Initiator, error) {
	return newInitiator(KeyPairOf(private), server, preshared)
}

func newInitiator(static KeyPair, server, preshared [32]byte) (*Initiator, error) {
	i := &Initiator{static, server, preshared, static.shared(server[:]), labelled("mac1----", server)}
	if i.secret == nil {
		return nil, errors.New("the peer's public key is of low order")
	}
	return i, nil
}

// Initiate creates an initiation with the given sender index and timestamp. It costs two X25519 operations.
func (i *Initiator) Initiate(index uint32, at time.Time) ([]byte, *Handshake, error) {
	m, h := i.begin(index)
	return h.stamp(m, at), h, nil
}

// begin computes the expensive part of an initiation, which does not depend on the time.
func (i *Initiator) begin(index uint32) ([]byte, *Handshake) {
	h := &Handshake{noise: beginNoise(i.server), from: i, ephemeral: NewKeyPair(), index: index}
	m := le.AppendUint32(le.AppendUint32(make([]byte, 0, InitiationSize), typeInitiation), index)
	m = append(m, h.ephemeral.Public[:]...)
	h.mixEphemeral(h.ephemeral.Public[:])
	return h.seal(m, h.mixDH(h.ephemeral.shared(i.server[:])), i.static.Public[:]), h
}

// stamp adds the timestamp and MACs to an initiation that Initiator.begin has created.
func (h *Handshake) stamp(m []byte, at time.Time) []byte {
	tai := binary.BigEndian.AppendUint64(nil, 0x400000000000000a+uint64(at.Unix()))
	tai = binary.BigEndian.AppendUint32(tai, uint32(at.Nanosecond()))
	return h.from.appendMACs(h.seal(m, h.mixDH(h.from.secret), tai))
}

// appendMACs appends mac1, and an empty mac2.
func (i *Initiator) appendMACs(m []byte) []byte {
	mac1 := mac(i.mac1[:], m)
	return append(append(m, mac1[:]...), make([]byte, macSize)...)
}

// OpenCookie returns the cookie in a cookie reply to the handshake message sent, or nil if the reply is invalid.
func (i *Initiator) OpenCookie(reply, sent []byte) []byte {
	if len(reply) != cookieSize {
		return nil
	}
	key := labelled("cookie--", i.server)
	at := len(sent) - macSize
	cookie, err := must(chacha20poly1305.NewX(key[:])).Open(nil, reply[8:32], reply[32:], sent[at-macSize:at])
	if err != nil {
		return nil
	}
	return cookie
}

// PutMAC2 fills in mac2 of a handshake message, which proves that the sender has the cookie.
func PutMAC2(m, cookie []byte) {
	at := len(m) - macSize
	mac2 := mac(cookie, m[:at])
	copy(m[at:], mac2[:])
}

// Finish derives a session from the response to this handshake, or returns nil if the response is invalid. It costs two
// X25519 operations. Do not call it again after it has succeeded: the same response yields the same keys.
func (h *Handshake) Finish(response []byte) *Session {
	if len(response) != ResponseSize || le.Uint32(response) != typeResponse || le.Uint32(response[8:]) != h.index {
		return nil
	}
	n := h.noise // a copy, so that a forged response cannot corrupt the state
	theirs := response[12:44]
	n.mixEphemeral(theirs)
	shared := h.ephemeral.shared(theirs)
	if shared == nil {
		return nil
	}
	n.mixKey(shared)
	n.mixKey(h.from.static.shared(theirs))
	if _, ok := n.open(n.mixPreshared(h.from.preshared), response[44:60]); !ok {
		return nil
	}
	keys := n.kdf(nil, 2)
	return &Session{send: newAEAD(keys[0]), receive: newAEAD(keys[1]), local: h.index, remote: le.Uint32(response[4:])}
}

// peerInitiation is an initiation that the device has received, decrypted up to the initiator's static key.
type peerInitiation struct {
	noise
	message      []byte
	initiatorKey [32]byte
}

// openInitiation decrypts the initiator's static key. It returns nil if the initiation is not addressed to the given
// key pair.
func openInitiation(static *KeyPair, m []byte) *peerInitiation {
	c := &peerInitiation{noise: beginNoise(static.Public), message: m}
	c.mixEphemeral(m[8:40])
	shared := static.shared(m[8:40])
	if shared == nil {
		return nil
	}
	initiatorKey, ok := c.open(c.mixDH(shared), m[40:88])
	if !ok {
		return nil
	}
	c.initiatorKey = [32]byte(initiatorKey)
	return c
}

// respond answers an initiation from i's peer. It returns the response, the initiation's timestamp and the new session.
// The session is nil unless the initiation is authentic and its timestamp is newer than the argument last.
func (i *Initiator) respond(c *peerInitiation, last []byte, index uint32) (response, timestamp []byte, s *Session) {
	timestamp, ok := c.open(c.mixDH(i.secret), c.message[88:116])
	if !ok || bytes.Compare(timestamp, last) <= 0 {
		return nil, nil, nil
	}
	ephemeral := NewKeyPair()
	remote := le.Uint32(c.message[4:])
	m := le.AppendUint32(le.AppendUint32(le.AppendUint32(nil, typeResponse), index), remote)
	m = append(m, ephemeral.Public[:]...)
	c.mixEphemeral(ephemeral.Public[:])
	c.mixKey(ephemeral.shared(c.message[8:40]))
	c.mixKey(ephemeral.shared(i.server[:]))
	m = i.appendMACs(c.seal(m, c.mixPreshared(i.preshared), nil))
	keys := c.kdf(nil, 2)
	return m, timestamp, &Session{send: newAEAD(keys[1]), receive: newAEAD(keys[0]), local: index, remote: remote}
}

// Seal appends to dst a transport message with the padded packet. An empty packet yields a keepalive.
func (s *Session) Seal(dst, packet []byte) []byte {
	at := len(dst) + headerSize
	dst = le.AppendUint64(le.AppendUint32(le.AppendUint32(dst, typeTransport), s.remote), s.counter)
	le.PutUint64(s.nonce[4:], s.counter)
	s.counter++
	dst = append(dst, packet...)
	dst = append(dst, make([]byte, -len(packet)&15)...)
	return s.send.Seal(dst[:at], s.nonce[:], dst[at:], nil)
}

// Open decrypts a transport message in place, unless it is forged or was seen before. The packet keeps its padding.
func (s *Session) Open(m []byte) (packet []byte, ok bool) {
	copy(s.nonce[4:], m[8:headerSize])
	packet, err := s.receive.Open(m[headerSize:headerSize], s.nonce[:], m[headerSize:], nil)
	if err != nil {
		return nil, false
	}
	if s.seen == nil {
		s.seen = new(replay.Filter)
	}
	return packet, s.seen.ValidateCounter(le.Uint64(m[8:]), rejectAfterMessages)
}

// SealedSize returns the size of the transport message for a packet of the given size.
func SealedSize(packet int) int { return transportSize + (packet+15)&^15 }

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

// seal encrypts plaintext, appends the ciphertext to m, and mixes the ciphertext into the hash.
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
