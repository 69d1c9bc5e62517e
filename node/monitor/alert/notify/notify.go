// Package notify sends one message to one receiver by e-mail, HTTP or syslog. It is stateless and does not retry. Its errors
// have a hint, and reveal neither the receiver's secret nor any part of its URL but the host.
package notify

import (
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"net"
	"net/url"
	"os"
	"strings"
	"time"
	"unicode"

	"gatemesh/node/api"
	"gatemesh/node/network/outbound"
)

// Timeout bounds one call of [Sender.Send].
const Timeout = 10 * time.Second

// Sender sends messages. The zero value uses the system's network and refuses local addresses.
type Sender struct {
	Dial     func(ctx context.Context, network, address string) (net.Conn, error) // nil: Outbound.DialContext
	Outbound outbound.Dialer
}

// Send returns nil if the receiver has accepted the message; for syslog, if the receiver has not refused it.
func (s Sender) Send(ctx context.Context, r api.NewReceiver, m Message) error {
	u, err := parseURL(r)
	if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, Timeout)
	defer cancel()
	switch r.Kind {
	case api.ToEmail:
		err = s.mail(ctx, r, u, m)
	case api.ToSyslog:
		err = s.syslog(ctx, r, u, m)
	default:
		err = s.post(ctx, r, u, m)
	}
	if err == nil {
		return nil
	}
	return explain(cmp.Or(ctx.Err(), err), r, u)
}

// dial returns a connection that is closed when ctx ends. go-mail follows the context only while it dials, and leaves the
// connection open when the greeting, STARTTLS or the login fails.
func (s Sender) dial(ctx context.Context, network, address string) (net.Conn, error) {
	dial := s.Dial
	if dial == nil {
		dial = s.Outbound.DialContext
	}
	c, err := dial(ctx, network, address)
	if err == nil {
		context.AfterFunc(ctx, func() { _ = c.Close() })
	}
	return c, err
}

func tlsConfig(r api.NewReceiver, u *url.URL) *tls.Config {
	c := &tls.Config{ServerName: u.Hostname(), MinVersion: tls.VersionTLS12}
	if r.CA != "" {
		c.RootCAs = x509.NewCertPool()
		c.RootCAs.AppendCertsFromPEM([]byte(r.CA))
	}
	if pair, err := tls.X509KeyPair([]byte(r.Certificate), []byte(r.Key)); err == nil { // see Check
		c.Certificates = []tls.Certificate{pair}
	}
	return c
}

// explain converts an error into a one-line message with a hint, and removes secrets from it.
func explain(err error, r api.NewReceiver, u *url.URL) *api.Error {
	if e, ok := errors.AsType[*url.Error](err); ok { // a url.Error would reveal the URL
		err = e.Err
	}
	text, hint := err.Error(), "check the address, and the route from this gateway to it"
	if e, ok := errors.AsType[*api.Error](err); ok {
		hint = e.Hint
	}
	if e, ok := errors.AsType[*tls.CertificateVerificationError](err); ok {
		text, hint = "its certificate is not trusted: "+e.Err.Error(), "use the name in its certificate, or give its authority with --ca"
	}
	switch {
	case errors.Is(err, context.DeadlineExceeded) || errors.Is(err, os.ErrDeadlineExceeded):
		text = fmt.Sprintf("no answer within %v", Timeout)
	case errors.Is(err, io.EOF):
		text, hint = "the server closed the connection", "check scheme and port"
	}
	for _, secret := range []string{r.Secret, u.RequestURI(), u.EscapedPath(), u.RawQuery} { // a server may repeat them
		if len(secret) > 1 {
			text = strings.ReplaceAll(text, secret, "…")
		}
	}
	return api.Errorf(api.Unavailable, hint, "%s: %s", u.Host, Line(text, 200))
}

// Line converts text to one printable line of at most limit characters.
func Line(text string, limit int) string {
	words := strings.FieldsFunc(strings.ToValidUTF8(text, " "), func(r rune) bool { return r == ' ' || !unicode.IsPrint(r) })
	return strings.TrimSpace(fmt.Sprintf("%.*s", limit, strings.Join(words, " ")))
}
