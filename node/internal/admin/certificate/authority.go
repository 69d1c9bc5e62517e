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
	"errors"
	"fmt"
	"math/big"
	"net"
	"net/netip"
	"net/url"
	"slices"
	"strings"
	"time"

	"gatemesh/cluster"
	"gatemesh/cluster/model"
	"gatemesh/internal/gateway"
	"gatemesh/node/api"
)

const (
	day = 24 * time.Hour
	// A gateway's certificate is served for one period, and is valid for 397 days. Browsers reject more than 398.
	period      = 337 * day
	clockMargin = 30 * day // extra validity before and after the period
)

// The CA is valid from 1970 to 2100, which covers any time that a gateway's clock may show. The CA must not expire,
// because it is replaced only when a gateway is evicted.
var (
	authorityBegins = time.Unix(0, 0)
	authorityEnds   = time.Date(2100, 1, 1, 0, 0, 0, 0, time.UTC)
)

// authority is the cluster's certificate authority.
type authority struct {
	key   *ecdsa.PrivateKey
	cert  *x509.Certificate
	names []string // names that the CA can sign for
	left  []string // names that the CA cannot sign for; see constrain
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
		Subject:               pkix.Name{CommonName: "gatemesh cluster " + fingerprint(spki)[:8]},
		NotBefore:             authorityBegins,
		NotAfter:              authorityEnds,
		IsCA:                  true,
		BasicConstraintsValid: true,
		MaxPathLenZero:        true,
		KeyUsage:              x509.KeyUsageCertSign,
		ExtKeyUsage:           []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth},
	}
	a.names, a.left = constrain(template, names)
	template.SerialNumber = serial(spki, a.names)
	a.cert, err = a.sign(template, template, a.key)
	return a, err
}

// constrain sets the CA's name constraints to names, which must be sorted. In X.509 a permitted name also covers its
// subdomains, so constrain excludes the subdomains explicitly. That is impossible if names has both a name and its
// subdomain, such as example.com and vpn.example.com. The parent name is then not permitted and is returned in left,
// unless a wildcard (*.NAME) covers it.
func constrain(c *x509.Certificate, names []string) (permitted, left []string) {
	c.PermittedDNSDomainsCritical = true
	// A name type without a constraint would be unrestricted. RFC 2606 reserves the domain "invalid".
	c.PermittedEmailAddresses = []string{"invalid"}
	c.PermittedURIDomains = []string{"invalid"}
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

// issue returns a gateway's certificate, followed by the CA certificate. The from argument is the start of the
// certificate's period.
func (a authority) issue(key *ecdsa.PrivateKey, names []string, from time.Time) (*tls.Certificate, error) {
	public, err := key.PublicKey.Bytes()
	if err != nil {
		return nil, fmt.Errorf("encode gateway's key: %w", err)
	}
	template := &x509.Certificate{
		SerialNumber: serial(a.cert.RawSubjectPublicKeyInfo, public, names, from.Unix()),
		// Not a host name, which OpenSSL would check against the constraints.
		Subject:               pkix.Name{CommonName: "gatemesh gateway"},
		NotBefore:             from.Add(-clockMargin),
		NotAfter:              from.Add(period + clockMargin - time.Second),
		KeyUsage:              x509.KeyUsageDigitalSignature,
		ExtKeyUsage:           []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth},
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
		Fingerprint: fingerprint(a.cert.RawSubjectPublicKeyInfo),
		Names:       a.names,
		Expires:     a.cert.NotAfter,
	}
}

// periodAt returns the start of the certificate period that contains now. The parameter first is the start of the first
// period.
func periodAt(now, first time.Time) time.Time {
	first = first.Truncate(time.Second)
	from := first.Add(now.Sub(first) / period * period)
	if from.Sub(now) > day { // up to a day is treated as clock skew between this gateway and the key's creator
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

// serial derives a serial number from a certificate's content. Firefox rejects two different certificates with the same
// number.
func serial(content ...any) *big.Int {
	sum := sha256.Sum256(fmt.Appendln(nil, content...))
	return new(big.Int).SetBytes(sum[:16])
}

func fingerprint(der []byte) string {
	sum := sha256.Sum256(der)
	return hex.EncodeToString(sum[:])
}

// loopback lists the loopback names. They are safe to permit, and they ensure that every CA has constraints for DNS
// names, IPv4 and IPv6.
var loopback = []string{"localhost", "127.0.0.1", "::1"}

// names holds the host names and addresses of a cluster. Each list is sorted.
type names struct {
	own    []string // names that refer to this gateway
	shared []string // names that may refer to any gateway
	all    []string
}

// readNames returns the host names and addresses of the cluster. The own argument describes this gateway, and may be
// newer than its entry in the store.
func readNames(store *cluster.Store, own model.Gateway) (n names, err error) {
	gateways := store.Gateways()
	members := store.Admissions()
	gateways = slices.DeleteFunc(gateways, func(g model.Gateway) bool { // an evicted gateway may have forged entries
		return !slices.ContainsFunc(members, func(a cluster.Admission) bool { return gateway.IDOf(a.Key) == g.Node })
	})
	pool, err := store.Pool()
	if err != nil && !errors.Is(err, cluster.ErrNoPool) {
		return n, fmt.Errorf("read pool: %w", err)
	}
	setting := store.AdminSetting(model.SettingAdminNames)
	given, _ := model.ParseAdminNames(setting) // this version never stores an invalid value
	for _, name := range given {
		n.shared = append(n.shared, name, strings.TrimPrefix(name, "*."))
	}
	for _, prefix := range pool.All() {
		for _, p := range pool.Gateway(prefix) {
			n.shared = append(n.shared, p.Addr().String())
		}
	}
	for _, g := range append(gateways, own) {
		n.all = append(n.all, namesOf(g)...)
		for _, a := range g.Virtual {
			n.shared = append(n.shared, a.String())
		}
	}
	n.own = sorted(namesOf(own), loopback)
	n.shared = sorted(n.shared)
	n.all = sorted(n.all, n.own, n.shared)
	return n, nil
}

// namesOf returns the host names and addresses of a gateway.
func namesOf(g model.Gateway) (names []string) {
	public, _, _ := net.SplitHostPort(g.Public)
	hosts := []string{public, hostOf(g.Admin)}
	for _, a := range g.Mesh {
		hosts = append(hosts, a.Addr().String())
	}
	for _, host := range hosts {
		if name, ok := model.CertificateName(host); ok {
			names = append(names, name)
		}
	}
	return names
}

// hostOf returns the host of a URL; "" if it has none.
func hostOf(address string) string {
	u, err := url.Parse(address)
	if err != nil {
		return ""
	}
	return u.Hostname()
}

func sorted(lists ...[]string) []string {
	all := slices.Concat(lists...)
	slices.Sort(all)
	return slices.Compact(all)
}
