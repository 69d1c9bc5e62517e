package certificate

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/hkdf"
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/hex"
	"encoding/pem"
	"fmt"
	"math/big"
	"net"
	"net/netip"
	"slices"
	"strings"
	"time"

	"gatemesh/node/api"
)

const (
	day = 24 * time.Hour
	// A gateway's certificate is served for one period, and is valid for 397 days. Browsers reject more than 398.
	period      = 337 * day
	clockMargin = 30 * day // extra validity before and after the period
)

// The CA is replaced by an eviction and not by expiry, so its validity covers any time that a gateway's clock may show.
var (
	authorityBegins = time.Unix(0, 0)
	authorityEnds   = time.Date(2100, 1, 1, 0, 0, 0, 0, time.UTC)
)

// authority is the cluster's certificate authority.
type authority struct {
	key   *ecdsa.PrivateKey
	cert  *x509.Certificate
	names []string // names that the CA can sign for
	left  []string // names that it cannot sign for, see constrain
}

// newAuthority derives the CA from a secret and the cluster's names, which include loopback.
func newAuthority(secret []byte, names []string) (a authority, err error) {
	if a.key, err = deriveKey(secret, "gatemesh authority key v1"); err != nil {
		return a, err
	}
	spki, err := x509.MarshalPKIXPublicKey(a.key.Public())
	if err != nil {
		return a, fmt.Errorf("encode authority's key: %w", err)
	}
	template := &x509.Certificate{
		Subject:   pkix.Name{CommonName: "gatemesh cluster " + fingerprint(spki)[:8]},
		NotBefore: authorityBegins, NotAfter: authorityEnds,
		IsCA: true, BasicConstraintsValid: true, MaxPathLenZero: true,
		KeyUsage: x509.KeyUsageCertSign, ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth},
	}
	a.names, a.left = constrain(template, names)
	template.SerialNumber = serial(spki, a.names)
	a.cert, err = a.sign(template, template, a.key)
	return a, err
}

// constrain sets the CA's name constraints to names, which must be sorted. A permitted name also covers its subdomains, so these
// are explicitly excluded. That is impossible if one subdomain is itself a cluster name; the parent name is then left out,
// unless *.NAME allows it.
func constrain(c *x509.Certificate, names []string) (permitted, left []string) {
	c.PermittedDNSDomainsCritical = true
	// A name type without a constraint would be unrestricted. RFC 2606 reserves the domain "invalid".
	c.PermittedEmailAddresses, c.PermittedURIDomains = []string{"invalid"}, []string{"invalid"}
	for _, name := range names {
		addr, err := netip.ParseAddr(name)
		zone, isZone := strings.CutPrefix(name, "*.")
		covers := func(z string) bool { return strings.HasPrefix(z, "*.") && strings.HasSuffix("."+name, z[1:]) }
		below := func(other string) bool { return strings.HasSuffix(other, "."+name) }
		switch {
		case err == nil:
			all := net.CIDRMask(addr.BitLen(), addr.BitLen())
			c.PermittedIPRanges = append(c.PermittedIPRanges, &net.IPNet{IP: addr.AsSlice(), Mask: all})
		case isZone:
			c.PermittedDNSDomains = append(c.PermittedDNSDomains, zone)
		case slices.ContainsFunc(names, covers):
		case slices.ContainsFunc(names, below):
			left = append(left, name)
			continue
		default:
			c.PermittedDNSDomains = append(c.PermittedDNSDomains, name)
			c.ExcludedDNSDomains = append(c.ExcludedDNSDomains, "."+name)
		}
		permitted = append(permitted, name)
	}
	return permitted, left
}

// issue returns a gateway's certificate for the period that begins at from, followed by the CA certificate.
func (a authority) issue(key *ecdsa.PrivateKey, names []string, from time.Time) (*tls.Certificate, error) {
	public, err := key.PublicKey.Bytes()
	if err != nil {
		return nil, fmt.Errorf("encode gateway's key: %w", err)
	}
	template := &x509.Certificate{
		SerialNumber: serial(a.cert.RawSubjectPublicKeyInfo, public, names, from.Unix()),
		Subject:      pkix.Name{CommonName: "gatemesh gateway"}, // OpenSSL would check a host name here against the constraints
		NotBefore:    from.Add(-clockMargin), NotAfter: from.Add(period + clockMargin - time.Second),
		KeyUsage: x509.KeyUsageDigitalSignature, ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth},
		BasicConstraintsValid: true,
	}
	for _, name := range names {
		if ip := net.ParseIP(name); ip != nil {
			template.IPAddresses = append(template.IPAddresses, ip)
		} else {
			template.DNSNames = append(template.DNSNames, name)
		}
	}
	leaf, err := a.sign(template, a.cert, key)
	if err != nil {
		return nil, err
	}
	return &tls.Certificate{Certificate: [][]byte{leaf.Raw, a.cert.Raw}, PrivateKey: key, Leaf: leaf}, nil
}

// sign uses no randomness (RFC 6979), so the same template yields the same bytes.
func (a authority) sign(template, parent *x509.Certificate, subject *ecdsa.PrivateKey) (*x509.Certificate, error) {
	der, err := x509.CreateCertificate(nil, template, parent, subject.Public(), a.key)
	if err != nil {
		return nil, fmt.Errorf("sign certificate: %w", err)
	}
	return x509.ParseCertificate(der)
}

func (a authority) describe() api.Authority {
	return api.Authority{
		Certificate: string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: a.cert.Raw})),
		Fingerprint: fingerprint(a.cert.RawSubjectPublicKeyInfo), Names: a.names, Expires: a.cert.NotAfter,
	}
}

// periodAt returns the start of the period that contains now. Periods are aligned to first.
func periodAt(now, first time.Time) time.Time {
	first = first.Truncate(time.Second)
	from := first.Add(now.Sub(first) / period * period)
	if from.Sub(now) > day { // less than a day is taken as clock skew to the key's creator
		from = from.Add(-period)
	}
	return from
}

// deriveKey derives a P-256 key from a secret (RFC 5869). The result must be the same in all versions.
func deriveKey(secret []byte, purpose string) (*ecdsa.PrivateKey, error) {
	for ; ; purpose += "+" {
		b, err := hkdf.Key(sha256.New, secret, nil, purpose, 32)
		if err != nil {
			return nil, fmt.Errorf("derive key: %w", err)
		}
		if key, err := ecdsa.ParseRawPrivateKey(elliptic.P256(), b); err == nil { // one value in 2³² is out of range
			return key, nil
		}
	}
}

// serial derives a serial number from a certificate's content. Firefox rejects two different certificates with the same number.
func serial(content ...any) *big.Int {
	sum := sha256.Sum256(fmt.Appendln(nil, content...))
	return new(big.Int).SetBytes(sum[:16])
}

func fingerprint(der []byte) string {
	sum := sha256.Sum256(der)
	return hex.EncodeToString(sum[:])
}
