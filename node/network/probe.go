package network

import (
	"bytes"
	"context"
	"crypto/rand"
	"fmt"
	"net"
	"net/netip"
	"time"

	"golang.org/x/net/icmp"
	"golang.org/x/net/ipv4"
	"golang.org/x/net/ipv6"
)

const (
	probeInterval = time.Second // also the time for an answer

	// In a row:
	missesToDoubt  = 2
	missesToFail   = 4
	answersToTrust = 3
)

// reach is what the probes of a gateway say about a network. Gateways probe out of step. When the probed host dies or
// returns, all of them are doubtful before the first is through, so that none loses its flows to another.
//
//	          missesToDoubt             missesToFail
//	reached ───────────────► doubtful ──────────────► unreached
//	        ◄───────────────          ◄──────────────
//	          answersToTrust             one answer
type reach uint8

const (
	reached  reach = iota // also without a probe
	doubtful              // also before the first probe
	unreached
)

// probeHistory decides the reach of a network. It has no clock.
type probeHistory struct {
	reach           reach
	answers, misses int // in a row
}

// newProbeHistory returns one that believes the first answer.
func newProbeHistory() probeHistory {
	return probeHistory{reach: doubtful, answers: answersToTrust - 1}
}

func (h probeHistory) after(answered bool) probeHistory {
	if answered {
		h = probeHistory{reach: min(h.reach, doubtful), answers: min(h.answers+1, answersToTrust)}
	} else {
		h = probeHistory{reach: h.reach, misses: min(h.misses+1, missesToFail)}
	}
	switch {
	case h.answers == answersToTrust:
		h.reach = reached
	case h.misses == missesToFail:
		h.reach = unreached
	case h.misses >= missesToDoubt:
		h.reach = max(h.reach, doubtful)
	}
	return h
}

// Probe returns nil if a host accepts a TCP connection at that port, or for port 0 answers an ICMP echo request, before ctx
// ends.
func Probe(ctx context.Context, to netip.AddrPort) error {
	if to.Port() == 0 {
		return ping(ctx, to.Addr())
	}
	c, err := new(net.Dialer).DialContext(ctx, "tcp", to.String())
	if err != nil {
		return err
	}
	return c.Close()
}

func ping(ctx context.Context, to netip.Addr) error {
	c, addr, err := listenICMP(to)
	if err != nil {
		return fmt.Errorf("this user may not ping, but may probe a TCP port: %w", err)
	}
	defer c.Close()
	defer context.AfterFunc(ctx, func() { c.Close() })()
	var request, reply icmp.Type = ipv4.ICMPTypeEcho, ipv4.ICMPTypeEchoReply
	if to.Is6() {
		request, reply = ipv6.ICMPTypeEchoRequest, ipv6.ICMPTypeEchoReply
	}
	nonce := []byte(rand.Text()) // the kernel may choose the identifier
	b, err := (&icmp.Message{Type: request, Body: &icmp.Echo{ID: 1, Seq: 1, Data: nonce}}).Marshal(nil)
	if err == nil {
		_, err = c.WriteTo(b, addr)
	}
	for b = make([]byte, 256); err == nil; {
		var n int
		n, _, err = c.ReadFrom(b)
		if m, bad := icmp.ParseMessage(reply.Protocol(), b[:n]); bad == nil && m.Type == reply && bytes.HasSuffix(b[:n], nonce) {
			return nil
		}
	}
	if ctx.Err() != nil {
		return fmt.Errorf("%s does not answer ICMP echo", to)
	}
	return err
}

// listenICMP opens the socket for echo that needs no privileges (macOS; Linux within ping_group_range), or else a raw one.
// It returns the destination in the form that the socket takes.
func listenICMP(to netip.Addr) (*icmp.PacketConn, net.Addr, error) {
	datagram, raw, local := "udp4", "ip4:icmp", "0.0.0.0"
	if to.Is6() {
		datagram, raw, local = "udp6", "ip6:ipv6-icmp", "::"
	}
	if c, err := icmp.ListenPacket(datagram, local); err == nil {
		return c, &net.UDPAddr{IP: to.AsSlice()}, nil
	}
	c, err := icmp.ListenPacket(raw, local)
	return c, &net.IPAddr{IP: to.AsSlice()}, err
}
