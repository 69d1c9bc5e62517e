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
func Broadcast(prefix netip.Prefix) netip.Addr { return lastAddress(prefix) }

func lastAddress(prefix netip.Prefix) netip.Addr {
	b := prefix.Addr().AsSlice()
	for i := range b {
		b[i] |= 0xff >> max(prefix.Bits()-8*i, 0)
	}
	last, _ := netip.AddrFromSlice(b)
	return last
}

// Allocate returns an IPv4 address for a device: the first free one, beginning at a hash of its key. It never returns
// the network address, the gateways' own (.1) or the broadcast address. Errors: ErrPoolFull, *PoolError.
func Allocate(pool netip.Prefix, key Key, taken func(netip.Addr) bool) (netip.Addr, error) {
	return allocate4(pool, key, nil, taken)
}

// allocate4 is like Allocate, but skips addresses that rules name specifically.
func allocate4(pool netip.Prefix, key Key, named *namedPrefixes, taken func(netip.Addr) bool) (netip.Addr, error) {
	if err := ValidatePool(pool); err != nil {
		return netip.Addr{}, err
	}
	gateway, broadcast := GatewayAddress(pool), Broadcast(pool)
	a := firstFree(pool, searchStart(pool, key, named, address4), named, 1<<(32-pool.Bits()), func(a netip.Addr) bool {
		return a == gateway || a == broadcast || taken(a)
	})
	if !a.IsValid() {
		return a, ErrPoolFull
	}
	return a, nil
}

// address4 returns the IPv4 address that a hash of the key selects.
func address4(pool netip.Prefix, key Key) netip.Addr {
	const first = 2 // 0 is the network address, 1 the gateways'
	usable := uint64(1)<<(32-pool.Bits()) - first - 1
	b := pool.Addr().As4()
	binary.BigEndian.PutUint32(b[:], binary.BigEndian.Uint32(b[:])+first+uint32(hashKey("gatemesh device IPv4 v1", key)[0]%usable))
	return netip.AddrFrom4(b)
}

// Address6 returns the IPv6 address of a device: the prefix plus a hash of the key. It is never one of the prefix's first two
// addresses.
func Address6(ula netip.Prefix, key Key) netip.Addr {
	b := ula.Addr().As16()
	host := hashKey("gatemesh device IPv6 v1", key)[0] & (^uint64(0) >> max(ula.Bits()-64, 0))
	if host < 2 {
		host += 2 // 0 is the network address, 1 the gateways'
	}
	binary.BigEndian.PutUint64(b[8:], binary.BigEndian.Uint64(b[8:])|host)
	return netip.AddrFrom16(b)
}

// allocate6 returns the first free address starting at Address6, or the zero address. Collisions occur even in a /64, because a
// rekeyed device keeps its address.
func allocate6(prefix netip.Prefix, key Key, named *namedPrefixes, taken func(netip.Addr) bool) netip.Addr {
	return firstFree(prefix, searchStart(prefix, key, named, Address6), named, 1<<16, taken)
}

// searchStart returns the address at which allocation for key starts. While a rule names that address specifically, it rehashes
// the key, up to 256 times. Otherwise all keys that hash into a named prefix would compete for the first address after it.
func searchStart(prefix netip.Prefix, key Key, named *namedPrefixes, address func(netip.Prefix, Key) netip.Addr) (a netip.Addr) {
	for range 256 {
		a = address(prefix, key)
		if _, is := named.singlesOut(a, prefix); !is {
			break
		}
		key = sha256.Sum256(key[:])
	}
	return a
}

// firstFree searches a prefix from start, wrapping around once and skipping the network address. It returns the zero address if
// none is free within limit steps. Skipping a prefix that a rule names counts as one step.
func firstFree(prefix netip.Prefix, start netip.Addr, named *namedPrefixes, limit int, taken func(netip.Addr) bool) netip.Addr {
	a, wrapped := start, false
	for range limit {
		if p, is := named.singlesOut(a, prefix); is {
			a = lastAddress(p)
		} else if a != prefix.Addr() && !taken(a) {
			return a
		}
		if a = a.Next(); wrapped && (!prefix.Contains(a) || !a.Less(start)) {
			break
		}
		if !prefix.Contains(a) {
			a, wrapped = prefix.Addr(), true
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
