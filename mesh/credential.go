package mesh

import (
	"crypto/ed25519"
	"crypto/hkdf"
	"crypto/hmac"
	"crypto/sha256"
	"errors"
	"fmt"
)

// Kinds of credentials.
const (
	CredentialKey   = "key"   // the cluster key; has no ID
	CredentialToken = "token" // a join token; its ID is the encoded payload
	// CredentialRestored is the cluster key, proven by a gateway that was restored from a backup. It has no ID. Version
	// 0.2.0 admits whoever proves a CredentialKey, and refuses this kind.
	CredentialRestored = "restored"
	// CredentialMember has no ID, and its secret is public. Config.Accept must take only a key that is a member's.
	CredentialMember = "member"
)

// Credential is the secret with which a newcomer joins. Both sides prove that they know it.
type Credential struct {
	Kind   string   // at most 64 bytes; "" means CredentialKey
	ID     []byte   // identifies the credential within its kind; at most 4 KiB; not secret from the member
	Secret [32]byte // never sent; each side only proves that it knows the secret
	// Fingerprint is a prefix of the SHA-256 of the expected member's key, at least 16 bytes. Nothing is sent to any
	// other gateway. If Fingerprint is nil, any member is accepted.
	Fingerprint []byte
}

const (
	maxCredential  = 4 << 10 // maximum size of a credential's ID
	minFingerprint = 16      // in bytes
)

func (c Credential) withDefaults() (Credential, error) {
	if c.Kind == "" {
		c.Kind = CredentialKey
	}
	switch {
	case clip(c.Kind) != c.Kind:
		return c, fmt.Errorf("invalid kind of credential: %q", c.Kind)
	case len(c.ID) > maxCredential:
		return c, errors.New("credential ID is too long")
	case c.Fingerprint != nil && (len(c.Fingerprint) < minFingerprint || len(c.Fingerprint) > sha256.Size):
		return c, fmt.Errorf("fingerprint has %d bytes, not %d to %d", len(c.Fingerprint), minFingerprint, sha256.Size)
	}
	return c, nil
}

// isExpected reports whether key has the expected fingerprint.
func (c Credential) isExpected(key ed25519.PublicKey) bool {
	sum := sha256.Sum256(key)
	return c.Fingerprint == nil || string(sum[:len(c.Fingerprint)]) == string(c.Fingerprint)
}

// side says who makes a proof. It is an input of the proof, so an attacker cannot send a received proof back as its
// own.
type side string

const (
	newcomerSide side = "newcomer"
	memberSide   side = "member"
)

// prove returns one side's proof of the credential. The proof is an HMAC-SHA256 over the TLS exporter value (RFC 8446
// section 7.5, RFC 9266), the public keys of both gateways, and the credential's ID. The exporter value differs for
// each connection, so a man in the middle cannot forward the proof.
func (c Credential) prove(w *wire, by side, newcomer, member ed25519.PublicKey) ([]byte, error) {
	state := w.conn.ConnectionState()
	exporter, err := state.ExportKeyingMaterial("EXPORTER-gatemesh-join", nil, 32)
	if err != nil {
		return nil, fmt.Errorf("export keying material: %w", err)
	}
	label := "gatemesh join " + string(by) + " v1"
	if c.Kind != CredentialKey {
		label = "gatemesh join by " + c.Kind + " " + string(by) + " v1"
	}
	key, err := hkdf.Key(sha256.New, c.Secret[:], nil, label, sha256.Size)
	if err != nil {
		return nil, fmt.Errorf("derive proof key: %w", err)
	}
	mac := hmac.New(sha256.New, key)
	mac.Write(exporter)
	mac.Write(newcomer)
	mac.Write(member)
	mac.Write(c.ID) // last, because it is the only part of variable length
	return mac.Sum(nil), nil
}

// verify checks the other side's proof against each of secrets. On a match it returns the credential with that secret,
// and true.
func (c Credential) verify(w *wire, secrets [][32]byte, theirs []byte, newcomer, member ed25519.PublicKey) (
	Credential, bool, error,
) {
	for _, c.Secret = range secrets {
		expected, err := c.prove(w, newcomerSide, newcomer, member)
		if err != nil {
			return c, false, err
		}
		if hmac.Equal(theirs, expected) {
			return c, true, nil
		}
	}
	return c, false, nil
}
