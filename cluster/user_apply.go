package cluster

import (
	"errors"
	"fmt"
	"slices"
	"strconv"
	"time"

	"gatemesh/cluster/crdt"
	"gatemesh/cluster/model"
)

// UserEdit adds, changes or removes a user in a [Change]. An edit that adds a user comes from [Store.PlanNewUser].
type UserEdit struct {
	Name       string
	ID         string // User.ID
	Remove     bool
	UserChange // By is ignored
	// Blocked says that the new user is added disabled, because an earlier user with the name was removed by hand, or
	// while disabled. No edit may enable a blocked user.
	Blocked bool

	generation uint64 // of a new user; 0: the user exists
}

// PlanNewUser returns an edit that adds a user, who needs a Role and a Verifier. The ID is chosen now, so that devices
// and rules in the same change can refer to the user. The error may be a *fault.Error.
func (s *Store) PlanNewUser(name string) (edit UserEdit, err error) {
	if err := model.CheckName(name); err != nil {
		return edit, err
	}
	err = s.View(func(txn snapshot) error {
		e, err := txn.Entity(userRef(name))
		if err == nil {
			generation := e.NextGeneration(crdt.WallTime(s.now()))
			edit = UserEdit{Name: name, ID: name + "/" + strconv.FormatUint(generation, 16), generation: generation}
			edit.Blocked = isBlocked(e)
		}
		return err
	})
	return edit, err
}

// editUser applies one edit. It returns an *ExistsError if a new user's name was taken or blocked since the plan, and
// an error that wraps ErrNotFound if an existing user was removed.
func (t *tx) editUser(edit UserEdit, now time.Time) error {
	r := userRef(edit.Name)
	e, err := t.Entity(r)
	enables := edit.Disabled != nil && !*edit.Disabled
	switch {
	case err != nil:
		return err
	case edit.generation != 0 && (e.Alive() || e.Generation() >= edit.generation || isBlocked(e) != edit.Blocked):
		return &ExistsError{Field: "user", Value: edit.Name, ID: edit.Name}
	case edit.generation != 0:
		if err := t.addPlannedUser(r, edit, now); err != nil {
			return err
		}
	case !e.Alive() || userID(edit.Name, e) != edit.ID:
		return fmt.Errorf("user %q: %w", edit.Name, model.ErrNotFound)
	case edit.Remove:
		return t.deleteUser(r, false)
	}
	if enables && isBlocked(e) {
		return fmt.Errorf("user %q was removed at another gateway: %w", edit.Name, model.ErrNotFound)
	}
	return t.changeUser(r, e, edit.UserChange)
}

// addPlannedUser creates the user of an edit, without the fields of its UserChange.
func (t *tx) addPlannedUser(r ref, edit UserEdit, now time.Time) error {
	if err := t.createUser(r, edit.generation); err != nil {
		return err
	}
	if err := t.Put(r, fieldCreated, []byte(model.FormatTime(now))); err != nil {
		return err
	}
	if edit.Blocked {
		if err := t.Add(r, fieldBlocked, blockMark); err != nil {
			return err
		}
	}
	return t.putOwner(Owner{Method: MethodPassword, Person: edit.ID, Name: edit.Name})
}

// Owned lists what belongs to a person that a [Change] may disable, enable or remove. The change disables or re-enables
// the devices, as SetOwnedDevices does. If the person ends up disabled or removed, it also revokes the invitations and
// join tokens.
type Owned struct {
	Owner       string // Owner.ID
	Devices     []model.Key
	Invitations []model.GrantID
	JoinTokens  []TokenID
}

func (o Owned) steps() []step {
	ifDisabled := func(t *tx, revoke func() error) error {
		owner, err := readOwner(t, o.Owner)
		if err != nil || !owner.Disabled {
			return err
		}
		if err := revoke(); !errors.Is(err, model.ErrNotFound) {
			return err
		}
		return nil
	}
	return slices.Concat(
		stepsFor(o.Devices, (*tx).followOwner),
		stepsFor(o.Invitations, func(t *tx, id model.GrantID) error {
			return ifDisabled(t, func() error { return t.Delete(grantRef(GrantInvitation, id)) })
		}),
		stepsFor(o.JoinTokens, func(t *tx, id TokenID) error {
			return ifDisabled(t, func() error { return t.revokeToken(id) })
		}),
	)
}
