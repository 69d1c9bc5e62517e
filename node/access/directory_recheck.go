package access

import (
	"bytes"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"

	"gatemesh/cluster"
	"gatemesh/node/api"
	"gatemesh/node/directory"
)

// In each round one gateway asks the directory about a login, since a provider may take a refresh token that comes twice
// for a stolen one. That does happen in a split, and the person then logs in again.
const (
	recheckEvery = 5 * time.Minute
	recheckFor   = 4 * time.Minute // the rest is for new tokens to reach who is next
)

// RunRechecks ends the logins of people whom their directory no longer lets in, and updates the others, until ctx ends.
func (m *Manager) RunRechecks(ctx context.Context) error {
	ctx = cluster.WithActor(ctx, cluster.Actor{Name: "gateway", Source: "directory"})
	for {
		round := m.cfg.Now().Truncate(recheckEvery).Add(recheckEvery)
		select {
		case <-ctx.Done():
			return nil
		case <-time.After(round.Sub(m.cfg.Now())):
		}
		if err := m.recheckAll(ctx, round); err != nil && ctx.Err() == nil {
			m.cfg.Log.Error("recheck logins", "err", err)
		}
	}
}

func (m *Manager) recheckAll(ctx context.Context, round time.Time) error {
	d, err := m.Directory()
	if err != nil || d == (api.Directory{}) {
		return err
	}
	gateways := m.recheckers()
	all, err := m.store.Grants(cluster.GrantLogin)
	if err != nil {
		return err
	}
	rand.Shuffle(len(all), func(i, j int) { all[i], all[j] = all[j], all[i] }) // the time may not be enough for all
	var methods errgroup.Group
	for method := range directorySettings {
		from, roles := serverOf(d, method)
		if from == nil {
			continue
		}
		ours := slices.DeleteFunc(slices.Clone(all), func(g cluster.Grant) bool {
			return g.Method != method || g.Void || m.expired(g) || directoryRole(d, g) == "" || standingOf(g).Handle == "" ||
				rechecker(gateways, g.ID, round) != m.cfg.Self
		})
		methods.Go(func() error {
			err := m.recheckAt(ctx, from, roles, ours, round.Add(recheckFor))
			m.noteFault(ctx, method, err)
			if _, noted := errors.AsType[*directory.Fault](err); noted {
				return nil
			}
			return err
		})
	}
	return methods.Wait()
}

// recheckers returns this gateway and the gateways that it hears.
func (m *Manager) recheckers() []cluster.Node {
	all := []cluster.Node{m.cfg.Self}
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
func rechecker(gateways []cluster.Node, login cluster.GrantID, round time.Time) cluster.Node {
	weight := func(n cluster.Node) []byte {
		sum := sha256.Sum256(fmt.Append(nil, n, login, round.Unix()))
		return sum[:]
	}
	return slices.MaxFunc(gateways, func(a, b cluster.Node) int { return bytes.Compare(weight(a), weight(b)) })
}

// recheckAt asks one directory about logins, beginning no question after a time. It returns the first error.
func (m *Manager) recheckAt(ctx context.Context, from server, roles map[string]string, logins []cluster.Grant, until time.Time) error {
	if err := from.Probe(ctx); err != nil {
		return err
	}
	var questions errgroup.Group
	questions.SetLimit(directorySlots)
	for _, g := range logins {
		if ctx.Err() == nil && m.cfg.Now().Before(until) {
			questions.Go(func() error { return m.recheck(ctx, from, roles, g) })
		}
	}
	return questions.Wait()
}

func (m *Manager) recheck(ctx context.Context, from server, roles map[string]string, g cluster.Grant) error {
	s := standingOf(g)
	p, fault := from.Recheck(ctx, s.Handle)
	ctx = context.WithoutCancel(ctx) // a new refresh token must not get lost
	if fault == nil {
		s.Groups, g.Role = p.Groups, directory.Role(roles, p.Groups)
	}
	if errors.Is(fault, directory.ErrGone) || fault == nil && (g.Role == "" || p.ID != g.Person) {
		m.cfg.Log.Info("login ended by its directory", "name", g.Name, "method", g.Method)
		return m.store.RevokeGrants(ctx, cluster.GrantLogin, g.ID)
	}
	if p.Handle != "" {
		s.Handle = p.Handle
	}
	err := m.store.ChangeGrant(ctx, cluster.GrantLogin, g.ID, func(state *cluster.GrantState) error {
		state.Role, state.Secret = g.Role, s.encode()
		return nil
	})
	if err != nil && !errors.Is(err, cluster.ErrNotFound) { // the person may have logged out meanwhile
		return err
	}
	return fault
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
		if directorySettings[g.Method] != "" && !m.expired(g) && directoryRole(d, g) == "" {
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
