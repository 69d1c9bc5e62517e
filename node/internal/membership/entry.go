package membership

import (
	"context"
	"crypto/ed25519"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	"gatemesh/cluster"
	"gatemesh/internal/fault"
	"gatemesh/internal/gateway"
	"gatemesh/internal/loop"
	"gatemesh/mesh"
	"gatemesh/node/internal/membership/datadir"
)

// Every way into a cluster builds an entry for [Manager.enter]:
//
//	way                    members        the request admits     gives up at  election
//	--join, token, login   as named       this gateway           mismatch
//	--bootstrap-expect     as named       this gateway           mismatch     lowest ID of the candidates
//	--key                  on the LAN     this gateway           final        nobody is there, and the key is unused
//	join at a restart      as named       the gateway's next key mismatch
//	join through the API   one member     the gateway's next key temporary
//	restore                of the backup  this gateway, again    never        nobody is left, and it is in use
//
// An adoption and a merge into an older duplicate only schedule a reset. The next start then takes the first way.

const (
	joinTimeout    = 10 * time.Second // time allowed for a member to begin sending the configuration
	joinRetryPause = time.Second
	joinStagger    = 500 * time.Millisecond // delay before the next member is tried in parallel
	maxStagger     = 4 * time.Second        // maximum delay before the last member is tried

	// maxLoggedFailures limits the log lines of one entry. Network errors contain varying ports, so deduplication is
	// not enough.
	maxLoggedFailures = 64
)

// entry describes one way into a cluster.
type entry struct {
	// members returns whom to ask in the next round. It may return some members together with an error.
	members func(context.Context) ([]joinTarget, error)
	// ask sends the requests, and returns the result of [Manager.askMembers], or why no request was sent.
	ask func(context.Context, []joinTarget) ([]error, error)
	// election is called after a round in which no member has admitted the gateway. It returns nil if the gateway goes
	// on without a member, and otherwise why it does not. If election is nil, the gateway needs a member.
	election func(round) error

	token    *JoinToken    // the token that ask proves; nil for the cluster key
	giveUp   severity      // the least severity of a failure that ends the attempts
	maxPause time.Duration // the pause between rounds doubles from joinRetryPause up to this; zero keeps it constant
	hint     string        // logged with failures
}

// enter asks members in rounds until one admits the gateway, and returns that member. It returns the zero joinTarget if
// the gateway has won e.election.
func (m *Manager) enter(ctx context.Context, e entry) (joinTarget, error) {
	backoff := loop.Backoff{Min: joinRetryPause, Max: max(joinRetryPause, e.maxPause)}
	logged := map[string]bool{}
	for pause := backoff.Min; ; pause = backoff.Next(pause) {
		r := e.try(ctx)
		if i := slices.Index(r.results, nil); i >= 0 {
			return r.targets[i], nil
		}
		if ctx.Err() != nil {
			return joinTarget{}, ctx.Err()
		}
		err := e.evaluate(r, m.cfg.Now())
		if err == nil || severityOf(err) >= e.giveUp {
			return joinTarget{}, err
		}
		if !logged[err.Error()] && len(logged) < maxLoggedFailures {
			logged[err.Error()] = true
			hint := e.hint
			if known, ok := errors.AsType[*fault.Error](err); ok {
				hint = known.Hint + "; " + hint
			}
			m.log.Warn("cannot join the cluster yet, retrying", "err", err, "hint", hint)
		}
		if err := loop.Sleep(ctx, pause); err != nil {
			return joinTarget{}, err
		}
	}
}

// try asks each member once.
func (e entry) try(ctx context.Context) round {
	r := round{began: time.Now()}
	r.targets, r.err = e.members(ctx)
	if len(r.targets) > 0 {
		var err error
		if r.results, err = e.ask(ctx, r.targets); err != nil {
			r.err = err
		}
	}
	return r
}

// evaluate returns why a round without an admission has failed, or nil if the gateway has won the election.
func (e entry) evaluate(r round, now time.Time) error {
	if e.election != nil {
		return e.election(r)
	}
	err := r.failure(e.token)
	if e.token != nil && severityOf(err) == temporary && now.After(e.token.expires().Add(maxClockSkew)) {
		return fault.Hintf(newTokenHint, "the join token has expired at %s, and no gateway answers: %v",
			e.token.expires().Format(time.RFC3339), err)
	}
	return err
}

// winsIfAlone is the election in which the gateway wins if there is no member to ask.
func winsIfAlone(r round) error {
	if len(r.targets) == 0 && r.err == nil {
		return nil
	}
	return r.failure(nil)
}

// joinTarget is a member that a newcomer contacts.
type joinTarget struct {
	addr netip.AddrPort
	id   gateway.ID // the expected member; zero accepts any member that proves the secret
	// reverse has the connections that the member opens from addr. If it is nil, the newcomer dials addr.
	reverse *mesh.ReversePool
}

// join sends a request to the member.
func (t joinTarget) join(ctx context.Context, cfg mesh.JoinConfig) error {
	if t.reverse != nil {
		_, err := t.reverse.Join(ctx, cfg, t.id)
		return err
	}
	_, _, err := mesh.Join(ctx, cfg, t.addr)
	return err
}

func targetsAt(addrs []netip.AddrPort) (targets []joinTarget) {
	for _, a := range addrs {
		targets = append(targets, joinTarget{addr: a})
	}
	return targets
}

func targetAddrs(targets []joinTarget) (addrs []netip.AddrPort) {
	for _, t := range targets {
		addrs = append(addrs, t.addr)
	}
	return addrs
}

// joinSecret is what a newcomer proves: the token if there is one, and otherwise the cluster key.
type joinSecret struct {
	key   *ClusterKey
	token *JoinToken
	// restored is set if the key is from a backup.
	restored bool
	// memberOf is the ID of a cluster of which the gateway is a member already. If it is set, no secret is proven.
	memberOf *[16]byte
}

// credential returns the secret for the given member.
func (s joinSecret) credential(to joinTarget) mesh.Credential {
	var fingerprint []byte
	if !to.id.IsZero() {
		fingerprint = to.id[:]
	}
	if s.memberOf != nil {
		return mesh.Credential{Kind: mesh.CredentialMember, Secret: memberSecret(*s.memberOf), Fingerprint: fingerprint}
	}
	if s.token != nil {
		return s.token.Credential(fingerprint)
	}
	if s.restored {
		return mesh.Credential{Kind: mesh.CredentialRestored, Secret: *s.key, Fingerprint: fingerprint}
	}
	return mesh.Credential{Secret: *s.key, Fingerprint: fingerprint}
}

// isBound reports whether the secret admits only one key. The issuer of such a token has checked that key's ID.
func (s joinSecret) isBound() bool { return s.token != nil && len(s.token.For) > 0 }

// stored returns the form in which the data directory records a join. address has the syntax of --join; a token names
// its own members.
func (s joinSecret) stored(address string) datadir.Target {
	if s.token != nil {
		return datadir.Target{Token: s.token.String()}
	}
	return datadir.Target{Key: s.key.String(), Address: address}
}

// joinRequest asks for the admission of a key.
type joinRequest struct {
	identity     ed25519.PrivateKey
	secret       joinSecret
	mayChangeKey bool         // see [mesh.JoinConfig]
	removed      []gateway.ID // see [mesh.JoinConfig]
	resumes      string       // see [mesh.JoinConfig]
	// store receives the cluster's data. If store is nil, the data is discarded, and the admission alone is a success.
	store    *cluster.Store
	together bool // ask all members at once
	// asking is [mesh.JoinConfig.Asking] for the target at an address. failed gets the error of a target as soon as it is
	// known. Both may be nil.
	asking func(netip.AddrPort, gateway.ID) error
	failed func(netip.AddrPort, error)
	// check may refuse a member's cluster. chosen is called for the one member whose data is accepted, before any data
	// is stored. Both may be nil.
	check, chosen func(clusterID []byte) error
}

// askMembers sends a request to several members and returns the result for each; the result is nil for the member that
// admitted the key. Only one member's data is accepted, so that a store never mixes two clusters.
func (m *Manager) askMembers(ctx context.Context, req joinRequest, targets []joinTarget) []error {
	var taken atomic.Bool
	delay := joinStagger
	if req.together {
		delay = 0
	}
	return staggered(ctx, targets, delay, func(ctx context.Context, i int) error {
		ctx, cancel := context.WithCancel(ctx)
		defer cancel()
		limit := joinTimeout
		if req.store == nil {
			// longer than the member takes to decide: an admission that this gateway misses would never be used
			limit *= 2
		}
		timeout := time.AfterFunc(limit, cancel)
		defer timeout.Stop()
		cfg := mesh.JoinConfig{
			Key:          req.identity,
			Credential:   req.secret.credential(targets[i]),
			Name:         m.Self().Name,
			Version:      m.cfg.Version,
			Now:          m.cfg.Now,
			Format:       cluster.Format,
			Ephemeral:    m.cfg.Ephemeral,
			Network:      m.cfg.Network,
			MayChangeKey: req.mayChangeKey,
			Removed:      req.removed,
			Resumes:      req.resumes,
		}
		if req.asking != nil {
			cfg.Asking = func(id gateway.ID) error { return req.asking(targets[i].addr, id) }
		}
		if req.store != nil {
			cfg.State = durableStore{req.store}
		}
		admitted := false
		cfg.Accepted = func(clusterID []byte) error {
			err := req.accept(clusterID, &taken)
			admitted = err == nil
			if admitted && req.store != nil {
				timeout.Stop() // a large configuration takes long
			}
			return err
		}
		err := targets[i].join(ctx, cfg)
		if admitted && req.store == nil {
			return nil
		}
		if err != nil && req.failed != nil {
			req.failed(targets[i].addr, err)
		}
		return err
	})
}

// accept returns nil for the first member whose cluster passes the check. taken is shared by the requests of a round.
func (req joinRequest) accept(clusterID []byte, taken *atomic.Bool) error {
	if req.check != nil {
		if err := req.check(clusterID); err != nil {
			return err
		}
	}
	if taken.Swap(true) {
		return errors.New("another member answered first")
	}
	if req.chosen != nil {
		return req.chosen(clusterID)
	}
	return nil
}

// durableStore is a store whose Merge fails if the disk is full, because a membership must be durable.
type durableStore struct{ *cluster.Store }

// Merge implements [mesh.State].
func (s durableStore) Merge(part []byte) (bool, error) {
	behind, err := s.Store.Merge(part)
	if err == nil && s.Unsaved() {
		err = s.Refusal()
	}
	return behind, err
}

// staggered calls contact concurrently with the index of each target, each call up to delay later than the previous call,
// and returns the results. The first success cancels the other calls.
func staggered(
	ctx context.Context, targets []joinTarget, delay time.Duration, contact func(ctx context.Context, i int) error,
) []error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	results := make([]error, len(targets))
	var g errgroup.Group
	for i, target := range targets {
		g.Go(func() error {
			err := loop.Sleep(ctx, time.Duration(i)*min(delay, maxStagger/time.Duration(len(targets))))
			if err == nil {
				err = contact(ctx, i)
			}
			if errors.Is(err, context.Canceled) || errors.Is(err, context.DeadlineExceeded) {
				err = fmt.Errorf("no answer from %s", target.addr)
			}
			if err == nil {
				cancel()
			}
			results[i] = err
			return nil
		})
	}
	_ = g.Wait()
	return results
}

// identify returns the first of targets that answers, with its ID, or else the zero joinTarget. It also returns the
// result for each target. It sends no secret.
func (m *Manager) identify(ctx context.Context, targets []joinTarget) (joinTarget, []error) {
	ids := make([]gateway.ID, len(targets))
	results := staggered(ctx, targets, joinStagger, func(ctx context.Context, i int) (err error) {
		ctx, cancel := context.WithTimeout(ctx, joinTimeout)
		defer cancel()
		ids[i], err = mesh.Identify(ctx, m.cfg.Identity, m.cfg.Network, targets[i].addr)
		if err == nil && !targets[i].id.IsZero() && ids[i] != targets[i].id {
			return mesh.ErrWrongMember
		}
		return err
	})
	if i := slices.Index(results, nil); i >= 0 {
		return joinTarget{addr: targets[i].addr, id: ids[i]}, results
	}
	return joinTarget{}, results
}

// firstToAnswer returns the first gateway that answers at the members of the token or, if token is nil, at address.
func (m *Manager) firstToAnswer(ctx context.Context, token *JoinToken, address string) (joinTarget, error) {
	targets, unresolved := m.resolveMembers(ctx, token, address)
	found, results := m.identify(ctx, targets)
	if found.addr.IsValid() {
		return found, nil
	}
	err := round{targets: targets, results: results, err: unresolved}.failure(token)
	switch {
	case token != nil:
		return found, fault.Errorf(fault.Unavailable, meshPortHint,
			"none of the gateways in the join token answers: %v", err)
	case severityOf(err) == final: // the address is malformed
		return found, err
	}
	return found, fault.Errorf(fault.Unavailable, addressHint, "no gateway answers at %s: %v", address, err)
}

const (
	addressHint  = "use the mesh address of a running gateway, TCP port 7946 by default"
	meshPortHint = "open the TCP and UDP port of the mesh, 7946 by default"
)
