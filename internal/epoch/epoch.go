// Package epoch is the signed history of a cluster: who was evicted, which WireGuard key is current, and which keys may
// sign the next change. Gateways and clients verify the history with the same code. The package does no I/O, and no
// result depends on a clock.
//
// An [Epoch] is one signed record, and names its parents by their hashes. A [Chain] is a set of epochs with all their
// ancestors. docs/design/trust.md has the reasons.
//
// An epoch has two parts. The proposal has everything that decides: parents, issuer, members, evictions and keys. The
// signing key signs it, and its hash is the epoch's ID. The issuer adds the metadata at the commit, and signs it
// together with the ID and the other signatures. So an administrator can sign a draft with an offline key, while the
// base of a renewal is still the data at the moment of the commit.
//
// Before a peer is admitted, each page of epochs is merged by itself. That gives a sender no new power, because any
// sender can withhold later epochs. A thief can sign one of its own epochs in two ways; a client that has the other
// version then downloads the whole chain each time.
package epoch

import (
	"bytes"
	"crypto/ed25519"
	"crypto/hmac"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"slices"

	"github.com/fxamacker/cbor/v2"

	"gatemesh/internal/gateway"
)

// Limits of an epoch.
const (
	maxParents    = MaxEpochs // an eviction names all heads, however many a thief has made
	maxMembers    = 8192
	MaxSigners    = 4
	MaxSignatures = 16
	maxRecord     = 1 << 20 // bytes; the other limits imply it
)

// ErrMalformed says that bytes are not an epoch or a chain.
var ErrMalformed = errors.New("malformed epoch")

// Hash is a SHA-256.
type Hash [32]byte

// ID identifies an epoch. It is the hash of the proposal alone, so one signature of a signing key makes one epoch,
// whatever the issuer adds.
type ID Hash

// String returns the first 16 hex digits.
func (id ID) String() string { return hex.EncodeToString(id[:8]) }

func compareIDs(a, b ID) int { return bytes.Compare(a[:], b[:]) }

// Key is a public key: Ed25519, or X25519 for WireGuard.
type Key [32]byte

// KeyOf returns the public half of a signing key.
func KeyOf(private ed25519.PrivateKey) Key { return Key(private.Public().(ed25519.PublicKey)) }

// Signature is a signing key's public half, followed by its Ed25519 signature. Because it names its key, it is verified
// only once, however many keys are in force. So the number of verifications is proportional to the bytes received.
type Signature [ed25519.PublicKeySize + ed25519.SignatureSize]byte

func (s Signature) key() Key { return Key(s[:ed25519.PublicKeySize]) }

func (s Signature) verify(message []byte) bool {
	return ed25519.Verify(s[:ed25519.PublicKeySize], message, s[ed25519.PublicKeySize:])
}

// issuerSignature is an Ed25519 signature by [Proposal.Issuer].
type issuerSignature [ed25519.SignatureSize]byte

// Secret is known to the gateways that have entered a renewal, and to no gateway that the renewal excludes.
type Secret [32]byte

// Derive returns a value that only holders of the secret can compute. Values for different purposes are independent.
func (s Secret) Derive(purpose string) [32]byte {
	mac := hmac.New(sha256.New, s[:])
	mac.Write([]byte("gatemesh epoch v1\x00" + purpose))
	return [32]byte(mac.Sum(nil))
}

// Commitment returns the public value by which a [Proposal] identifies the secret.
func (s Secret) Commitment() Hash { return s.Derive("commitment") }

// SigningKey returns the key with which gateways sign later epochs, unless the cluster has an offline key.
func (s Secret) SigningKey() ed25519.PrivateKey {
	seed := s.Derive("signing key")
	return ed25519.NewKeyFromSeed(seed[:])
}

// Proposal is the part of an epoch that the signing key signs.
type Proposal struct {
	Parents []ID `cbor:"1,keyasint,omitempty"` // the heads of the issuer's chain; none in a cluster's first epoch
	Issuer  Key  `cbor:"2,keyasint"`           // the identity of the issuing gateway

	// Renewal is the commitment of a new [Secret]. If it is set, the epoch is a renewal: it replaces all shared keys,
	// ends all credentials, and makes the issuer's data the base for every member. Only a renewal has Members and
	// Evicts.
	Renewal Hash         `cbor:"3,keyasint,omitzero"`
	Members []gateway.ID `cbor:"4,keyasint,omitempty"` // the gateways that stay
	Evicts  []gateway.ID `cbor:"5,keyasint,omitempty"`

	WireGuard Key   `cbor:"6,keyasint,omitzero"`  // the cluster's new WireGuard key; zero: unchanged
	Signers   []Key `cbor:"7,keyasint,omitempty"` // any one of these keys signs later epochs; none: unchanged
	Offline   bool  `cbor:"8,keyasint,omitempty"` // no gateway holds the Signers
}

// Renews reports whether the epoch is a renewal.
func (t *Proposal) Renews() bool { return t.Renewal != Hash{} }

// Lists reports whether a gateway is among the members of a renewal.
func (t *Proposal) Lists(n gateway.ID) bool { return slices.Contains(t.Members, n) }

// IssuerID returns the ID of the issuing gateway.
func (t *Proposal) IssuerID() gateway.ID { return gateway.IDOf(t.Issuer[:]) }

func (t *Proposal) valid() bool {
	switch {
	case len(t.Parents) > maxParents, len(t.Members) > maxMembers,
		len(t.Evicts) > maxMembers, len(t.Signers) > MaxSigners:
		return false
	case t.Offline && len(t.Signers) == 0:
		return false
	case !t.Renews():
		return len(t.Parents) > 0 && len(t.Members)+len(t.Evicts) == 0
	}
	return t.Lists(t.IssuerID()) && !slices.ContainsFunc(t.Evicts, t.Lists) &&
		(len(t.Parents) > 0 || len(t.Signers) > 0)
}

// Encode returns the only encoding of the proposal.
func (t *Proposal) Encode() []byte { return must(encoder.Marshal(t)) }

// DecodeProposal reads what Encode wrote. The error wraps ErrMalformed.
func DecodeProposal(b []byte) (t Proposal, err error) {
	if err := decoder.Unmarshal(b, &t); err != nil {
		return t, fmt.Errorf("%w: %w", ErrMalformed, err)
	}
	if !t.valid() || !bytes.Equal(t.Encode(), b) {
		return t, ErrMalformed
	}
	return t, nil
}

func (t *Proposal) message() []byte {
	return append([]byte("gatemesh epoch proposal v1\x00"), t.Encode()...)
}

// Sign returns the signature of a signing key.
func (t *Proposal) Sign(key ed25519.PrivateKey) Signature {
	public := KeyOf(key)
	return Signature(slices.Concat(public[:], ed25519.Sign(key, t.message())))
}

// Metadata is what the issuer adds at the moment at which the epoch begins. Only the issuer signs the metadata.
type Metadata struct {
	// Vector is the hash of the issuer's version vector in a renewal: the point up to which earlier writes count.
	Vector Hash `cbor:"1,keyasint,omitzero"`
	// At is the issuer's time, and Since the earliest time of a theft, in Unix milliseconds. Both are only shown to
	// people.
	At    int64 `cbor:"2,keyasint,omitempty"`
	Since int64 `cbor:"3,keyasint,omitempty"`
}

// Epoch is a signed record. It must not be modified.
type Epoch struct {
	ID ID
	Proposal
	Metadata

	signatures []Signature     // of signing keys
	issued     issuerSignature // over the ID, the metadata and the signatures
	encoded    []byte          // the wireEpoch
	checksum   Hash            // of encoded
}

// wireEpoch is an epoch in CBOR. Several epochs form a CBOR sequence (RFC 8742).
type wireEpoch struct {
	_          struct{} `cbor:",toarray"`
	Proposal   []byte
	Metadata   Metadata
	Signatures []Signature
	Issued     issuerSignature
}

// Issue signs an epoch as its issuer. [Chain.Append] checks the result.
func Issue(t Proposal, f Metadata, identity ed25519.PrivateKey, signatures ...Signature) *Epoch {
	e := &Epoch{Proposal: t, Metadata: f, signatures: signatures}
	e.ID = e.hash()
	e.issued = issuerSignature(ed25519.Sign(identity, e.issuedMessage()))
	e.setEncoding(e.Encode())
	return e
}

func (e *Epoch) hash() ID { return sha256.Sum256(e.message()) }

const issuerContext = "gatemesh epoch issuer v1\x00"

func (e *Epoch) issuedMessage() []byte {
	added := must(encoder.Marshal([]any{e.Metadata, e.signatures}))
	return slices.Concat([]byte(issuerContext), e.ID[:], added)
}

// verifySignatures reports whether the issuer's signature and all other signatures are valid.
func (e *Epoch) verifySignatures() bool {
	if !ed25519.Verify(e.Issuer[:], e.issuedMessage(), e.issued[:]) && !e.issuedInFormat4() {
		return false
	}
	message := e.message()
	return !slices.ContainsFunc(e.signatures, func(s Signature) bool { return !s.verify(message) })
}

// signedBy reports whether one of the keys has signed the proposal. It relies on verifySignatures.
func (e *Epoch) signedBy(keys []Key) bool {
	return slices.ContainsFunc(e.signatures, func(s Signature) bool { return slices.Contains(keys, s.key()) })
}

// Record returns the encoding of the whole epoch, for [LoadFrom]. The caller must not modify it.
func (e *Epoch) Record() []byte { return e.encoded }

// setEncoding completes an epoch, given the encoding of its proposal.
func (e *Epoch) setEncoding(proposal []byte) {
	e.encoded = must(encoder.Marshal(wireEpoch{
		Proposal: proposal, Metadata: e.Metadata, Signatures: e.signatures, Issued: e.issued,
	}))
	e.checksum = sha256.Sum256(e.encoded)
}

// decode reads epochs, but verifies no signature.
func decode(b []byte) ([]*Epoch, error) {
	all, rest, err := decodePrefix(b)
	if err == nil && len(rest) > 0 {
		return nil, fmt.Errorf("%w: %w", ErrMalformed, io.ErrUnexpectedEOF)
	}
	return all, err
}

// decodePrefix is like decode, but the last epoch may be incomplete. The result rest is the beginning of that epoch.
func decodePrefix(b []byte) (all []*Epoch, rest []byte, err error) {
	if len(b) > MaxSize {
		return nil, nil, fmt.Errorf("%w: %d bytes", ErrMalformed, len(b))
	}
	for ; len(b) > 0; b = rest {
		var w wireEpoch
		if rest, err = decoder.UnmarshalFirst(b, &w); errors.Is(err, io.ErrUnexpectedEOF) && len(b) < maxRecord {
			return all, b, nil
		} else if err != nil {
			return nil, nil, fmt.Errorf("%w: %w", ErrMalformed, err)
		}
		t, err := DecodeProposal(w.Proposal)
		if err != nil || len(w.Signatures) > MaxSignatures || len(all) == MaxEpochs {
			return nil, nil, ErrMalformed
		}
		e := &Epoch{Proposal: t, Metadata: w.Metadata, signatures: w.Signatures, issued: w.Issued}
		e.ID = e.hash()
		e.setEncoding(w.Proposal)
		all = append(all, e)
	}
	return all, nil, nil
}

func encode(all []*Epoch) (b []byte) {
	for _, e := range all {
		b = append(b, e.encoded...)
	}
	return b
}

// Deterministic CBOR (RFC 8949, section 4.2.1), with limits.
var (
	encoder = must(cbor.CoreDetEncOptions().EncMode())
	decoder = must(cbor.DecOptions{
		DupMapKey:        cbor.DupMapKeyEnforcedAPF,
		IndefLength:      cbor.IndefLengthForbidden,
		TagsMd:           cbor.TagsForbidden,
		MaxNestedLevels:  4,
		MaxArrayElements: maxParents,
		MaxMapPairs:      16,
	}.DecMode())
)

func must[T any](v T, err error) T {
	if err != nil {
		panic(err)
	}
	return v
}
