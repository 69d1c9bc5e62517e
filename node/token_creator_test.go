package node_test

import (
	"testing"
	"time"

	"gatemesh/node/api"
	"gatemesh/node/nodetest"
)

func TestAPITokensFollowTheirMaker(t *testing.T) {
	t.Parallel()
	withAnna(t, func(t *testing.T, _ *nodetest.World, a, b *nodetest.Gateway, l api.NewLogin) {
		ctx := t.Context()
		create := func(by api.Caller, name, role string) string {
			return succeeds(a.CreateAPIToken(api.WithCaller(ctx, by), api.NewAPIToken{Name: name, Role: role})).Secret
		}
		parent := create(l.Caller, "parent", api.RoleAdmin)
		child := create(succeeds(a.Authenticate(ctx, parent)), "child", api.RoleViewer)
		ofSocket := create(api.Caller{}, "socket", api.RoleAdmin)
		wantRoles := func(when, ofParent, ofChild string) {
			t.Helper()
			time.Sleep(time.Second)
			listed := map[string]api.APIToken{}
			for _, token := range succeeds(b.ListAPITokens(ctx)) {
				listed[token.Name] = token
			}
			for name, c := range map[string]struct{ secret, role string }{
				"parent": {parent, ofParent}, "child": {child, ofChild}, "socket": {ofSocket, api.RoleAdmin},
			} {
				caller, err := b.Authenticate(ctx, c.secret)
				if caller.Role != c.role || (c.role == "" && !refused(err, "anna")) {
					t.Errorf("%s: %s has the role %q, want %q: %v", when, name, caller.Role, c.role, err)
				}
				if shown := listed[name]; (shown.State == api.TokenOpen) != (c.role != "") || (c.role != "" && shown.Role != c.role) {
					t.Errorf("%s: listed as %+v", when, shown)
				}
			}
		}
		for _, c := range []struct{ role, ofParent, ofChild string }{
			{api.RoleOperator, api.RoleOperator, ""}, // an operator cannot read the audit log
			{api.RoleViewer, api.RoleViewer, api.RoleViewer},
			{api.RoleUser, "", ""},
			{api.RoleAdmin, api.RoleAdmin, api.RoleViewer},
		} {
			succeeds(a.ChangeUser(ctx, "anna", api.UserChange{Role: &c.role}))
			wantRoles(c.role, c.ofParent, c.ofChild)
		}
		succeeds(a.ChangeUser(ctx, "anna", api.UserChange{Disabled: new(true)}))
		wantRoles("disabled", "", "")
		succeeds(a.ChangeUser(ctx, "anna", api.UserChange{Disabled: new(false)}))
		wantRoles("enabled", api.RoleAdmin, api.RoleViewer)
		noError(t, a.RemoveUser(ctx, "anna"))
		succeeds(a.AddUser(ctx, api.NewUser{Name: "anna", Password: "korrekt pferd"}))
		wantRoles("removed, and a namesake added", "", "")
	})
}

func TestJoinTokensEndWithTheirMaker(t *testing.T) {
	t.Parallel()
	withAnna(t, func(t *testing.T, w *nodetest.World, a, b *nodetest.Gateway, l api.NewLogin) {
		ctx := t.Context()
		create := func(at *nodetest.Gateway, by api.Caller, label string) {
			succeeds(at.CreateToken(api.WithCaller(ctx, by), api.NewToken{Label: label, Host: "10.0.0.0/8"}))
		}
		program := succeeds(a.CreateAPIToken(api.WithCaller(ctx, l.Caller), api.NewAPIToken{Name: "ci", Role: api.RoleAdmin}))
		create(a, l.Caller, "by login")
		create(a, succeeds(a.Authenticate(ctx, program.Secret)), "by API token")
		create(a, api.Caller{}, "socket")
		b.Disconnect()
		succeeds(a.ChangeUser(ctx, "anna", api.UserChange{Disabled: new(true)}))
		create(b, l.Caller, "in a split")
		b.Reconnect()
		w.WaitReady(time.Minute, a, b)
		time.Sleep(2 * time.Second)
		succeeds(a.ChangeUser(ctx, "anna", api.UserChange{Disabled: new(false)}))
		tokens := succeeds(b.ListTokens(ctx))
		for _, token := range tokens {
			if (token.State == api.TokenRevoked) == (token.Label == "socket") || token.Host != "10.0.0.0/8" || len(tokens) != 4 {
				t.Errorf("one of %d: %+v", len(tokens), token)
			}
		}
	})
}
