package probe

import (
	"bytes"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"net/netip"
	"syscall"

	"golang.org/x/net/icmp"
	"golang.org/x/net/ipv4"
	"golang.org/x/net/ipv6"
)

// Send returns nil if the target accepts a TCP connection before ctx ends. For port 0 it sends an ICMP echo request
// instead.
func Send(ctx context.Context, to netip.AddrPort) error { return SendFrom(ctx, netip.Addr{}, to) }

// SendFrom is like [Send], from one of the host's addresses. If from is zero, the system chooses the address.
func SendFrom(ctx context.Context, from netip.Addr, to netip.AddrPort) error {
	if to.Port() == 0 {
		return ping(ctx, from, to.Addr())
	}
	var d net.Dialer
	if from.IsValid() {
		d.LocalAddr = &net.TCPAddr{IP: from.AsSlice()}
	}
	c, err := d.DialContext(ctx, "tcp", to.String())
	if err != nil {
		return err
	}
	return c.Close()
}

func ping(ctx context.Context, from, to netip.Addr) error {
	c, addr, err := listenICMP(from, to)
	if errors.Is(err, fs.ErrPermission) {
		return fmt.Errorf("the gateway's user is not permitted to ping; probe a TCP port instead: %w", err)
	}
	if err != nil {
		return err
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
	if errno, ok := errors.AsType[syscall.Errno](err); ok { // without the names of the socket and the system call
		return fmt.Errorf("cannot send a ping to %s: %w", to, errno)
	}
	for b = make([]byte, 256); err == nil; {
		var n int
		n, _, err = c.ReadFrom(b)
		m, bad := icmp.ParseMessage(reply.Protocol(), b[:n])
		if bad == nil && m.Type == reply && bytes.HasSuffix(b[:n], nonce) {
			return nil
		}
	}
	if ctx.Err() != nil {
		return fmt.Errorf("%s does not answer ICMP echo", to)
	}
	return err
}

// listenICMP opens an unprivileged ICMP socket (macOS; Linux within ping_group_range), or else a raw socket. It also
// returns the destination as the address type that the socket expects.
func listenICMP(from, to netip.Addr) (*icmp.PacketConn, net.Addr, error) {
	datagram, raw, local := "udp4", "ip4:icmp", "0.0.0.0"
	if to.Is6() {
		datagram, raw, local = "udp6", "ip6:ipv6-icmp", "::"
	}
	if from.IsValid() {
		local = from.String()
	}
	if c, err := icmp.ListenPacket(datagram, local); err == nil {
		return c, &net.UDPAddr{IP: to.AsSlice()}, nil
	}
	c, err := icmp.ListenPacket(raw, local)
	return c, &net.IPAddr{IP: to.AsSlice()}, err
}
