package model

import (
	"errors"
	"fmt"
	"net/netip"
	"strconv"
)

// ParsePool reads a prefix of the pool. The error is a *PoolError.
func ParsePool(s string) (netip.Prefix, error) {
	p, err := netip.ParsePrefix(s)
	if err != nil {
		return p, &PoolError{s, "is not a prefix such as 10.77.0.0/16"}
	}
	return p, ValidatePool(p)
}

func checkPool(s string) error {
	var bad *PoolError
	if _, err := ParsePool(s); errors.As(err, &bad) {
		return fmt.Errorf("is %q, which %s", s, bad.Reason)
	}
	return nil
}

// FitMTU converts a server's MTU in bytes (0 if unset) to a value of SettingGatewayMTU. The value is empty if the
// default suffices. The returned note describes any difference from the server's MTU.
func FitMTU(mtu int) (value, note string) {
	switch {
	case mtu == 0 || mtu >= MaxGatewayMTU:
		return "", ""
	case mtu < MinGatewayMTU:
		note = fmt.Sprintf("gateways send packets of up to %d bytes, the minimum for IPv6; the server's MTU is %d",
			MinGatewayMTU, mtu)
	}
	return strconv.Itoa(max(mtu, MinGatewayMTU)), note
}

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
		reason = "is a multicast, loopback, link-local or reserved range"
	}
	if reason == "" {
		return nil
	}
	return &PoolError{Pool: pool.String(), Reason: reason}
}
