package control

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/sha256"
	"slices"
)

// An identity is an ECDSA P-256 key that a machine can compute again after it has lost its state. The cluster derives
// the device's permanent ID from the identity, so the machine stays one device although its WireGuard key changes.

// IdentitySource says where the private key of an identity comes from.
type IdentitySource string

// Sources of an identity. A gateway cannot verify the source. But the source is part of the ID, so the key of one
// source never stands for a device that has enrolled with the other.
const (
	IdentityTPM     IdentitySource = "tpm"     // the key never leaves the TPM
	IdentityMachine IdentitySource = "machine" // derived from the machine's identifiers, which are no secret
)

// Identity proves which machine sends an [EnrolRequest].
type Identity struct {
	Source    IdentitySource `cbor:"1,keyasint"`
	PublicKey []byte         `cbor:"2,keyasint"` // an uncompressed point (SEC 1, section 2.3.3)
	Signature []byte         `cbor:"3,keyasint"` // of [DeviceRequest.IdentityDigest], in ASN.1
}

// ID returns the permanent ID of the device with this identity.
func (i *Identity) ID() [32]byte {
	return sha256.Sum256(slices.Concat([]byte("gatemesh identity v1\x00"+i.Source+"\x00"), i.PublicKey))
}

// IdentityDigest returns what an identity signs: the device's new keys, and the [Binding] of the connection. A gateway
// that has received a signature thus cannot use it elsewhere. r.Enrol must not be nil.
func (r DeviceRequest) IdentityDigest(binding [32]byte) [32]byte {
	return authenticate(binding[:], "gatemesh identity proof v1",
		r.PublicKey[:], r.Enrol.PresharedKey[:], []byte(r.Enrol.Secret))
}

// provesIdentity reports whether the request has no identity, or an identity with a valid signature.
func (r DeviceRequest) provesIdentity(binding [32]byte) bool {
	if r.Enrol == nil || r.Enrol.Identity == nil {
		return true
	}
	i := r.Enrol.Identity
	digest := r.IdentityDigest(binding)
	key, err := ecdsa.ParseUncompressedPublicKey(elliptic.P256(), i.PublicKey)
	return err == nil && (i.Source == IdentityTPM || i.Source == IdentityMachine) &&
		ecdsa.VerifyASN1(key, digest[:], i.Signature)
}
