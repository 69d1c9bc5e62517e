package labtest

import (
	"encoding/binary"
	"fmt"
	"math/rand/v2"
	"net/netip"
	"slices"

	"golang.org/x/sys/unix"
)

// fragmentData is the number of bytes of a datagram in each fragment. With its headers, a fragment fits the smallest
// MTU of IPv6.
const fragmentData = 1200

// SendReversed sends a UDP datagram from the node in fragments, the last fragment first. The payload must have an even
// length. SendReversed may be called from any goroutine.
func (n *Node) SendReversed(from, to netip.AddrPort, payload []byte) error {
	family, peer := unix.AF_INET6, unix.Sockaddr(&unix.SockaddrInet6{Addr: to.Addr().As16()})
	if to.Addr().Is4() {
		family, peer = unix.AF_INET, &unix.SockaddrInet4{Addr: to.Addr().As4()}
	}
	return n.inside(func() error {
		fd, err := unix.Socket(family, unix.SOCK_RAW|unix.SOCK_CLOEXEC, unix.IPPROTO_RAW)
		if err != nil {
			return fmt.Errorf("open raw socket: %w", err)
		}
		defer unix.Close(fd)
		for _, packet := range slices.Backward(fragments(from.Addr(), to.Addr(), udpDatagram(from, to, payload))) {
			if err := unix.Sendto(fd, packet, 0, peer); err != nil {
				return fmt.Errorf("send fragment: %w", err)
			}
		}
		return nil
	})
}

// udpDatagram returns a UDP header and the payload.
func udpDatagram(from, to netip.AddrPort, payload []byte) []byte {
	header := make([]byte, 8)
	binary.BigEndian.PutUint16(header, from.Port())
	binary.BigEndian.PutUint16(header[2:], to.Port())
	binary.BigEndian.PutUint16(header[4:], uint16(len(header)+len(payload)))
	pseudo := slices.Concat(from.Addr().AsSlice(), to.Addr().AsSlice(), []byte{0, unix.IPPROTO_UDP}, header[4:6])
	sum := checksum(slices.Concat(pseudo, header, payload))
	if sum == 0 { // which would mean "no checksum"
		sum = 0xffff
	}
	binary.BigEndian.PutUint16(header[6:], sum)
	return append(header, payload...)
}

// fragments returns the IP packets that carry a UDP datagram, in their order. The kernel fills in the length and the
// checksum of an IPv4 header.
func fragments(from, to netip.Addr, datagram []byte) (packets [][]byte) {
	const hopLimit = 64
	id := 1 + rand.N[uint16](0xffff) // the kernel would replace 0
	for offset := 0; offset < len(datagram); offset += fragmentData {
		data := datagram[offset:min(offset+fragmentData, len(datagram))]
		var more uint16
		if offset+len(data) < len(datagram) {
			more = 1
		}
		if to.Is4() {
			header := []byte{0x45, 0, 0, 0, 0, 0, 0, 0, hopLimit, unix.IPPROTO_UDP, 0, 0}
			binary.BigEndian.PutUint16(header[4:], id)
			binary.BigEndian.PutUint16(header[6:], more<<13|uint16(offset/8))
			packets = append(packets, slices.Concat(header, from.AsSlice(), to.AsSlice(), data))
			continue
		}
		header := []byte{0x60, 0, 0, 0, 0, 0, unix.IPPROTO_FRAGMENT, hopLimit}
		extension := []byte{unix.IPPROTO_UDP, 0, 0, 0, 0, 0, 0, 0}
		binary.BigEndian.PutUint16(header[4:], uint16(len(extension)+len(data)))
		binary.BigEndian.PutUint16(extension[2:], uint16(offset)|more)
		binary.BigEndian.PutUint16(extension[6:], id)
		packets = append(packets, slices.Concat(header, from.AsSlice(), to.AsSlice(), extension, data))
	}
	return packets
}
