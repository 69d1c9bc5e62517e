package vip

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"slices"
	"sync/atomic"

	"github.com/mdlayher/packet"
	"golang.org/x/net/bpf"
	"golang.org/x/sys/unix"
	"gvisor.dev/gvisor/pkg/tcpip"
	"gvisor.dev/gvisor/pkg/tcpip/header"
)

// systemSegment uses a packet socket, which the host's firewall does not filter.
type systemSegment struct {
	name         string
	addr, source netip.Addr
	conn         atomic.Pointer[packet.Conn] // nil unless Listen runs
}

// open returns a packet socket, filtered to the ARP or neighbour discovery packets that mention the last four bytes of the
// address.
func (s *systemSegment) open(card *net.Interface) (*packet.Conn, error) {
	const arpSender, arpTarget, ndpTargetEnd = 14, 24, 60 // offsets
	protocol, offsets := unix.ETH_P_ARP, []uint32{arpSender, arpTarget}
	if s.addr.Is6() {
		protocol, offsets = unix.ETH_P_IPV6, []uint32{ndpTargetEnd}
	}
	var program []bpf.Instruction
	a := s.addr.As16()
	for _, at := range offsets {
		program = append(program, bpf.LoadAbsolute{Off: at, Size: 4},
			bpf.JumpIf{Val: binary.BigEndian.Uint32(a[12:]), SkipFalse: 1}, bpf.RetConstant{Val: header.IPv6MinimumMTU})
	}
	filter, err := bpf.Assemble(append(program, bpf.RetConstant{}))
	if err != nil {
		return nil, err
	}
	return packet.Listen(card, packet.Datagram, protocol, &packet.Config{Filter: filter})
}

func (s *systemSegment) Listen(ctx context.Context, hear func(Frame)) error {
	cards, err := net.Interfaces()
	if err != nil {
		return err
	}
	i := slices.IndexFunc(cards, func(c net.Interface) bool { return c.Name == s.name && len(c.HardwareAddr) == len(MAC{}) })
	if i < 0 {
		return errors.New("the interface is gone")
	}
	conn, err := s.open(&cards[i])
	if err != nil {
		return err
	}
	defer conn.Close()
	defer context.AfterFunc(ctx, func() { conn.Close() })()
	if s.addr.Is6() { // switches and NICs pass solicitations only to members of this group
		group := header.SolicitedNodeAddr(tcpip.AddrFrom16(s.addr.As16()))
		member, err := net.ListenMulticastUDP("udp6", &cards[i], &net.UDPAddr{IP: group.AsSlice()})
		if err != nil {
			return fmt.Errorf("join the solicited-node group: %w", err)
		}
		defer member.Close()
	}
	s.conn.Store(conn)
	defer s.conn.Store(nil)
	for b := make([]byte, header.IPv6MinimumMTU); ; {
		n, sender, err := conn.ReadFrom(b)
		if err != nil {
			return err
		}
		from := sender.(*packet.Addr).HardwareAddr
		own := slices.ContainsFunc(cards, func(c net.Interface) bool { return slices.Equal(c.HardwareAddr, from) })
		if kind := kindOf(b[:n], s.addr); kind != 0 && !own && len(from) == len(MAC{}) {
			hear(Frame{kind, MAC(from)})
		}
	}
}

func (s *systemSegment) Send(kind Kind) error {
	conn := s.conn.Load()
	if conn == nil {
		return net.ErrClosed
	}
	b, to := packetOf(kind, s.addr, s.source, MAC(conn.LocalAddr().(*packet.Addr).HardwareAddr))
	_, err := conn.WriteTo(b, &packet.Addr{HardwareAddr: to[:]})
	return err
}
