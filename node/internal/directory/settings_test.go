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
	for i, c := range []struct {
		spoil func(*api.LDAP, *api.OIDC)
		want  string
	}{
		{func(l *api.LDAP, _ *api.OIDC) { l.URL = "dc:636" }, "URL"},
		{func(l *api.LDAP, _ *api.OIDC) { l.URL = "ldaps://a:hush@dc" }, "URL"},
		{func(l *api.LDAP, _ *api.OIDC) { l.BindPassword = "" }, "password is missing"},
		{func(l *api.LDAP, _ *api.OIDC) { l.BindPassword = strings.Repeat("hush", 300) }, "longer"},
		{func(l *api.LDAP, _ *api.OIDC) { l.BaseDN = "example.com" }, "base DN"},
		{func(l *api.LDAP, _ *api.OIDC) { l.Filter = "(uid=alice)" }, "filter"},
		{func(l *api.LDAP, _ *api.OIDC) { l.Filter = "(uid={name}" }, "filter"},
		{func(l *api.LDAP, _ *api.OIDC) { l.Filter = "(uid:caseExactMatch:={name})" }, "filter"},
		{func(l *api.LDAP, _ *api.OIDC) { l.CA = "ca.pem" }, "PEM"},
		{func(l *api.LDAP, _ *api.OIDC) { l.Groups["admins"] = "admin" }, "not a valid DN"},
		{func(_ *api.LDAP, o *api.OIDC) { o.Groups["a"] = "root" }, "role"},
		{func(_ *api.LDAP, o *api.OIDC) { o.Groups = nil }, "must have a role"},
		{func(_ *api.LDAP, o *api.OIDC) { o.Issuer = "http://127.0.0.1.example.com" }, "URL"},
		{func(_ *api.LDAP, o *api.OIDC) { o.Name = "a\nb" }, "name"},
	} {
		d := goodSettings()
		c.spoil(d.LDAP, d.OIDC)
		if err := Validate(d); err == nil || !strings.Contains(err.Error(), c.want) || strings.Contains(err.Error(), "hush") {
			t.Errorf("%d: got %v, want %q", i, err, c.want)
		}
	}
}

func TestSecretsStayWithTheirServer(t *testing.T) {
	stored := goodSettings()
	for i, c := range []struct {
		change func(*api.LDAP, *api.OIDC)
		want   string
	}{
		{func(l *api.LDAP, o *api.OIDC) { l.BaseDN, o.Name = "dc=c", "x" }, "hush"},
		{func(l *api.LDAP, o *api.OIDC) { l.BindPassword, o.ClientSecret = "new", "new" }, "new"},
		{func(l *api.LDAP, o *api.OIDC) { l.URL, o.Issuer = "x", "x" }, ""},
		{func(l *api.LDAP, o *api.OIDC) { l.CA, o.CA = "x", "x" }, ""},
		{func(l *api.LDAP, o *api.OIDC) { l.BindDN, o.ClientID = "x", "x" }, ""},
	} {
		d := WithoutSecrets(stored)
		c.change(d.LDAP, d.OIDC)
		if d = KeepSecrets(d, stored); d.LDAP.BindPassword != c.want || d.OIDC.ClientSecret != c.want {
			t.Errorf("%d: %q and %q, want %q", i, d.LDAP.BindPassword, d.OIDC.ClientSecret, c.want)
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
	for _, checks := range [][]api.Check{ldap, openID} {
		if len(checks) == 0 || checks[0].Result != api.Fail || !strings.Contains(checks[0].Hint, "--allow-local-servers") {
			t.Errorf("%+v", checks)
		}
	}
}
