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
	// A gateway's certificate is served for one period, and valid for 397 days: more than 398 are refused by browsers.
	period      = 337 * day
	clockMargin = 30 * day // before and after the period
)

// An authority ends with an eviction and not with time, so its dates hold for any clock that a gateway may have.
var (
	authorityBegins = time.Unix(0, 0)
	authorityEnds   = time.Date(2100, 1, 1, 0, 0, 0, 0, time.UTC)
)

// authority is the cluster's certificate authority.
type authority struct {
	key   *ecdsa.PrivateKey
	cert  *x509.Certificate
	names []string // for which it can sign
	left  []string // names for which it cannot, see constrain
}

// newAuthority returns the authority that follows from a secret and the cluster's names, which include loopback.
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

// constrain limits an authority to names, which are sorted. A name in a constraint covers all below it, so these are
// excluded. That is impossible for a name with another of the cluster below it, which is left out unless *.NAME allows it.
func constrain(c *x509.Certificate, names []string) (permitted, left []string) {
	c.PermittedDNSDomainsCritical = true
	// A type of name without a constraint would be free. RFC 2606 reserves this domain.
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

// issue returns a gateway's certificate for the period that begins at from, with the authority's behind it.
func (a authority) issue(key *ecdsa.PrivateKey, names []string, from time.Time) (*tls.Certificate, error) {
	public, err := key.PublicKey.Bytes()
	if err != nil {
		return nil, fmt.Errorf("encode gateway's key: %w", err)
	}
	template := &x509.Certificate{
		SerialNumber: serial(a.cert.RawSubjectPublicKeyInfo, public, names, from.Unix()),
		Subject:      pkix.Name{CommonName: "gatemesh gateway"}, // OpenSSL would hold a host name against the constraints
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

// periodAt returns when the period began that holds now. One begins at first.
func periodAt(now, first time.Time) time.Time {
	first = first.Truncate(time.Second)
	from := first.Add(now.Sub(first) / period * period)
	if from.Sub(now) > day { // less is a clock that is behind that of the key's maker
		from = from.Add(-period)
	}
	return from
}

// deriveKey returns a P-256 key that follows from a secret (RFC 5869). All versions must derive the same.
func deriveKey(secret []byte, purpose string) (*ecdsa.PrivateKey, error) {
	for ; ; purpose += "+" {
		b, err := hkdf.Key(sha256.New, secret, nil, purpose, 32)
		if err != nil {
			return nil, fmt.Errorf("derive key: %w", err)
		}
		if key, err := ecdsa.ParseRawPrivateKey(elliptic.P256(), b); err == nil { // one number in 2³² is too large
			return key, nil
		}
	}
}

// serial returns a serial number that follows from a certificate's content. Firefox refuses two under one number.
func serial(content ...any) *big.Int {
	sum := sha256.Sum256(fmt.Appendln(nil, content...))
	return new(big.Int).SetBytes(sum[:16])
}

func fingerprint(der []byte) string {
	sum := sha256.Sum256(der)
	return hex.EncodeToString(sum[:])
}
