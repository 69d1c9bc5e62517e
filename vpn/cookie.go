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

// cookies makes and checks the cookies by which a device proves under load that it can receive at its address
// (whitepaper §5.4.7). All gateways of a cluster accept each other's cookies without exchanging anything: the secrets
// follow from the cluster's private key and the current slot of two minutes. A gateway makes cookies under the secret
// of the current slot and also accepts those of its neighbours, so clocks may differ by up to two minutes.
// Slots follow the host's clock: Config.Now may stand still after that was set back.
type cookies struct {
	aead    cipher.AEAD // of cookie replies
	key     [32]byte    // from which the secrets are derived
	secrets atomic.Pointer[cookieSecrets]
}

// cookieSecrets are the secrets of a slot, of the one before and of the one after.
type cookieSecrets struct {
	slot                  int64
	current, before, next [32]byte
}

const (
	cookieQueue  = 8192                // initiations that wait for a cookie reply
	cookieRate   = 20_000              // cookie replies per second
	cookieSlot   = 120                 // seconds
	labelSecrets = "gatemesh cookies1" // no message of the protocol is hashed with it
)

func newCookies(id *identity) *cookies {
	key := hash([]byte(labelCookie), id.public[:])
	aead, err := chacha20poly1305.NewX(key[:])
	if err != nil {
		panic(err) // the length is right
	}
	secret := hmac(&id.scalar, []byte(labelSecrets), nil)
	return &cookies{aead: aead, key: secret}
}

// secretsAt returns the secrets for a time.
func (c *cookies) secretsAt(now time.Time) *cookieSecrets {
	slot := now.Unix() / cookieSlot
	if s := c.secrets.Load(); s != nil && s.slot == slot {
		return s
	}
	s := &cookieSecrets{slot: slot, current: c.secret(slot), before: c.secret(slot - 1), next: c.secret(slot + 1)}
	c.secrets.Store(s)
	return s
}

func (c *cookies) secret(slot int64) [32]byte {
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

// checkMAC2 reports whether mac2 of an initiation proves that its sender has received a cookie at that address.
func (c *cookies) checkMAC2(m []byte, from netip.AddrPort, now time.Time) bool {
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

// reply makes the cookie reply to an initiation.
func (c *cookies) reply(d *handshakeMessage, now time.Time) (m [cookieSize]byte) {
	le.PutUint32(m[:], typeCookie)
	copy(m[4:], d.bytes[4:8])
	rand.Read(m[8:32])
	sealed := cookie(&c.secretsAt(now).current, d.addr)
	c.aead.Seal(m[32:32], m[8:32], sealed[:], d.bytes[initiationSize-2*macSize:initiationSize-macSize])
	return m
}

// sendCookies sends cookie replies, at most cookieRate per second. A reply has less than half the size of the
// initiation.
func (g *Gateway) sendCookies(ctx context.Context) error {
	var limit tokenBucket
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-g.handshakes.wakeCookies:
		}
		switch d := g.handshakes.takeNeedCookie(); {
		case d == nil:
		case !limit.take(cookieRate, cookieRate, g.now()):
			g.count.cookiesHeld.Add(1)
		default:
			g.sendCookie(d)
		}
	}
}

// cookiesFor returns the cookies of the key that an initiation is addressed to.
func (g *Gateway) cookiesFor(d *handshakeMessage) *cookies {
	if d.pinhole {
		return g.pinholes.cookies
	}
	return g.identities.of(d.message()).cookies
}

func (g *Gateway) sendCookie(d *handshakeMessage) {
	m := g.cookiesFor(d).reply(d, time.Now())
	if g.send([][]byte{m[:]}, newEndpoint(d.from)) {
		g.count.cookiesSent.Add(1)
	}
}

// putMACs completes a handshake message to p with mac1, and with mac2 while there is a fresh cookie (whitepaper
// §5.4.4). Called with p.mu held.
func (g *Gateway) putMACs(p *peer, m []byte) {
	p.lastMAC1, p.hasLastMAC1 = putMAC1(&p.mac1Key, m), true
	if p.cookieAt != 0 && g.now()-p.cookieAt < cookieLifetime {
		sum := mac(p.cookie[:], m[:len(m)-macSize])
		copy(m[len(m)-macSize:], sum[:])
	}
}

// handleCookie keeps the cookie of a device under load. The next handshake message, which the timer sends, carries it
// (whitepaper §5.4.7).
func (g *Gateway) handleCookie(m []byte) {
	p := g.awaitingPeer(m)
	if p == nil {
		g.count.badHandshake.Add(1)
		return
	}
	aead, err := chacha20poly1305.NewX(p.cookieKey[:])
	if err != nil {
		panic(err) // the length is right
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	var cookie [macSize]byte
	if !p.hasLastMAC1 {
		g.count.badHandshake.Add(1)
		return
	}
	if _, err := aead.Open(cookie[:0], m[8:32], m[32:64], p.lastMAC1[:]); err != nil {
		g.count.badHandshake.Add(1)
		return
	}
	p.cookie, p.cookieAt = cookie, g.now()
	g.count.cookiesReceived.Add(1)
}
