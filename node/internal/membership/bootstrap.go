package membership

import (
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

	"gatemesh/internal/fault"
	"gatemesh/internal/gateway"
	"gatemesh/mesh"
)

// Gateways that start together with the same key, --join and --bootstrap-expect elect one gateway to create the
// cluster. Each gateway is a candidate, and answers a join request with its ID and "not a member". The candidate with
// the lowest ID creates the cluster. It waits until a candidate has answered at every --join address, because a silent
// address may belong to a member of an existing cluster.
//
// Candidates may get different DNS answers: A may know of B while B does not know of A. If A has the lower ID, both
// would create a cluster. So when B receives a join request from a lower ID, B does not create the cluster for the next
// yieldTime.
const (
	maxRound  = 2 * joinTimeout // a gateway cannot win the election with a round of requests that took longer
	yieldTime = 3 * maxRound
)

// candidacy is this gateway's state in the election.
type candidacy struct {
	self   gateway.ID
	expect int // the least number of candidates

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
	if gateway.IDOf(n.Key).Compare(c.self) < 0 {
		c.yieldUntil = time.Now().Add(yieldTime)
	}
	return nil, mesh.ErrNotMember
}

// win reports whether this gateway creates the cluster, given the IDs of all candidates in ascending order.
func (c *candidacy) win(candidates []gateway.ID) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.won = candidates[0] == c.self && !time.Now().Before(c.yieldUntil)
	return c.won
}

// elect implements entry.election for a candidate. It returns nil if this gateway creates the cluster after round r,
// and otherwise why it does not.
func (c *candidacy) elect(r round) error {
	var candidates []gateway.ID   // includes this gateway if an address leads to it
	var otherKey []netip.AddrPort // addresses of gateways with another cluster key
	rest := round{err: r.err}
	for i, err := range r.results {
		if candidate, ok := errors.AsType[*mesh.NotMemberError](err); ok {
			candidates = append(candidates, candidate.ID)
		} else if errors.Is(err, mesh.ErrWrongKey) {
			otherKey = append(otherKey, r.targets[i].addr)
		} else {
			rest.targets = append(rest.targets, r.targets[i])
			rest.results = append(rest.results, err)
		}
	}
	slices.SortFunc(candidates, gateway.ID.Compare)
	candidates = slices.Compact(candidates)
	switch {
	case len(otherKey) > max(1, len(candidates)): // give up only if most gateways have a different key
		return fault.Hintf("give all gateways the same --key", "the gateway at %s has another cluster key", otherKey[0])
	case len(otherKey) > 0:
		return fmt.Errorf("the gateway at %s has another cluster key", slices.MinFunc(otherKey, netip.AddrPort.Compare))
	case rest.err != nil || len(rest.results) > 0:
		return rest.failure(nil)
	case !slices.Contains(candidates, c.self):
		return errors.New("the --join addresses do not include this gateway yet")
	case len(candidates) < c.expect:
		return fmt.Errorf("--join finds %d of the %d gateways that --bootstrap-expect requires",
			len(candidates), c.expect)
	case time.Since(r.began) >= maxRound || !c.win(candidates):
		return errors.New("the gateway with the lowest ID has not created the cluster yet")
	}
	return nil
}

// bootstrap is [Manager.enter] for a candidate, which answers the other candidates meanwhile. The mesh port is free
// again when bootstrap returns.
func (m *Manager) bootstrap(ctx context.Context, e entry) (joinTarget, error) {
	c := &candidacy{self: m.self, expect: m.cfg.BootstrapExpect}
	key := *m.cfg.Key
	e.election = c.elect
	cfg := mesh.Config{
		Key:           m.cfg.Identity,
		Name:          m.name,
		Version:       m.cfg.Version,
		Listen:        m.cfg.Listen,
		Network:       m.cfg.Network,
		SingleGateway: true,
		Accept:        c.answer,
		Log:           m.log.With("component", "mesh"),
		Admit:         func(ed25519.PublicKey, []byte) error { return errors.New("this gateway is not in a cluster yet") },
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
		return joinTarget{}, err
	}
	ctx, stop := context.WithCancel(ctx)
	g, ctx := errgroup.WithContext(ctx)
	g.Go(func() error { return port.Run(ctx) })
	reached, err := m.enter(ctx, e)
	stop()
	return reached, errors.Join(g.Wait(), port.Close(), err)
}
