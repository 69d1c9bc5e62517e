package certificate

import (
	"bytes"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"io"
	"log/slog"
	"os"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"gatemesh/node/api"
)

const maxFile = 1 << 20 // bytes

// Files holds the paths of a certificate with its chain and of its key, both in PEM. The two may be the same file.
type Files struct{ Cert, Key string }

// Check returns an *api.Error if the files cannot be served.
func (f Files) Check(now time.Time) error {
	_, err := f.load(now)
	return err
}

func (f Files) load(now time.Time) (*tls.Certificate, error) {
	const unreadable = "name a file that the gateway's user may read"
	chain, err := readFile(f.Cert)
	if err != nil {
		return nil, api.Hintf(unreadable, "cannot read the certificate: %w", err)
	}
	key, err := readFile(f.Key)
	if err != nil {
		return nil, api.Hintf(unreadable, "cannot read the certificate's key: %w", err)
	}
	cert, err := tls.X509KeyPair(chain, key)
	switch {
	case !bytes.Contains(chain, []byte("-----BEGIN CERTIFICATE-----")):
		return nil, api.Hintf("--admin-cert takes the certificate in PEM, --admin-key its key", "%s holds no certificate", f.Cert)
	case !bytes.Contains(key, []byte("PRIVATE KEY-----")):
		return nil, api.Hintf("--admin-cert takes the certificate in PEM, --admin-key its key", "%s holds no private key", f.Key)
	case err != nil && bytes.Contains(key, []byte("ENCRYPTED")):
		return nil, api.Hintf("`openssl pkey` removes the passphrase", "the key in %s has a passphrase", f.Key)
	case err != nil && strings.Contains(err.Error(), "does not match"): // crypto/tls has no error value for this
		return nil, api.Hintf("use the key that it was requested with, and put the certificate before its chain",
			"the certificate in %s does not fit the key in %s", f.Cert, f.Key)
	case err != nil:
		return nil, api.Hintf("copy both files again", "%s and %s are not a valid certificate and key: %w", f.Cert, f.Key, err)
	case now.After(cert.Leaf.NotAfter):
		return nil, api.Hintf("renew it, or use the cluster's own with --admin-cert none",
			"the certificate in %s expired on %s; this host's time is %s", f.Cert, dateOf(cert.Leaf.NotAfter), dateOf(now))
	}
	return &cert, nil
}

// readFile reads at most maxFile bytes of a regular file. A pipe could block for ever.
func readFile(path string) ([]byte, error) {
	if info, err := os.Stat(path); err == nil && (!info.Mode().IsRegular() || info.Size() > maxFile) {
		return nil, fmt.Errorf("%s is not a regular file of at most %d bytes", path, maxFile)
	}
	f, err := os.Open(path)
	if err != nil {
		return nil, err
	}
	defer f.Close()
	return io.ReadAll(io.LimitReader(f, maxFile))
}

func dateOf(t time.Time) string { return t.UTC().Format("2006-01-02 15:04 UTC") }

// externalCert is a certificate that an external CA has signed.
type externalCert struct {
	cert    *tls.Certificate // nil if there is none yet
	failure error            // error of the last attempt to replace cert
}

// fromFiles loads and reloads a certificate from Files.
type fromFiles struct {
	Files
	log *slog.Logger
	is  atomic.Pointer[externalCert] // has a certificate once start has succeeded
}

func (f *fromFiles) start(now time.Time) error {
	cert, err := f.load(now)
	f.is.Store(&externalCert{cert: cert})
	return err
}

// reload reads the files again. If they are unusable, the previous certificate stays in use.
func (f *fromFiles) reload(now time.Time) {
	cert, err := f.load(now)
	was := f.is.Load()
	if err == nil && now.Before(cert.Leaf.NotBefore) && !cert.Leaf.Equal(was.cert.Leaf) && now.Before(was.cert.Leaf.NotAfter) {
		err = fmt.Errorf("the certificate in %s is not valid before %s", f.Cert, dateOf(cert.Leaf.NotBefore))
	}
	if err != nil {
		cert = was.cert
		if was.failure == nil {
			f.log.Warn("certificate files are not usable; keeping the last certificate", "err", err)
		}
	}
	f.is.Store(&externalCert{cert, err})
}

func (f *fromFiles) problems(now time.Time) []api.Check {
	const hint = "put a valid certificate and its key into the files; the gateway reads them every minute"
	is := f.is.Load()
	leaf := is.cert.Leaf
	var c api.Check
	switch left := leaf.NotAfter.Sub(now); {
	case left < 0:
		c = warning(hint, "the certificate of the web page expired on %s", dateOf(leaf.NotAfter))
		c.Result = api.Fail
	case now.Before(leaf.NotBefore):
		c = warning("check this host's clock", "the certificate of the web page is not valid before %s", dateOf(leaf.NotBefore))
	case left < min(30*day, lifetime(leaf)/4): // ACME clients renew when a third is left
		c = warning(hint, "the certificate of the web page expires on %s", dateOf(leaf.NotAfter))
	case is.failure != nil:
		c = warning(hint, "the web page keeps its last certificate")
	default:
		return nil
	}
	if is.failure != nil {
		c.Text += ": " + is.failure.Error()
	}
	return []api.Check{c}
}

func lifetime(c *x509.Certificate) time.Duration { return c.NotAfter.Sub(c.NotBefore) }

// hostIn returns the first of hosts for which leaf is valid, or else leaf's first name. It returns hosts[0] if leaf has no names
// or has a wildcard, since the other names in a wildcard certificate usually belong to the company's web site.
func hostIn(leaf *x509.Certificate, hosts []string) string {
	if i := slices.IndexFunc(hosts, func(h string) bool { return leaf.VerifyHostname(h) == nil }); i >= 0 {
		return hosts[i]
	}
	if len(leaf.DNSNames) == 0 || slices.ContainsFunc(leaf.DNSNames, func(n string) bool { return strings.Contains(n, "*") }) {
		return hosts[0]
	}
	return leaf.DNSNames[0]
}
