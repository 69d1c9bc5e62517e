package control

import (
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"encoding/hex"
	"errors"
	"slices"
)

// Pin identifies the TLS key of the device port: the SHA-256 of its SubjectPublicKeyInfo (RFC 7469, section 2.4). All
// gateways of a cluster have the same key. A new WireGuard key of the cluster brings a new Pin; the old Pin is valid until
// the old WireGuard key is retired.
type Pin [32]byte

// PinOf returns the Pin of a certificate.
func PinOf(c *x509.Certificate) Pin { return sha256.Sum256(c.RawSubjectPublicKeyInfo) }

// ServerName returns the TLS server name (RFC 6066) with which a client asks for the key of this Pin.
func (p Pin) ServerName() string { return hex.EncodeToString(p[:8]) + ".gatemesh.invalid" }

// ErrOtherServer says that a server has none of the expected keys: it belongs to another cluster, is a captive portal or
// a proxy that ends TLS, or the key was retired.
var ErrOtherServer = errors.New("the server is not a gateway of this cluster")

// TLSConfig returns a client's configuration for the device port: TLS 1.3 with X25519MLKEM768 only. It asks for the key of
// the first pin, and accepts that of any pin. With another key the handshake fails with ErrOtherServer. A server without
// TLS 1.3 or that key exchange fails it earlier, with an error of package tls.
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
