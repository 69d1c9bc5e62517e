package membership

import (
	"cmp"
	"context"
	"crypto/ed25519"
	"crypto/rand"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"gatemesh/internal/gateway"
	"gatemesh/internal/loop"
	"gatemesh/mesh"
	"gatemesh/node/api"
)

// Gateways that start together with the same key, --join and --bootstrap-expect elect one gateway to create the cluster.
// Each gateway is a candidate, and answers a join request with its ID and "not a member". The candidate with the lowest
// ID creates the cluster. It waits until a candidate has answered at every --join address, because a silent address may
// belong to a member of an existing cluster.
//
// Candidates may get different DNS answers: A may know of B while B does not know of A. If A has the lower ID, both would create a
// cluster. So when B receives a join request from a lower ID, B does not create the cluster for the next yieldTime.
const (
	maxRound  = 2 * joinTimeout // a gateway cannot win the election with a round of requests that took longer
	yieldTime = 3 * maxRound
)

// candidacy is this gateway's state in the election.
type candidacy struct {
	self gateway.ID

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

// round holds the answers from the --join addresses when none of them has admitted this gateway.
type round struct {
	candidates []gateway.ID     // distinct and ascending; includes this gateway if an address leads to it
	otherKey   []netip.AddrPort // addresses of gateways with another cluster key
	failure    error            // an error from any of the remaining addresses; nil if there was none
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
	slices.SortFunc(r.candidates, gateway.ID.Compare)
	r.candidates = slices.Compact(r.candidates)
	return r
}

// obstacle returns the reason why no cluster can be created after this round, or nil. The error is an *api.Error if waiting will
// not help.
func (r round) obstacle(self gateway.ID, expect int) error {
	switch {
	case len(r.otherKey) > max(1, len(r.candidates)): // give up only if most gateways have a different key
		return api.Hintf("give all gateways the same --key", "the gateway at %s has another cluster key", r.otherKey[0])
	case len(r.otherKey) > 0:
		return fmt.Errorf("the gateway at %s has another cluster key", slices.MinFunc(r.otherKey, netip.AddrPort.Compare))
	case r.failure != nil:
		return r.failure
	case !slices.Contains(r.candidates, self):
		return errors.New("the --join addresses do not include this gateway yet")
	case len(r.candidates) < expect:
		return fmt.Errorf("--join finds %d of the %d gateways that --bootstrap-expect requires", len(r.candidates), expect)
	}
	return nil
}

// bootstrap joins a member that --join names and returns the member's address. It returns nil if this gateway is elected to
// create the cluster. The mesh port is free again when bootstrap returns.
func (m *Manager) bootstrap(ctx context.Context) ([]netip.AddrPort, error) {
	c, key := &candidacy{self: m.self}, *m.cfg.Key
	cfg := mesh.Config{
		Key: m.cfg.Identity, Name: m.name, Version: m.cfg.Version, Listen: m.cfg.Listen, Network: m.cfg.Network, SingleGateway: true,
		Accept: c.answer, Log: m.log.With("component", "mesh"),
		Admit: func(ed25519.PublicKey, []byte) error { return errors.New("this gateway is not in a cluster yet") },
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

// finalRefusal returns an error if a member's refusal makes retrying useless, for example because max-instances is reached.
// Otherwise it returns nil.
func (m *Manager) finalRefusal(targets []joinTarget, results []error) error {
	for i, err := range results {
		if refused, ok := errors.AsType[*mesh.RefusedError](err); ok && (refused.Final || refused.VersionMismatch()) {
			return m.joinError(targets[i:i+1], results[i:i+1])
		}
	}
	return nil
}

// joinTarget is a member that a newcomer contacts.
type joinTarget struct {
	addr        netip.AddrPort
	fingerprint []byte // the fingerprint of the expected member; nil accepts any member that proves the key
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

// joinTargets resolves the targets of --join. On error it may still return the targets that were resolved. For a token, it
// returns an error only if none of the token's addresses resolves.
func (m *Manager) joinTargets(ctx context.Context) (targets []joinTarget, err error) {
	if m.cfg.Token == nil {
		addrs, err := m.resolveList(ctx, m.cfg.Join)
		return targetsAt(addrs), err
	}
	for _, member := range m.cfg.Token.Members {
		addrs, e := resolve(ctx, member.Addr)
		err = errors.Join(err, e)
		for _, a := range addrs {
			targets = append(targets, joinTarget{a, member.Node})
		}
	}
	if len(targets) > 0 {
		err = nil
	}
	return targets, err
}

// credential returns the credential that this gateway proves to a member.
func (m *Manager) credential(to joinTarget) mesh.Credential {
	if t := m.cfg.Token; t != nil {
		return t.Credential(to.fingerprint)
	}
	return mesh.Credential{Secret: *m.cfg.Key, Fingerprint: to.fingerprint}
}

// joinError selects the most useful error from the results of several members: a final refusal, else a wrong key or version,
// else any other error. The error is an *api.Error if retrying is useless.
func (m *Manager) joinError(targets []joinTarget, results []error) (last error) {
	var wrong error
	otherMembers := 0
	for i, r := range results {
		var refused *mesh.RefusedError
		switch {
		case errors.As(r, &refused) && refused.Final:
			hint := cmp.Or(refused.Hint, "ask an administrator of the cluster")
			return api.Hintf(hint, "the gateway at %s refuses: %w", targets[i].addr, &reasonOnly{refused})
		case errors.As(r, &refused) && refused.VersionMismatch():
			wrong = api.Hintf("update the older of the two gateways", "the gateway at %s refuses: %w",
				targets[i].addr, &reasonOnly{refused})
		case errors.Is(r, mesh.ErrWrongKey):
			wrong = m.wrongKeyError(targets[i].addr)
		case errors.Is(r, mesh.ErrWrongMember):
			otherMembers++
			last = r
		case last == nil || !errors.Is(r, context.Canceled):
			last = r
		}
	}
	switch {
	case wrong != nil:
		return wrong
	case otherMembers > 0 && otherMembers == len(results):
		var at []string
		for _, a := range slices.Compact(targetAddrs(targets)) {
			at = append(at, a.String())
		}
		return api.Hintf("create another token if that gateway was reinstalled; otherwise somebody may be intercepting the connection",
			"the gateway at %v is not the one that issued the join token", api.NameFew(at))
	}
	return last
}

func (m *Manager) wrongKeyError(at netip.AddrPort) error {
	if m.cfg.Token != nil {
		return api.Hintf(newTokenHint, "the join token is for another cluster, not the one at %s", at)
	}
	return api.Hintf("use the key that `gatemesh key show` prints at a member of that cluster",
		"the cluster at %s has another key", at)
}

// reasonOnly is a refusal whose text omits the prefix "refused: ".
type reasonOnly struct{ *mesh.RefusedError }

func (r *reasonOnly) Error() string { return r.Reason }
func (r *reasonOnly) Unwrap() error { return r.RefusedError }

const (
	resolveTimeout = 8 * time.Second // long enough for the second name server, which is queried after 5 s
	maxResolved    = 8               // maximum number of addresses used from one answer
)

// MaxJoinAddresses is the maximum number of addresses used from --join.
const MaxJoinAddresses = 32

type lookupFunc = func(ctx context.Context, network, host string) ([]netip.Addr, error)

// resolveList resolves a comma-separated list of host[:port] and returns the distinct addresses and the first error. For a
// malformed entry it returns an *api.Error and no addresses.
func (m *Manager) resolveList(ctx context.Context, list string) (all []netip.AddrPort, first error) {
	for target := range strings.SplitSeq(list, ",") {
		addrs, err := resolveWith(ctx, m.cfg.Resolve, strings.TrimSpace(target), MaxJoinAddresses)
		if _, malformed := errors.AsType[*api.Error](err); malformed {
			return nil, err
		}
		first = cmp.Or(first, err)
		for _, a := range addrs {
			if len(all) < MaxJoinAddresses && !slices.Contains(all, a) {
				all = append(all, a)
			}
		}
	}
	return all, first
}

// resolve returns the addresses of host[:port]. The port defaults to the mesh port. An *api.Error means that target is
// malformed.
func resolve(ctx context.Context, target string) ([]netip.AddrPort, error) {
	return resolveWith(ctx, net.DefaultResolver.LookupNetIP, target, maxResolved)
}

// resolveWith is resolve with a resolver and a limit for the number of addresses.
func resolveWith(ctx context.Context, lookup lookupFunc, target string, limit int) ([]netip.AddrPort, error) {
	host, text, err := net.SplitHostPort(target)
	if err != nil {
		host, text = strings.Trim(target, "[]"), mesh.DefaultListen[1:]
	}
	port, err := strconv.ParseUint(text, 10, 16)
	if err != nil || host == "" {
		return nil, api.Hintf("use --join HOST or --join HOST:PORT", "%q is not HOST:PORT", target)
	}
	if a, err := netip.ParseAddr(host); err == nil {
		return []netip.AddrPort{netip.AddrPortFrom(a, uint16(port))}, nil
	}
	ctx, cancel := context.WithTimeout(ctx, resolveTimeout)
	defer cancel()
	ips, err := lookup(ctx, "ip", host)
	if err != nil {
		return nil, fmt.Errorf("resolve %s: %w", host, err)
	}
	var out []netip.AddrPort
	for _, ip := range ips {
		// Skip non-unicast addresses. Resolvers answer 0.0.0.0 for a blocked name, and dialing 0.0.0.0 would reach this host.
		if ip = ip.Unmap(); len(out) < limit && (ip.IsGlobalUnicast() || ip.IsLinkLocalUnicast() || ip.IsLoopback()) {
			out = append(out, netip.AddrPortFrom(ip, uint16(port)))
		}
	}
	if len(out) == 0 {
		return nil, fmt.Errorf("resolve %s: the answer contains no unicast address", host)
	}
	return out, nil
}

// SplitPort splits host:port into host and port. It also accepts a bare port without a colon.
func SplitPort(s string) (host string, port uint16, err error) {
	if !strings.Contains(s, ":") {
		s = ":" + s
	}
	host, text, err := net.SplitHostPort(s)
	if err != nil {
		return "", 0, err
	}
	n, err := strconv.ParseUint(text, 10, 16)
	if err != nil {
		return "", 0, fmt.Errorf("%q is not a port", text)
	}
	return host, uint16(n), nil
}
