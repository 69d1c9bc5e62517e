package netstack

import (
	"encoding/binary"
	"net/netip"

	"golang.org/x/sys/unix"

	"gatemesh/vpn/packet"
)

func openUDP(first netip.AddrPort) (socket, error) {
	s, err := openUnix(first.Addr(), unix.SOCK_DGRAM, 0)
	if err != nil {
		return nil, err
	}
	return s, nil
}

// prepareSocket enables the socket's error queue, which readICMPError reads. Where a sandbox has no such queue, devices
// get no ICMP errors.
func prepareSocket(fd int, family netip.Addr) {
	if family.Is4() {
		_ = unix.SetsockoptInt(fd, unix.IPPROTO_IP, unix.IP_RECVERR, 1)
		return
	}
	_ = unix.SetsockoptInt(fd, unix.IPPROTO_IPV6, unix.IPV6_RECVERR, 1)
}

func setTTL(fd int, family netip.Addr, ttl uint8) error {
	if family.Is4() {
		return unix.SetsockoptInt(fd, unix.IPPROTO_IP, unix.IP_TTL, int(ttl))
	}
	return unix.SetsockoptInt(fd, unix.IPPROTO_IPV6, unix.IPV6_UNICAST_HOPS, int(ttl))
}

// readICMPError reads one entry from a socket's error queue, with results like readUnix. The control message holds a
// struct sock_extended_err and the address of the error's sender (ip(7), IP_RECVERR):
//
//	errno 4 │ origin 1 │ type 1 │ code 1 │ 1 │ info 4 │ data 4 │ sockaddr_in or sockaddr_in6
func readICMPError(fd int, b []byte) (inboundMessage, bool) {
	const sender = 16 // offset of the sender's address
	var control [128]byte
	n, controlLen, _, to, err := unix.Recvmsg(fd, b, control[:], unix.MSG_ERRQUEUE)
	if err != nil {
		return inboundMessage{}, false
	}
	messages, err := unix.ParseSocketControlMessage(control[:controlLen])
	if err != nil || len(messages) != 1 || len(messages[0].Data) < sender+unix.SizeofSockaddrInet4 {
		return inboundMessage{}, true
	}
	e, peer := messages[0].Data, addrPortOf(to)
	p := icmpError{kind: e[5], code: e[6]}
	switch {
	case e[4] == unix.SO_EE_ORIGIN_ICMP && peer.Addr().Is4():
		p.from = netip.AddrFrom4([4]byte(e[sender+4:]))
	case e[4] == unix.SO_EE_ORIGIN_ICMP6 && len(e) >= sender+unix.SizeofSockaddrInet6:
		p.from = netip.AddrFrom16([16]byte(e[sender+8:]))
	default:
		return inboundMessage{}, true
	}
	if redirect := packet.ByFamily[uint8](p.from, 5, 137); p.kind == redirect {
		return inboundMessage{}, true
	}
	if !packet.Answerable(p.from) || p.from.IsLinkLocalUnicast() { // routers do not forward packets from such addresses
		p.from = peer.Addr()
	}
	if unix.Errno(binary.NativeEndian.Uint32(e)) == unix.EMSGSIZE {
		p.mtu = binary.NativeEndian.Uint32(e[8:])
	}
	return inboundMessage{peer: peer, data: b[:n], icmpError: p}, true
}
