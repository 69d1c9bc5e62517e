package certificate

import (
	"cmp"
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"fmt"
	"log/slog"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"golang.org/x/crypto/acme"

	"gatemesh/node/api"
	"gatemesh/node/loop"
	"gatemesh/node/membership/datadir"
)

const (
	orderTimeout = 3 * time.Minute
	// The pause after a failure doubles from firstPause to lastPause. Let's Encrypt allows five failures an hour.
	firstPause, lastPause = 2 * time.Minute, time.Hour
)

// fromACME obtains and renews a certificate for one domain (RFC 8555), and answers the challenge on the admin port (RFC 8737).
// Package autocert is unsuitable: it cannot be stopped, places orders during handshakes, and does not report why an order
// failed.
type fromACME struct {
	domain string
	client *acme.Client
	file   string // caches the certificate and its key across restarts
	now    func() time.Time
	log    *slog.Logger

	is    atomic.Pointer[externalCert]    // never nil
	proof atomic.Pointer[tls.Certificate] // nil unless a challenge is pending
}

func newACME(cfg Config) (*fromACME, error) {
	account, err := deriveKey(cfg.Identity.Seed(), "gatemesh acme account v1")
	if err != nil {
		return nil, err
	}
	directory := cmp.Or(cfg.Directory, acme.LetsEncryptURL)
	a := &fromACME{
		domain: cfg.Domain, client: &acme.Client{Key: account, DirectoryURL: directory, UserAgent: "gatemesh"},
		file: filepath.Join(cfg.Data, "acme-"+fingerprint([]byte(directory + " " + cfg.Domain))[:16]+".pem"),
		now:  cfg.Now, log: cfg.Log,
	}
	cert, _ := Files{a.file, a.file}.load(a.now()) // a missing, damaged or expired certificate is ordered again
	a.is.Store(&externalCert{cert: cert})
	return a, nil
}

// certificate returns the current certificate, or nil if there is no valid one.
func (a *fromACME) certificate() *tls.Certificate {
	if c := a.is.Load().cert; c != nil && a.now().Before(c.Leaf.NotAfter) {
		return c
	}
	return nil
}

// run orders a certificate whenever one is due, until ctx is done.
func (a *fromACME) run(ctx context.Context) {
	for pause := firstPause; ; {
		wait := firstPause
		if c := a.certificate(); c == nil || c.Leaf.NotAfter.Sub(a.now()) < lifetime(c.Leaf)/3 {
			a.renew(ctx)
			wait, pause = pause, min(2*pause, lastPause) // back off even after a success: with a wrong clock, renewal always seems due
		} else {
			pause = firstPause
		}
		if loop.Sleep(ctx, wait) != nil {
			return
		}
	}
}

// renew orders a certificate. On failure the previous certificate stays in use.
func (a *fromACME) renew(ctx context.Context) {
	limited, cancel := context.WithTimeout(ctx, orderTimeout)
	defer cancel()
	text, err := a.order(limited)
	var cert tls.Certificate
	if err == nil {
		cert, err = tls.X509KeyPair(text, text)
	}
	if err == nil {
		err = cert.Leaf.VerifyHostname(a.domain)
	}
	if err == nil && a.now().After(cert.Leaf.NotAfter) {
		err = fmt.Errorf("the new certificate expired on %s; this host's time is %s", dateOf(cert.Leaf.NotAfter), dateOf(a.now()))
	}
	switch {
	case err == nil:
		if err := datadir.WriteFile(a.file, text); err != nil {
			a.log.Warn("certificate is not saved; the next start orders another", "err", err)
		}
		a.is.Store(&externalCert{cert: &cert})
		a.log.Info("certificate received by ACME", "domain", a.domain, "expires", cert.Leaf.NotAfter)
	case ctx.Err() == nil:
		a.is.Store(&externalCert{a.is.Load().cert, err})
		a.log.Warn("no certificate by ACME", "domain", a.domain, "err", err)
	}
}

// order returns a new key and its certificate chain, in PEM.
func (a *fromACME) order(ctx context.Context) ([]byte, error) {
	if _, err := a.client.Register(ctx, &acme.Account{}, acme.AcceptTOS); err != nil && !errors.Is(err, acme.ErrAccountAlreadyExists) {
		return nil, fmt.Errorf("register: %w", err)
	}
	order, err := a.client.AuthorizeOrder(ctx, acme.DomainIDs(a.domain))
	if err != nil {
		return nil, fmt.Errorf("order: %w", err)
	}
	for _, url := range order.AuthzURLs {
		if err := a.prove(ctx, url); err != nil {
			return nil, fmt.Errorf("prove the domain: %w", err)
		}
	}
	if order, err = a.client.WaitOrder(ctx, order.URI); err != nil {
		return nil, fmt.Errorf("wait for the order: %w", err)
	}
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return nil, err
	}
	request, err := x509.CreateCertificateRequest(rand.Reader, &x509.CertificateRequest{DNSNames: []string{a.domain}}, key)
	if err != nil {
		return nil, err
	}
	chain, _, err := a.client.CreateCertFromOrder(ctx, order, request, true)
	if err != nil {
		return nil, fmt.Errorf("fetch the certificate: %w", err)
	}
	der, err := x509.MarshalPKCS8PrivateKey(key)
	text := pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: der})
	for _, der := range chain {
		text = append(text, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der})...)
	}
	return text, err
}

// prove answers the challenge of an authorization, unless the authorization is still valid from an earlier order.
func (a *fromACME) prove(ctx context.Context, url string) error {
	z, err := a.client.GetAuthorization(ctx, url)
	if err != nil || z.Status == acme.StatusValid {
		return err
	}
	i := slices.IndexFunc(z.Challenges, func(c *acme.Challenge) bool { return c.Type == "tls-alpn-01" })
	if i < 0 {
		return errors.New("the authority does not offer tls-alpn-01")
	}
	proof, err := a.client.TLSALPN01ChallengeCert(z.Challenges[i].Token, a.domain)
	if err != nil {
		return err
	}
	a.proof.Store(&proof)
	defer a.proof.Store(nil)
	if _, err := a.client.Accept(ctx, z.Challenges[i]); err != nil {
		return err
	}
	_, err = a.client.WaitAuthorization(ctx, url)
	return err
}

func (a *fromACME) problems() []api.Check {
	is, cert := a.is.Load(), a.certificate()
	if is.failure == nil {
		return nil
	}
	text := "the web page has the cluster's certificate, because ACME gives none for " + a.domain
	if cert != nil {
		text = fmt.Sprintf("the certificate for %s expires on %s and was not renewed", a.domain, dateOf(cert.Leaf.NotAfter))
	}
	hint := fmt.Sprintf("TCP port 443 of %s must lead to this gateway's admin port; it tries again within an hour", a.domain)
	return []api.Check{warning(hint, "%s: %s", text, oneLine(is.failure.Error()))}
}

// oneLine reduces server-supplied text to one line that is safe to print on a terminal.
func oneLine(s string) string {
	return fmt.Sprintf("%.400s", strings.Join(strings.FieldsFunc(s, func(r rune) bool { return r <= ' ' || r > '~' }), " "))
}
