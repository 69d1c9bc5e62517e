// Package epoch is the signed history of a cluster: who was evicted, which WireGuard key is current, and which keys may sign the next
// change. Gateways and clients verify the history with the same code. The package does no I/O, and no result depends on a clock.
//
// An [Epoch] is one signed record, and names its parents by their hashes. A [Chain] is a set of epochs with all their ancestors.
// docs/design/epochs.md has the reasons.
package epoch

import (
	"bytes"
	"crypto/ed25519"
	"crypto/hmac"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"slices"

	"github.com/fxamacker/cbor/v2"

	"gatemesh/internal/gateway"
)

// Limits of an epoch.
const (
	maxParents    = 64
	maxMembers    = 8192
	MaxSigners    = 4
	MaxSignatures = 16
)

// ErrMalformed says that bytes are not an epoch or a chain.
var ErrMalformed = errors.New("malformed epoch")

// Hash is a SHA-256.
type Hash [32]byte

// ID identifies an epoch. It is the hash of everything but the signatures.
type ID Hash

// String returns the first 16 hex digits.
func (id ID) String() string { return hex.EncodeToString(id[:8]) }

func compareIDs(a, b ID) int { return bytes.Compare(a[:], b[:]) }

// Key is a public key: Ed25519, or X25519 for WireGuard.
type Key [32]byte

// KeyOf returns the public half of a signing key.
func KeyOf(private ed25519.PrivateKey) Key { return Key(private.Public().(ed25519.PublicKey)) }

// Signature is an Ed25519 signature.
type Signature [ed25519.SignatureSize]byte

// Secret is known to the gateways that have entered a renewal, and to nobody whom the renewal excludes.
type Secret [32]byte

// Derive returns a value that only holders of the secret can compute. Values for different purposes are independent.
func (s Secret) Derive(purpose string) [32]byte {
	mac := hmac.New(sha256.New, s[:])
	mac.Write([]byte("gatemesh epoch v1\x00" + purpose))
	return [32]byte(mac.Sum(nil))
}

// Commitment returns the public value by which [Terms] identify the secret.
func (s Secret) Commitment() Hash { return s.Derive("commitment") }

// SigningKey returns the key with which gateways sign later epochs, unless the cluster has an offline key.
func (s Secret) SigningKey() ed25519.PrivateKey {
	seed := s.Derive("signing key")
	return ed25519.NewKeyFromSeed(seed[:])
}

// Terms are the part of an epoch that the signing key signs.
type Terms struct {
	Parents []ID `cbor:"1,keyasint,omitempty"` // the heads of the issuer's chain; none in a cluster's first epoch
	Issuer  Key  `cbor:"2,keyasint"`           // the identity of the issuing gateway

	// Renewal is the commitment of a new [Secret]. If it is set, the epoch is a renewal: it replaces all shared keys, ends all
	// credentials, and makes the issuer's data the base for every member. Only a renewal has Members and Evicts.
	Renewal Hash         `cbor:"3,keyasint,omitzero"`
	Members []gateway.ID `cbor:"4,keyasint,omitempty"` // the gateways that stay
	Evicts  []gateway.ID `cbor:"5,keyasint,omitempty"`

	WireGuard Key   `cbor:"6,keyasint,omitzero"`  // the cluster's new WireGuard key; zero: unchanged
	Signers   []Key `cbor:"7,keyasint,omitempty"` // any one of these keys signs later epochs; none: unchanged
	Offline   bool  `cbor:"8,keyasint,omitempty"` // no gateway holds the Signers
}

// Renews reports whether the epoch is a renewal.
func (t *Terms) Renews() bool { return t.Renewal != Hash{} }

// Lists reports whether a gateway is among the members of a renewal.
func (t *Terms) Lists(n gateway.ID) bool { return slices.Contains(t.Members, n) }

// IssuerID returns the ID of the issuing gateway.
func (t *Terms) IssuerID() gateway.ID { return gateway.IDOf(t.Issuer[:]) }

func (t *Terms) valid() bool {
	switch {
	case len(t.Parents) > maxParents, len(t.Members) > maxMembers, len(t.Evicts) > maxMembers, len(t.Signers) > MaxSigners:
		return false
	case t.Offline && len(t.Signers) == 0:
		return false
	case !t.Renews():
		return len(t.Parents) > 0 && len(t.Members)+len(t.Evicts) == 0
	}
	return t.Lists(t.IssuerID()) && !slices.ContainsFunc(t.Evicts, t.Lists) && (len(t.Parents) > 0 || len(t.Signers) > 0)
}

// Encode returns the only encoding of the terms.
func (t *Terms) Encode() []byte { return must(encoder.Marshal(t)) }

// DecodeTerms reads what Encode wrote. The error wraps ErrMalformed.
func DecodeTerms(b []byte) (t Terms, err error) {
	if err := decoder.Unmarshal(b, &t); err != nil {
		return t, fmt.Errorf("%w: %w", ErrMalformed, err)
	}
	if !t.valid() || !bytes.Equal(t.Encode(), b) {
		return t, ErrMalformed
	}
	return t, nil
}

func (t *Terms) message() []byte { return append([]byte("gatemesh epoch terms v1\x00"), t.Encode()...) }

// Sign returns the signature of a signing key.
func (t *Terms) Sign(key ed25519.PrivateKey) Signature {
	return Signature(ed25519.Sign(key, t.message()))
}

// Facts are what the issuer adds at the moment at which the epoch begins. Only the issuer signs them.
type Facts struct {
	// Cut is the hash of the issuer's version vector in a renewal: the point up to which earlier writes count.
	Cut Hash `cbor:"1,keyasint,omitzero"`
	// At is the issuer's time, and Since the earliest time of a theft, in Unix milliseconds. Both are only shown to people.
	At    int64 `cbor:"2,keyasint,omitempty"`
	Since int64 `cbor:"3,keyasint,omitempty"`
}

// Epoch is a signed record. It must not be modified.
type Epoch struct {
	ID ID
	Terms
	Facts

	signatures []Signature // of signing keys
	issued     Signature   // of the issuer, over the ID
	past       set         // the ancestors; set when the epoch becomes part of a chain
}

// wireEpoch is an epoch in CBOR.
type wireEpoch struct {
	_          struct{} `cbor:",toarray"`
	Terms      []byte
	Facts      Facts
	Signatures []Signature
	Issued     Signature
}

// Issue signs an epoch as its issuer. [Chain.Append] checks the result.
func Issue(t Terms, f Facts, identity ed25519.PrivateKey, signatures ...Signature) *Epoch {
	e := &Epoch{Terms: t, Facts: f, signatures: signatures}
	e.ID = e.hash()
	e.issued = Signature(ed25519.Sign(identity, e.issuedMessage()))
	return e
}

func (e *Epoch) hash() ID {
	return sha256.Sum256(append(e.message(), must(encoder.Marshal(e.Facts))...))
}

func (e *Epoch) issuedMessage() []byte {
	return append([]byte("gatemesh epoch issuer v1\x00"), e.ID[:]...)
}

// signedBy reports whether one of the keys has signed the terms.
func (e *Epoch) signedBy(keys []Key) bool {
	message := e.message()
	return slices.ContainsFunc(keys, func(k Key) bool {
		return slices.ContainsFunc(e.signatures, func(s Signature) bool { return ed25519.Verify(k[:], message, s[:]) })
	})
}

// Follows reports whether e is the epoch with the given ID, or descends from that epoch. e must be part of a chain.
func (e *Epoch) Follows(id ID) bool { return e.ID == id || e.past[id] }

func (e *Epoch) wire() wireEpoch {
	return wireEpoch{Terms: e.Encode(), Facts: e.Facts, Signatures: e.signatures, Issued: e.issued}
}

// decode reads epochs, but verifies no signature.
func decode(b []byte) ([]*Epoch, error) {
	if len(b) == 0 {
		return nil, nil
	}
	if len(b) > MaxSize {
		return nil, fmt.Errorf("%w: %d bytes", ErrMalformed, len(b))
	}
	var ws []wireEpoch
	if err := decoder.Unmarshal(b, &ws); err != nil {
		return nil, fmt.Errorf("%w: %w", ErrMalformed, err)
	}
	all := make([]*Epoch, len(ws))
	for i, w := range ws {
		t, err := DecodeTerms(w.Terms)
		if err != nil || len(w.Signatures) > MaxSignatures {
			return nil, ErrMalformed
		}
		all[i] = &Epoch{Terms: t, Facts: w.Facts, signatures: w.Signatures, issued: w.Issued}
		all[i].ID = all[i].hash()
	}
	return all, nil
}

func encode(all []*Epoch) []byte {
	if len(all) == 0 {
		return nil
	}
	ws := make([]wireEpoch, len(all))
	for i, e := range all {
		ws[i] = e.wire()
	}
	return must(encoder.Marshal(ws))
}

// Deterministic CBOR (RFC 8949, section 4.2.1), with limits.
var (
	encoder = must(cbor.CoreDetEncOptions().EncMode())
	decoder = must(cbor.DecOptions{
		DupMapKey: cbor.DupMapKeyEnforcedAPF, IndefLength: cbor.IndefLengthForbidden, TagsMd: cbor.TagsForbidden,
		MaxNestedLevels: 4, MaxArrayElements: maxMembers, MaxMapPairs: 16,
	}.DecMode())
)

func must[T any](v T, err error) T {
	if err != nil {
		panic(err)
	}
	return v
}
