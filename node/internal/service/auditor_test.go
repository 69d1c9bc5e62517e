package service_test

import (
	"crypto/ed25519"
	"testing"

	"gatemesh/cluster"
	"gatemesh/cluster/model"
	"gatemesh/internal/gateway"
	"gatemesh/node/api"
)

// No way of giving the role works beside a gateway of 0.1.0, and afterwards no such gateway may return.
func TestAuditorKeepsOlderGatewaysOut(t *testing.T) {
	t.Parallel()
	directory := func(s *testService, d api.Directory) error {
		return errorOf(s.Accounts.SetDirectory(s.t.Context(), d))
	}
	for name, give := range map[string]func(s *testService, role string) error{
		"user": func(s *testService, role string) error {
			return errorOf(s.Accounts.AddUser(s.t.Context(), api.NewUser{Name: role, Role: role, Password: "korrekt pferd"}))
		},
		"API token": func(s *testService, role string) error {
			return errorOf(s.Accounts.CreateAPIToken(s.t.Context(), api.NewAPIToken{Name: role, Role: role}))
		},
		"LDAP": func(s *testService, role string) error {
			return directory(s, api.Directory{LDAP: &api.LDAP{
				URL: "ldaps://127.0.0.1:1", BindDN: "cn=a", BindPassword: "b", BaseDN: "dc=c",
				Groups: map[string]string{"cn=auditor,dc=c": role},
			}})
		},
		"OpenID": func(s *testService, role string) error {
			return directory(s, api.Directory{OIDC: &api.OIDC{
				Name: "SSO", Issuer: "https://127.0.0.1:1", ClientID: "a", ClientSecret: "b", Groups: map[string]string{"auditor": role},
			}})
		},
	} {
		t.Run(name, func(t *testing.T) {
			withService(t, func(t *testing.T, s *testService) {
				key, _, err := ed25519.GenerateKey(nil)
				noError(t, err)
				noError(t, s.store.Admit(t.Context(), cluster.Admission{Key: key, Name: "old"}))
				reportFormat := func(format int) {
					noError(t, s.store.EditGateway(t.Context(), gateway.IDOf(key), func(g *model.Gateway) { g.Name, g.Format = "old", format }))
				}
				reportFormat(1)
				noError(t, give(s, api.RoleViewer))
				wantRefusal(t, give(s, api.RoleAuditor), "the role auditor needs data format 2")

				reportFormat(cluster.Format)
				noError(t, give(s, api.RoleAuditor))
				if got := s.store.RequiredFormat(); got != 2 {
					t.Errorf("RequiredFormat() = %d, want 2", got)
				}
			})
		})
	}
}

func TestAuditorHandsOutNoDevice(t *testing.T) {
	withAnna(t, func(t *testing.T, s *testService, l api.NewLogin) {
		ctx := t.Context()
		l.Caller.Origin = "https://a"
		must(s.Enrolment.CreateInvitation(api.WithCaller(ctx, l.Caller), api.NewInvitation{Device: "guest"}))
		must(s.Accounts.ChangeUser(ctx, "anna", api.UserChange{Role: new(api.RoleAuditor)}))
		if got := must(s.Enrolment.ShowInvitation(ctx, "guest")).State; got != api.TokenSuspended {
			t.Errorf("the invitation of a person who has become an auditor is %s, want %s", got, api.TokenSuspended)
		}
	})
}
