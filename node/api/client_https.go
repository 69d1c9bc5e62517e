package api

import (
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"encoding/hex"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"strings"
	"time"
)

// Trust says which certificates a client accepts. The zero value uses the system's CAs.
type Trust struct {
	Authorities *x509.CertPool
	// Fingerprint is the SHA-256 of the gateway's certificate, of its CA's certificate, or of the public key of either. If it is
	// set, the host name is not verified.
	Fingerprint []byte
}

// ParseFingerprint reads 64 hex digits, with or without colons.
func ParseFingerprint(s string) ([]byte, bool) {
	b, err := hex.DecodeString(strings.ReplaceAll(s, ":", ""))
	return b, err == nil && len(b) == sha256.Size
}

// NewRemoteClient returns a client of the gateway at https://HOST[:PORT][/PATH], which sends an API token.
func NewRemoteClient(server, token string, trust Trust) (*Client, error) {
	if !strings.Contains(server, "://") {
		server = "https://" + server
	}
	u, err := url.Parse(server)
	if err != nil || u.Scheme != "https" || u.Host == "" || u.User != nil || u.Fragment != "" || u.RawQuery != "" {
		return nil, Hintf("give the address of its web page, such as https://gateway.example.org:7443", "the server's address is malformed")
	}
	config := &tls.Config{RootCAs: trust.Authorities}
	if trust.Fingerprint != nil {
		config.InsecureSkipVerify = true // VerifyConnection checks the pin instead
		config.VerifyConnection = func(s tls.ConnectionState) error { return verifyPinned(s.PeerCertificates, trust.Fingerprint) }
	}
	where := "https://" + u.Host + strings.TrimRight(u.EscapedPath(), "/")
	return &Client{where: where, base: where + "/api", token: token, http: http.Client{
		Transport:     &http.Transport{Proxy: http.ProxyFromEnvironment, TLSClientConfig: config, TLSHandshakeTimeout: 10 * time.Second},
		CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse },
	}}, nil
}

var errFingerprint = errors.New("its certificate has another fingerprint")

// verifyPinned accepts a chain whose leaf has the fingerprint, or is signed by a certificate in the chain that has it.
func verifyPinned(chain []*x509.Certificate, fingerprint []byte) error {
	roots, others := x509.NewCertPool(), x509.NewCertPool()
	for i, c := range chain {
		pin := [sha256.Size]byte(fingerprint)
		switch pinned := sha256.Sum256(c.Raw) == pin || sha256.Sum256(c.RawSubjectPublicKeyInfo) == pin; {
		case pinned && i == 0:
			return nil
		case pinned:
			roots.AddCert(c)
		default:
			others.AddCert(c)
		}
	}
	if roots.Equal(x509.NewCertPool()) {
		return errFingerprint
	}
	if _, err := chain[0].Verify(x509.VerifyOptions{Roots: roots, Intermediates: others}); err != nil {
		return &tls.CertificateVerificationError{UnverifiedCertificates: chain, Err: err}
	}
	return nil
}

// explainRemote adds a hint to the error of an HTTPS request that got no response.
func (c *Client) explainRemote(err error) error {
	if e, ok := errors.AsType[*url.Error](err); ok {
		err = e.Err
	}
	const fingerprint = "`gatemesh status` at the gateway shows the fingerprint for --trust"
	if errors.Is(err, errFingerprint) {
		return Hintf(fingerprint+"; an eviction replaces it", "the server at %s is not trusted: %w", c.where, err)
	}
	if e, ok := errors.AsType[*tls.CertificateVerificationError](err); ok {
		return Hintf(fingerprint, "the server at %s is not trusted: %w", c.where, e.Err)
	}
	if dialing(err) != nil {
		return Hintf("check the address and the port, 7443 by default, or try another gateway", "no gateway answers at %s: %w", c.where, err)
	}
	return fmt.Errorf("request to the gateway at %s: %w", c.where, err)
}
