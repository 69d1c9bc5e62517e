package membership

import (
	"context"
	"crypto/ed25519"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"gatemesh/cluster"
	"gatemesh/cluster/model"
	"gatemesh/internal/fault"
	"gatemesh/internal/gateway"
	"gatemesh/mesh"
	"gatemesh/mesh/discovery"
	"gatemesh/node/api"
	"gatemesh/node/internal/membership/datadir"
)

// In a rejoin, a gateway that has just created its own cluster leaves it for another cluster. The gateway first
// schedules the reset. While still running, it then asks a member of the other cluster to admit its next key. If the
// member refuses, the operator sees the refusal and the reset can be cancelled. Otherwise the gateway restarts and
// joins as an existing member. The reset comes first because it saves the next key to disk. If the admission came
// first, a crash could lose that key and leave the other cluster with a member that never starts.

// nextGateway is what this gateway becomes after a rejoin.
type nextGateway struct {
	seed     string
	identity ed25519.PrivateKey
	secret   joinSecret
	standby  bool // asked for by the operator; a token may ask for it too
}

func newNextGateway(secret joinSecret) *nextGateway {
	next := &nextGateway{secret: secret}
	next.seed, next.identity = datadir.NewSeed()
	return next
}

// withFreeID calls try, and draws another key whenever try returns mesh.ErrIDTaken.
func (next *nextGateway) withFreeID(try func() error) error {
	return untilIDIsFree(try, func() error {
		next.seed, next.identity = datadir.NewSeed()
		return nil
	})
}

// rejoinEntry returns the entry by which members admit next. After a success the caller must stop the gateway.
func (m *Manager) rejoinEntry(next *nextGateway, members func(context.Context) ([]joinTarget, error)) entry {
	return entry{
		members: members,
		token:   next.secret.token,
		giveUp:  temporary,
		ask: func(ctx context.Context, targets []joinTarget) (results []error, err error) {
			err = next.withFreeID(func() (err error) {
				results, err = m.askForNext(ctx, next, targets)
				if err == nil && !slices.Contains(results, nil) && errors.Is(errors.Join(results...), mesh.ErrIDTaken) {
					return mesh.ErrIDTaken
				}
				return err
			})
			return results, err
		},
	}
}

// askForNext asks members to admit next. The reset stays scheduled if one of them does.
func (m *Manager) askForNext(ctx context.Context, next *nextGateway, targets []joinTarget) ([]error, error) {
	if found, results := m.identify(ctx, targets); !found.addr.IsValid() {
		return results, nil // schedule no reset while nobody answers: after a crash, the next start would perform it
	}
	var addrs []string
	for _, t := range targets {
		addrs = append(addrs, t.addr.String())
	}
	token := next.secret.token
	reset := datadir.Reset{
		Seed:    next.seed,
		Target:  next.secret.stored(strings.Join(addrs, ",")),
		Standby: next.standby || (token != nil && token.Standby),
	}
	saved, err := m.scheduleReset(reset, func() error { return m.checkNothingToLose(ctx) })
	if err != nil {
		return nil, gradedError{err, final}
	}
	req := joinRequest{identity: next.identity, secret: next.secret, mayChangeKey: !next.secret.isBound()}
	results := m.askMembers(ctx, req, targets)
	if i := slices.Index(results, nil); i >= 0 {
		m.log.Warn("this gateway is alone and has no devices: it leaves its cluster and joins another",
			"at", targets[i].addr,
			"by", cluster.ActorOf(ctx).Name, "saved", saved)
	} else if err := m.cancelReset(); err != nil {
		m.cfg.Stop() // after the restart, the refused join reverts the reset
		return nil, gradedError{fmt.Errorf("cancel the reset: %w", err), final}
	}
	return results, nil
}

// Rejoin implements [api.JoinCluster]. If the result has Accepted set, the caller must stop the gateway. Otherwise
// nothing has changed.
func (m *Manager) Rejoin(ctx context.Context, j api.Join) (api.Joining, error) {
	if err := checkJoin(j); err != nil {
		return api.Joining{}, err
	}
	if err := m.checkNothingToLose(ctx); err != nil {
		return api.Joining{}, err
	}
	if err := m.store.Refusal(); err != nil {
		return api.Joining{}, err
	}
	out, err := m.rejoin(ctx, j)
	if known, ok := errors.AsType[*fault.Error](err); err != nil && (!ok || known.Code == "") {
		err = fault.Errorf(fault.Unavailable, addressHint, "%v", err)
	}
	return out, err
}

func (m *Manager) rejoin(ctx context.Context, j api.Join) (api.Joining, error) {
	secret, err := parseJoinSecret(j)
	if err != nil {
		return api.Joining{}, err
	}
	member, err := m.findMember(ctx, secret, strings.TrimSpace(j.Address))
	if err != nil {
		return api.Joining{}, err
	}
	next := newNextGateway(secret)
	next.standby = j.Standby
	if secret == (joinSecret{}) { // a login
		if j.Fingerprint == "" {
			return api.Joining{Fingerprint: member.id.String()}, nil
		}
		if member.id, err = gateway.ParseID(j.Fingerprint); err != nil {
			return api.Joining{}, fault.Errorf(fault.Invalid, "it is 32 hex digits", "that is not a fingerprint")
		}
		credentials := api.Credentials{Name: j.User, Password: j.Password, Code: j.Code}
		err = next.withFreeID(func() (err error) {
			next.secret.token, err = m.login(ctx, next.identity, member, credentials)
			return err
		})
		if err != nil {
			return api.Joining{}, err
		}
		// after the restart only the token's addresses are known
		if member, err = m.findMember(ctx, next.secret, ""); err != nil {
			return api.Joining{}, err
		}
	}
	targets := func(context.Context) ([]joinTarget, error) { return []joinTarget{member}, nil }
	if _, err := m.enter(ctx, m.rejoinEntry(next, targets)); err != nil {
		return api.Joining{}, err
	}
	return api.Joining{Accepted: true, Fingerprint: member.id.String()}, nil
}

// checkJoin refuses a request that does not name exactly one way to join.
func checkJoin(j api.Join) error {
	login := j.User != "" || j.Password != "" || j.Code != "" || j.Fingerprint != ""
	byToken := j.Token != "" && j.Key == "" && j.Address == "" && !login
	byKey := j.Key != "" && j.Token == "" && !login
	byLogin := j.Address != "" && j.Token == "" && j.Key == ""
	switch {
	case !byToken && !byKey && !byLogin:
		return fault.Errorf(fault.Invalid,
			"give one of these: a join token, the cluster key, or an address with a user and a password",
			"the request must specify exactly one join method")
	case len(j.Address) > 260 || api.HideSecrets(j.Address) != j.Address: // a DNS lookup would leak the secret
		return fault.Errorf(fault.Invalid, addressHint, "the address is not HOST or HOST:PORT")
	case j.Fingerprint != "" &&
		(j.User == "" || j.Password == "" || len(j.User) > 64 || len(j.Password) > 256 || len(j.Code) > 16):
		return fault.Errorf(fault.Invalid, "give the credentials of an administrator of the other cluster",
			"user, password or code is missing or too long")
	}
	return nil
}

// checkNothingToLose refuses to leave a cluster that is in use.
func (m *Manager) checkNothingToLose(ctx context.Context) error {
	const hint = "have the other cluster adopt this gateway: run `gatemesh gateway add` [in that cluster]; the command first shows what would be lost"
	devices, err := m.countCommittedDevices(ctx)
	members := m.Members()
	switch {
	case err != nil:
		return err
	case devices > 0:
		return fault.Errorf(fault.Invalid, hint, "this gateway has devices already")
	case len(members) > 1:
		return fault.Errorf(fault.Invalid, hint, "this gateway's cluster has other gateways already")
	}
	return nil
}

// parseJoinSecret returns the token or key in j, or the zero joinSecret for a login.
func parseJoinSecret(j api.Join) (joinSecret, error) {
	switch {
	case j.Token != "":
		token, err := ParseJoinToken(j.Token)
		if err != nil {
			return joinSecret{}, fault.Errorf(fault.Invalid,
				"copy the whole join token that `gatemesh token create` [at a member] prints: gmt1-…",
				"that is not a join token, or mistyped")
		}
		return joinSecret{token: &token}, nil
	case j.Key != "":
		key, err := ParseClusterKey(j.Key)
		if err != nil {
			return joinSecret{}, fault.Errorf(fault.Invalid,
				"copy the whole key that `gatemesh key show` [at a member] prints: gmk1- and 58 characters",
				"that is not a cluster key, or mistyped")
		}
		return joinSecret{key: &key}, nil
	}
	return joinSecret{}, nil
}

// findMember returns a gateway of another cluster that answers: one that the token names, one at address, or one on the
// LAN.
func (m *Manager) findMember(ctx context.Context, s joinSecret, address string) (joinTarget, error) {
	if s.token != nil && string(s.token.Cluster) == string(m.cluster.ID[:]) {
		return joinTarget{}, fault.Errorf(fault.Invalid, "create a join token in the other cluster",
			"the join token is for this gateway's own cluster")
	}
	if s.key != nil && address == "" {
		return m.otherClusterOnLAN(ctx, *s.key)
	}
	member, err := m.firstToAnswer(ctx, s.token, address)
	if err == nil && member.id == m.self {
		err = fault.Errorf(fault.Invalid, "give the address of a gateway in the other cluster",
			"that is the address of this gateway")
	}
	return member, err
}

// otherClusterOnLAN returns a reachable gateway of another cluster that announces itself under key.
func (m *Manager) otherClusterOnLAN(ctx context.Context, key ClusterKey) (joinTarget, error) {
	cfg, err := m.discoveryConfig(key, m.mesh.Addrs().Local.Port())
	if err != nil {
		return joinTarget{}, err
	}
	seen, err := discovery.Listen(ctx, cfg, 3*lanScan)
	if err != nil {
		return joinTarget{}, fmt.Errorf("cannot search the LAN: %w", err)
	}
	var targets []joinTarget
	for _, g := range seen {
		if g.Ours && g.Member && !m.inThisCluster(g) {
			targets = append(targets, joinTarget{addr: g.Addr, id: g.ID})
		}
	}
	if found, _ := m.identify(ctx, targets); found.addr.IsValid() {
		return found, nil
	}
	return joinTarget{}, fault.Errorf(fault.Unavailable, "check the key, or "+addressHint,
		"no other cluster with that key answers on this LAN")
}

// rejoinAtStart moves this gateway to the cluster that --join or --key names, provided that the gateway is alone in its
// current cluster c and has no devices. This case arises when the service was started before it was configured.
// rejoinAtStart returns ErrRejoined or ErrStartAnew if the gateway must restart, and nil if the gateway stays in c. The
// old data is kept, as in Rejoin.
//
// If an administrator has configured the current cluster, there are two more conditions: the key or token must belong
// to another cluster, and that cluster must first admit the gateway. An adopted gateway never leaves, because its flags
// may refer to its former cluster.
func (m *Manager) rejoinAtStart(ctx context.Context, c Cluster) error {
	token, key := m.cfg.Token, m.cfg.Key
	hasSecret := token != nil || key != nil
	ownToken := token != nil && string(token.Cluster) == string(c.ID[:])
	if !hasSecret || ownToken {
		return nil
	}
	if m.Phase() != datadir.Stable || m.cfg.Dir.State().Adopted != "" || m.checkNothingToLose(ctx) != nil {
		return nil
	}
	keyErr := m.checkKeyFlag()
	if _, otherKey := errors.AsType[*fault.Error](keyErr); keyErr != nil && !otherKey {
		return keyErr
	}
	foreign := token != nil || keyErr != nil // the secret is that of another cluster
	names := m.store.GatewayNames()
	configured, err := m.store.IsConfigured(model.SettingCluster, model.SettingFirstJoinKey, model.SettingFirstGossipKey, model.SettingFirstWireGuardKey,
		model.SettingPool, model.SettingULA, model.SettingVirtualAddresses)
	switch {
	case err != nil:
		return fmt.Errorf("read the configuration: %w", err)
	case !foreign && (configured || len(names) > 1): // --join may still name a gateway that was evicted or removed
		return nil
	case token != nil || m.cfg.Join != "":
		return m.rejoinMember(ctx, foreign, configured)
	case foreign && !configured:
		return m.restartWithKey()
	}
	return nil
}

// ErrRejoined is an [ErrReset] that means that the cluster named by --join has admitted the gateway.
var ErrRejoined = fmt.Errorf("%w to follow --join", ErrReset)

// rejoinMember asks a member that --join names to admit this gateway's next key. The parameter foreign is true if the
// credential belongs to another cluster. If foreign is false, --join may name this gateway's own cluster, so
// rejoinMember tries only once and ignores a failure.
func (m *Manager) rejoinMember(ctx context.Context, foreign, configured bool) error {
	e := m.rejoinEntry(newNextGateway(m.flagSecret()), m.joinTargets)
	switch {
	case !foreign:
		limited, stop := context.WithTimeout(ctx, ownKeyTimeout)
		defer stop()
		ctx = limited
	case m.cfg.BootstrapExpect == 0:
		e.giveUp = mismatch
		e.hint = "to keep this gateway in its own cluster, start it without --join"
	}
	_, err := m.enter(ctx, e)
	switch {
	case err == nil || m.Outcome() != nil:
		return ErrRejoined
	case !foreign:
		return nil
	case ctx.Err() != nil || severityOf(err) > temporary:
		return err
	case configured:
		return nil // checkFlags refuses the credential
	}
	return m.restartWithKey() // as a candidate of --bootstrap-expect: the other gateways may be waiting for this one
}

// ownKeyTimeout limits the attempt to rejoin if --key is the key of the gateway's current cluster. The attempt delays
// the gateway's start.
const ownKeyTimeout = 5 * time.Second

// ErrStartAnew means that the gateway has given up its cluster. The caller must reopen the same data directory with the
// same flags.
var ErrStartAnew = errors.New("the gateway restarts with a new identity")

// restartWithKey makes the gateway restart as if its data directory were empty.
func (m *Manager) restartWithKey() error {
	saved, err := m.scheduleReset(datadir.Reset{}, nil)
	if err != nil {
		return err
	}
	m.log.Warn("this gateway is alone and not configured: leaving its cluster to join the one given by --key",
		"saved", saved)
	return ErrStartAnew
}
