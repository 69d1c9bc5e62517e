package network

import (
	"net/netip"
	"slices"
	"time"

	"gatemesh/vpn/tun"
)

// pathReport is what a gateway with the kernel's data plane tells the others in its heartbeats.
//
//	size       1 byte, of the addresses
//	addresses  each 1 byte for its size and 4 or 16 bytes: those of the host, which its neighbours may probe
//	history    see encodeUplink; empty unless the gateway has seen that its host carries packets
type pathReport []byte

const maxReportedAddresses = 6

// encodeAddresses returns a report without a history. subnets are paths of the kind [tun.ToSubnet].
func encodeAddresses(subnets []tun.Path) pathReport {
	r := pathReport{0}
	for _, s := range subnets[:min(len(subnets), maxReportedAddresses)] {
		r = append(append(r, byte(s.Own.BitLen()/8)), s.Own.AsSlice()...)
	}
	r[0] = byte(len(r) - 1)
	return r
}

// with returns a copy of a report that has no history, with one.
func (r pathReport) with(h uplinkHistory, now time.Time) pathReport {
	return slices.Concat(r, encodeUplink(netip.AddrPort{}, h, now))
}

// split returns the parts of a report; both are empty if it is malformed.
func (r pathReport) split() (addresses, history []byte) {
	if len(r) == 0 || len(r) <= int(r[0]) {
		return nil, nil
	}
	return r[1 : 1+int(r[0])], r[1+int(r[0]):]
}

// decodeAddresses reads the first part of a report, as far as it is well formed.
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
