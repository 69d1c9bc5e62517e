package directory

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"io"
	"net"
	"net/url"

	ber "github.com/go-asn1-ber/asn1-ber"
	"github.com/go-ldap/ldap/v3"
)

const ldapServer = "the LDAP server"

// dial returns a TLS connection. It is closed when ctx is done, which also aborts pending requests.
func (l LDAP) dial(ctx context.Context) (*ldap.Conn, error) {
	u, err := url.Parse(l.URL)
	if err != nil {
		return nil, err
	}
	port := "636"
	if u.Scheme == "ldap" {
		port = "389"
	}
	raw, err := l.Dialer.DialContext(ctx, "tcp", net.JoinHostPort(u.Hostname(), cmp.Or(u.Port(), port)))
	if err != nil {
		return nil, err
	}
	context.AfterFunc(ctx, func() { raw.Close() })
	limited := limitedConn{raw, io.LimitReader(raw, maxAnswer)}
	if u.Scheme == "ldap" {
		if err := startTLS(limited); err != nil {
			return nil, err
		}
	}
	config := trust(l.CA)
	config.ServerName = u.Hostname()
	secure := tls.Client(limited, config)
	if err := secure.Handshake(); err != nil {
		return nil, err
	}
	c := ldap.NewConn(secure, true)
	c.Start()
	return c, nil
}

type limitedConn struct {
	net.Conn
	r io.Reader
}

func (c limitedConn) Read(b []byte) (int, error) { return c.r.Read(b) }

// startTLSRequest is message 1 with the extended request of RFC 4511, section 4.14.1.
const startTLSRequest = "\x30\x1d\x02\x01\x01\x77\x18\x80\x161.3.6.1.4.1.1466.20037"

// startTLS sends the StartTLS request. go-ldap's method would also run the handshake, and reduce certificate errors to text.
func startTLS(c io.ReadWriter) error {
	if _, err := io.WriteString(c, startTLSRequest); err != nil {
		return err
	}
	answer, err := ber.ReadPacket(io.LimitReader(c, 4<<10))
	if err != nil {
		return err
	}
	if err := ldap.GetLDAPError(answer); err != nil {
		return &Fault{
			ldapServer + " offers no encryption", printable(err.Error(), maxText),
			"give it a certificate, or use ldaps://; no password is sent without TLS",
		}
	}
	return nil
}

// connect returns a connection that is bound as the service account.
func (l LDAP) connect(ctx context.Context) (*ldap.Conn, error) {
	c, err := l.dial(ctx)
	if err != nil {
		return nil, err
	}
	err = c.Bind(l.BindDN, l.BindPassword)
	if ldap.IsErrorAnyOf(err, ldap.LDAPResultInvalidCredentials, ldap.LDAPResultInvalidDNSyntax) {
		err = &Fault{
			ldapServer + " refuses the gateway's own account", printable(err.Error(), maxText),
			"check bind DN and bind password, and that the account is enabled",
		}
	}
	return c, err
}

// ldapFault converts err to a Fault. If ctx is done, it reports ctx's error, not the resulting error of the closed connection.
func ldapFault(ctx context.Context, err error) *Fault {
	return explain(ldapServer, cmp.Or(ctx.Err(), err))
}

// errSeveral means that more than one entry matches.
var errSeveral = errors.New("several entries match")

// searchOne returns the single matching entry, or nil if none matches. The size limit is enforced in the client, as Samba
// ignores it.
func searchOne(c *ldap.Conn, base string, scope int, filter string, attributes ...string) (*ldap.Entry, error) {
	found, err := c.Search(&ldap.SearchRequest{
		BaseDN: base, Scope: scope, Filter: filter, Attributes: attributes, SizeLimit: 1, EnforceSizeLimit: true,
	})
	switch {
	case exceedsSizeLimit(err):
		return nil, errSeveral
	case err != nil || len(found.Entries) == 0:
		return nil, err
	}
	return found.Entries[0], nil
}

// exceedsSizeLimit reports whether the server or go-ldap has stopped a search at its size limit.
func exceedsSizeLimit(err error) bool {
	return errors.Is(err, ldap.ErrSizeLimitExceeded) || ldap.IsErrorWithCode(err, ldap.LDAPResultSizeLimitExceeded)
}

// read returns the entry with the given DN, or nil if this server has none.
func read(c *ldap.Conn, dn string, attributes ...string) (*ldap.Entry, error) {
	e, err := searchOne(c, dn, ldap.ScopeBaseObject, "(objectClass=*)", attributes...)
	if ldap.IsErrorAnyOf(err, ldap.LDAPResultNoSuchObject, ldap.LDAPResultReferral, ldap.LDAPResultInvalidDNSyntax) {
		return nil, nil
	}
	return e, err
}
