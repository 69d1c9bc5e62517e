package control

import (
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"encoding/hex"
	"errors"
	"slices"
)

// Pin identifies the device port's TLS key by the SHA-256 of its SubjectPublicKeyInfo (RFC 7469, section 2.4). All gateways of a
// cluster share that key. Rotating the cluster's WireGuard key changes the Pin; the old Pin stays valid until the old WireGuard
// key is retired.
type Pin [32]byte

// PinOf returns the Pin of a certificate.
func PinOf(c *x509.Certificate) Pin { return sha256.Sum256(c.RawSubjectPublicKeyInfo) }

// ServerName returns the TLS server name (SNI, RFC 6066) with which a client selects this Pin's key.
func (p Pin) ServerName() string { return hex.EncodeToString(p[:8]) + ".gatemesh.invalid" }

// ErrOtherServer means that a server's key matches no pin: it belongs to another cluster, is a captive portal or a
// TLS-terminating proxy, or the key was retired.
var ErrOtherServer = errors.New("the server is not a gateway of this cluster")

// TLSConfig returns the client configuration for the device port: TLS 1.3 with X25519MLKEM768 only. It requests the key of the
// first pin and accepts any of the pins. Any other key fails the handshake with ErrOtherServer. A server without TLS 1.3 or that
// key exchange fails earlier, with an error from package tls.
func TLSConfig(pins ...Pin) *tls.Config {
	c := &tls.Config{
		MinVersion: tls.VersionTLS13, CurvePreferences: []tls.CurveID{tls.X25519MLKEM768},
		InsecureSkipVerify: true, // the pin replaces the checks of chain, name and dates
		VerifyConnection: func(s tls.ConnectionState) error {
			if len(s.PeerCertificates) == 0 || !slices.Contains(pins, PinOf(s.PeerCertificates[0])) {
				return ErrOtherServer
			}
			return nil
		},
	}
	if len(pins) > 0 {
		c.ServerName = pins[0].ServerName()
	}
	return c
}
