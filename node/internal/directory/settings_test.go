package directory

import (
	"strings"
	"testing"

	"gatemesh/node/api"
	"gatemesh/node/internal/outbound"
)

func goodSettings() api.Directory {
	return api.Directory{
		LDAP: &api.LDAP{URL: "ldaps://dc", BindDN: "a@b", BindPassword: "hush", BaseDN: "dc=b", Groups: map[string]string{"*": "user"}},
		OIDC: &api.OIDC{Name: "Lab", Issuer: "https://id/", ClientID: "c", ClientSecret: "hush", Groups: map[string]string{"a": "admin"}},
	}
}

func TestValidate(t *testing.T) {
	must(t, Validate(goodSettings()))
	for name, c := range map[string]struct {
		edit func(api.Directory)
		want string
	}{
		"no scheme":              {func(d api.Directory) { d.LDAP.URL = "dc:636" }, "URL"},
		"password in the URL":    {func(d api.Directory) { d.LDAP.URL = "ldaps://a:hush@dc" }, "URL"},
		"no password":            {func(d api.Directory) { d.LDAP.BindPassword = "" }, "password is missing"},
		"long password":          {func(d api.Directory) { d.LDAP.BindPassword = strings.Repeat("hush", 300) }, "longer"},
		"domain as base DN":      {func(d api.Directory) { d.LDAP.BaseDN = "example.com" }, "base DN"},
		"filter without {name}":  {func(d api.Directory) { d.LDAP.Filter = "(uid=alice)" }, "filter"},
		"unclosed filter":        {func(d api.Directory) { d.LDAP.Filter = "(uid={name}" }, "filter"},
		"extensible match":       {func(d api.Directory) { d.LDAP.Filter = "(uid:caseExactMatch:={name})" }, "filter"},
		"file name as CA":        {func(d api.Directory) { d.LDAP.CA = "ca.pem" }, "PEM"},
		"group without a DN":     {func(d api.Directory) { d.LDAP.Groups["admins"] = "admin" }, "not a valid DN"},
		"unknown role":           {func(d api.Directory) { d.OIDC.Groups["a"] = "root" }, "role"},
		"no groups":              {func(d api.Directory) { d.OIDC.Groups = nil }, "must have a role"},
		"issuer without TLS":     {func(d api.Directory) { d.OIDC.Issuer = "http://127.0.0.1.example.com" }, "URL"},
		"line break in the name": {func(d api.Directory) { d.OIDC.Name = "a\nb" }, "name"},
	} {
		d := goodSettings()
		c.edit(d)
		err := Validate(d)
		if err == nil || !strings.Contains(err.Error(), c.want) {
			t.Errorf("%s: Validate = %v, want %q", name, err, c.want)
		} else if strings.Contains(err.Error(), "hush") {
			t.Errorf("%s: the error %q shows a secret", name, err)
		}
	}
}

func TestSecretsStayWithTheirServer(t *testing.T) {
	stored := goodSettings()
	for name, c := range map[string]struct {
		change func(*api.LDAP, *api.OIDC)
		want   string
	}{
		"unrelated field": {func(l *api.LDAP, o *api.OIDC) { l.BaseDN, o.Name = "dc=c", "x" }, "hush"},
		"new secret":      {func(l *api.LDAP, o *api.OIDC) { l.BindPassword, o.ClientSecret = "new", "new" }, "new"},
		"another server":  {func(l *api.LDAP, o *api.OIDC) { l.URL, o.Issuer = "x", "x" }, ""},
		"another CA":      {func(l *api.LDAP, o *api.OIDC) { l.CA, o.CA = "x", "x" }, ""},
		"another account": {func(l *api.LDAP, o *api.OIDC) { l.BindDN, o.ClientID = "x", "x" }, ""},
	} {
		d := WithoutSecrets(stored)
		c.change(d.LDAP, d.OIDC)
		d = KeepSecrets(d, stored)
		if d.LDAP.BindPassword != c.want {
			t.Errorf("%s: KeepSecrets leaves the bind password %q, want %q", name, d.LDAP.BindPassword, c.want)
		}
		if d.OIDC.ClientSecret != c.want {
			t.Errorf("%s: KeepSecrets leaves the client secret %q, want %q", name, d.OIDC.ClientSecret, c.want)
		}
	}
}

// localLDAP and localOpenID return clients for servers on loopback.
func localLDAP(s api.LDAP) LDAP { return LDAP{s, outbound.Dialer{AllowLocal: true}} }

func localOpenID(s api.OIDC) OpenID {
	return OpenID{OIDC: s, Dialer: outbound.Dialer{AllowLocal: true}}
}

func TestLocalServersAreRefused(t *testing.T) {
	ldap := LDAP{LDAP: api.LDAP{URL: "ldaps://localhost:1"}}.Test(t.Context(), "")
	openID := OpenID{OIDC: api.OIDC{Issuer: "https://localhost:1"}}.Test(t.Context(), "https://gateway")
	for name, checks := range map[string][]api.Check{"LDAP": ldap, "OpenID": openID} {
		if len(checks) == 0 {
			t.Fatalf("%s.Test returns no check", name)
		}
		if first := checks[0]; first.Result != api.Fail || !strings.Contains(first.Hint, "--allow-local-servers") {
			t.Errorf("%s.Test begins with %+v, want a failure with a hint at --allow-local-servers", name, first)
		}
	}
}
