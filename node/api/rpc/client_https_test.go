package rpc

import (
	"crypto/ed25519"
	"crypto/rand"
	"crypto/sha256"
	"crypto/x509"
	"crypto/x509/pkix"
	"testing"
	"time"
)

type signedKey struct {
	*x509.Certificate
	key ed25519.PrivateKey
}

// certify makes a certificate; without an issuer that of an authority.
func certify(t *testing.T, issuer *signedKey) *signedKey {
	public, key, _ := ed25519.GenerateKey(nil)
	c := &x509.Certificate{Subject: pkix.Name{CommonName: "gateway"}, NotAfter: time.Now().Add(time.Hour), BasicConstraintsValid: true}
	if issuer == nil {
		c.IsCA = true
		c.Subject.CommonName = "authority"
		issuer = &signedKey{c, key}
	}
	der, err := x509.CreateCertificate(rand.Reader, c, issuer.Certificate, public, issuer.key)
	if err == nil {
		c, err = x509.ParseCertificate(der)
	}
	if err != nil {
		t.Fatal(err)
	}
	return &signedKey{c, key}
}

func TestFingerprintPinsTheChain(t *testing.T) {
	ca, otherCA := certify(t, nil), certify(t, nil)
	gateway, impostor := certify(t, ca), certify(t, otherCA)
	for name, c := range map[string]struct {
		pinned []byte
		chain  []*signedKey
		ok     bool
	}{
		"the gateway":                      {gateway.Raw, []*signedKey{gateway}, true},
		"its authority":                    {ca.Raw, []*signedKey{gateway, ca}, true},
		"its authority's key":              {ca.RawSubjectPublicKeyInfo, []*signedKey{gateway, ca}, true},
		"another cluster":                  {ca.Raw, []*signedKey{impostor, otherCA}, false},
		"the authority, merely sent along": {ca.Raw, []*signedKey{impostor, otherCA, ca}, false},
		"the gateway, merely sent along":   {gateway.Raw, []*signedKey{impostor, gateway}, false},
	} {
		var chain []*x509.Certificate
		for _, s := range c.chain {
			chain = append(chain, s.Certificate)
		}
		pin := sha256.Sum256(c.pinned)
		if err := verifyPinned(chain, pin[:]); (err == nil) != c.ok {
			t.Errorf("%s: verifyPinned = %v, want success: %v", name, err, c.ok)
		}
	}
}
