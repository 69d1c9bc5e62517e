package cluster

import (
	"bytes"
	"slices"
	"strings"
	"testing"
	"time"

	"gatemesh/cluster/model"
)

func addGrant(t *testing.T, s *Store, kind GrantKind, name string) model.GrantID {
	t.Helper()
	g := Grant{Kind: kind, ID: GrantIDOf(name), Name: name, Created: wallStart, Expires: wallStart.Add(time.Hour)}
	g.Role, g.Secret = model.RoleAdmin, []byte("refresh token")
	check(t, s.AddGrant(by("root"), g))
	return g.ID
}

// validGrants returns the names of the grants that are not void.
func validGrants(t *testing.T, s *Store) string {
	t.Helper()
	var valid []string
	for _, kind := range []GrantKind{GrantLogin, GrantAPIToken, GrantInvitation, GrantEnrolKey} {
		all, err := s.Grants(kind)
		check(t, err)
		for _, g := range all {
			if !g.Void {
				valid = append(valid, g.Name)
			}
		}
	}
	slices.Sort(valid)
	return strings.Join(valid, " ")
}

// An eviction ends all earlier grants and whatever the evicted gateway has made or changed, also when that arrives later.
func TestGrantsOfTheEvicted(t *testing.T) {
	c := newCrew(t, 3)
	a, b, e := c.all[0], c.all[1], c.all[2]
	addGrant(t, a, GrantLogin, "old-login")
	addGrant(t, a, GrantAPIToken, "token")
	addGrant(t, a, GrantInvitation, "invitation")
	raised := addGrant(t, a, GrantAPIToken, "raised")
	addGrant(t, e, GrantAPIToken, "its-token")
	check(t, a.AddUser(t.Context(), "anna", model.RoleAdmin, "v"))
	converge(t, c.all...)
	check(t, a.Evict(t.Context(), memberNode(2)))
	addGrant(t, a, GrantLogin, "new-login")
	addGrant(t, a, GrantAPIToken, "new-token")
	addGrant(t, b, GrantAPIToken, "token-of-an-unaware-member")
	addGrant(t, e, GrantInvitation, "its-invitation")
	check(t, e.ChangeGrant(t.Context(), GrantAPIToken, raised, func(s *GrantState) error { s.Role = "more"; return nil }))
	secret := "its secret"
	check(t, e.ChangeUser(t.Context(), "anna", UserChange{TOTP: &secret}))
	converge(t, b, e)
	converge(t, a, b)
	if got := validGrants(t, b); got != "new-login new-token" {
		t.Error(got)
	}
	if u, err := a.User("anna"); err != nil || !u.Stale || u.TOTP != "" {
		t.Errorf("%+v, %v", u, err)
	}
	check(t, a.SetPassword(t.Context(), "anna", "w"))
	if u, err := a.User("anna"); err != nil || u.Stale || u.TOTP != "" {
		t.Errorf("with a new password: %+v, %v", u, err)
	}
}

// A backup brings no grant back. A member does, for those that were not revoked.
func TestRestoreLeavesGrantsOut(t *testing.T) {
	a, to := openReplica(t, 0), openReplica(t, 1)
	revoked := addGrant(t, a, GrantAPIToken, "revoked")
	addGrant(t, a, GrantAPIToken, "kept")
	backup := backupOf(t, a)
	check(t, a.RevokeGrants(t.Context(), GrantAPIToken, revoked))
	for s, want := range map[*Store]string{a: "kept", to: ""} {
		_, err := s.Restore(t.Context(), bytes.NewReader(backup))
		if got := validGrants(t, s); err != nil || got != want {
			t.Errorf("%q, want %q; %v", got, want, err)
		}
	}
	check(t, to.MarkRestored(t.Context()))
	converge(t, a, to)
	if got := validGrants(t, to); got != "kept" {
		t.Errorf("after meeting a member: %q", got)
	}
	same(t, a, to)
	sound(t, to)
}

// Each gateway purges its own grants and those of departed ones. That is not audited, and no secret is.
func TestPurgeGrants(t *testing.T) {
	c := newCrew(t, 2)
	a, b := c.all[0], c.all[1]
	addGrant(t, a, GrantLogin, "anna")
	addGrant(t, b, GrantLogin, "bob")
	converge(t, a, b)
	left := func(before time.Duration) int {
		check(t, a.PurgeGrants(by("root"), GrantLogin, wallStart.Add(before)))
		all, err := a.Grants(GrantLogin)
		check(t, err)
		return len(all)
	}
	if early, late := left(time.Minute), left(2*time.Hour); early != 2 || late != 1 {
		t.Errorf("%d and %d are left", early, late)
	}
	check(t, a.Evict(t.Context(), memberNode(1)))
	if n := left(2 * time.Hour); n != 0 {
		t.Errorf("%d are left after the eviction", n)
	}
	if got := story(records(t, a)); !strings.Contains(got, "security root log in: login anna") || strings.Contains(got, "log out") ||
		strings.Contains(got, "refresh") {
		t.Error(got)
	}
}

// One-time codes show neither in the audit log nor in a conflict. Using one is no conflict.
func TestTOTPInTheStore(t *testing.T) {
	c := newCrew(t, 2)
	a, b := c.all[0], c.all[1]
	root, one, other := by("root"), "SECRET1", "SECRET2"
	check(t, a.AddUser(root, "anna", model.RoleAdmin, "v"))
	converge(t, a, b)
	check(t, a.ChangeUser(root, "anna", UserChange{TOTP: &one}))
	check(t, b.ChangeUser(root, "anna", UserChange{TOTP: &other}))
	before := len(records(t, a))
	check(t, a.UseCode(root, Account{Name: "anna"}, 100, 90))
	check(t, b.UseCode(root, Account{Name: "anna"}, 101, 90))
	if got := records(t, a); len(got) != before || strings.Contains(story(got), "SECRET") {
		t.Error(story(got))
	}
	converge(t, a, b)
	if all, err := a.Conflicts(); err != nil || len(all) != 1 || all[0].Other.Text+all[0].Stands.Text != "" || all[0].Field != fieldTOTP {
		t.Errorf("%+v, %v", all, err)
	}
}

// The remedy after an eviction, a new password, does not confirm a role that the evicted gateway has given.
func TestRoleFromTheEvicted(t *testing.T) {
	c := newCrew(t, 3)
	a, b, e := c.all[0], c.all[1], c.all[2]
	check(t, a.AddUser(t.Context(), "anna", model.RoleAdmin, "v"))
	check(t, a.AddUser(t.Context(), "eve", "viewer", "v"))
	converge(t, c.all...)
	check(t, a.Evict(t.Context(), memberNode(2)))
	check(t, e.ChangeUser(t.Context(), "eve", UserChange{Role: new(model.RoleAdmin)}))
	converge(t, b, e)
	converge(t, a, b)
	for name, want := range map[string]string{"anna": model.RoleAdmin, "eve": "viewer"} {
		check(t, a.SetPassword(t.Context(), name, "w"))
		if u, err := a.User(name); err != nil || u.Stale || u.Role != want {
			t.Errorf("%+v, %v; want the role %s", u, err, want)
		}
	}
}
