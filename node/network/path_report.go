package network

import (
	"cmp"
	"encoding/binary"
	"hash/crc32"
	"net/netip"
	"slices"
	"time"

	"gatemesh/vpn/tun"
)

// pathReport is the heartbeat payload of a gateway with the kernel data plane.
//
//	size       1 byte, of the addresses
//	addresses  each 1 byte for its size and 4 or 16 bytes: the host's addresses, for neighbours to probe
//	count      1 byte, of the networks; omitted, with all that follows, unless the host is known to forward packets
//	networks   each 4 bytes, a networkID: networks that answer a device's ping; none while a router does not respond
//	history    see encodeUplink
type pathReport []byte

const (
	maxReportedAddresses = 6
	maxReportedNetworks  = 8
)

// networkID is a checksum of a path's destination subnet, or of its destination address if that is not on-link.
type networkID uint32

func networkOf(p tun.Path) networkID {
	b, _ := cmp.Or(p.Subnet, netip.PrefixFrom(p.To, p.To.BitLen())).MarshalBinary() // never fails
	return networkID(crc32.ChecksumIEEE(b))
}

// encodeAddresses returns a report that has only the addresses. subnets are paths of kind [tun.ToSubnet].
func encodeAddresses(subnets []tun.Path) pathReport {
	r := pathReport{0}
	for _, s := range subnets[:min(len(subnets), maxReportedAddresses)] {
		r = append(append(r, byte(s.Own.BitLen()/8)), s.Own.AsSlice()...)
	}
	r[0] = byte(len(r) - 1)
	return r
}

// with returns a copy of an address-only report with the networks and the history appended.
func (r pathReport) with(passing []networkID, h uplinkHistory, now time.Time) pathReport {
	passing = passing[:min(len(passing), maxReportedNetworks)]
	r = append(slices.Clone(r), byte(len(passing)))
	for _, id := range passing {
		r = binary.BigEndian.AppendUint32(r, uint32(id))
	}
	return append(r, encodeUplink(netip.AddrPort{}, h, now)...)
}

// split returns the parts of a report. Missing or malformed parts are empty.
func (r pathReport) split() (addresses []byte, passing []networkID, history []byte) {
	if len(r) == 0 || len(r) <= int(r[0]) {
		return nil, nil, nil
	}
	addresses, rest := r[1:1+int(r[0])], r[1+int(r[0]):]
	if len(rest) == 0 || rest[0] > maxReportedNetworks || len(rest) <= 4*int(rest[0]) {
		return addresses, nil, nil
	}
	end := 1 + 4*int(rest[0])
	for id := range slices.Chunk(rest[1:end], 4) {
		passing = append(passing, networkID(binary.BigEndian.Uint32(id)))
	}
	return addresses, passing, rest[end:]
}

// decodeAddresses decodes the address part of a report, up to the first malformed entry.
func decodeAddresses(b []byte) (all []netip.Addr) {
	for len(b) > 0 && len(b) > int(b[0]) && len(all) < maxReportedAddresses {
		a, ok := netip.AddrFromSlice(b[1 : 1+int(b[0])])
		if !ok {
			break
		}
		all, b = append(all, a.Unmap()), b[1+int(b[0]):]
	}
	return all
}
