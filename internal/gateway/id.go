// Package gateway has the ID by which the mesh, the store and the node all name a gateway.
package gateway

import (
	"bytes"
	"crypto/ed25519"
	"crypto/sha256"
	"encoding/hex"
	"fmt"
)

// ID identifies a gateway: the first 16 bytes of the SHA-256 of its Ed25519 public key. The zero ID stands for no
// gateway.
type ID [16]byte

// IDOf returns the ID of the holder of key.
func IDOf(key ed25519.PublicKey) ID {
	sum := sha256.Sum256(key)
	return ID(sum[:16])
}

// ParseID is the inverse of [ID.String], and accepts no other form.
func ParseID(s string) (ID, error) {
	b, err := hex.DecodeString(s)
	if err != nil || len(b) != len(ID{}) || hex.EncodeToString(b) != s {
		return ID{}, fmt.Errorf("gateway ID %q: want 32 lower-case hex digits", s)
	}
	return ID(b), nil
}

// String returns 32 lower-case hex digits.
func (id ID) String() string { return hex.EncodeToString(id[:]) }

// IsZero reports whether id stands for no gateway.
func (id ID) IsZero() bool { return id == ID{} }

// Compare orders IDs like [bytes.Compare].
func (id ID) Compare(other ID) int { return bytes.Compare(id[:], other[:]) }

// MarshalText implements [encoding.TextMarshaler].
func (id ID) MarshalText() ([]byte, error) { return []byte(id.String()), nil }

// UnmarshalText implements [encoding.TextUnmarshaler].
func (id *ID) UnmarshalText(text []byte) error {
	parsed, err := ParseID(string(text))
	if err != nil {
		return err
	}
	*id = parsed
	return nil
}
