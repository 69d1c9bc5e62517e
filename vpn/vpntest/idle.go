package vpntest

import (
	"context"
	"encoding/base64"
	"net"
	"net/netip"
	"sync/atomic"
	"time"
)

// An idle stock client sends a keepalive to each peer every 25 s, and rekeys at every fifth keepalive.
const (
	IdleKeepalive = 25 * time.Second
	IdleRekey     = 5 * IdleKeepalive
)

// IdleDevice sends what an idle stock client sends, over a real socket. A test can afford thousands.
type IdleDevice []*idlePeer

type idlePeer struct {
	*Initiator
	endpoint netip.AddrPort
	pending  *Handshake
	session  *Session
	rekeyAt  time.Duration // within each IdleRekey since the boot
}

// AddPeer takes a peer's public key in base64 and its address with port, as a device's file has them.
func (d *IdleDevice) AddPeer(private [32]byte, public, endpoint string) error {
	key, err := base64.StdEncoding.DecodeString(public)
	if err != nil {
		return err
	}
	initiator, err := NewInitiator(private, [32]byte(key))
	if err == nil {
		*d = append(*d, &idlePeer{Initiator: initiator, endpoint: netip.MustParseAddrPort(endpoint)})
	}
	return err
}

// SetFirstRekey makes the device rekey with its present peers that long after the boot, and every IdleRekey from then
// on. The time must be a multiple of IdleKeepalive; 0 stands for IdleRekey.
func (d IdleDevice) SetFirstRekey(after time.Duration) {
	for _, p := range d {
		p.rekeyAt = after
	}
}

// Run boots the device at the given time, and counts the responses that it gets until ctx is done.
func (d IdleDevice) Run(ctx context.Context, socket *net.UDPConn, boot time.Time, answered *atomic.Int64) error {
	defer context.AfterFunc(ctx, func() { socket.Close() })()
	for up := time.Duration(0); ctx.Err() == nil; up += IdleKeepalive {
		d.receive(socket, boot.Add(up), answered)
		for i, p := range d {
			if p.session != nil {
				socket.WriteToUDPAddrPort(p.session.Seal(nil, nil), p.endpoint)
			}
			if up == 0 || up%IdleRekey == p.rekeyAt {
				m, pending, err := p.Initiate(uint32(i), time.Now())
				if err != nil {
					return err
				}
				p.pending = pending
				socket.WriteToUDPAddrPort(m, p.endpoint)
			}
		}
	}
	return nil
}

// receive confirms responses and follows them.
func (d IdleDevice) receive(socket *net.UDPConn, until time.Time, answered *atomic.Int64) {
	socket.SetReadDeadline(until)
	for m := make([]byte, InitiationSize); ; {
		n, from, err := socket.ReadFromUDPAddrPort(m)
		if err != nil {
			return
		}
		for _, p := range d {
			if p.pending == nil {
				continue
			}
			if s := p.pending.Finish(m[:n]); s != nil {
				p.session = s
				p.pending = nil
				p.endpoint = from
				socket.WriteToUDPAddrPort(s.Seal(nil, nil), from)
				answered.Add(1)
			}
		}
	}
}
