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

// An owner whom the directory explicitly denies is disabled at once. An owner who is merely unconfirmed is disabled after a
// grace period, see [cluster.SettingOwnerGraceHours]. The reason: a provider's refusal of a refresh token looks the same whether
// the person has left, or the token was revoked, restored from a backup, or rotated in a lost response. Only an isolated refusal
// counts as a denial, see isolatedRefusals.
//
// The grace period is counted in recheck rounds, not in wall time, so it pauses while the directory is unreachable.
const (
	roundsPerHour = int(time.Hour / recheckEvery)
	// tokenRetention is how long a refresh token is kept for an owner who is disabled or has no owned resources.
	tokenRetention  = 30 * day
	retentionRounds = int(tokenRetention / recheckEvery)
)

// ownerState is what a directory last reported about an owner. It is stored as JSON in the Secret of the owner's record.
type ownerState struct {
	directoryStatus
	// Login is the ID of the login from which the status was copied. A refresh token must be used only once, so while that login
	// exists, a single recheck covers both the login and the owner.
	Login    string    `json:"login"`
	LoggedIn time.Time `json:"logged_in"`
	// Unconfirmed counts the rounds since the last confirmation or login in which the person was not confirmed.
	Unconfirmed int `json:"unconfirmed,omitempty"`
	// Issued is when the OpenID provider last issued or accepted the refresh token. It is zero if a response may have been lost
	// since.
	Issued time.Time `json:"issued,omitzero"`
}

// isolatedRefusals returns the IDs of the owners whose next refusal counts as a denial. Their token was valid within the last
// hour and has since been refused twice. If more than two owners and more than a tenth of all were refused recently, it assumes
// a provider fault and returns nil; two rounds are enough for such a fault to affect every owner.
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
	_ = json.Unmarshal(o.Secret, &s) // on error Source stays empty, so the person is unconfirmed
	return s
}

func (s ownerState) encode() []byte {
	b, _ := json.Marshal(s) // cannot fail
	return b
}

// copyToOwner copies the directory status of a login to the person's owner record, and enables the record.
func (m *Manager) copyToOwner(ctx context.Context, login string) error {
	id, _ := cluster.ParseGrantID(login)
	g, err := m.store.Grant(cluster.GrantLogin, id)
	if err != nil {
		return orEnded(err)
	}
	next := ownerState{directoryStatus: directoryStatusOf(g), Login: login, LoggedIn: g.Created}
	if g.Method == api.ByOIDC && next.Handle != "" {
		next.Issued = g.Created
	}
	return m.store.ChangeOwner(ctx, g.Method, g.Person, func(o *cluster.Owner) {
		o.Name, o.Disabled, o.Secret = g.Name, false, next.encode()
	})
}

// registerOwner is called before the caller gets a device, an invitation or a token. It creates an owner record for a directory
// account, so that the account is still rechecked after the login has expired.
func (m *Manager) registerOwner(ctx context.Context) error {
	c := api.CallerOf(ctx)
	if directorySettings[c.Method] == "" {
		return nil
	}
	o, err := m.store.Owner(c.ID)
	if o.Disabled {
		return api.Errorf(api.Forbidden, "log out, and log in again", "the directory has not confirmed your account")
	}
	if err != nil || o.ID != "" { // keep an existing record: the caller's login may be older
		return err
	}
	return m.copyToOwner(ctx, c.Login)
}

// renewOwner is called after a directory has accepted a login. It re-enables the devices that were disabled along with the
// person.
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

// adoptLatestLogins repairs owner records that lack the person's latest login, because another gateway wrote the record
// concurrently or during a partition. logins must be sorted oldest first.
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

// after returns the state after a round with the given result, and whether the owner is then disabled. grace is in rounds.
func (s ownerState) after(v recheckResult, disabled bool, grace int) (ownerState, bool) {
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

// recordAnswer stores a recheck result in the owner's record, provided that the record still refers to the rechecked login, and
// enables or disables the owner's devices to match.
func (m *Manager) recordAnswer(ctx context.Context, r recheckRound, q recheckQuery, next directoryStatus, v recheckResult) error {
	was, err := m.store.Owner(cluster.PersonID(q.method, q.person))
	if err != nil || ownerStateOf(was).Login != q.login.String() {
		return err
	}
	var disabled bool
	err = m.store.ChangeOwner(ctx, q.method, q.person, func(o *cluster.Owner) {
		if s := ownerStateOf(*o); s.Login == q.login.String() { // otherwise the person has logged in again meanwhile
			if s.directoryStatus = next; v == confirmed && q.method == api.ByOIDC {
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
	case v == confirmed: // also completes an update that a crash interrupted
		return m.store.SetOwnedDevices(ctx, q.devices)
	}
	return nil
}

// ownersOf returns the owners who log in by method and, if there are any, the owned resources of all people.
func (m *Manager) ownersOf(method string) ([]cluster.Owner, map[string]OwnedResources, error) {
	owners, err := m.store.Owners()
	owners = slices.DeleteFunc(owners, func(o cluster.Owner) bool { return o.Method != method })
	if err != nil || len(owners) == 0 {
		return nil, nil, err
	}
	resources, err := m.OwnedResources()
	return owners, resources, err
}

// ownersWithExposedTokens returns the names of the owners whose refresh token comes from a login before an eviction.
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

// ownerWarnings warns about owners in their grace period, and if this gateway is not allowed to recheck owners.
func (m *Manager) ownerWarnings(r recheckRound) (checks []api.Check, err error) {
	owners, resources, err := m.ownersOf(r.method)
	owners = slices.DeleteFunc(owners, func(o cluster.Owner) bool { _, holds := resources[o.ID]; return o.Disabled || !holds })
	if r.method == api.ByOIDC && len(owners) > 0 && !m.contacts.reachesMajority(m.cfg.Self) {
		checks = append(checks, api.Check{
			Name: r.method, Result: api.Warn, Hint: "bring the other gateways back, or `gatemesh gateway remove NAME`",
			Text: "this gateway cannot reach a majority of the gateways, so it does not recheck device owners with the OpenID provider",
		})
	}
	left := map[string]int{} // remaining rounds, by name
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
