// Package loadgen is a lightweight WireGuard client for load tests. A [Device] costs one socket, one goroutine and a few
// kilobytes. On the wire it behaves like the stock clients. It shares no code with package vpn, so that a bug cannot go
// unnoticed by being present on both sides.
//
// Do not use it to protect real traffic: it does not erase keys from memory, and never demands a cookie.
package loadgen

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"net/netip"
	"slices"
	"sync"
	"time"
)

// maxDatagram is large enough for any message that a gateway sends.
const maxDatagram = 1536

// Conn is a device's socket. [*net.UDPConn] implements it.
type Conn interface {
	ReadFromUDPAddrPort(b []byte) (int, netip.AddrPort, error)
	WriteToUDPAddrPort(b []byte, to netip.AddrPort) (int, error)
	Close() error
}

// Config is the content of a device's configuration file.
type Config struct {
	Key          KeyPair
	Peers        []Peer        // the first carries all packets; the others are backup peers without allowed IPs
	PresharedKey [32]byte      // for all peers; zero: none
	Keepalive    time.Duration // for all peers; 0: none
	// Receive is called by Run for each packet from the first peer, including padding. It must not retain the packet.
	Receive func(packet []byte)
	// Handshake, if not nil, is called by Run for each completed handshake, in either role, with the peer's index in
	// Peers. It must not call the device's methods.
	Handshake func(peer int)
}

// Peer is a [Peer] section.
type Peer struct {
	Key      [32]byte
	Endpoint netip.AddrPort
}

// Stats holds the counters for a device's first peer.
type Stats struct {
	Retries    int   // initiations that were repeated for lack of a response
	Cookies    int   // cookie replies
	Handshakes int   // completed handshakes, in either role
	SendError  error // the socket's last send error; nil: none
}

// Device is a WireGuard client without an interface. Its methods may be called from several goroutines.
type Device struct {
	conn Conn
	cfg  Config
	mac1 [32]byte // mac1 key for messages to the device

	mu    sync.Mutex // guards the fields below, and the peers
	up    bool
	peers []*peer
	timer *time.Timer // nil until a peer has a deadline
	wake  time.Time   // when timer fires; zero: never
	out   []byte      // the message that is being sent

	initiations int // see Initiations
}

// New returns a device that neither sends nor receives until Up is called. It precomputes part of the first handshakes,
// so that a reconnect burst measures the gateways rather than this process.
func New(conn Conn, cfg Config) (*Device, error) {
	if len(cfg.Peers) == 0 {
		return nil, errors.New("a device needs a peer")
	}
	d := &Device{conn: conn, cfg: cfg, mac1: labelled("mac1----", cfg.Key.Public)}
	for _, c := range cfg.Peers {
		i, err := newInitiator(cfg.Key, c.Key, cfg.PresharedKey)
		if err != nil {
			return nil, err
		}
		p := &peer{device: d, keys: i, endpoint: c.Endpoint}
		p.prepare()
		d.peers = append(d.peers, p)
	}
	return d, nil
}

// Run reads the socket until ctx is done or the socket fails. It then stops the device and closes the socket.
func (d *Device) Run(ctx context.Context) error {
	defer d.conn.Close()
	defer context.AfterFunc(ctx, func() { _ = d.conn.Close() })()
	defer d.down()
	buf := make([]byte, maxDatagram)
	for failures := 0; ; {
		n, from, err := d.conn.ReadFromUDPAddrPort(buf)
		switch {
		case ctx.Err() != nil:
			return nil
		case err == nil:
			failures = 0
			if packet := d.receive(buf[:n], from); len(packet) > 0 && d.cfg.Receive != nil {
				d.cfg.Receive(packet)
			}
		case errors.Is(err, net.ErrClosed) || failures == 100:
			return fmt.Errorf("read a device's socket: %w", err)
		default: // Windows reports ICMP errors and oversized datagrams here
			failures++
		}
	}
}

// Up starts the device, as wg-quick does. If Config.Keepalive is set, it initiates handshakes with all peers at once. A
// non-nil packet is queued until the first handshake completes.
func (d *Device) Up(packet []byte) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.up = true
	now := time.Now()
	for i, p := range d.peers {
		if i == 0 && packet != nil {
			p.send(packet, now)
		} else if d.cfg.Keepalive > 0 {
			p.send(nil, now)
		}
	}
}

func (d *Device) down() {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.up = false
	if d.timer != nil {
		d.timer.Stop()
	}
}

// Send sends an IP packet to the first peer, or queues a copy until a handshake completes.
func (d *Device) Send(packet []byte) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.up {
		d.peers[0].send(packet, time.Now())
	}
}

// Stats returns the counts since New.
func (d *Device) Stats() Stats {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.peers[0].stats
}

// Initiations returns how many handshake initiations were addressed to the device while it was up. The count covers all
// peers, and includes the initiations that the device has ignored.
func (d *Device) Initiations() int {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.initiations
}

// receive handles a datagram and returns its packet if the packet is for Config.Receive.
func (d *Device) receive(m []byte, from netip.AddrPort) []byte {
	d.mu.Lock()
	defer d.mu.Unlock()
	if !d.up || len(m) < transportSize {
		return nil
	}
	now := time.Now()
	switch kind := le.Uint32(m); {
	case kind == typeTransport:
		for i, p := range d.peers {
			if packet := p.onTransport(m, from, now); i == 0 && packet != nil {
				return packet
			}
		}
	case kind == typeResponse && len(m) == ResponseSize && d.addressed(m):
		for _, p := range d.peers {
			p.onResponse(m, from, now)
		}
	case kind == typeCookie && len(m) == cookieSize:
		for _, p := range d.peers {
			p.onCookie(m, now)
		}
	case kind == typeInitiation && len(m) == InitiationSize && d.addressed(m):
		d.initiations++
		if c := openInitiation(&d.cfg.Key, m); c != nil {
			for _, p := range d.peers {
				p.onInitiation(c, from, now)
			}
		}
	}
	return nil
}

// addressed checks mac1 of a handshake message.
func (d *Device) addressed(m []byte) bool {
	at := len(m) - 2*macSize
	return mac(d.mac1[:], m[:at]) == [macSize]byte(m[at:])
}

// wakeBy makes the timer fire no later than the given time. It leaves the timer alone if the timer is already due
// earlier. Most packets only postpone a deadline, so they seldom reset the timer.
func (d *Device) wakeBy(at time.Time) {
	if at.IsZero() || (!d.wake.IsZero() && !at.Before(d.wake)) {
		return
	}
	d.wake = at
	if d.timer == nil {
		d.timer = time.AfterFunc(time.Until(at), d.onTimer)
	} else {
		d.timer.Reset(time.Until(at))
	}
}

func (d *Device) onTimer() {
	d.mu.Lock()
	defer d.mu.Unlock()
	if !d.up {
		return
	}
	d.wake = time.Time{}
	for _, p := range d.peers {
		p.onTimer(time.Now())
	}
}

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
	unsent       []byte     // precomputed part of the pending handshake's initiation; nil once the initiation is sent
	retries      int        // number of retransmissions in the current handshake attempt
	lastSent     time.Time  // when the last initiation or response was sent
	lastIndex    uint32     // sender index of that message
	lastMessage  []byte     // that message
	lastAnswered time.Time  // when the peer's last initiation was answered
	timestamp    []byte     // TAI64N timestamp of that initiation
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
	if p.cookie != nil && now.Sub(p.cookieAt) < cookieLife {
		PutMAC2(m, p.cookie)
	}
	p.lastSent = now
	p.lastIndex = le.Uint32(m[4:])
	p.lastMessage = m
	p.write(m, now)
}

// onCookie stores the cookie for the next initiation. It does not trigger an early retransmission.
func (p *peer) onCookie(m []byte, now time.Time) {
	if p.lastMessage == nil || le.Uint32(m[4:]) != p.lastIndex {
		return
	}
	if cookie := p.keys.OpenCookie(m, p.lastMessage); cookie != nil {
		p.cookie = cookie
		p.cookieAt = now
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
	p.previous = p.current
	if p.next != nil {
		p.previous = p.next
	}
	p.pending = nil
	p.current = &keypair{Session: s, created: now, initiator: true}
	p.next = nil
	p.heard(from, now)
	if len(p.staged) == 0 {
		p.send(nil, now) // confirms the keys
	}
	p.completed(now)
}

// onInitiation answers an initiation if this peer sent it. A client keeps only one handshake, so its own pending
// handshake is discarded.
func (p *peer) onInitiation(c *peerInitiation, from netip.AddrPort, now time.Time) {
	if c.initiatorKey != p.keys.server || (!p.lastAnswered.IsZero() && now.Sub(p.lastAnswered) <= initiationGap) {
		return
	}
	m, timestamp, s := p.keys.respond(c, p.timestamp, rand.Uint32())
	if s == nil {
		return
	}
	p.pending = nil
	p.unsent = nil
	p.lastAnswered = now
	p.timestamp = timestamp
	p.previous = nil
	p.next = &keypair{Session: s, created: now}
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
	if d := p.device; d.cfg.Handshake != nil {
		d.cfg.Handshake(slices.Index(d.peers, p))
	}
}

// onTransport returns the packet in a message, or nil if the message is for another peer, forged or replayed.
func (p *peer) onTransport(m []byte, from netip.AddrPort, now time.Time) []byte {
	for _, k := range [...]*keypair{p.current, p.next, p.previous} {
		if !k.usable(now) || k.local != le.Uint32(m[4:]) {
			continue
		}
		packet, ok := k.Open(m)
		if !ok {
			return nil
		}
		p.heard(from, now)
		if k == p.next {
			p.previous = p.current
			p.current = k
			p.next = nil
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
