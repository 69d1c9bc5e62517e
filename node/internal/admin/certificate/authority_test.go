package certificate

import (
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"math/big"
	"slices"
	"testing"
	"time"
)

var today = time.Date(2030, 1, 1, 0, 0, 0, 0, time.UTC)

func must[T any](v T, err error) T {
	if err != nil {
		panic(err)
	}
	return v
}

func authorityFor(names ...string) authority {
	return must(newAuthority([]byte("secret"), sorted(names, loopback)))
}

// verify does what a client does that trusts root alone.
func verify(c *tls.Certificate, root *x509.Certificate, name string, now time.Time) error {
	o := x509.VerifyOptions{DNSName: name, Roots: x509.NewCertPool(), Intermediates: x509.NewCertPool(), CurrentTime: now}
	o.Roots.AddCert(root)
	for _, der := range c.Certificate[1:] {
		o.Intermediates.AddCert(must(x509.ParseCertificate(der)))
	}
	_, err := c.Leaf.Verify(o)
	return err
}

// Who has the authority's key can pose as the cluster, and as no other site.
func TestAuthoritySignsForNoOtherSite(t *testing.T) {
	for _, c := range []struct{ names, own, others []string }{
		{nil, loopback, []string{"example.com", "a.localhost", "192.0.2.1", "127.0.0.2", "2001:db8::1"}},
		{
			[]string{"dev", "example.com", "192.0.2.1", "2001:db8::1"},
			[]string{"dev", "example.com", "192.0.2.1", "2001:db8::1"},
			[]string{"go.dev", "*.dev", "www.example.com", "*.example.com", "*.com", "badexample.com", "192.0.2.2", "2001:db8::2"},
		},
		{
			[]string{"com", "example.com", "vpn.example.com"},
			[]string{"vpn.example.com"},
			[]string{"bank.com", "example.com", "mail.example.com", "*.example.com", "a.vpn.example.com"},
		},
		{
			[]string{"example.com", "*.vpn.example.com", "vpn.example.com", "a.vpn.example.com"},
			[]string{"vpn.example.com", "a.vpn.example.com", "b.vpn.example.com", "*.vpn.example.com"},
			[]string{"example.com", "mail.example.com", "myvpn.example.com"},
		},
	} {
		a := authorityFor(c.names...)
		// The thief may also present an authority of the same key and subject without constraints.
		free := &x509.Certificate{
			SerialNumber: big.NewInt(1), Subject: pkix.Name{CommonName: a.cert.Subject.CommonName},
			NotAfter: authorityEnds, IsCA: true, BasicConstraintsValid: true, KeyUsage: x509.KeyUsageCertSign,
		}
		forged := authority{key: a.key, cert: must(a.sign(free, free, a.key))}
		for _, name := range slices.Concat(c.own, c.others) {
			for _, signer := range []authority{a, forged} {
				cert := must(signer.issue(must(deriveKey([]byte("thief"), "")), []string{name}, today))
				if err := verify(cert, a.cert, "", today); (err == nil) != slices.Contains(c.own, name) {
					t.Errorf("authority for %v, certificate for %s: %v", c.names, name, err)
				}
			}
		}
		serverOnly := slices.Equal(a.cert.ExtKeyUsage, []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth})
		if !a.cert.PermittedDNSDomainsCritical || !a.cert.MaxPathLenZero || !serverOnly {
			t.Errorf("authority for %v: %+v", c.names, a.cert)
		}
	}
}

// Browsers and scripts hold what follows from a secret, so no version may change it.
func TestAuthorityIsStable(t *testing.T) {
	a := authorityFor("vpn.example.com")
	leaf := must(a.issue(must(deriveKey([]byte("gateway"), "")), loopback, today)).Leaf
	if got := a.describe().Fingerprint[:16] + " " + fingerprint(leaf.Raw)[:16]; got != "0788df8bcaa6b9be 7897c2755902bc22" {
		t.Errorf("fingerprints %s", got)
	}
}
