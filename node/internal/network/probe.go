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
	probeInterval = time.Second // also the probe timeout

	// Numbers of consecutive probe results that change the reachability:
	missesToDoubt  = 2
	missesToFail   = 4
	answersToTrust = 3
)

// reachability is the result of a gateway's probes of a network. The intermediate state, doubtful, keeps flows from moving when the
// probe target itself dies or returns. Gateways probe at different moments, so they do not notice such a change together. But all of
// them become doubtful before the first one completes the transition.
//
//	          missesToDoubt             missesToFail
//	reached ───────────────► doubtful ──────────────► unreached
//	        ◄───────────────          ◄──────────────
//	          answersToTrust             one answer
type reachability uint8

const (
	reached  reachability = iota // also the state of a network that has no probe
	doubtful                     // also the state before the first probe
	unreached
)

// probeHistory derives the reachability of a network from probe results. It uses no clock.
type probeHistory struct {
	reachability    reachability
	answers, misses int // numbers of consecutive answers and misses
}

// newProbeHistory returns a history in which a single answer marks the network as reachable.
func newProbeHistory() probeHistory {
	return probeHistory{reachability: doubtful, answers: answersToTrust - 1}
}

func (h probeHistory) after(answered bool) probeHistory {
	if answered {
		h = probeHistory{reachability: min(h.reachability, doubtful), answers: min(h.answers+1, answersToTrust)}
	} else {
		h = probeHistory{reachability: h.reachability, misses: min(h.misses+1, missesToFail)}
	}
	switch {
	case h.answers == answersToTrust:
		h.reachability = reached
	case h.misses == missesToFail:
		h.reachability = unreached
	case h.misses >= missesToDoubt:
		h.reachability = max(h.reachability, doubtful)
	}
	return h
}

// Probe returns nil if the target accepts a TCP connection before ctx ends. For port 0 it sends an ICMP echo request instead.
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
		return fmt.Errorf("the gateway's user is not permitted to ping; probe a TCP port instead: %w", err)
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

// listenICMP opens an unprivileged ICMP socket (macOS; Linux within ping_group_range), or else a raw socket. It also returns the
// destination as the address type that the socket expects.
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
