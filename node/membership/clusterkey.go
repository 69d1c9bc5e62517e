package membership

import (
	"crypto/rand"
	"crypto/sha256"
	"encoding/base32"
	"errors"
	"strings"
)

// ClusterKey is the 256-bit secret of a cluster. Any gateway that knows it can join.
type ClusterKey [32]byte

// ErrKey is returned for a text that is not a cluster key.
var ErrKey = errors.New("not a cluster key")

const keyPrefix = "gmk1-"

// textEncoding is the base32 encoding of keys, tokens and codes.
var textEncoding = base32.NewEncoding("abcdefghijklmnopqrstuvwxyz234567").WithPadding(base32.NoPadding)

// NewClusterKey returns a random key.
func NewClusterKey() (k ClusterKey) {
	rand.Read(k[:])
	return k
}

// String returns the text form of the key: gmk1-, then base32 of the key and a four-byte checksum.
func (k ClusterKey) String() string {
	sum := clusterKeyChecksum(k)
	return keyPrefix + textEncoding.EncodeToString(append(k[:], sum[:]...))
}

// ParseClusterKey reads what [ClusterKey.String] returned, in any case and with white space around it.
func ParseClusterKey(s string) (k ClusterKey, err error) {
	s = strings.ToLower(strings.TrimSpace(s))
	text, ok := strings.CutPrefix(s, keyPrefix)
	if !ok || len(text) != textEncoding.EncodedLen(len(k)+4) {
		return k, ErrKey
	}
	b, err := textEncoding.DecodeString(text)
	if err != nil || textEncoding.EncodeToString(b) != text {
		return k, ErrKey
	}
	copy(k[:], b)
	if sum := clusterKeyChecksum(k); string(sum[:]) != string(b[len(k):]) {
		return ClusterKey{}, ErrKey
	}
	return k, nil
}

// clusterKeyChecksum detects typing errors. It is not a security measure.
func clusterKeyChecksum(k ClusterKey) (sum [4]byte) {
	h := sha256.Sum256(append([]byte("gatemesh cluster key 1"), k[:]...))
	copy(sum[:], h[:])
	return sum
}
