package cluster

import (
	"crypto/sha256"
	"encoding/binary"
	"net/netip"
)

// Sizes of an address pool.
const (
	MaxPoolBits = 29 // the smallest pool, for 5 devices
	MinPoolBits = 8
)

// ValidatePool returns a *PoolError unless the prefix can be the IPv4 pool of a cluster: /8 to /29, without host
// bits, of unicast addresses.
func ValidatePool(pool netip.Prefix) error {
	reason := ""
	switch a := pool.Addr(); {
	case !pool.IsValid():
		reason = "is not a prefix"
	case !a.Is4():
		reason = "is not IPv4"
	case pool.Masked() != pool:
		reason = "has host bits, want " + pool.Masked().String()
	case pool.Bits() > MaxPoolBits:
		reason = "is too small, want /29 or larger"
	case pool.Bits() < MinPoolBits:
		reason = "is too large, want /8 or smaller"
	case a.IsMulticast(), a.IsLoopback(), a.IsLinkLocalUnicast(), a.As4()[0] == 0, a.As4()[0] >= 240:
		reason = "is not a range for hosts"
	}
	if reason == "" {
		return nil
	}
	return &PoolError{Pool: pool.String(), Reason: reason}
}

// GatewayAddress returns the address that every gateway has in a prefix that was not imported: the first host.
func GatewayAddress(prefix netip.Prefix) netip.Addr { return prefix.Masked().Addr().Next() }

// Broadcast returns the last address of an IPv4 prefix.
func Broadcast(prefix netip.Prefix) netip.Addr {
	last := prefix.Addr().As4()
	binary.BigEndian.PutUint32(last[:], binary.BigEndian.Uint32(last[:])|^uint32(0)>>prefix.Bits())
	return netip.AddrFrom4(last)
}

// Allocate returns an IPv4 address for a device: the first free one, beginning at a hash of its key. It never returns
// the network address, the gateways' own (.1) or the broadcast address. Errors: ErrPoolFull, *PoolError.
func Allocate(pool netip.Prefix, key Key, taken func(netip.Addr) bool) (netip.Addr, error) {
	if err := ValidatePool(pool); err != nil {
		return netip.Addr{}, err
	}
	const first = 2 // 0 is the network address, 1 the gateways'
	usable := uint64(1)<<(32-pool.Bits()) - first - 1
	base := uint64(binary.BigEndian.Uint32(pool.Addr().AsSlice()))
	start := hashKey("gatemesh device IPv4 v1", key)[0] % usable
	for i := range usable {
		var b [4]byte
		binary.BigEndian.PutUint32(b[:], uint32(base+first+(start+i)%usable))
		if a := netip.AddrFrom4(b); !taken(a) {
			return a, nil
		}
	}
	return netip.Addr{}, ErrPoolFull
}

// Address6 returns the IPv6 address of a device: the prefix and a hash of the key, but neither of the first two.
func Address6(ula netip.Prefix, key Key) netip.Addr {
	b := ula.Addr().As16()
	host := hashKey("gatemesh device IPv6 v1", key)[0] & (^uint64(0) >> max(ula.Bits()-64, 0))
	if host < 2 {
		host += 2 // 0 is the network address, 1 the gateways'
	}
	binary.BigEndian.PutUint64(b[8:], binary.BigEndian.Uint64(b[8:])|host)
	return netip.AddrFrom16(b)
}

// allocate6 returns the first free address from Address6 on, or the zero address. Even in a /64 that may be taken: a
// device keeps its address when it gets a new key.
func allocate6(prefix netip.Prefix, key Key, taken func(netip.Addr) bool) netip.Addr {
	a := Address6(prefix, key)
	for range 1 << min(128-prefix.Bits(), 16) {
		if a != prefix.Addr() && !taken(a) {
			return a
		}
		if a = a.Next(); !prefix.Contains(a) {
			a = prefix.Addr()
		}
	}
	return netip.Addr{}
}

// hashKey returns the SHA-256 of a label and parts as four numbers. All versions must agree on it.
func hashKey(label string, parts ...[32]byte) [4]uint64 {
	h := sha256.New()
	h.Write([]byte(label))
	for _, p := range parts {
		h.Write(p[:])
	}
	sum := h.Sum(nil)
	var w [4]uint64
	for i := range w {
		w[i] = binary.BigEndian.Uint64(sum[8*i:])
	}
	return w
}
