package membership

import (
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"gatemesh/internal/gateway"
	"gatemesh/mesh"
	"gatemesh/node/internal/membership/datadir"
)

// The sources of a copy are the members of the roster that answer: each either accepts a connection, or opens a reverse
// connection. The roster may be older than an eviction, so no source is trusted before the other members have had the
// time to answer, and to report that eviction.

// reverseWait is how long a round waits for missing members once a member has answered only by a reverse connection.
// An evicted gateway can dial at once, while a member that has just started dials one address every few seconds.
const reverseWait = 30 * time.Second

// answeringMembers returns the members of a roster that answer, each once, the quickest first. It returns when all have
// answered, and otherwise after joinTimeout or reverseWait.
func (m *Manager) answeringMembers(ctx context.Context, r datadir.Roster, pool *mesh.ReversePool) []joinTarget {
	var g errgroup.Group
	ctx, cancel := context.WithCancel(ctx)
	targets := targetsAt(slices.Concat(r.Addresses, m.optionalSeeds(ctx)))
	answers := make(chan joinTarget, len(targets)+len(r.Members))
	for _, target := range targets {
		g.Go(func() error {
			if found, _ := m.identify(ctx, []joinTarget{target}); slices.Contains(r.Members, found.id) {
				answers <- found
			}
			return nil
		})
	}
	for _, id := range r.Members {
		g.Go(func() error {
			if from, err := pool.Wait(ctx, id); err == nil {
				answers <- joinTarget{addr: from, id: id, reverse: pool}
			}
			return nil
		})
	}
	members := collectAnswers(ctx, answers, len(r.Members))
	cancel()
	_ = g.Wait() // never fails
	return members
}

// collectAnswers receives answers until n members have answered, or the time is up. Of a member's answers it returns
// the first at an address that this gateway can dial, or else the reverse connection.
func collectAnswers(ctx context.Context, answers <-chan joinTarget, n int) (members []joinTarget) {
	isReverse := func(t joinTarget) bool { return t.reverse != nil }
	began := time.Now()
	for len(members) < n {
		limit := joinTimeout
		if slices.ContainsFunc(members, isReverse) {
			limit = reverseWait
		}
		select {
		case found := <-answers:
			i := slices.IndexFunc(members, func(t joinTarget) bool { return t.id == found.id })
			if i < 0 {
				members = append(members, found)
			} else if isReverse(members[i]) {
				members[i] = found
			}
		case <-time.After(limit - time.Since(began)):
			return members
		case <-ctx.Done():
			return nil
		}
	}
	return members
}

var errOnlyAsking = errors.New("no copy is wanted yet")

// askForExcluded returns the gateways that any of the members reports as evicted or suspended. The roster may be older
// than an eviction. A report needs no proof, because a false report can only delay healing.
func (m *Manager) askForExcluded(ctx context.Context, r datadir.Roster, members []joinTarget) map[gateway.ID]bool {
	if len(members) < 2 {
		return nil
	}
	var mu sync.Mutex // guards excluded
	excluded := map[gateway.ID]bool{}
	record := func(report []byte) error {
		mu.Lock()
		defer mu.Unlock()
		for id := range slices.Chunk(report, len(gateway.ID{})) {
			if len(id) == len(gateway.ID{}) {
				excluded[gateway.ID(id)] = true
			}
		}
		return errOnlyAsking
	}
	m.askMembers(ctx, joinRequest{identity: m.cfg.Identity, secret: joinSecret{memberOf: &r.Cluster}, check: record}, members)
	return excluded
}

// maxExcluded is the number of IDs that fit into the result of [mesh.Config.Accept].
const maxExcluded = 4096

// reportExcluded returns the concatenated IDs of the suspended gateways, and of the most recently evicted gateways.
func (m *Manager) reportExcluded() (report []byte) {
	for _, a := range m.store.Suspended() {
		id := gateway.IDOf(a.Key)
		report = append(report, id[:]...)
	}
	for _, e := range m.store.Evictions() {
		report = append(report, e.Node[:]...)
	}
	return report[:min(len(report), maxExcluded*len(gateway.ID{}))]
}
