package access

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"gatemesh/cluster"
	"gatemesh/node/api"
)

// An owner whom the directory explicitly denies is disabled at once. An owner whom it merely does not confirm is disabled
// after a grace period, see [cluster.SettingOwnerGraceHours]: a provider refuses the refresh token of a person who has left
// in the same way as a token that was revoked, restored from a backup, or replaced in an answer that got lost. Only an
// isolated refusal counts as a denial, see isolatedRefusals.
//
// The grace period is counted in rounds, not by the clock, so it does not run while the directory cannot be asked.
const (
	roundsPerHour = int(time.Hour / recheckEvery)
	// tokenRetention is how long a refresh token is kept for an owner who is disabled or has no holdings.
	tokenRetention  = 30 * day
	retentionRounds = int(tokenRetention / recheckEvery)
)

// ownerState is what a directory has last said of an owner, as JSON in the Secret of the owner's record.
type ownerState struct {
	standing
	// Login is the ID of the login from which the standing was copied. A refresh token must be used only once, so while
	// that login lasts, one question to the directory answers for both.
	Login    string    `json:"login"`
	LoggedIn time.Time `json:"logged_in"`
	// Unconfirmed counts the rounds since the last confirmation or login in which the person was not confirmed.
	Unconfirmed int `json:"unconfirmed,omitempty"`
	// Issued is when an OpenID provider last issued or accepted the refresh token; zero: an answer may have got lost since.
	Issued time.Time `json:"issued,omitzero"`
}

// isolatedRefusals returns the IDs of the owners whose next refusal means that they have left: their token was good within
// the last hour and was then refused twice, and that has happened to no more than two owners or a tenth of all. Two rounds are
// enough for a fault of the provider to show in all owners.
func isolatedRefusals(owners []cluster.Owner, now time.Time) []string {
	var ids []string
	recent := 0
	for _, o := range owners {
		s := ownerStateOf(o)
		if o.Disabled || s.Unconfirmed == 0 || now.Sub(s.Issued) > time.Hour {
			continue
		}
		if recent++; s.Unconfirmed == 2 {
			ids = append(ids, o.ID)
		}
	}
	if recent > max(2, len(owners)/10) {
		return nil
	}
	return ids
}

func ownerStateOf(o cluster.Owner) (s ownerState) {
	_ = json.Unmarshal(o.Secret, &s) // without a source the person is not confirmed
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
	if g.Method == api.ByOIDC && next.Handle != "" {
		next.Issued = g.Created
	}
	return m.store.ChangeOwner(ctx, g.Method, g.Person, func(o *cluster.Owner) {
		o.Name, o.Disabled, o.Secret = g.Name, false, next.encode()
	})
}

// registerOwner is called before the caller gets a device, an invitation or a token. It makes sure that a person of a directory is
// rechecked after the login has ended.
func (m *Manager) registerOwner(ctx context.Context) error {
	c := api.CallerOf(ctx)
	if directorySettings[c.Method] == "" {
		return nil
	}
	o, err := m.store.Owner(c.ID)
	if o.Disabled {
		return api.Errorf(api.Forbidden, "log out, and log in again", "the directory has not confirmed your account")
	}
	if err != nil || o.ID != "" { // the record has the latest login, and the caller's may be older
		return err
	}
	return m.copyToOwner(ctx, c.Login)
}

// renewOwner is called after a directory has accepted a login. It enables the devices that were disabled with the person.
func (m *Manager) renewOwner(ctx context.Context, c api.Caller) error {
	keys := m.devicesOf(c.ID)
	if o, err := m.store.Owner(c.ID); err != nil || o.ID == "" && len(keys) == 0 {
		return err
	}
	ctx = actAs(ctx, c.Name, c.Method)
	if err := m.copyToOwner(ctx, c.Login); err != nil {
		return err
	}
	return m.store.SetOwnedDevices(ctx, keys)
}

// adoptLatestLogins repairs the records that lack their person's latest login, because another gateway wrote the record at
// the same time or during a split. logins are sorted, the oldest first.
func (m *Manager) adoptLatestLogins(ctx context.Context, logins []cluster.Grant) error {
	for _, g := range slices.Backward(logins) {
		o, err := m.store.Owner(cluster.PersonID(g.Method, g.Person))
		if err == nil && o.ID != "" && g.Created.After(ownerStateOf(o).LoggedIn) {
			err = m.copyToOwner(ctx, g.ID.String())
		}
		if err != nil && !errors.Is(err, errEnded) {
			return err
		}
	}
	return nil
}

// after returns the state after a round, and whether the owner is then disabled. grace is in rounds.
func (s ownerState) after(v verdict, disabled bool, grace int) (ownerState, bool) {
	switch {
	case v == undecided:
		return s, disabled
	case v == confirmed:
		s.Unconfirmed = 0
		return s, false
	case disabled && s.Unconfirmed >= retentionRounds:
		return s, true
	}
	s.Unconfirmed++
	return s, disabled || v == denied || s.Unconfirmed > grace
}

// recordAnswer stores the outcome of a question in the record of the owner, if that has the standing that was asked about,
// and makes the devices follow.
func (m *Manager) recordAnswer(ctx context.Context, r recheckRound, q question, next standing, v verdict) error {
	was, err := m.store.Owner(cluster.PersonID(q.method, q.person))
	if err != nil || ownerStateOf(was).Login != q.login.String() {
		return err
	}
	var disabled bool
	err = m.store.ChangeOwner(ctx, q.method, q.person, func(o *cluster.Owner) {
		if s := ownerStateOf(*o); s.Login == q.login.String() { // else the person has logged in meanwhile
			if s.standing = next; v == confirmed && q.method == api.ByOIDC {
				s.Issued = r.start
			} else if v == undecided && next.Failures == 0 {
				s.Issued = time.Time{}
			}
			s, o.Disabled = s.after(v, o.Disabled, r.grace)
			if q.method == api.ByOIDC && o.Disabled && s.Unconfirmed >= retentionRounds {
				s.Handle = ""
			}
			o.Secret = s.encode()
		}
		disabled = o.Disabled
	})
	switch {
	case err != nil:
		return err
	case disabled && !was.Disabled:
		m.cfg.Log.Info("owner disabled", "name", q.name, "method", q.method, "explicit", v == denied)
		return m.ApplyOwnerState(ctx, was.ID)
	case v == confirmed: // also repairs what a crash has interrupted
		return m.store.SetOwnedDevices(ctx, q.devices)
	}
	return nil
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

// ownerWarnings names the owners who are in their grace period, and says if this gateway cannot ask about owners.
func (m *Manager) ownerWarnings(r recheckRound) (checks []api.Check, err error) {
	owners, holdings, err := m.ownersOf(r.method)
	owners = slices.DeleteFunc(owners, func(o cluster.Owner) bool { _, holds := holdings[o.ID]; return o.Disabled || !holds })
	if r.method == api.ByOIDC && len(owners) > 0 && !m.contacts.hearsMajority(m.cfg.Self) {
		checks = append(checks, api.Check{
			Name: r.method, Result: api.Warn, Hint: "bring the other gateways back, or `gatemesh gateway remove NAME`",
			Text: "this gateway hears no majority of the gateways, so it does not ask the OpenID provider about owners of devices",
		})
	}
	left := map[string]int{} // rounds, by name
	for _, o := range owners {
		if s := ownerStateOf(o); s.Unconfirmed > 0 {
			left[o.Name] = max(r.grace-s.Unconfirmed, 0)
		}
	}
	if len(left) == 0 {
		return checks, err
	}
	names := slices.SortedFunc(maps.Keys(left), func(a, b string) int { return cmp.Or(left[a]-left[b], strings.Compare(a, b)) })
	return append(checks, api.Check{
		Name: r.method, Result: api.Warn, Text: "the directory does not confirm these people, so their devices will be disabled: " + someNames(names),
		Hint: fmt.Sprintf("the first within %d h; run `gatemesh directory test`, and have them log in again; if they have left, "+
			"`gatemesh device disable` acts at once", left[names[0]]/roundsPerHour+1),
	}), err
}

// someNames lists the first 20 names, for a warning.
func someNames(names []string) string {
	const most = 20
	if len(names) > most {
		return fmt.Sprintf("%s and %d more", strings.Join(names[:most], ", "), len(names)-most)
	}
	return strings.Join(names, ", ")
}
