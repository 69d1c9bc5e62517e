package directory

import (
	"crypto/x509"
	"maps"
	"net/netip"
	"net/url"
	"regexp"
	"slices"
	"strings"

	"github.com/go-ldap/ldap/v3"

	"gatemesh/node/api"
)

// Limits for settings.
const (
	maxGroups = 50
	maxField  = 1 << 10  // bytes
	maxCA     = 16 << 10 // bytes
)

// Validate checks the syntax of settings. Its errors have the code Invalid, and never quote a URL, which may contain a password.
func Validate(d api.Directory) error {
	if d.LDAP != nil {
		if err := validateLDAP(*d.LDAP); err != nil {
			return err
		}
	}
	if d.OIDC != nil {
		return validateOIDC(*d.OIDC)
	}
	return nil
}

func validateLDAP(s api.LDAP) error {
	if err := validateCommon(s.CA, s.Groups, s.URL, s.BindDN, s.BindPassword, s.BaseDN, s.Filter); err != nil {
		return err
	}
	u, ok := parseURL(s.URL)
	switch {
	case !ok || u.Scheme != "ldap" && u.Scheme != "ldaps" || strings.Trim(u.Path, "/") != "":
		return api.Errorf(api.Invalid, "write ldaps://HOST[:PORT], or ldap://HOST[:PORT] for StartTLS", "the LDAP server's URL is not valid")
	case s.BindDN == "":
		return api.Errorf(api.Invalid, "name an account that may read people and groups", "the bind DN is missing")
	case s.BindPassword == "":
		return api.Errorf(api.Invalid, "a stored one is kept only while URL, CA and bind DN stay the same", "the bind password is missing")
	case !isDN(s.BaseDN):
		return api.Errorf(api.Invalid, "write it like dc=example,dc=com", "the base DN %q is not valid", s.BaseDN)
	case s.Filter != "" && !isFilter(s.Filter):
		return api.Errorf(api.Invalid, "write it like (&(objectClass=person)(mail={name}))", "the filter %q is not valid", s.Filter)
	}
	for _, group := range slices.Sorted(maps.Keys(s.Groups)) {
		if group != api.EveryGroup && !isDN(group) {
			return api.Errorf(api.Invalid, "write it like cn=vpn,ou=groups,dc=example,dc=com", "the group %q is no DN", group)
		}
	}
	return nil
}

func isDN(text string) bool {
	dn, err := ldap.ParseDN(text)
	return err == nil && len(dn.RDNs) > 0
}

// isFilter reports whether filter is valid and contains the name placeholder in a position where a recheck can substitute a
// wildcard.
func isFilter(filter string) bool {
	_, err := ldap.CompileFilter(strings.ReplaceAll(filter, placeholder, "*"))
	return err == nil && strings.Contains(filter, placeholder) && !slices.ContainsFunc(
		[]string{":=" + placeholder, "~=" + placeholder, "*" + placeholder, placeholder + "*"},
		func(inexact string) bool { return strings.Contains(filter, inexact) })
}

// scopeToken is the syntax of RFC 6749, section 3.3.
var scopeToken = regexp.MustCompile(`^[!#-\[\]-~]+$`)

func validateOIDC(s api.OIDC) error {
	if err := validateCommon(s.CA, s.Groups, s.Issuer, s.ClientID, s.ClientSecret, s.GroupsClaim, strings.Join(s.Scopes, " ")); err != nil {
		return err
	}
	u, ok := parseURL(s.Issuer)
	switch {
	case !ok || u.Scheme != "https" && !isLoopbackHTTP(u):
		return api.Errorf(api.Invalid, "write https://HOST[/PATH]; http:// is for loopback only", "the issuer's URL is not valid")
	case s.Name == "" || s.Name != printable(s.Name, maxName):
		return api.Errorf(api.Invalid, "the login page shows it; use up to 64 characters", "the provider's name is missing or not valid")
	case slices.ContainsFunc(s.Scopes, func(scope string) bool { return !scopeToken.MatchString(scope) }):
		return api.Errorf(api.Invalid, "write them like profile,email,groups,offline_access", "a scope is not valid")
	case s.ClientID == "":
		return api.Errorf(api.Invalid, "register gatemesh at the provider as a web application", "the client ID is missing")
	case s.ClientSecret == "":
		return api.Errorf(api.Invalid, "a stored one is kept only while issuer, CA and client ID stay the same", "the client secret is missing")
	}
	return nil
}

func parseURL(text string) (*url.URL, bool) {
	u, err := url.Parse(text)
	return u, err == nil && u.Hostname() != "" && u.User == nil && !strings.ContainsAny(text, "?#")
}

func isLoopbackHTTP(u *url.URL) bool {
	ip, _ := netip.ParseAddr(u.Hostname())
	return u.Scheme == "http" && (ip.IsLoopback() || u.Hostname() == "localhost")
}

func validateCommon(ca string, groups map[string]string, fields ...string) error {
	names := slices.Sorted(maps.Keys(groups))
	switch {
	case slices.ContainsFunc(slices.Concat(fields, names), func(f string) bool { return len(f) > maxField }):
		return api.Errorf(api.Invalid, "", "a setting of the directory is longer than %d bytes", maxField)
	case len(ca) > maxCA:
		return api.Errorf(api.Invalid, "give only the authority that has signed the server's certificate",
			"the CA is longer than %d bytes", maxCA)
	case strings.Contains(ca, "PRIVATE KEY"):
		return api.Errorf(api.Invalid, "give only the certificate", "the CA has a private key in it")
	case ca != "" && !x509.NewCertPool().AppendCertsFromPEM([]byte(ca)):
		return api.Errorf(api.Invalid, "it begins with -----BEGIN CERTIFICATE-----", "the CA is no certificate in PEM")
	case len(groups) == 0 || len(groups) > maxGroups:
		return api.Errorf(api.Invalid, "the group * stands for everybody", "1 to %d groups must have a role", maxGroups)
	}
	for _, name := range names {
		if name == "" || !slices.Contains(api.Roles, groups[name]) {
			return api.Errorf(api.Invalid, "the roles are "+strings.Join(api.Roles, ", "),
				"the group %q cannot have the role %.64q", name, groups[name])
		}
	}
	return nil
}

// KeepSecrets fills the empty secrets of d from the stored settings, but only if the server and account are unchanged. Otherwise
// an administrator could obtain a stored secret by pointing the settings at their own server.
func KeepSecrets(d, stored api.Directory) api.Directory {
	if l, old := d.LDAP, stored.LDAP; l != nil && old != nil && l.BindPassword == "" && l.SameAccount(*old) {
		d.LDAP = new(*l)
		d.LDAP.BindPassword = old.BindPassword
	}
	if o, old := d.OIDC, stored.OIDC; o != nil && old != nil && o.ClientSecret == "" && o.SameAccount(*old) {
		d.OIDC = new(*o)
		d.OIDC.ClientSecret = old.ClientSecret
	}
	return d
}

// WithoutSecrets returns a copy of d with the secrets removed.
func WithoutSecrets(d api.Directory) api.Directory {
	if d.LDAP != nil {
		d.LDAP = new(*d.LDAP)
		d.LDAP.BindPassword = ""
	}
	if d.OIDC != nil {
		d.OIDC = new(*d.OIDC)
		d.OIDC.ClientSecret = ""
	}
	return d
}
