package deviceport

import (
	"crypto/ed25519"
	"crypto/hkdf"
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"math/big"
	"slices"
	"time"

	"gatemesh/vpn/agent/control"
)

// tlsKey derives the port's key from a private WireGuard key of the cluster (RFC 5869).
func tlsKey(secret [32]byte) ed25519.PrivateKey {
	seed, _ := hkdf.Key(sha256.New, secret[:], nil, "gatemesh device port 1", ed25519.SeedSize) // the length is valid
	return ed25519.NewKeyFromSeed(seed)
}

// PinOf returns the hash of the TLS key that is derived from a private WireGuard key of the cluster. Clients pin this hash.
func PinOf(secret [32]byte) control.Pin {
	info, _ := x509.MarshalPKIXPublicKey(tlsKey(secret).Public()) // an Ed25519 key always encodes
	return sha256.Sum256(info)
}

// newCertificate returns a self-signed certificate that never expires (RFC 5280, section 4.1.2.5).
func newCertificate(secret [32]byte) (*tls.Certificate, error) {
	key := tlsKey(secret)
	template := &x509.Certificate{
		SerialNumber: big.NewInt(1), NotBefore: time.Unix(0, 0), NotAfter: time.Date(9999, 12, 31, 23, 59, 59, 0, time.UTC),
		KeyUsage: x509.KeyUsageDigitalSignature, ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth},
	}
	template.Subject.CommonName = "gatemesh"
	der, err := x509.CreateCertificate(nil, template, template, key.Public(), key) // Ed25519 needs no randomness
	if err != nil {
		return nil, fmt.Errorf("create certificate: %w", err)
	}
	leaf, err := x509.ParseCertificate(der)
	if err != nil {
		return nil, fmt.Errorf("parse certificate: %w", err)
	}
	return &tls.Certificate{Certificate: [][]byte{der}, PrivateKey: key, Leaf: leaf}, nil
}

// keyring has a certificate for each valid key, the current one first. It is read only.
type keyring struct {
	secrets      [][32]byte
	certificates []*tls.Certificate
}

// loadKeys replaces the keyring if the cluster's keys have changed.
func (p *Port) loadKeys() error {
	secrets, err := p.cfg.Secrets()
	if err != nil || slices.Equal(secrets, p.keys.Load().secrets) {
		return err
	}
	next := &keyring{secrets: secrets}
	for _, secret := range secrets {
		c, err := newCertificate(secret)
		if err != nil {
			return err
		}
		next.certificates = append(next.certificates, c)
	}
	p.keys.Store(next)
	return nil
}

// certificate returns the certificate that the client selects by server name (SNI), or else the current one.
func (p *Port) certificate(hello *tls.ClientHelloInfo) (*tls.Certificate, error) {
	all := p.keys.Load().certificates
	if len(all) == 0 {
		return nil, errors.New("the cluster has no valid key")
	}
	asked := func(c *tls.Certificate) bool { return control.PinOf(c.Leaf).ServerName() == hello.ServerName }
	return all[max(0, slices.IndexFunc(all, asked))], nil
}

// Pin returns the pin of the current key, also while the port is closed; zero: there is no valid key.
func (p *Port) Pin() control.Pin {
	secrets, err := p.cfg.Secrets()
	if err != nil || len(secrets) == 0 {
		return control.Pin{}
	}
	return PinOf(secrets[0])
}
