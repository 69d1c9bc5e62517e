package control

import (
	"encoding/base32"
	"errors"
	"hash/crc32"
	"slices"
	"strings"

	"github.com/fxamacker/cbor/v2"
)

const (
	// EnrolKeyPrefix begins the text of an enrol key.
	EnrolKeyPrefix = "gme1-"
	// MaxEnrolAddresses is how many addresses an enrol key holds at most.
	MaxEnrolAddresses = 12
	// MaxEnrolKeySize bounds the text of an enrol key, in bytes.
	MaxEnrolKeySize = 8 << 10

	maxSecret = 64 // bytes
)

// ErrEnrolKey says that a text is not a complete enrol key.
var ErrEnrolKey = errors.New("the enrol key is mistyped or incomplete")

var keyEncoding = base32.NewEncoding("abcdefghijklmnopqrstuvwxyz234567").WithPadding(base32.NoPadding)

// EnrolKey is all that a device needs to add itself to a cluster.
type EnrolKey struct {
	Cluster   [8]byte  `cbor:"1,keyasint"` // the beginning of the cluster's ID
	Pin       Pin      `cbor:"2,keyasint"`
	Secret    string   `cbor:"3,keyasint"` // the cluster stores its hash
	Addresses []string `cbor:"4,keyasint"` // HOST:PORT of device ports, in the order in which they are tried
	// WireGuard is the cluster's public key when the enrol key was made. See EnrolRequest.KeyProof.
	WireGuard [32]byte `cbor:"5,keyasint"`
}

// Text returns the key as people copy it: the prefix, then base32 of its CBOR and a CRC-32. It is a secret.
func (k EnrolKey) Text() string {
	b, _ := cbor.Marshal(k) // these types cannot fail
	return EnrolKeyPrefix + keyEncoding.EncodeToString(be.AppendUint32(b, crc32.ChecksumIEEE(b)))
}

// IsEnrolKey reports whether a text begins as an enrol key does.
func IsEnrolKey(text string) bool {
	return strings.HasPrefix(strings.ToLower(strings.TrimSpace(text)), EnrolKeyPrefix)
}

// ParseEnrolKey reads what [EnrolKey.Text] returned, in any case, and also if it was broken into lines. The only error is
// ErrEnrolKey. The addresses of the result are safe to print.
func ParseEnrolKey(text string) (EnrolKey, error) {
	if len(text) > MaxEnrolKeySize {
		return EnrolKey{}, ErrEnrolKey
	}
	encoded, ok := strings.CutPrefix(strings.ToLower(strings.Join(strings.Fields(text), "")), EnrolKeyPrefix)
	b, err := keyEncoding.DecodeString(encoded)
	n := len(b) - crc32.Size
	if !ok || err != nil || n < 0 || be.Uint32(b[n:]) != crc32.ChecksumIEEE(b[:n]) {
		return EnrolKey{}, ErrEnrolKey
	}
	var k EnrolKey
	if decoder.Unmarshal(b[:n], &k) != nil || k.Secret == "" || len(k.Secret) > maxSecret || len(k.Addresses) == 0 ||
		len(k.Addresses) > MaxEnrolAddresses || slices.ContainsFunc(k.Addresses, func(a string) bool { return !validEndpoint(a) }) {
		return EnrolKey{}, ErrEnrolKey
	}
	return k, nil
}
