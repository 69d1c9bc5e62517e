package vpn

import (
	"crypto/aes"
	"crypto/cipher"

	"golang.org/x/sys/cpu"

	"gatemesh/vpn/noise"
)

// HasAES reports whether this processor has the instructions that make AES-GCM fast, and constant in time.
var HasAES = (cpu.X86.HasAES && cpu.X86.HasPCLMULQDQ) || (cpu.ARM64.HasAES && cpu.ARM64.HasPMULL)

// suite is a cipher for transport messages. A device always has WireGuard's. For a trunk, the responder chooses.
//
// Each suite has its own preshared key, which the handshake mixes into the response's tag and into the keys. So the
// choice is authenticated, and no key serves two ciphers.
type suite struct {
	label       string // of the preshared key
	newAEAD     func(*Key) cipher.AEAD
	maxMessages uint64 // under one key
}

var (
	chaChaSuite = &suite{"gatemesh trunk v2", noise.NewAEAD, RekeyAfterMessages}

	// A message has at most 2^12 blocks, so a key encrypts at most 2^36. That keeps an attacker's advantage near 2^-57,
	// as in TLS 1.3 (RFC 8446, section 5.5). The limit of 2^52 forgeries (RFC 9001, section 6.6) cannot be reached
	// within RejectAfterTime.
	aesSuite = &suite{"gatemesh trunk v2 aes-256-gcm", newAESGCM, 1 << 24}
)

// psk derives a trunk's preshared key from one of Trunk.Secrets. The preshared key also separates trunk handshakes from
// backup peer handshakes, which use the same gateway key.
func (s *suite) psk(secret Key) *Key { return new(noise.DeriveKey(s.label, secret)) }

// suites returns all suites. The first is this gateway's choice.
func (t *Trunk) suites() [2]*suite {
	if t.AES {
		return [2]*suite{aesSuite, chaChaSuite}
	}
	return [2]*suite{chaChaSuite, aesSuite}
}

// aesGCM is AES-256-GCM. It keeps the block cipher for eraseAEAD, because that has a copy of the key too.
type aesGCM struct {
	cipher.AEAD
	block cipher.Block
}

func newAESGCM(key *Key) cipher.AEAD {
	block, err := aes.NewCipher(key[:])
	if err != nil {
		panic(err) // the key length is correct
	}
	aead, err := cipher.NewGCM(block)
	if err != nil {
		panic(err) // only in a FIPS-only build, which refuses the handshake's cipher too
	}
	return &aesGCM{aead, block}
}
