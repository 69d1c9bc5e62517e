package membership

import (
	"cmp"
	"context"
	"crypto/ed25519"
	"crypto/rand"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"gatemesh/mesh"
	"gatemesh/node/api"
	"gatemesh/node/loop"
)

// Gateways that start together with the same key, --join and --bootstrap-expect elect one gateway to create the cluster. Each
// gateway is a candidate: it answers a join with its ID and "not a member". The candidate with the lowest ID creates the
// cluster, but only if every address answers as a candidate, because an address that does not answer may belong to a member.
//
// DNS may show a candidate only some of the other candidates. So a candidate that has answered a request from a lower ID does
// not create the cluster for yieldTime, even if its own lookups do not return that gateway.
const (
	maxRound  = 2 * joinTimeout // older answers do not count
	yieldTime = 3 * maxRound
)

// candidacy is this gateway's state in the election.
type candidacy struct {
	self mesh.GatewayID

	mu         sync.Mutex // guards the fields below
	yieldUntil time.Time
	won        bool
}

// answer implements [mesh.Config.Accept] for a candidate.
func (c *candidacy) answer(_ context.Context, n mesh.Newcomer) ([]byte, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.won {
		return nil, errors.New("the gateway is creating the cluster")
	}
	if mesh.IDOf(n.Key).Compare(c.self) < 0 {
		c.yieldUntil = time.Now().Add(yieldTime)
	}
	return nil, mesh.ErrNotMember
}

// win reports whether this gateway creates the cluster, given the IDs of all candidates in ascending order.
func (c *candidacy) win(candidates []mesh.GatewayID) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.won = candidates[0] == c.self && !time.Now().Before(c.yieldUntil)
	return c.won
}

// round holds the answers from the --join addresses when none of them has admitted this gateway.
type round struct {
	candidates []mesh.GatewayID // distinct and ascending; includes this gateway if an address leads to it
	otherKey   []netip.AddrPort // of gateways with another cluster key
	failure    error            // error from any other address that is not a candidate; nil: none
}

func newRound(targets []joinTarget, results []error) (r round) {
	for i, err := range results {
		if candidate, ok := errors.AsType[*mesh.NotMemberError](err); ok {
			r.candidates = append(r.candidates, candidate.ID)
		} else if errors.Is(err, mesh.ErrWrongKey) {
			r.otherKey = append(r.otherKey, targets[i].addr)
		} else {
			r.failure = err
		}
	}
	slices.SortFunc(r.candidates, mesh.GatewayID.Compare)
	r.candidates = slices.Compact(r.candidates)
	return r
}

// obstacle returns why no cluster can be created after this round, or nil. It is an *api.Error if waiting does not help.
func (r round) obstacle(self mesh.GatewayID, expect int) error {
	switch {
	case len(r.otherKey) > max(1, len(r.candidates)): // the majority may have the right key, and should keep waiting
		return api.Hintf("give all gateways the same --key", "the gateway at %s has another cluster key", r.otherKey[0])
	case len(r.otherKey) > 0:
		return fmt.Errorf("the gateway at %s has another cluster key", slices.MinFunc(r.otherKey, netip.AddrPort.Compare))
	case r.failure != nil:
		return r.failure
	case !slices.Contains(r.candidates, self):
		return errors.New("--join does not lead to this gateway yet")
	case len(r.candidates) < expect:
		return fmt.Errorf("--join leads to %d of the %d gateways of --bootstrap-expect", len(r.candidates), expect)
	}
	return nil
}

// bootstrap joins a member that --join names and returns the member's address. It returns nil if this gateway is elected to
// create the cluster. The mesh port is free again when bootstrap returns.
func (m *Manager) bootstrap(ctx context.Context) ([]netip.AddrPort, error) {
	c, key := &candidacy{self: mesh.GatewayID(m.self)}, *m.cfg.Key
	cfg := mesh.Config{
		Key: m.cfg.Identity, Name: m.name, Version: m.cfg.Version, Listen: m.cfg.Listen, Network: m.cfg.Network, SingleGateway: true,
		Accept: c.answer, Log: m.log.With("component", "mesh"),
		Admit: func(ed25519.PublicKey, []byte) error { return errors.New("this gateway is in no cluster yet") },
		Secrets: func(kind string, _ []byte) ([][32]byte, error) {
			if kind != mesh.CredentialKey {
				return nil, errors.New("the gateway is not in a cluster yet")
			}
			return [][32]byte{key}, nil
		},
	}
	rand.Read(cfg.Cluster[:])
	rand.Read(cfg.GossipKey[:])
	port, err := mesh.New(cfg)
	if err != nil {
		return nil, err
	}
	ctx, stop := context.WithCancel(ctx)
	g, ctx := errgroup.WithContext(ctx)
	g.Go(func() error { return port.Run(ctx) })
	reached, err := m.joinOrWin(ctx, c)
	stop()
	return reached, errors.Join(g.Wait(), port.Close(), err)
}

func (m *Manager) joinOrWin(ctx context.Context, c *candidacy) ([]netip.AddrPort, error) {
	for logged := map[string]bool{}; ; {
		began := time.Now()
		targets, unresolved := m.joinTargets(ctx)
		results, err := m.askMembers(ctx, targets)
		if err != nil {
			return nil, err
		}
		if i := slices.Index(results, nil); i >= 0 {
			return []netip.AddrPort{targets[i].addr}, nil
		}
		r := newRound(targets, results)
		r.failure = cmp.Or(m.finalRefusal(targets, results), unresolved, r.failure)
		err = r.obstacle(c.self, m.cfg.BootstrapExpect)
		switch _, final := errors.AsType[*api.Error](err); {
		case ctx.Err() != nil:
			return nil, ctx.Err()
		case final:
			return nil, err
		case err == nil && time.Since(began) < maxRound && c.win(r.candidates):
			return nil, nil
		case err != nil && !logged[err.Error()] && len(logged) < maxLoggedObstacles:
			logged[err.Error()] = true
			m.log.Warn("waiting for the other gateways", "reason", err)
		}
		if err := loop.Sleep(ctx, joinRetryPause); err != nil {
			return nil, err
		}
	}
}

// maxLoggedObstacles limits the log lines for one election. Network errors contain varying ports, so deduplication is not
// enough.
const maxLoggedObstacles = 64

// finalRefusal returns a member's refusal that makes retrying useless, such as a reached max-instances, or nil.
func (m *Manager) finalRefusal(targets []joinTarget, results []error) error {
	for i, err := range results {
		if refused, ok := errors.AsType[*mesh.RefusedError](err); ok && (refused.Final || refused.VersionMismatch()) {
			return m.joinError(targets[i:i+1], results[i:i+1])
		}
	}
	return nil
}
