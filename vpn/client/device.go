package client

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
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
}

// New returns a device that neither sends nor receives until Up is called. It precomputes part of the first handshakes, so that
// a reconnect burst measures the gateways rather than this process.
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

// Up starts the device, as wg-quick does. If Config.Keepalive is set, it initiates handshakes with all peers at once. A non-nil
// packet is queued until the first handshake completes.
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

// wakeBy makes the timer fire no later than at. Most deadlines are only postponed, so packets seldom reset the timer.
func (d *Device) wakeBy(at time.Time) {
	if at.IsZero() || !d.wake.IsZero() && !at.Before(d.wake) {
		return
	}
	if d.wake = at; d.timer == nil {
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
