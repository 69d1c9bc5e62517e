package client

import (
	"math/rand/v2"
	"net/netip"
	"slices"
	"time"

	"golang.org/x/crypto/chacha20poly1305"
)

// Constants of the protocol (whitepaper §6.1), and of the stock clients.
const (
	rekeyAfterTime   = 120 * time.Second
	rejectAfterTime  = 180 * time.Second
	rekeyTimeout     = 5 * time.Second
	keepaliveTimeout = 10 * time.Second
	cookieLife       = 120 * time.Second
	maxJitter        = 334 * time.Millisecond
	initiationGap    = 20 * time.Millisecond // minimum time between two answered initiations
	maxRetries       = 90 / 5
	maxStaged        = 128
)

// The timers of a peer.
const (
	retransmit   = iota // an initiation has no response
	unanswered          // a packet was sent, and nothing was received since
	acknowledge         // a packet was received, and nothing was sent since
	persistently        // no traffic for Config.Keepalive
	timers
)

// keypair is a session with its creation time and role, which the timers need.
type keypair struct {
	*Session
	created   time.Time
	initiator bool
}

func (k *keypair) usable(now time.Time) bool { return k != nil && now.Sub(k.created) < rejectAfterTime }

// peer is the protocol state for one peer. Device.mu guards it.
type peer struct {
	device   *Device
	keys     *Initiator
	endpoint netip.AddrPort
	stats    Stats
	due      [timers]time.Time // zero: not running
	staged   [][]byte          // packets that wait for keys

	previous, current, next *keypair

	pending      *Handshake // nil: no response is awaited
	unsent       []byte     // precomputed part of pending's initiation; nil once it is sent
	retries      int        // in the current handshake attempt
	lastSent     time.Time  // when the last initiation or response was sent
	lastIndex    uint32     // sender index of that message
	lastMAC1     []byte
	lastAnswered time.Time // when the peer's last initiation was answered
	timestamp    []byte    // TAI64N timestamp of that initiation
	cookie       []byte
	cookieAt     time.Time
}

func (p *peer) prepare() { p.unsent, p.pending = p.keys.begin(rand.Uint32()) }

func (p *peer) start(timer int, at time.Time) {
	p.due[timer] = at
	p.device.wakeBy(at)
}

func (p *peer) stop(timer int) { p.due[timer] = time.Time{} }

func (p *peer) onTimer(now time.Time) {
	for timer := range timers {
		if at := p.due[timer]; at.IsZero() || at.After(now) {
			p.device.wakeBy(at)
			continue
		}
		p.stop(timer)
		switch {
		case timer == retransmit && p.retries > maxRetries:
			p.staged = nil
		case timer == retransmit:
			p.retries++
			p.stats.Retries++
			p.sendInitiation(now)
		case timer == unanswered:
			p.initiate(now)
		default:
			p.send(nil, now)
		}
	}
}

// send sends a packet, or a keepalive if it is empty.
func (p *peer) send(packet []byte, now time.Time) {
	k := p.current
	if !k.usable(now) {
		if len(packet) > 0 {
			p.staged = append(p.staged[max(0, len(p.staged)-maxStaged+1):], slices.Clone(packet))
		}
		p.initiate(now)
		return
	}
	p.device.out = k.Seal(p.device.out[:0], packet)
	p.write(p.device.out, now)
	if len(packet) > 0 && p.due[unanswered].IsZero() {
		p.start(unanswered, now.Add(keepaliveTimeout+rekeyTimeout+rand.N(maxJitter)))
	}
	if k.initiator && now.Sub(k.created) >= rekeyAfterTime {
		p.initiate(now)
	}
}

func (p *peer) write(m []byte, now time.Time) {
	if _, err := p.device.conn.WriteToUDPAddrPort(m, p.endpoint); err != nil {
		p.stats.SendError = err
	}
	p.stop(acknowledge)
	p.traversed(now)
}

// heard records an authentic message and updates the peer's endpoint to its source.
func (p *peer) heard(from netip.AddrPort, now time.Time) {
	p.endpoint = from
	p.stop(unanswered)
	p.traversed(now)
}

func (p *peer) traversed(now time.Time) {
	if every := p.device.cfg.Keepalive; every > 0 {
		p.start(persistently, now.Add(every))
	}
}

// initiate starts a new handshake attempt.
func (p *peer) initiate(now time.Time) {
	p.retries = 0
	p.sendInitiation(now)
}

func (p *peer) sendInitiation(now time.Time) {
	if !p.lastSent.IsZero() && now.Sub(p.lastSent) < rekeyTimeout {
		return
	}
	if p.unsent == nil {
		p.prepare()
	}
	const hidden = 1<<24 - 1 // stock clients clear these bits of the nanoseconds
	m := p.pending.stamp(p.unsent, time.Unix(now.Unix(), int64(now.Nanosecond()&^hidden)))
	p.unsent = nil
	p.writeHandshake(m, now)
	p.start(retransmit, now.Add(rekeyTimeout+rand.N(maxJitter)))
}

// writeHandshake sends an initiation or a response, with mac2 if there is a cookie.
func (p *peer) writeHandshake(m []byte, now time.Time) {
	at := len(m) - macSize
	if p.cookie != nil && now.Sub(p.cookieAt) < cookieLife {
		mac2 := mac(p.cookie, m[:at])
		copy(m[at:], mac2[:])
	}
	p.lastSent, p.lastIndex, p.lastMAC1 = now, le.Uint32(m[4:]), m[at-macSize:at]
	p.write(m, now)
}

// onCookie stores the cookie for the next initiation. It does not trigger an early retransmission.
func (p *peer) onCookie(m []byte, now time.Time) {
	if p.lastMAC1 == nil || le.Uint32(m[4:]) != p.lastIndex {
		return
	}
	key := labelled("cookie--", p.keys.server)
	if cookie, err := must(chacha20poly1305.NewX(key[:])).Open(nil, m[8:32], m[32:], p.lastMAC1); err == nil {
		p.cookie, p.cookieAt = cookie, now
		p.stats.Cookies++
	}
}

func (p *peer) onResponse(m []byte, from netip.AddrPort, now time.Time) {
	if p.pending == nil || p.unsent != nil {
		return
	}
	s := p.pending.Finish(m)
	if s == nil {
		return
	}
	if p.previous = p.current; p.next != nil {
		p.previous = p.next
	}
	p.pending, p.current, p.next = nil, &keypair{s, now, true}, nil
	p.heard(from, now)
	if len(p.staged) == 0 {
		p.send(nil, now) // confirms the keys
	}
	p.completed(now)
}

// onInitiation answers an initiation if this peer sent it. A client keeps only one handshake, so its own pending handshake is
// discarded.
func (p *peer) onInitiation(c *peerInitiation, from netip.AddrPort, now time.Time) {
	if c.initiatorKey != p.keys.server || !p.lastAnswered.IsZero() && now.Sub(p.lastAnswered) <= initiationGap {
		return
	}
	m, timestamp, s := p.keys.respond(c, p.timestamp, rand.Uint32())
	if s == nil {
		return
	}
	p.pending, p.unsent, p.lastAnswered, p.timestamp = nil, nil, now, timestamp
	p.previous, p.next = nil, &keypair{s, now, false}
	p.heard(from, now)
	p.writeHandshake(m, now)
}

func (p *peer) completed(now time.Time) {
	p.stop(retransmit)
	p.retries = 0
	p.stats.Handshakes++
	staged := p.staged
	p.staged = nil
	for _, packet := range staged {
		p.send(packet, now)
	}
}

// onTransport returns the packet in a message, or nil if the message is for another peer, forged or replayed.
func (p *peer) onTransport(m []byte, from netip.AddrPort, now time.Time) []byte {
	for _, k := range [...]*keypair{p.current, p.next, p.previous} {
		if !k.usable(now) || k.local != le.Uint32(m[4:]) {
			continue
		}
		packet, ok := k.open(m)
		if !ok {
			return nil
		}
		p.heard(from, now)
		if k == p.next {
			p.previous, p.current, p.next = p.current, k, nil
			p.completed(now)
		}
		if len(packet) > 0 && p.due[acknowledge].IsZero() {
			p.start(acknowledge, now.Add(keepaliveTimeout))
		}
		if c := p.current; c.initiator && now.Sub(c.created) >= rejectAfterTime-keepaliveTimeout-rekeyTimeout {
			p.initiate(now)
		}
		return packet
	}
	return nil
}
