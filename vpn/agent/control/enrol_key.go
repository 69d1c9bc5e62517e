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
	// EnrolKeyPrefix is the prefix of an enrol key's text form.
	EnrolKeyPrefix = "gme1-"
	// MaxEnrolAddresses is the maximum number of addresses in an enrol key.
	MaxEnrolAddresses = 12
	// MaxEnrolKeySize bounds the text of an enrol key, in bytes.
	MaxEnrolKeySize = 8 << 10

	maxSecret = 64 // bytes
)

// ErrEnrolKey says that a text is not a complete enrol key.
var ErrEnrolKey = errors.New("the enrol key is mistyped or incomplete")

var keyEncoding = base32.NewEncoding("abcdefghijklmnopqrstuvwxyz234567").WithPadding(base32.NoPadding)

// EnrolKey holds everything that a device needs to add itself to a cluster.
type EnrolKey struct {
	Cluster   [8]byte  `cbor:"1,keyasint"` // prefix of the cluster ID
	Pin       Pin      `cbor:"2,keyasint"`
	Secret    string   `cbor:"3,keyasint"` // the cluster stores its hash
	Addresses []string `cbor:"4,keyasint"` // HOST:PORT of device ports, in the order in which they are tried
	// WireGuard is the cluster's public key at the time the enrol key was created. See EnrolRequest.KeyProof.
	WireGuard [32]byte `cbor:"5,keyasint"`
}

// Text returns the key's text form: the prefix, then base32 of the key's CBOR encoding and a CRC-32. The text is a secret.
func (k EnrolKey) Text() string {
	b, _ := cbor.Marshal(k) // these types cannot fail
	return EnrolKeyPrefix + keyEncoding.EncodeToString(be.AppendUint32(b, crc32.ChecksumIEEE(b)))
}

// IsEnrolKey reports whether text starts with EnrolKeyPrefix, ignoring case and leading space.
func IsEnrolKey(text string) bool {
	return strings.HasPrefix(strings.ToLower(strings.TrimSpace(text)), EnrolKeyPrefix)
}

// ParseEnrolKey parses the output of [EnrolKey.Text], ignoring case and white space. The only error is ErrEnrolKey. The
// addresses in the result are safe to print.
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
