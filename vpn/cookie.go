package vpn

import (
	"context"
	"crypto/cipher"
	"crypto/rand"
	"crypto/subtle"
	"net/netip"
	"sync/atomic"
	"time"

	"golang.org/x/crypto/chacha20poly1305"
)

// Cookies creates and checks the cookies with which a device proves its source address under load (whitepaper §5.4.7).
// Gateways accept each other's cookies without coordination, because the secrets are derived from the cluster's private
// key and a two-minute time slot. Cookies of the two adjacent slots are accepted too, so clocks may differ by up to two
// minutes. The slot is computed from the host's clock, not from Config.Now: if the host's clock is set back, Config.Now
// may stand still.
type Cookies struct {
	aead    cipher.AEAD // encrypts cookie replies
	key     [32]byte    // the secrets are derived from this key
	secrets atomic.Pointer[cookieSecrets]
}

// cookieSecrets holds the secrets of a time slot and of its two neighbours.
type cookieSecrets struct {
	slot                  int64
	current, before, next [32]byte
}

const (
	cookieQueue  = 8192                // maximum number of initiations that wait for a cookie reply
	cookieRate   = 20_000              // cookie replies per second
	cookieSlot   = 120                 // length of a time slot, in seconds
	labelSecrets = "gatemesh cookies1" // differs from every label of the protocol
)

func NewCookies(id *Identity) *Cookies {
	key := hash([]byte(labelCookie), id.public[:])
	aead, err := chacha20poly1305.NewX(key[:])
	if err != nil {
		panic(err) // cannot happen: the key has the right length
	}
	secret := hmac(&id.scalar, []byte(labelSecrets), nil)
	return &Cookies{aead: aead, key: secret}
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

func (c *Cookies) secret(slot int64) [32]byte {
	var b [8]byte
	le.PutUint64(b[:], uint64(slot))
	return hmac(&c.key, b[:], nil)
}

// cookie is MAC(secret, address || port).
func cookie(secret *[32]byte, of netip.AddrPort) [macSize]byte {
	var b [18]byte
	a := of.Addr().As16()
	copy(b[:], a[:])
	be.PutUint16(b[16:], of.Port())
	return mac(secret[:], b[:])
}

// CheckMAC2 reports whether an initiation's mac2 proves that the sender has received a cookie at the given source
// address.
func (c *Cookies) CheckMAC2(m []byte, from netip.AddrPort, now time.Time) bool {
	at := len(m) - macSize
	if [macSize]byte(m[at:]) == [macSize]byte{} {
		return false
	}
	s := c.secretsAt(now)
	for _, secret := range []*[32]byte{&s.current, &s.before, &s.next} {
		key := cookie(secret, from)
		sum := mac(key[:], m[:at])
		if subtle.ConstantTimeCompare(sum[:], m[at:]) == 1 {
			return true
		}
	}
	return false
}

// Reply creates the cookie reply to an initiation.
func (c *Cookies) Reply(d *handshakeMessage, now time.Time) (m [cookieSize]byte) {
	le.PutUint32(m[:], typeCookie)
	copy(m[4:], d.bytes[4:8])
	rand.Read(m[8:32])
	sealed := cookie(&c.secretsAt(now).current, d.addr)
	c.aead.Seal(m[32:32], m[8:32], sealed[:], d.bytes[initiationSize-2*macSize:initiationSize-macSize])
	return m
}

// sendCookies sends cookie replies, at most cookieRate per second. A reply is less than half the size of an initiation.
func (e *Engine) sendCookies(ctx context.Context) error {
	var limit tokenBucket
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-e.handshakes.wakeCookies:
		}
		switch d := e.handshakes.takeNeedCookie(); {
		case d == nil:
		case !limit.take(cookieRate, cookieRate, e.now()):
			e.count.cookiesHeld.Add(1)
		default:
			e.sendCookie(d)
		}
	}
}

// cookiesFor returns the cookies of the key that an initiation is addressed to.
func (e *Engine) cookiesFor(d *handshakeMessage) *Cookies {
	if d.backupPeer {
		return e.backupPeers.cookies
	}
	return e.identities.of(d.message()).cookies
}

func (e *Engine) sendCookie(d *handshakeMessage) {
	m := e.cookiesFor(d).Reply(d, time.Now())
	if e.send([][]byte{m[:]}, newEndpoint(d.from)) {
		e.count.cookiesSent.Add(1)
	}
}

// putMACs adds mac1 to a handshake message for p, and mac2 if there is a fresh cookie (whitepaper §5.4.4). Called with
// p.mu held.
func (e *Engine) putMACs(p *peer, m []byte) {
	p.lastMAC1, p.hasLastMAC1 = putMAC1(&p.mac1Key, m), true
	if p.cookieAt != 0 && e.now()-p.cookieAt < cookieLifetime {
		sum := mac(p.cookie[:], m[:len(m)-macSize])
		copy(m[len(m)-macSize:], sum[:])
	}
}

// handleCookie stores the cookie from a device that is under load. The next retransmission uses it (whitepaper §5.4.7).
func (e *Engine) handleCookie(m []byte) {
	p := e.awaitingPeer(m)
	if p == nil {
		e.count.badHandshake.Add(1)
		return
	}
	aead, err := chacha20poly1305.NewX(p.cookieKey[:])
	if err != nil {
		panic(err) // cannot happen: the key has the right length
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	var cookie [macSize]byte
	if !p.hasLastMAC1 {
		e.count.badHandshake.Add(1)
		return
	}
	if _, err := aead.Open(cookie[:0], m[8:32], m[32:64], p.lastMAC1[:]); err != nil {
		e.count.badHandshake.Add(1)
		return
	}
	p.cookie, p.cookieAt = cookie, e.now()
	e.count.cookiesReceived.Add(1)
}
