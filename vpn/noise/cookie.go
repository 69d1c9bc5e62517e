package noise

import (
	"crypto/cipher"
	"crypto/rand"
	"crypto/subtle"
	"encoding/binary"
	"net/netip"
	"sync/atomic"
	"time"

	"golang.org/x/crypto/blake2s"
	"golang.org/x/crypto/chacha20poly1305"
)

// MAC is a mac1, a mac2 or a cookie.
type MAC = [MACSize]byte

// mac is MAC(key, data): keyed BLAKE2s with 16 bytes of output.
func mac(key, data []byte) (sum MAC) {
	h, err := blake2s.New128(key)
	if err != nil {
		panic(err) // keys have 32 or 16 bytes
	}
	h.Write(data)
	h.Sum(sum[:0])
	return sum
}

// CheckMAC1 reports whether the initiation or response m has a valid mac1. That proves that the sender knows our public
// key (whitepaper §5.3).
func (id *Identity) CheckMAC1(m []byte) bool {
	at := len(m) - 2*MACSize
	sum := mac(id.mac1Key[:], m[:at])
	return subtle.ConstantTimeCompare(sum[:], m[at:at+MACSize]) == 1
}

// PutMAC1 fills in mac1 of an initiation or response to r, and returns the mac1 (whitepaper §5.4.4).
func (r *Remote) PutMAC1(m []byte) MAC {
	at := len(m) - 2*MACSize
	sum := mac(r.mac1Key[:], m[:at])
	copy(m[at:], sum[:])
	return sum
}

// PutMAC2 fills in mac2 of an initiation or response that has its mac1. That proves that the sender has the cookie.
func PutMAC2(m []byte, cookie *MAC) {
	at := len(m) - MACSize
	sum := mac(cookie[:], m[:at])
	copy(m[at:], sum[:])
}

// OpenCookie decrypts the cookie in r's cookie reply to the message with the given mac1 (whitepaper §5.4.7). The error
// is ErrForged.
func (r *Remote) OpenCookie(reply []byte, mac1 *MAC) (cookie MAC, err error) {
	if _, err := newCookieAEAD(&r.cookieKey).Open(cookie[:0], reply[8:32], reply[32:64], mac1[:]); err != nil {
		return MAC{}, ErrForged
	}
	return cookie, nil
}

func newCookieAEAD(key *Key) cipher.AEAD {
	aead, err := chacha20poly1305.NewX(key[:])
	if err != nil {
		panic(err) // the key length is correct, so only a FIPS-only build can refuse this cipher
	}
	return aead
}

// Cookies creates and checks the cookies with which an initiator proves its source address to a responder under load
// (whitepaper §5.4.7). It is safe for concurrent use.
//
// The whitepaper draws a random secret every two minutes. Here the secret is derived from the private key and a
// two-minute time slot, so that gateways with the same key accept each other's cookies without coordination. Cookies of
// the two adjacent slots are accepted too, so clocks may differ by up to two minutes.
type Cookies struct {
	aead    cipher.AEAD // encrypts cookie replies
	key     Key         // the secrets are derived from this key
	secrets atomic.Pointer[cookieSecrets]
}

// cookieSecrets holds the secrets of a time slot and of its two neighbours.
type cookieSecrets struct {
	slot                  int64
	current, before, next Key
}

const (
	cookieSlot   = 120                 // length of a time slot, in seconds
	labelSecrets = "gatemesh cookies1" // differs from every label of the protocol
)

// NewCookies returns the cookies of the responder id.
func NewCookies(id *Identity) *Cookies {
	replyKey := DeriveKey(labelCookie, id.Public)
	return &Cookies{aead: newCookieAEAD(&replyKey), key: hmac(&id.private.scalar, []byte(labelSecrets), nil)}
}

// secretsAt returns the secrets for a time.
func (c *Cookies) secretsAt(now time.Time) *cookieSecrets {
	slot := now.Unix() / cookieSlot
	if s := c.secrets.Load(); s != nil && s.slot == slot {
		return s
	}
	s := &cookieSecrets{slot: slot, current: c.secret(slot), before: c.secret(slot - 1), next: c.secret(slot + 1)}
	c.secrets.Store(s)
	return s
}

func (c *Cookies) secret(slot int64) Key {
	var b [8]byte
	le.PutUint64(b[:], uint64(slot))
	return hmac(&c.key, b[:], nil)
}

// cookieOf is MAC(secret, address || port).
func cookieOf(secret *Key, source netip.AddrPort) MAC {
	var b [18]byte
	address := source.Addr().As16()
	copy(b[:], address[:])
	binary.BigEndian.PutUint16(b[16:], source.Port())
	return mac(secret[:], b[:])
}

// CheckMAC2 reports whether an initiation's mac2 proves that the sender has received a cookie at the given source
// address.
func (c *Cookies) CheckMAC2(m []byte, from netip.AddrPort, now time.Time) bool {
	at := len(m) - MACSize
	if MAC(m[at:]) == (MAC{}) {
		return false
	}
	s := c.secretsAt(now)
	for _, secret := range []*Key{&s.current, &s.before, &s.next} {
		cookie := cookieOf(secret, from)
		sum := mac(cookie[:], m[:at])
		if subtle.ConstantTimeCompare(sum[:], m[at:]) == 1 {
			return true
		}
	}
	return false
}

// Reply creates the cookie reply to an initiation that came from the given source address.
func (c *Cookies) Reply(initiation []byte, from netip.AddrPort, now time.Time) (m [CookieReplySize]byte) {
	le.PutUint32(m[:], TypeCookieReply)
	copy(m[4:], initiation[4:8])
	rand.Read(m[8:32])
	cookie := cookieOf(&c.secretsAt(now).current, from)
	c.aead.Seal(m[32:32], m[8:32], cookie[:], initiation[116:132])
	return m
}
