package model

import (
	"encoding/base64"
	"fmt"
	"slices"
)

// Key is a WireGuard public key.
type Key = [32]byte

// KeyString returns the key as WireGuard's tools write it: 44 characters of base64.
func KeyString(k Key) string { return base64.StdEncoding.EncodeToString(k[:]) }

// ParseKey reads a key in the form of KeyString. It returns an error that wraps ErrInvalidKey for any other text, and
// for points of low order, with which no handshake can succeed (RFC 7748, section 6.1).
func ParseKey(s string) (Key, error) {
	b, err := base64.StdEncoding.Strict().DecodeString(s)
	if err != nil || len(b) != 32 || len(s) != 44 {
		return Key{}, fmt.Errorf("%w: want 44 characters of base64", ErrInvalidKey)
	}
	k := Key(b)
	if err := ValidKey(k); err != nil {
		return Key{}, err
	}
	return k, nil
}

// lowOrder lists the u-coordinates below 2^255 of the low-order points on the curve and its twist, in little-endian
// form. As in libsodium, they are 0, 1, the two points of order 8, p-1, p and p+1.
var lowOrder = [...]Key{
	{},
	{0: 1},
	{
		0xe0, 0xeb, 0x7a, 0x7c, 0x3b, 0x41, 0xb8, 0xae, 0x16, 0x56, 0xe3, 0xfa, 0xf1, 0x9f, 0xc4, 0x6a,
		0xda, 0x09, 0x8d, 0xeb, 0x9c, 0x32, 0xb1, 0xfd, 0x86, 0x62, 0x05, 0x16, 0x5f, 0x49, 0xb8, 0x00,
	},
	{
		0x5f, 0x9c, 0x95, 0xbc, 0xa3, 0x50, 0x8c, 0x24, 0xb1, 0xd0, 0xb1, 0x55, 0x9c, 0x83, 0xef, 0x5b,
		0x04, 0x44, 0x5c, 0xc4, 0x58, 0x1c, 0x8e, 0x86, 0xd8, 0x22, 0x4e, 0xdd, 0xd0, 0x9f, 0x11, 0x57,
	},
	nearPrime(0xec), nearPrime(0xed), nearPrime(0xee),
}

// nearPrime returns 2^255 - 256 + low.
func nearPrime(low byte) (k Key) {
	for i := range k {
		k[i] = 0xff
	}
	k[0], k[31] = low, 0x7f
	return k
}

// ValidKey rejects points of low order. X25519 with such a point gives zero for every private key, because private keys
// are multiples of the cofactor. No other point gives zero.
func ValidKey(k Key) error {
	k[31] &= 0x7f // X25519 ignores this bit
	if slices.Contains(lowOrder[:], k) {
		return fmt.Errorf("%w: point of low order", ErrInvalidKey)
	}
	return nil
}

// DeviceID identifies a device's entity, and does not change when the device gets a new key. It is derived from the
// device's first key, so that two gateways that add one key at the same time add one device: the ID is that key, hashed
// as often as it takes to differ from the IDs of existing devices. A device with an cluster.Identity has the ID of that
// identity.
type DeviceID [32]byte
