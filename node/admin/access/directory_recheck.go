package access

import (
	"bytes"
	"cmp"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"

	"gatemesh/cluster"
	"gatemesh/node/admin/directory"
	"gatemesh/node/api"
	"gatemesh/node/loop"
)

// In each round one gateway asks the directory, since a provider may take a refresh token that comes twice for a stolen one,
// and revoke it.
const (
	recheckEvery = 5 * time.Minute
	recheckFor   = 4 * time.Minute // leaves time for new tokens to reach the next round's gateway
	maxFailures  = 3               // rounds with directory.ErrUnconfirmed that count as a refusal
)

// RunRechecks ends the logins and disables the devices of people whom their directory no longer lets in, and updates the
// others, until ctx ends.
func (m *Manager) RunRechecks(ctx context.Context) error {
	ctx = cluster.WithActor(ctx, cluster.Actor{Name: "gateway", Source: "directory"})
	for {
		round := m.cfg.Now().Truncate(recheckEvery).Add(recheckEvery)
		if loop.Sleep(ctx, round.Sub(m.cfg.Now())) != nil {
			return nil
		}
		if err := m.recheckAll(ctx, round); err != nil && ctx.Err() == nil {
			m.cfg.Log.Error("recheck the people of the directories", "err", err)
		}
	}
}

func (m *Manager) recheckAll(ctx context.Context, round time.Time) error {
	d, err := m.Directory()
	if err != nil {
		return err
	}
	var methods errgroup.Group
	for method := range directorySettings {
		from, roles := m.serverOf(d, method)
		methods.Go(func() error {
			return m.recheckDirectory(ctx, recheckRound{method: method, server: from, roles: roles, start: round})
		})
	}
	return methods.Wait()
}

// recheckRound is one round of questions to one directory.
type recheckRound struct {
	method string
	server server // nil: there is no such directory
	roles  map[string]string
	start  time.Time

	// recheckDirectory sets the fields below.
	source string // of the server
	grace  int    // the grace period of owners, in rounds
}

// recheckDirectory probes the directory and updates the warnings at every gateway. Only the round's gateway asks about
// people, and only if it can store the answers: a new refresh token must not get lost.
func (m *Manager) recheckDirectory(ctx context.Context, r recheckRound) error {
	hours, err := m.number(cluster.SettingOwnerGraceHours)
	if err != nil {
		return err
	}
	r.grace = hours * roundsPerHour
	var fault error
	if r.server != nil {
		r.source, fault = r.server.Source(), r.server.Probe(ctx)
	}
	if fault == nil && rechecker(m.recheckers(), r.start) == m.cfg.Self && m.store.Refusal() == nil {
		fault = m.askAll(ctx, r)
	}
	m.noteFault(ctx, r.method, fault)
	if _, noted := errors.AsType[*directory.Fault](fault); noted {
		fault = nil
	}
	warnings, err := m.ownerWarnings(r)
	m.faults.mu.Lock()
	m.faults.ofOwners[r.method] = warnings
	m.faults.mu.Unlock()
	return errors.Join(fault, err)
}

// recheckers returns this gateway and the gateways that it hears.
func (m *Manager) recheckers() []cluster.GatewayID {
	all := []cluster.GatewayID{m.cfg.Self}
	m.contacts.mu.Lock()
	defer m.contacts.mu.Unlock()
	for n := range m.contacts.unheard {
		if m.contacts.heard[n] {
			all = append(all, n)
		}
	}
	return all
}

// rechecker chooses by rendezvous hashing. The choice changes with the round, as not every gateway may reach the directory.
func rechecker(gateways []cluster.GatewayID, round time.Time) cluster.GatewayID {
	weight := func(n cluster.GatewayID) []byte {
		sum := sha256.Sum256(fmt.Append(nil, n, round.Unix()))
		return sum[:]
	}
	return slices.MaxFunc(gateways, func(a, b cluster.GatewayID) int { return bytes.Compare(weight(a), weight(b)) })
}

// question is a standing that a directory is asked about: that of a login, of an owner, or of both.
type question struct {
	method, person, name string
	login                cluster.GrantID // which has ended if only the owner is left
	standing             standing
	verify               bool          // a refusal may disable an owner
	isolated             bool          // a refusal means that the owner has left, see isolatedRefusals
	devices              []cluster.Key // of the owner
}

// questions returns those of a round, one for each handle.
func (m *Manager) questions(ctx context.Context, r recheckRound) ([]question, error) {
	logins, err := m.store.Grants(cluster.GrantLogin)
	logins = slices.DeleteFunc(logins, func(g cluster.Grant) bool {
		return g.Method != r.method || g.Void || m.expired(g) || standingOf(g).Source != r.source
	})
	if err := cmp.Or(err, m.adoptLatestLogins(ctx, logins)); err != nil {
		return nil, err
	}
	byLogin := map[cluster.GrantID]question{}
	for _, g := range logins {
		if s := standingOf(g); s.Handle != "" && m.mayAsk(r, g.Created) {
			byLogin[g.ID] = question{method: g.Method, person: g.Person, name: g.Name, login: g.ID, standing: s}
		}
	}
	owners, holdings, err := m.ownersOf(r.method)
	isolated := isolatedRefusals(owners, r.start)
	for _, o := range owners {
		s := ownerStateOf(o)
		id, _ := cluster.ParseGrantID(s.Login)
		q, loggedIn := byLogin[id]
		if !loggedIn {
			q = question{method: o.Method, person: o.Person, name: o.Name, login: id, standing: s.standing}
		}
		switch h, holds := holdings[o.ID]; {
		case !m.mayAsk(r, s.LoggedIn):
		case holds || loggedIn:
			q.verify, q.isolated, q.devices = !o.Disabled, slices.Contains(isolated, o.ID), h.Devices
			byLogin[id] = q
		case s.Handle != "" && r.method == api.ByOIDC && m.cfg.Now().Sub(s.LoggedIn) >= tokenRetention && err == nil:
			q.standing.Handle = "" // a refresh token that nothing needs
			err = m.recordAnswer(ctx, r, q, q.standing, undecided)
		}
	}
	return slices.Collect(maps.Values(byLogin)), err
}

// mayAsk reports whether this gateway may use the handle of a login from that time. If both sides of a split used a refresh
// token, the provider would revoke it; so the minority uses only tokens from after the split.
func (m *Manager) mayAsk(r recheckRound, loggedIn time.Time) bool {
	othersHaveIt := m.contacts.lostAfter(loggedIn, m.cfg.Now().Add(contactLimit))
	return r.method != api.ByOIDC || !othersHaveIt || m.contacts.hearsMajority(m.cfg.Self)
}

// canAsk reports whether the directory can be asked about a standing. A refresh token goes only to the provider that has
// issued it.
func (r recheckRound) canAsk(s standing) bool {
	return r.server != nil && s.Handle != "" && (r.method != api.ByOIDC || s.Source == r.source)
}

// askAll begins no question after recheckFor. It returns the first error.
func (m *Manager) askAll(ctx context.Context, r recheckRound) error {
	all, err := m.questions(ctx, r)
	if err != nil {
		return err
	}
	rand.Shuffle(len(all), func(i, j int) { all[i], all[j] = all[j], all[i] }) // the time may not be enough for all
	var asking errgroup.Group
	asking.SetLimit(directorySlots)
	for _, q := range all {
		if ctx.Err() == nil && m.cfg.Now().Before(r.start.Add(recheckFor)) {
			asking.Go(func() error { return m.ask(ctx, r, q) })
		}
	}
	return asking.Wait()
}

// verdict is what an answer of a directory means for a person.
type verdict int

const (
	undecided verdict = iota // the directory gave no usable answer
	confirmed
	unconfirmed // ends the login, and counts towards the grace period of the owner
	denied      // explicitly: also disables the owner at once
)

// judge returns the standing after an answer, and the answer's meaning. Only ask can tell denied from unconfirmed.
func (r recheckRound) judge(q question, p directory.Person, err error) (standing, verdict) {
	s := q.standing
	s.Handle = cmp.Or(p.Handle, s.Handle)
	switch {
	case errors.Is(err, directory.ErrGone):
		return s, unconfirmed
	case errors.Is(err, directory.ErrUnconfirmed):
		if s.Failures = min(s.Failures+1, maxFailures); s.Failures == maxFailures {
			return s, unconfirmed
		}
		return s, undecided
	case err != nil:
		return s, undecided
	}
	if s.Groups, s.Failures = p.Groups, 0; p.ID != q.person || directory.Role(r.roles, p.Groups) == "" {
		return s, unconfirmed
	}
	s.Source = r.source // an LDAP handle stays valid when the server gets another URL
	return s, confirmed
}

// ask applies the answer to the login and to the owner. It returns the directory's fault, if any.
func (m *Manager) ask(ctx context.Context, r recheckRound, q question) error {
	if !r.canAsk(q.standing) {
		return m.recordAnswer(ctx, r, q, q.standing, unconfirmed)
	}
	p, fault := r.server.Recheck(ctx, q.standing.Handle)
	next, v := r.judge(q, p, fault)
	found := fault == nil
	if v == unconfirmed || errors.Is(fault, directory.ErrUnconfirmed) {
		fault = nil
	}
	storing := context.WithoutCancel(ctx) // a new refresh token must not get lost
	err := m.updateLogin(storing, r, q, next, v)
	if v == unconfirmed && q.verify && next.Source == r.source && (q.isolated || r.server.VerifyRefusal(ctx, found) == nil) {
		v = denied
	}
	return cmp.Or(err, m.recordAnswer(storing, r, q, next, v), fault)
}

// updateLogin does nothing if the login is gone.
func (m *Manager) updateLogin(ctx context.Context, r recheckRound, q question, next standing, v verdict) error {
	g, err := m.store.Grant(cluster.GrantLogin, q.login)
	switch {
	case err != nil || standingOf(g).Source != r.source:
	case v == unconfirmed:
		m.cfg.Log.Info("login ended by its directory", "name", q.name, "method", q.method)
		err = m.store.RevokeGrants(ctx, cluster.GrantLogin, q.login)
	default:
		err = m.store.ChangeGrant(ctx, cluster.GrantLogin, q.login, func(state *cluster.GrantState) error {
			state.Role, state.Secret = directory.Role(r.roles, next.Groups), next.encode()
			return nil
		})
	}
	if errors.Is(err, cluster.ErrNotFound) {
		return nil
	}
	return err
}

// RevokeRoleless deletes the logins to which the settings give no role. They have ended already, but would come back with
// the former settings.
func (m *Manager) RevokeRoleless(ctx context.Context) error {
	d, err := m.Directory()
	if err != nil {
		return err
	}
	all, err := m.store.Grants(cluster.GrantLogin)
	var ids []cluster.GrantID
	for _, g := range all {
		if directorySettings[g.Method] != "" && !m.expired(g) && m.directoryRole(d, g) == "" {
			ids = append(ids, g.ID)
		}
	}
	for some := range slices.Chunk(ids, 100) { // as many as fit a transaction
		if err == nil {
			err = m.store.RevokeGrants(ctx, cluster.GrantLogin, some...)
		}
	}
	return err
}
