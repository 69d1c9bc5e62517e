package access

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"time"

	"gatemesh/cluster"
	"gatemesh/node/api"
)

const (
	// uncheckedOwner is how long after the last login the devices of a person work for whom there is no refresh token. The
	// browser can remove the scope offline_access from the request, so having no token must not mean access for ever.
	uncheckedOwner = 30 * day
	// minMassRefusal is the least number of refused owners that can count as a fault of the directory, see isMassRefusal.
	minMassRefusal = 3
)

// ownerState is what a directory has last said of an owner, as JSON in the Secret of the owner's record.
type ownerState struct {
	standing
	// Login is the ID of the login from which the standing was copied. A refresh token must be used only once, so while
	// that login lasts, one question to the directory answers for both.
	Login    string    `json:"login"`
	LoggedIn time.Time `json:"logged_in"`
	Refused  bool      `json:"refused,omitempty"` // the directory no longer lets the person in
}

func ownerStateOf(o cluster.Owner) (s ownerState) {
	_ = json.Unmarshal(o.Secret, &s) // without a source it is reported as not checkable
	return s
}

func (s ownerState) encode() []byte {
	b, _ := json.Marshal(s) // cannot fail
	return b
}

// copyToOwner stores the standing of a directory's login in the record of its person, and enables the record.
func (m *Manager) copyToOwner(ctx context.Context, login string) error {
	id, _ := cluster.ParseGrantID(login)
	g, err := m.store.Grant(cluster.GrantLogin, id)
	if err != nil {
		return orEnded(err)
	}
	next := ownerState{standing: standingOf(g), Login: login, LoggedIn: g.Created}
	return m.store.ChangeOwner(ctx, g.Method, g.Person, func(o *cluster.Owner) {
		was := ownerStateOf(*o)
		keepsHandle := was.Handle != "" && was.Source == next.Source && !was.Refused && (next.Handle == "" || was.Login == login)
		if o.Name, o.Disabled = g.Name, false; !keepsHandle {
			o.Secret = next.encode()
		}
	})
}

// registerOwner is called before the caller gets a device or an invitation. It makes sure that a person of a directory is
// rechecked after the login has ended.
func (m *Manager) registerOwner(ctx context.Context) error {
	c := api.CallerOf(ctx)
	if directorySettings[c.Method] == "" {
		return nil
	}
	o, err := m.store.Owner(c.ID)
	if err != nil {
		return err
	}
	if o.Disabled || ownerStateOf(o).Refused {
		return api.Errorf(api.Forbidden, "log out, and log in again", "the directory has not confirmed your account")
	}
	return m.copyToOwner(ctx, c.Login)
}

// renewOwner is called after a directory has accepted a login. It enables the devices that were disabled with the person.
func (m *Manager) renewOwner(ctx context.Context, c api.Caller) error {
	keys, err := m.owners.keysOf(m.store, c.ID)
	if err != nil {
		return err
	}
	if o, err := m.store.Owner(c.ID); err != nil || o.ID == "" && len(keys) == 0 {
		return err
	}
	ctx = actAs(ctx, c.Name, c.Method)
	if err := m.copyToOwner(ctx, c.Login); err != nil {
		return err
	}
	return m.store.SetOwnedDevices(ctx, keys)
}

// recordAnswer stores what the directory has said about the standing of a login, if that is the standing of the owner. A
// refusal is only recorded, see disableRefused.
func (m *Manager) recordAnswer(ctx context.Context, q question, next standing, v verdict) error {
	o, err := m.store.Owner(cluster.PersonID(q.method, q.person))
	if err != nil || ownerStateOf(o).Login != q.login.String() {
		return err
	}
	err = m.store.ChangeOwner(ctx, q.method, q.person, func(o *cluster.Owner) {
		s := ownerStateOf(*o)
		if s.Login != q.login.String() { // the person has logged in meanwhile
			return
		}
		if s.standing = next; v != undecided {
			s.Refused = v == rejected
		}
		o.Secret, o.Disabled = s.encode(), o.Disabled && v != confirmed
	})
	if err != nil || !o.Disabled || v != confirmed {
		return err
	}
	return m.ApplyOwnerState(ctx, o.ID)
}

// isMassRefusal reports whether so many of a directory's owners are refused at once that the directory or its settings are
// more likely at fault, such as after the loss of a permission or of the provider's tokens.
func isMassRefusal(refused, all int) bool { return refused >= minMassRefusal && 2*refused > all }

// ownerReview sorts the owners of one directory who have an enabled device or an invitation.
type ownerReview struct {
	refused     []cluster.Owner // by the directory
	lapsed      []cluster.Owner // see uncheckedOwner
	uncheckable []cluster.Owner // under the present settings
	all         int
}

// reviewOwners takes the directory's present source; "": there is no such directory.
func (m *Manager) reviewOwners(method, source string) (r ownerReview, err error) {
	owners, holdings, err := m.ownersOf(method)
	if err != nil {
		return r, err
	}
	for _, o := range owners {
		h := holdings[o.ID]
		if h.Devices, err = m.enabledDevices(h.Devices); err != nil {
			return r, err
		}
		if o.Disabled || len(h.Devices)+len(h.Invitations) == 0 {
			continue
		}
		r.all++
		switch s := ownerStateOf(o); {
		case s.Source != source || source == "":
			r.uncheckable = append(r.uncheckable, o)
		case s.Refused:
			r.refused = append(r.refused, o)
		case s.Handle == "" && m.cfg.Now().Sub(s.LoggedIn) >= uncheckedOwner:
			r.lapsed = append(r.lapsed, o)
		}
	}
	return r, nil
}

// ownersOf returns the owners who log in by a method and, if there are any, the holdings of all people.
func (m *Manager) ownersOf(method string) ([]cluster.Owner, map[string]Holdings, error) {
	owners, err := m.store.Owners()
	owners = slices.DeleteFunc(owners, func(o cluster.Owner) bool { return o.Method != method })
	if err != nil || len(owners) == 0 {
		return nil, nil, err
	}
	holdings, err := m.Holdings()
	return owners, holdings, err
}

// ownersWithExposedTokens returns the names of the owners whose refresh token stems from a login before an eviction.
func (m *Manager) ownersWithExposedTokens() (names []string, err error) {
	evictions, err1 := m.store.Evictions()
	owners, err2 := m.store.Owners()
	for _, o := range owners {
		s := ownerStateOf(o)
		later := func(e cluster.Eviction) bool { return !e.At.Before(s.LoggedIn) }
		if o.Method == api.ByOIDC && s.Handle != "" && slices.ContainsFunc(evictions, later) {
			names = append(names, o.Name)
		}
	}
	return names, cmp.Or(err1, err2)
}

// disableRefused disables the refused and the lapsed owners of a review, with their devices.
func (m *Manager) disableRefused(ctx context.Context, r ownerReview) error {
	due := r.lapsed
	if !isMassRefusal(len(r.refused), r.all) {
		due = slices.Concat(due, r.refused)
	}
	for _, reviewed := range due {
		err := m.store.ChangeOwner(ctx, reviewed.Method, reviewed.Person, func(o *cluster.Owner) {
			o.Disabled = o.Disabled || slices.Equal(o.Secret, reviewed.Secret) // else the person has logged in meanwhile
		})
		if err == nil {
			err = m.ApplyOwnerState(ctx, reviewed.ID)
		}
		if err != nil {
			return err
		}
		m.cfg.Log.Info("owner disabled by the directory", "name", reviewed.Name, "method", reviewed.Method)
	}
	return nil
}

// warnings returns what an administrator has to decide.
func (r ownerReview) warnings(method string) (checks []api.Check) {
	warn := func(text, hint string) {
		checks = append(checks, api.Check{Name: method, Result: api.Warn, Text: text, Hint: hint})
	}
	if isMassRefusal(len(r.refused), r.all) {
		warn(fmt.Sprintf("the directory refuses %d of the %d people who own devices, so their devices were not disabled: %s",
			len(r.refused), r.all, someNames(r.refused)),
			"check the directory and its settings; if these people have left, disable their devices: `gatemesh device list NAME`")
	}
	if len(r.uncheckable) > 0 {
		warn("the directory was changed or removed, and cannot confirm these owners of devices: "+someNames(r.uncheckable),
			"have them log in again, disable their devices, or keep these with `gatemesh device set --no-owner`")
	}
	return checks
}

// someNames lists the first five owners.
func someNames(owners []cluster.Owner) string {
	var names []string
	for _, o := range owners {
		names = append(names, o.Name)
	}
	if slices.Sort(names); len(names) > 5 {
		return fmt.Sprintf("%s and %d more", strings.Join(names[:5], ", "), len(names)-5)
	}
	return strings.Join(names, ", ")
}
