package service_test

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"testing"
	"time"

	"gatemesh/cluster"
	"gatemesh/internal/fault"
	"gatemesh/node/api"
)

func TestNewUserHasTheLeastRole(t *testing.T) {
	withService(t, func(t *testing.T, s *testService) {
		if u := must(s.Accounts.AddUser(t.Context(), api.NewUser{Name: "ben", Password: "korrekt pferd"})); u.Role != api.RoleUser {
			t.Errorf("the role is %s", u.Role)
		}
	})
}

func TestAPITokensFollowTheirMaker(t *testing.T) {
	withAnna(t, func(t *testing.T, s *testService, l api.NewLogin) {
		ctx := t.Context()
		create := func(by api.Caller, name, role string) string {
			return must(s.Accounts.CreateAPIToken(api.WithCaller(ctx, by), api.NewAPIToken{Name: name, Role: role})).Secret
		}
		parent := create(l.Caller, "parent", api.RoleAdmin)
		child := create(must(s.Accounts.Authenticate(ctx, parent)), "child", api.RoleViewer)
		ofSocket := create(api.Caller{}, "socket", api.RoleAdmin)
		wantRoles := func(when, ofParent, ofChild string) {
			t.Helper()
			time.Sleep(time.Second)
			listed := map[string]api.APIToken{}
			for _, token := range must(s.Accounts.ListAPITokens(ctx)) {
				listed[token.Name] = token
			}
			for name, c := range map[string]struct{ secret, role string }{
				"parent": {parent, ofParent}, "child": {child, ofChild}, "socket": {ofSocket, api.RoleAdmin},
			} {
				caller, err := s.Accounts.Authenticate(ctx, c.secret)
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
			must(s.Accounts.ChangeUser(ctx, "anna", api.UserChange{Role: &c.role}))
			wantRoles(c.role, c.ofParent, c.ofChild)
		}
		must(s.Accounts.ChangeUser(ctx, "anna", api.UserChange{Disabled: new(true)}))
		wantRoles("disabled", "", "")
		must(s.Accounts.ChangeUser(ctx, "anna", api.UserChange{Disabled: new(false)}))
		wantRoles("enabled", api.RoleAdmin, api.RoleViewer)
		noError(t, s.Accounts.RemoveUser(ctx, "anna"))
		must(s.Accounts.AddUser(ctx, api.NewUser{Name: "anna", Role: api.RoleAdmin, Password: "korrekt pferd"}))
		wantRoles("removed, and a namesake added", "", "")
	})
}

// An owner cannot lift a block or an expiry by removing the device and adding its key again.
func TestOwnerKeepsRestrictedDevices(t *testing.T) {
	withAnna(t, func(t *testing.T, s *testService, l api.NewLogin) {
		anna := api.WithCaller(t.Context(), l.Caller)
		expires := func(d time.Duration) api.DeviceChange {
			return api.DeviceChange{Details: api.Details{Expires: new(time.Now().Add(d).Format(time.RFC3339))}}
		}
		for name, change := range map[string]api.DeviceChange{
			"disabled": {Enabled: new(false)}, "expired": expires(time.Second), "expiring": expires(time.Hour),
			"limited": {Details: api.Details{UploadLimit: new("1M")}},
		} {
			e := s.addOwn(l, name)
			_, err := s.Fleet.ChangeDevice(t.Context(), e.Device.ID, change)
			noError(t, err)
			time.Sleep(2 * time.Second)
			if err := s.Fleet.RemoveOwnDevice(anna, e.Device.ID); refused(err, "disabled or has expired") == (name == "expiring" || name == "limited") {
				t.Errorf("remove %s: %v", name, err)
			}
			again, err := s.Fleet.AddOwnDevice(anna, api.NewOwnDevice{Name: name, PublicKey: e.Device.ID})
			if err != nil || (again.Device.Enabled && !again.Device.Expired) {
				t.Errorf("the %s device can connect again: %v", name, err)
			}
		}
	})
}

func TestPeopleKeepToTheirOwn(t *testing.T) {
	withAnna(t, func(t *testing.T, s *testService, l api.NewLogin) {
		anna, viewer := api.WithCaller(t.Context(), l.Caller), api.RoleViewer
		_, err := s.Accounts.ChangeUser(anna, "anna", api.UserChange{Role: &viewer})
		if !refused(err, "last administrator") || !refused(s.Accounts.RemoveUser(anna, "anna"), "last administrator") {
			t.Errorf("over HTTPS: %v", err)
		}
		if u, err := s.Accounts.ChangeUser(t.Context(), "anna", api.UserChange{Role: &viewer}); err != nil || u.Role != viewer {
			t.Errorf("at the socket: %+v, %v", u, err)
		}

		others := s.add("server")
		must(s.Settings.ChangeSettings(t.Context(), map[string]string{"device-allowed-ips": "cluster"}))
		e, err := s.Fleet.AddOwnDevice(anna, api.NewOwnDevice{Name: "laptop", PublicKey: "EB3Wd6GTrkYUWYzFbPyt1kcm2S0LGz23iVg9WCI5yBU="})
		if err != nil || e.Device.Name != "anna.laptop" || e.Device.Owner != "anna" {
			t.Fatalf("%+v, %v", e.Device, err)
		}
		if !e.FollowsNetworks || len(e.Omitted) > 0 {
			t.Errorf("the file follows the networks: %v; it names the addresses of the gateways: %v", e.FollowsNetworks, e.Omitted)
		}
		time.Sleep(time.Second)
		for _, ref := range []string{"server", others.Device.ID, "nothing"} {
			if err := s.Fleet.RemoveOwnDevice(anna, ref); !refused(err, "no device of yours") {
				t.Errorf("%s: %v", ref, err)
			}
		}
		if own, err := s.Fleet.ListOwnDevices(anna); err != nil || len(own.Devices) != 1 || own.Limit != 5 {
			t.Errorf("%+v, %v", own, err)
		}
		err = s.Fleet.RemoveOwnDevice(anna, e.Device.ID)
		if all, _ := s.Fleet.ListDevices(anna); err != nil || len(all) != 1 {
			t.Errorf("%+v, %v", all, err)
		}
	})
}

func wantsLocalFlag(err error) bool {
	e, ok := errors.AsType[*fault.Error](err)
	return ok && e.Code == fault.Forbidden && strings.Contains(e.Hint, "--allow-local-servers")
}

func TestLocalReceiversAndDirectoriesAreNotAdded(t *testing.T) {
	withService(t, func(t *testing.T, s *testService) {
		ctx := t.Context()
		groups := map[string]string{"cn=staff,dc=example": api.RoleAdmin}
		for i, host := range []string{"127.0.0.1", "[::1]:8443", "169.254.169.254", "LocalHost.", "192.0.2.1", "server.example"} {
			_, receiver := s.Alerts.AddReceiver(ctx, api.NewReceiver{Name: fmt.Sprint("r", i), Kind: api.ToSyslog, URL: "udp://" + host})
			_, ldap := s.Accounts.SetDirectory(ctx, api.Directory{LDAP: &api.LDAP{
				URL:          "ldaps://" + host,
				BindDN:       "cn=search,dc=example",
				BindPassword: "secret",
				BaseDN:       "dc=example",
				Groups:       groups,
			}})
			_, oidc := s.Accounts.SetDirectory(ctx, api.Directory{OIDC: &api.OIDC{
				Name:         "SSO",
				Issuer:       "https://" + host,
				ClientID:     "gatemesh",
				ClientSecret: "secret",
				Groups:       groups,
			}})
			for what, err := range map[string]error{"receiver": receiver, "LDAP": ldap, "OpenID": oidc} {
				if local := i < 4; (local && !wantsLocalFlag(err)) || (!local && err != nil) {
					t.Errorf("%s at %s: %v", what, host, err)
				}
			}
		}
		if all := must(s.Alerts.ListReceivers(ctx)); len(all) != 2 {
			t.Errorf("%+v", all)
		}
	}, func(h *host) { h.outbound.AllowLocal = false })
}

// The answer to an update tells whether a password is right.
func TestPasswordsInUpdatesAreLimited(t *testing.T) {
	withAnna(t, func(t *testing.T, s *testService, l api.NewLogin) {
		const right, wrong = "pferd korrekt", "a wrong guess"
		ctx := t.Context()
		anna := cluster.WithActor(api.WithCaller(ctx, l.Caller), cluster.Actor{Name: "anna"})
		must(s.Accounts.AddUser(ctx, api.NewUser{Name: "ben", Role: api.RoleAdmin, Password: right}))
		update := func(caller context.Context, password string) error {
			_, err := s.Accounts.ChangeUser(caller, "ben", api.UserChange{Password: &password})
			return err
		}
		var concurrent sync.WaitGroup
		for range 10 {
			concurrent.Go(func() {
				if err := update(anna, right); err != nil {
					t.Errorf("the right password: %v", err)
				}
			})
		}
		concurrent.Wait()
		for range 5 {
			noError(t, update(anna, right)) // clears no failure
			if err := update(anna, wrong); !refused(err, "cannot change the password") {
				t.Fatalf("a wrong password: %v", err)
			}
		}

		token := must(s.Accounts.CreateAPIToken(anna, api.NewAPIToken{Name: "fresh", Role: api.RoleAdmin})).Secret
		for _, caller := range []context.Context{anna, api.WithCaller(ctx, must(s.Accounts.Authenticate(ctx, token)))} {
			for _, password := range []string{right, wrong} {
				if err := update(caller, password); !refused(err, "too many wrong passwords") {
					t.Errorf("beyond the limit: %v", err)
				}
			}
		}
		audited := 0
		for _, r := range must(s.Audit.ListAudit(ctx, api.AuditQuery{})) {
			if r.Actor+": "+r.Action+" "+r.Object == "anna: refuse password user ben" {
				audited++
			}
		}
		if audited != 5 {
			t.Errorf("%d refusals are audited, want 5", audited)
		}

		must(s.Accounts.ChangeUser(anna, "ben", api.UserChange{Disabled: new(false)}))
		must(s.Accounts.Login(ctx, api.Credentials{Name: "anna", Password: "korrekt pferd"}))
		ben := must(s.Accounts.Login(ctx, api.Credentials{Name: "ben", Password: right}))
		noError(t, update(api.WithCaller(ctx, ben.Caller), right))
		time.Sleep(10 * time.Minute)
		noError(t, update(anna, right))
	})
}

// A dry run tells whether a password is right, and changes nothing.
func TestPasswordsInDryRunsAreLimited(t *testing.T) {
	withAnna(t, func(t *testing.T, s *testService, l api.NewLogin) {
		const right, wrong = "pferd korrekt", "a wrong guess"
		const file = `"merge":true,"dry_run":%v,"users":[{"name":"ben","password":%q}]`
		ctx := t.Context()
		anna := cluster.WithActor(api.WithCaller(ctx, l.Caller), cluster.Actor{Name: "anna"})
		must(s.Accounts.AddUser(ctx, api.NewUser{Name: "ben", Password: right}))
		dryRun := func(password string) api.ConfigApplied {
			return must(s.ConfigFile.ApplyConfig(anna, document(t, file, true, password)))
		}
		for range 5 {
			if out := dryRun(right); len(out.Changes)+len(out.Unresolved) > 0 {
				t.Fatalf("the right password: %+v", out)
			}
			if out := dryRun(wrong); len(out.Changes) != 1 {
				t.Fatalf("a wrong password: %+v", out)
			}
		}
		answer := fmt.Sprint(dryRun(right))
		if other := fmt.Sprint(dryRun(wrong)); other != answer {
			t.Errorf("beyond the limit, the answers differ: %s and %s", answer, other)
		}
		if !strings.Contains(answer, "password not compared") {
			t.Errorf("beyond the limit: %s", answer)
		}
		audited := 0
		for _, r := range must(s.Audit.ListAudit(ctx, api.AuditQuery{})) {
			if r.Actor+": "+r.Action+" "+r.Object == "anna: test password user ben" {
				audited++
			}
		}
		if audited != 5 {
			t.Errorf("%d guesses are audited, want 5", audited)
		}

		must(s.ConfigFile.ApplyConfig(anna, document(t, file, false, "a new password")))
		must(s.Accounts.Login(ctx, api.Credentials{Name: "ben", Password: "a new password"}))
	})
}
