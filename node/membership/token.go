package membership

import (
	"crypto/hkdf"
	"crypto/hmac"
	"crypto/sha256"
	"errors"
	"fmt"
	"net/netip"
	"strings"
	"time"

	"github.com/fxamacker/cbor/v2"

	"gatemesh/cluster"
	"gatemesh/mesh"
)

// The text form of a join token is gmt1-, then base32 of the payload, its MAC and a four-byte checksum. The MAC key is derived
// from the cluster key, so every member can verify a token without storing it. To use a token, a newcomer sends the payload and
// proves that it knows the MAC.
const (
	tokenPrefix       = "gmt1-"
	tokenMACSize      = sha256.Size
	tokenChecksumSize = 4

	maxTokenPayload = 2 << 10 // bytes, encoded
	maxTokenText    = len(tokenPrefix) + (maxTokenPayload+tokenMACSize+tokenChecksumSize)*8/5 + 1
	maxTokenMembers = 8
	maxMemberAddr   = 255 // bytes of host:port
	keyNameSize     = 8
)

// ErrToken is returned for a text that is not a complete join token.
var ErrToken = errors.New("not a join token, or not all of it")

var errTokenPayload = errors.New("malformed payload of a join token")

// JoinToken lets one or several gateways join a cluster without its key.
type JoinToken struct {
	tokenPayload
	encoded []byte // the payload
	secret  [tokenMACSize]byte
}

// tokenPayload is the content of a token. The MAC protects every field.
type tokenPayload struct {
	Cluster []byte        `cbor:"1,keyasint"`           // 16 bytes
	ID      []byte        `cbor:"2,keyasint"`           // 16 bytes, a cluster.TokenID
	Key     []byte        `cbor:"3,keyasint"`           // name of the cluster key used for the MAC, see keyName
	Expires int64         `cbor:"4,keyasint"`           // Unix seconds
	Uses    int           `cbor:"5,keyasint"`           // number of uses at issue
	Standby bool          `cbor:"6,keyasint,omitempty"` // the newcomer becomes a standby gateway
	Host    string        `cbor:"7,keyasint,omitempty"` // prefix from which it may be used; "": from anywhere
	Members []tokenMember `cbor:"8,keyasint"`           // where to join; the first is the issuer
	For     []byte        `cbor:"9,keyasint,omitempty"` // 16 bytes, the only cluster.GatewayID that may use it; none: any
}

// tokenMember is a member and its mesh address.
type tokenMember struct {
	_    struct{} `cbor:",toarray"`
	Node []byte   // 16 bytes, a cluster.GatewayID: the fingerprint of its key
	Addr string   // host:port
}

// parseTokenPayload decodes and checks a payload that is not verified yet. Fields of newer versions are ignored.
func parseTokenPayload(b []byte) (c tokenPayload, err error) {
	if len(b) > maxTokenPayload || strictDecoding.Unmarshal(b, &c) != nil {
		return tokenPayload{}, errTokenPayload
	}
	ok := len(c.Cluster) == 16 && len(c.ID) == len(cluster.TokenID{}) && len(c.Key) == keyNameSize &&
		c.Expires > 0 && c.Expires < 1<<38 && c.Uses >= 1 && c.Uses <= cluster.MaxUses &&
		len(c.Members) >= 1 && len(c.Members) <= maxTokenMembers
	if _, e := c.host(); e != nil || len(c.For) != 0 && len(c.For) != len(cluster.GatewayID{}) {
		ok = false
	}
	for _, p := range c.Members {
		host, port, e := SplitPort(p.Addr)
		ok = ok && len(p.Node) == len(cluster.GatewayID{}) && len(p.Addr) <= maxMemberAddr && e == nil && host != "" && port != 0 &&
			!strings.ContainsFunc(p.Addr, func(r rune) bool { return r <= ' ' || r > '~' })
	}
	if !ok {
		return tokenPayload{}, errTokenPayload
	}
	return c, nil
}

// host returns the prefix from which the token may be used, or zero for any address.
func (c *tokenPayload) host() (netip.Prefix, error) {
	if c.Host == "" {
		return netip.Prefix{}, nil
	}
	return netip.ParsePrefix(c.Host)
}

func (c *tokenPayload) issuer() cluster.GatewayID { return cluster.GatewayID(c.Members[0].Node) }
func (c *tokenPayload) expires() time.Time        { return time.Unix(c.Expires, 0).UTC() }

// newJoinToken signs a payload with a cluster key.
func newJoinToken(key ClusterKey, c tokenPayload) (JoinToken, error) {
	c.Key = keyName(key)
	b, err := cbor.Marshal(c)
	if err == nil {
		_, err = parseTokenPayload(b)
	}
	if err != nil {
		return JoinToken{}, fmt.Errorf("create join token: %w", err)
	}
	return JoinToken{c, b, tokenSecret(key, b)}, nil
}

// tokenSecret returns the MAC of a payload.
func tokenSecret(key ClusterKey, payload []byte) (mac [tokenMACSize]byte) {
	h := hmac.New(sha256.New, derive(key, "gatemesh join token v1", sha256.Size))
	h.Write(payload)
	h.Sum(mac[:0])
	return mac
}

// keyName returns an identifier for a cluster key that reveals nothing about the key.
func keyName(key ClusterKey) []byte { return derive(key, "gatemesh cluster key name v1", keyNameSize) }

func derive(key ClusterKey, label string, size int) []byte {
	b, err := hkdf.Key(sha256.New, key[:], nil, label, size)
	if err != nil {
		panic(err) // only for sizes above 255 hash lengths
	}
	return b
}

// Credential returns the token as a credential for the member with this fingerprint, or for any member if fingerprint is nil.
func (t JoinToken) Credential(fingerprint []byte) mesh.Credential {
	return mesh.Credential{Kind: mesh.CredentialToken, ID: t.encoded, Secret: t.secret, Fingerprint: fingerprint}
}

// String returns the text form of the token, which is a secret.
func (t JoinToken) String() string {
	b := append(append([]byte{}, t.encoded...), t.secret[:]...)
	sum := tokenChecksum(b)
	return tokenPrefix + textEncoding.EncodeToString(append(b, sum[:]...))
}

// IsJoinToken reports whether s has the prefix of a join token.
func IsJoinToken(s string) bool {
	return strings.HasPrefix(strings.ToLower(strings.TrimSpace(s)), tokenPrefix)
}

// ParseJoinToken reads what [JoinToken.String] returned, in any case and with white space around it. Only a member can
// tell whether the token is valid.
func ParseJoinToken(s string) (t JoinToken, err error) {
	s = strings.TrimSpace(s)
	if len(s) > maxTokenText {
		return t, ErrToken
	}
	text, ok := strings.CutPrefix(strings.ToLower(s), tokenPrefix)
	b, err := textEncoding.DecodeString(text)
	n := len(b) - tokenMACSize - tokenChecksumSize
	if !ok || err != nil || n < 1 || textEncoding.EncodeToString(b) != text {
		return t, ErrToken
	}
	if sum := tokenChecksum(b[:n+tokenMACSize]); string(sum[:]) != string(b[n+tokenMACSize:]) {
		return t, ErrToken
	}
	if t.tokenPayload, err = parseTokenPayload(b[:n]); err != nil {
		return JoinToken{}, fmt.Errorf("%w: %w", ErrToken, err)
	}
	t.encoded, t.secret = b[:n:n], [tokenMACSize]byte(b[n:])
	return t, nil
}

// tokenChecksum detects typing errors and truncation. It is not a security measure.
func tokenChecksum(b []byte) (sum [tokenChecksumSize]byte) {
	h := sha256.Sum256(append([]byte("gatemesh join token 1"), b...))
	copy(sum[:], h[:])
	return sum
}
