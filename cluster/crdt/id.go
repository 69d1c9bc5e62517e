package crdt

import (
	"crypto/ed25519"
	"crypto/sha256"
	"encoding/hex"
	"fmt"
)

// GatewayID identifies a gateway: the first 16 bytes of the SHA-256 of its Ed25519 public key.
type GatewayID [16]byte

// NodeOf returns the gateway ID of a public key.
func NodeOf(key ed25519.PublicKey) GatewayID {
	sum := sha256.Sum256(key)
	return GatewayID(sum[:16])
}

// ParseNode parses a gateway ID: 32 lower-case hex digits.
func ParseNode(s string) (GatewayID, error) {
	var n GatewayID
	b, err := hex.DecodeString(s)
	if err != nil || len(b) != len(n) || hex.EncodeToString(b) != s {
		return GatewayID{}, fmt.Errorf("node %q: want 32 lower-case hex digits", s)
	}
	return GatewayID(b), nil
}

// String returns 32 hex digits.
func (n GatewayID) String() string { return hex.EncodeToString(n[:]) }

// IsZero reports whether n is the zero GatewayID, which stands for no gateway.
func (n GatewayID) IsZero() bool { return n == GatewayID{} }

// MarshalText implements encoding.TextMarshaler.
func (n GatewayID) MarshalText() ([]byte, error) { return []byte(n.String()), nil }

// UnmarshalText implements encoding.TextUnmarshaler.
func (n *GatewayID) UnmarshalText(text []byte) error {
	v, err := ParseNode(string(text))
	if err != nil {
		return err
	}
	*n = v
	return nil
}
