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
	o := x509.VerifyOptions{
		DNSName:       name,
		Roots:         x509.NewCertPool(),
		Intermediates: x509.NewCertPool(),
		CurrentTime:   now,
	}
	o.Roots.AddCert(root)
	for _, der := range c.Certificate[1:] {
		o.Intermediates.AddCert(must(x509.ParseCertificate(der)))
	}
	_, err := c.Leaf.Verify(o)
	return err
}

// A thief of the authority's key can pose as the cluster, and as no other site.
func TestAuthoritySignsForNoOtherSite(t *testing.T) {
	for _, c := range []struct {
		name     string
		names    []string // of the cluster
		accepted []string
		rejected []string
	}{
		{
			name:     "only loopback",
			accepted: loopback,
			rejected: []string{"example.com", "a.localhost", "192.0.2.1", "127.0.0.2", "2001:db8::1"},
		},
		{
			name:     "names and addresses",
			names:    []string{"dev", "example.com", "192.0.2.1", "2001:db8::1"},
			accepted: []string{"dev", "example.com", "192.0.2.1", "2001:db8::1"},
			rejected: []string{"go.dev", "*.dev", "www.example.com", "*.example.com", "*.com", "badexample.com", "192.0.2.2", "2001:db8::2"},
		},
		{
			name:     "a name and its parents",
			names:    []string{"com", "example.com", "vpn.example.com"},
			accepted: []string{"vpn.example.com"},
			rejected: []string{"bank.com", "example.com", "mail.example.com", "*.example.com", "a.vpn.example.com"},
		},
		{
			name:     "a wildcard",
			names:    []string{"example.com", "*.vpn.example.com", "vpn.example.com", "a.vpn.example.com"},
			accepted: []string{"vpn.example.com", "a.vpn.example.com", "b.vpn.example.com", "*.vpn.example.com"},
			rejected: []string{"example.com", "mail.example.com", "myvpn.example.com"},
		},
	} {
		t.Run(c.name, func(t *testing.T) {
			a := authorityFor(c.names...)
			for kind, signer := range map[string]authority{"real": a, "unconstrained": withoutConstraints(a)} {
				try := func(name string) error {
					cert := must(signer.issue(must(deriveKey([]byte("thief"), "")), []string{name}, today))
					return verify(cert, a.cert, "", today)
				}
				for _, name := range c.accepted {
					if err := try(name); err != nil {
						t.Errorf("a certificate for %s from the %s CA is rejected: %v", name, kind, err)
					}
				}
				for _, name := range c.rejected {
					if try(name) == nil {
						t.Errorf("a certificate for %s from the %s CA is accepted, want it rejected", name, kind)
					}
				}
			}
			if !a.cert.PermittedDNSDomainsCritical {
				t.Error("the name constraints are not critical")
			}
			if !a.cert.MaxPathLenZero {
				t.Error("the CA may sign other CAs, want a path length of 0")
			}
			if got := a.cert.ExtKeyUsage; !slices.Equal(got, []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth}) {
				t.Errorf("ExtKeyUsage = %v, want only server authentication", got)
			}
		})
	}
}

// withoutConstraints returns an authority with the same key and subject, as a thief may present it.
func withoutConstraints(a authority) authority {
	template := &x509.Certificate{
		SerialNumber:          big.NewInt(1),
		Subject:               pkix.Name{CommonName: a.cert.Subject.CommonName},
		NotAfter:              authorityEnds,
		IsCA:                  true,
		BasicConstraintsValid: true,
		KeyUsage:              x509.KeyUsageCertSign,
	}
	return authority{key: a.key, cert: must(a.sign(template, template, a.key))}
}

// Browsers and scripts pin the fingerprints that follow from a secret, so no version may change them.
func TestAuthorityIsStable(t *testing.T) {
	a := authorityFor("vpn.example.com")
	leaf := must(a.issue(must(deriveKey([]byte("gateway"), "")), loopback, today)).Leaf
	if got, want := a.describe().Fingerprint[:16], "0788df8bcaa6b9be"; got != want {
		t.Errorf("the CA's fingerprint begins with %s, want %s", got, want)
	}
	if got, want := fingerprint(leaf.Raw)[:16], "7897c2755902bc22"; got != want {
		t.Errorf("the gateway's fingerprint begins with %s, want %s", got, want)
	}
}
