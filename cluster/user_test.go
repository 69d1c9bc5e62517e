package cluster

import (
	"errors"
	"reflect"
	"strings"
	"testing"

	"gatemesh/cluster/model"
)

func TestUsers(t *testing.T) {
	a, b := openReplica(t, 0), openReplica(t, 1)
	root := by("root")
	check(t, a.AddUser(root, "anna", model.RoleAdmin, "verifier 1"))
	var exists *ExistsError
	if err := a.AddUser(root, "anna", model.RoleAdmin, "verifier 2"); !errors.As(err, &exists) || !strings.Contains(err.Error(), `user "anna"`) {
		t.Errorf("twice: %v", err)
	}
	if err := a.AddUser(root, "no name", model.RoleAdmin, "v"); !isInvalid(err, "use 1 to 63 letters") {
		t.Errorf("no name: %v", err)
	}
	if err := a.AddUser(root, "bob", model.RoleAdmin, strings.Repeat("v", 256)); !errors.Is(err, ErrTooLarge) {
		t.Errorf("a long verifier: %v", err)
	}
	for _, err := range []error{a.SetPassword(root, "bob", "v"), a.RemoveUser(root, "bob"), a.RemoveUser(root, strings.Repeat("b", 500))} {
		if !errors.Is(err, model.ErrNotFound) {
			t.Errorf("nobody: %v", err)
		}
	}
	check(t, a.SetPassword(root, "anna", "verifier 2"))
	converge(t, a, b)
	u, err := b.User("anna")
	if err != nil || u.Role != model.RoleAdmin || u.Verifier != "verifier 2" || u.Created.IsZero() {
		t.Errorf("%+v, %v", u, err)
	}
	if got := story(records(t, b)); strings.Contains(got, "verifier") || !strings.Contains(got, "security root add: user anna;") {
		t.Error(got)
	}

	// Removing a user wins over changes made elsewhere at the same time. A new user of the same name inherits
	// nothing.
	check(t, a.RemoveUser(root, "anna"))
	check(t, b.SetPassword(root, "anna", "verifier 3"))
	converge(t, a, b)
	if _, err := b.User("anna"); !errors.Is(err, model.ErrNotFound) {
		t.Errorf("removed: %v", err)
	}
	check(t, b.AddUser(root, "anna", model.RoleAdmin, "verifier 4"))
	converge(t, a, b)
	if all, err := a.Users(); err != nil || len(all) != 1 || all[0].Verifier != "verifier 4" {
		t.Errorf("%+v, %v", all, err)
	}
	same(t, a, b)
}

// Two passwords set during a partition are a conflict, which does not show them.
func TestPasswordConflict(t *testing.T) {
	a, b := openReplica(t, 0), openReplica(t, 1)
	root := by("root")
	check(t, a.AddUser(root, "anna", model.RoleAdmin, "verifier 1"))
	converge(t, a, b)
	check(t, a.SetPassword(root, "anna", "verifier 2"))
	check(t, b.SetPassword(root, "anna", "verifier 3"))
	converge(t, a, b)
	all, err := a.Conflicts()
	if err != nil || len(all) != 1 {
		t.Fatalf("%+v, %v", all, err)
	}
	c := all[0]
	if c.Ref != (Ref{"user", "anna"}) || c.Field != "password" || !c.Stands.Secret || !c.Other.Secret || c.Stands.Text+c.Other.Text != "" {
		t.Errorf("%+v", c)
	}
	_, err = a.ResolveConflict(root, c.ID, true)
	check(t, err)
	converge(t, a, b)
	x, _ := a.User("anna")
	y, _ := b.User("anna")
	if all, _ := b.Conflicts(); len(all) != 0 || !reflect.DeepEqual(x, y) {
		t.Errorf("%+v, %+v, %+v", all, x, y)
	}
}

// Recovery codes that are used at two gateways are both spent, and those of an evicted gateway do not count.
func TestRecoveryCodesMerge(t *testing.T) {
	c := newCrew(t, 3)
	a, b, evicted, ctx := c.all[0], c.all[1], c.all[2], t.Context()
	check(t, a.AddUser(ctx, "anna", model.RoleAdmin, "v"))
	check(t, a.ChangeUser(ctx, "anna", UserChange{TOTP: new("secret"), RecoveryCodes: [][]byte{{1}, {2}, {3}}}))
	converge(t, c.all...)
	check(t, errors.Join(a.UseRecoveryCode(ctx, Account{Name: "anna"}, []byte{1}), b.UseRecoveryCode(ctx, Account{Name: "anna"}, []byte{2})))
	converge(t, c.all...)
	if u, err := b.User("anna"); err != nil || u.RecoveryCodes != 1 {
		t.Errorf("%d are left, %v", u.RecoveryCodes, err)
	}
	check(t, a.Evict(ctx, memberNode(2)))
	check(t, evicted.ChangeUser(ctx, "anna", UserChange{RecoveryCodes: [][]byte{{4}}}))
	converge(t, b, evicted)
	converge(t, a, b)
	for _, hash := range [][]byte{{1}, {2}, {4}, nil} {
		if err := b.UseRecoveryCode(ctx, Account{Name: "anna"}, hash); !errors.Is(err, ErrNoRecoveryCode) {
			t.Errorf("%v: %v", hash, err)
		}
	}
}
