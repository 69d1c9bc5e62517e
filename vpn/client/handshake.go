package client

import (
	"bytes"
	"crypto/cipher"
	"encoding/binary"
	"errors"
	"time"

	"golang.org/x/crypto/chacha20poly1305"
	"golang.zx2c4.com/wireguard/replay"
)

// Types and sizes of messages (whitepaper §5.4).
const (
	typeInitiation, InitiationSize = 1, 148
	typeResponse, ResponseSize     = 2, 92
	typeCookie, cookieSize         = 3, 64
	typeTransport, transportSize   = 4, 32 // with nothing inside

	headerSize = 16 // of a transport message
	macSize    = 16

	rejectAfterMessages = 1<<64 - 1<<13 - 1
)

var le = binary.LittleEndian

// Initiator is a device's side of the handshakes with one peer, without timers and cookies. It does not change, so
// several goroutines may use it.
type Initiator struct {
	static    KeyPair
	server    [32]byte
	preshared [32]byte
	secret    []byte // of both static keys
	mac1      [32]byte
}

// Handshake is an initiation that waits for its response.
type Handshake struct {
	noise
	from      *Initiator
	ephemeral KeyPair
	index     uint32
}

// Session is the keys of one handshake. One goroutine at a time may use it.
type Session struct {
	send, receive cipher.AEAD
	local, remote uint32 // receiver indices
	counter       uint64
	seen          *replay.Filter // nil until the first message: it takes a kilobyte, and spare peers send nothing
	nonce         [chacha20poly1305.NonceSize]byte
}

// NewInitiator returns the initiator of a device whose peer has that public key. A preshared key of zeros is none.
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

// Initiate makes an initiation with that sender index and TAI64N of that time. It costs two X25519.
func (i *Initiator) Initiate(index uint32, at time.Time) ([]byte, *Handshake, error) {
	m, h := i.begin(index)
	return h.stamp(m, at), h, nil
}

// begin makes the part of an initiation that is costly and does not depend on the time.
func (i *Initiator) begin(index uint32) ([]byte, *Handshake) {
	h := &Handshake{noise: beginNoise(i.server), from: i, ephemeral: NewKeyPair(), index: index}
	m := le.AppendUint32(le.AppendUint32(make([]byte, 0, InitiationSize), typeInitiation), index)
	m = append(m, h.ephemeral.Public[:]...)
	h.mixEphemeral(h.ephemeral.Public[:])
	return h.seal(m, h.mixDH(h.ephemeral.shared(i.server[:])), i.static.Public[:]), h
}

// stamp completes what begin has made.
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

// Finish makes the session of the response to this handshake; nil: it is not one. It costs two X25519. After the first
// session it must not be called again, since the same response gives the same keys.
func (h *Handshake) Finish(response []byte) *Session {
	if len(response) != ResponseSize || le.Uint32(response) != typeResponse || le.Uint32(response[8:]) != h.index {
		return nil
	}
	n, theirs := h.noise, response[12:44] // a copy, so that a forged response spoils nothing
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

// call is an initiation that the device has received, decrypted as far as the caller's key.
type call struct {
	noise
	message []byte
	caller  [32]byte
}

// openCall returns nil unless an initiation was made for that key.
func openCall(static *KeyPair, m []byte) *call {
	c := &call{noise: beginNoise(static.Public), message: m}
	c.mixEphemeral(m[8:40])
	shared := static.shared(m[8:40])
	if shared == nil {
		return nil
	}
	caller, ok := c.open(c.mixDH(shared), m[40:88])
	if !ok {
		return nil
	}
	c.caller = [32]byte(caller)
	return c
}

// respond answers a call of i's peer, and returns its timestamp. The session is nil unless the call is authentic and
// later than last.
func (i *Initiator) respond(c *call, last []byte, index uint32) (response, timestamp []byte, s *Session) {
	timestamp, ok := c.open(c.mixDH(i.secret), c.message[88:116])
	if !ok || bytes.Compare(timestamp, last) <= 0 {
		return nil, nil, nil
	}
	ephemeral, remote := NewKeyPair(), le.Uint32(c.message[4:])
	m := le.AppendUint32(le.AppendUint32(le.AppendUint32(nil, typeResponse), index), remote)
	m = append(m, ephemeral.Public[:]...)
	c.mixEphemeral(ephemeral.Public[:])
	c.mixKey(ephemeral.shared(c.message[8:40]))
	c.mixKey(ephemeral.shared(i.server[:]))
	m = i.appendMACs(c.seal(m, c.mixPreshared(i.preshared), nil))
	keys := c.kdf(nil, 2)
	return m, timestamp, &Session{send: newAEAD(keys[1]), receive: newAEAD(keys[0]), local: index, remote: remote}
}

// Seal appends the next transport message with a packet, padded, or a keepalive, which is empty.
func (s *Session) Seal(dst, packet []byte) []byte {
	at := len(dst) + headerSize
	dst = le.AppendUint64(le.AppendUint32(le.AppendUint32(dst, typeTransport), s.remote), s.counter)
	le.PutUint64(s.nonce[4:], s.counter)
	s.counter++
	dst = append(dst, packet...)
	dst = append(dst, make([]byte, -len(packet)&15)...)
	return s.send.Seal(dst[:at], s.nonce[:], dst[at:], nil)
}

// open decrypts a transport message in place, unless it is forged or was seen before. The packet keeps its padding.
func (s *Session) open(m []byte) (packet []byte, ok bool) {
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

// SealedSize is the length of the message of a packet.
func SealedSize(packet int) int { return transportSize + (packet+15)&^15 }
