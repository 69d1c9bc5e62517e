package membership

import (
	"cmp"
	"context"
	"crypto/ed25519"
	"errors"
	"fmt"
	"net/netip"
	"os"
	"path/filepath"
	"strings"
	"time"

	"gatemesh/cluster"
	"gatemesh/internal/gateway"
	"gatemesh/internal/loop"
	"gatemesh/mesh"
	"gatemesh/mesh/discovery"
	"gatemesh/node/api"
	"gatemesh/node/internal/membership/datadir"
)

// ErrReset means that the gateway has given up its cluster. The caller must reopen the same data directory, without any cluster
// flags.
var ErrReset = errors.New("the gateway was reset")

// ErrLeft means that the gateway has left its cluster and should stay stopped. At its next start it is a new gateway.
var ErrLeft = errors.New("the gateway has left its cluster")

// Phase returns the membership phase of the data directory.
func (m *Manager) Phase() datadir.Phase { return m.cfg.Dir.State().Phase() }

// Outcome reports what to do after the gateway was stopped. It returns ErrReset, ErrLeft, or nil if the gateway is still a
// member.
func (m *Manager) Outcome() error {
	switch r := m.cfg.Dir.State().Reset; {
	case r == nil:
		return nil
	case r.Target == (datadir.Target{}) && !r.Revert:
		return ErrLeft
	}
	return ErrReset
}

// Reset permanently removes this gateway from its cluster and returns the directory to which its old data will be moved. The
// caller must then stop the gateway. Even if the process exits before that, the next start completes the reset.
func (m *Manager) Reset(ctx context.Context) (saved string, err error) { return m.leave(ctx, "") }

// savedAtStop is the directory that holds an ephemeral gateway's data from before its last stop.
const savedAtStop = "before-last-stop"

// ResetAtStop is Reset for an ephemeral gateway whose changes have been replicated to another gateway. The saved data replaces
// the data saved at the previous stop.
func (m *Manager) ResetAtStop(ctx context.Context) error {
	if err := os.RemoveAll(filepath.Join(m.cfg.Data, savedAtStop)); err != nil {
		return fmt.Errorf("remove the data saved at the previous stop: %w", err)
	}
	_, err := m.leave(ctx, savedAtStop)
	return err
}

// leave implements Reset. name is the directory for the old data; "" generates a name.
func (m *Manager) leave(ctx context.Context, name string) (saved string, err error) {
	seed, _ := datadir.NewSeed()
	if saved, err = m.scheduleReset(datadir.Reset{Saved: name, Seed: seed}, nil); err != nil {
		return "", err
	}
	if err := m.store.Leave(context.WithoutCancel(ctx)); err != nil && !errors.Is(err, cluster.ErrNotFound) {
		m.log.Error("cannot notify the cluster that this gateway leaves; remove it at another gateway", "err", err)
	}
	return saved, nil
}

// errLeaving is the store's read-only reason once a reset is scheduled, because changes would be lost.
var errLeaving = &cluster.ReadOnlyReason{
	Reason: "this gateway is leaving its cluster and refuses changes",
	Advice: "make the change at another gateway",
}

// scheduleReset records a reset for the next start to perform, because a reset needs the store to be closed. It returns the
// directory for the old data, which is r.Saved or, if that is empty, a generated name. The caller must then stop the gateway.
// Only one reset can be scheduled.
//
// If check is not nil, it is called after the store has become read-only. If check returns an error, nothing is scheduled.
func (m *Manager) scheduleReset(r datadir.Reset, check func() error) (saved string, err error) {
	busy := api.Errorf(api.Unavailable, "wait until it has left", "the gateway is leaving its cluster already")
	if !m.resetMu.TryLock() {
		return "", busy
	}
	defer m.resetMu.Unlock()
	if m.cfg.Dir.State().Reset != nil {
		return "", busy
	}
	if r.Saved == "" {
		r.Saved = m.cfg.Dir.SavedName(m.cfg.Now())
	}
	m.store.ReplaceReadOnlyReason(errLeaving) // replace errEvicted, which could be cleared and leave the store writable
	if check != nil {
		err = check()
	}
	if err == nil {
		err = m.cfg.Dir.Apply(datadir.BeginReset(r))
	}
	if err != nil {
		m.store.ClearReadOnly(errLeaving)
		return "", err
	}
	return filepath.Join(m.cfg.Data, r.Saved), nil
}

// cancelReset undoes scheduleReset.
func (m *Manager) cancelReset() error {
	m.resetMu.Lock()
	defer m.resetMu.Unlock()
	if err := m.cfg.Dir.Apply(datadir.CancelReset); err != nil {
		return err
	}
	m.store.ClearReadOnly(errLeaving)
	return nil
}

// countCommittedDevices waits for all writes in progress and returns the number of devices.
func (m *Manager) countCommittedDevices(ctx context.Context) (int, error) {
	if err := m.store.Barrier(ctx); err != nil {
		return 0, fmt.Errorf("count devices: %w", err)
	}
	return m.store.CountDevices(), nil
}

// In a rejoin, a gateway that has just created its own cluster leaves it for another cluster. The gateway first schedules
// the reset. While still running, it then asks a member of the other cluster to admit its next key. If the member
// refuses, the operator sees the refusal and the reset can be cancelled. Otherwise the gateway restarts and joins as an
// existing member. The reset comes first because it saves the next key to disk. If the admission came first, a crash
// could lose that key and leave the other cluster with a member that never starts.

// rejoinTarget is a member of the other cluster and the credential to prove to it.
type rejoinTarget struct {
	addr       netip.AddrPort
	member     gateway.ID
	credential mesh.Credential
	join       datadir.Target // address and credential for the next start
	standby    bool           // the token makes the gateway a standby
}

// Rejoin implements [api.JoinCluster]. If the result has Accepted set, the caller must stop the gateway. Otherwise nothing has
// changed.
func (m *Manager) Rejoin(ctx context.Context, j api.Join) (api.Joining, error) {
	if err := cmp.Or(checkJoin(j), m.checkNothingToLose(ctx), m.store.Refusal()); err != nil {
		return api.Joining{}, err
	}
	seed, next := datadir.NewSeed()
	to, err := m.findTarget(ctx, j, next)
	if err != nil || to.join == (datadir.Target{}) {
		return api.Joining{Fingerprint: to.member.String()}, rejoinError(err)
	}
	reset := datadir.Reset{Seed: seed, Target: to.join, Standby: j.Standby || to.standby}
	saved, err := m.scheduleReset(reset, func() error { return m.checkNothingToLose(ctx) })
	if err != nil {
		return api.Joining{}, err
	}
	if refusal := m.requestAdmission(ctx, to, next); refusal != nil {
		if err := m.cancelReset(); err != nil {
			m.cfg.Stop() // the reset stays scheduled; after the restart, the refused join reverts it
			return api.Joining{}, err
		}
		return api.Joining{}, rejoinError(refusal)
	}
	m.log.Warn("this gateway leaves its cluster and joins another", "at", to.addr, "by", cluster.ActorOf(ctx).Name, "saved", saved)
	return api.Joining{Accepted: true, Fingerprint: to.member.String()}, nil
}

// checkJoin refuses a request that does not name exactly one way to join.
func checkJoin(j api.Join) error {
	login := j.User != "" || j.Password != "" || j.Code != "" || j.Fingerprint != ""
	byToken := j.Token != "" && j.Key == "" && j.Address == "" && !login
	byKey := j.Key != "" && j.Token == "" && !login
	byLogin := j.Address != "" && j.Token == "" && j.Key == ""
	switch {
	case !byToken && !byKey && !byLogin:
		return api.Errorf(api.Invalid, "give one of these: a join token, the cluster key, or an address with a user and a password",
			"the request must specify exactly one join method")
	case len(j.Address) > 260 || api.HideSecrets(j.Address) != j.Address: // a DNS lookup would leak the secret
		return api.Errorf(api.Invalid, addressHint, "the address is not HOST or HOST:PORT")
	case j.Fingerprint != "" && (j.User == "" || j.Password == "" || len(j.User) > 64 || len(j.Password) > 256 || len(j.Code) > 16):
		return api.Errorf(api.Invalid, "give the credentials of an administrator of the other cluster", "user, password or code is missing or too long")
	}
	return nil
}

const addressHint = "give the mesh address of a running gateway, TCP port 7946 by default"

// checkNothingToLose refuses to leave a cluster that is in use.
func (m *Manager) checkNothingToLose(ctx context.Context) error {
	const hint = "have the other cluster adopt this gateway: run `gatemesh gateway add` there; the command first shows what would be lost"
	devices, err1 := m.countCommittedDevices(ctx)
	members, err2 := m.Members()
	switch {
	case err1 != nil || err2 != nil:
		return cmp.Or(err1, err2)
	case devices > 0:
		return api.Errorf(api.Invalid, hint, "this gateway has devices already")
	case len(members) > 1:
		return api.Errorf(api.Invalid, hint, "this gateway's cluster has other gateways already")
	}
	return nil
}

// findTarget contacts a member of the cluster that j names. For a login without a fingerprint it returns only the member's
// address and ID.
func (m *Manager) findTarget(ctx context.Context, j api.Join, next ed25519.PrivateKey) (to rejoinTarget, err error) {
	if j.Token != "" {
		return m.targetOfToken(ctx, j.Token)
	}
	var key ClusterKey
	if j.Key != "" {
		if key, err = ParseClusterKey(j.Key); err != nil {
			return to, api.Errorf(api.Invalid, "copy the whole key that `gatemesh key show` prints at a member: gmk1- and 58 characters",
				"that is not a cluster key, or mistyped")
		}
	}
	if j.Address == "" {
		to.addr, to.member, err = m.memberOnLAN(ctx, key)
	} else {
		to.addr, to.member, err = m.firstToAnswer(ctx, strings.TrimSpace(j.Address))
	}
	switch {
	case err != nil:
		return to, err
	case to.member == m.self:
		return to, api.Errorf(api.Invalid, "give the address of a gateway in the other cluster", "that is the address of this gateway")
	case j.Key != "":
		to.credential, to.join = mesh.Credential{Secret: key}, datadir.Target{Key: key.String(), Address: to.addr.String()}
		return to, nil
	case j.Fingerprint == "":
		return to, nil
	}
	trusted, err := gateway.ParseID(j.Fingerprint)
	if err != nil {
		return to, api.Errorf(api.Invalid, "it is 32 hex digits", "that is not a fingerprint")
	}
	token, err := mesh.Login(ctx, mesh.LoginConfig{
		Key: next, Member: trusted, Name: m.Self().Name, Version: m.cfg.Version, Network: m.cfg.Network,
		User: j.User, Password: j.Password, Code: j.Code,
	}, to.addr)
	if err != nil {
		return to, err
	}
	return m.targetOfToken(ctx, string(token))
}

func (m *Manager) targetOfToken(ctx context.Context, text string) (rejoinTarget, error) {
	t, err := ParseJoinToken(text)
	switch {
	case err != nil:
		return rejoinTarget{}, api.Errorf(api.Invalid, "copy the whole token that `gatemesh token create` prints: gmt1-…",
			"that is not a join token, or mistyped")
	case string(t.Cluster) == string(m.cluster.ID[:]):
		return rejoinTarget{}, api.Errorf(api.Invalid, "create a join token in the other cluster", "the join token is for this gateway's own cluster")
	}
	at, err := m.reachableMember(ctx, t)
	if err != nil {
		return rejoinTarget{}, api.Errorf(api.Unavailable, "open the TCP and UDP port of the mesh, 7946 by default",
			"none of the gateways in the join token answers: %v", err)
	}
	return rejoinTarget{at.addr, gateway.ID(at.fingerprint), t.Credential(at.fingerprint), datadir.Target{Token: t.String()}, t.Standby}, nil
}

// memberOnLAN returns a reachable gateway of another cluster that announces itself under key.
func (m *Manager) memberOnLAN(ctx context.Context, key ClusterKey) (netip.AddrPort, gateway.ID, error) {
	cfg, err := m.discoveryConfig(key, m.mesh.Addrs().Local.Port())
	if err != nil {
		return netip.AddrPort{}, gateway.ID{}, err
	}
	seen, err := discovery.Listen(ctx, cfg, 3*lanScan)
	if err != nil {
		return netip.AddrPort{}, gateway.ID{}, api.Errorf(api.Unavailable, addressHint, "cannot search the LAN: %v", err)
	}
	for _, g := range seen {
		if g.Ours && g.Member && !m.inThisCluster(g) {
			if at, id, err := m.firstToAnswer(ctx, g.Addr.String()); err == nil && id == g.ID {
				return at, id, nil
			}
		}
	}
	return netip.AddrPort{}, gateway.ID{}, api.Errorf(api.Unavailable, "check the key, or "+addressHint,
		"no other cluster with that key answers on this LAN")
}

// requestAdmission asks the member to admit key. The cluster state that the member sends is discarded.
func (m *Manager) requestAdmission(ctx context.Context, to rejoinTarget, key ed25519.PrivateKey) error {
	ctx, cancel := context.WithTimeout(ctx, 2*joinTimeout) // longer than the member takes to decide
	defer cancel()
	admitted := false
	_, _, err := mesh.Join(ctx, mesh.JoinConfig{
		Key: key, Credential: to.credential, Name: m.Self().Name, Version: m.cfg.Version, Now: m.cfg.Now,
		Format: cluster.Format, Network: m.cfg.Network, Log: m.log.With("component", "mesh"),
		Accepted: func([]byte) error { admitted = true; return nil },
	}, to.addr)
	if admitted {
		return nil
	}
	return err
}

// rejoinError converts err to an *api.Error. A wrong secret gets the code api.Invalid, because api.Unauthenticated would suggest
// a failed login at this gateway.
func rejoinError(err error) error {
	var known *api.Error
	var refused *mesh.RefusedError
	var other *mesh.WrongGatewayError
	switch {
	case err == nil || (errors.As(err, &known) && known.Code != ""):
		return err
	case errors.As(err, &refused) && refused.Reason == needsCode:
		return api.Errorf(api.NeedsCode, "give the six digits of the authenticator app", "%s", needsCode)
	case errors.As(err, &refused):
		return api.Errorf(api.Invalid, cmp.Or(refused.Hint, "ask an administrator of that cluster"), "the other cluster refuses: %s", refused.Reason)
	case errors.Is(err, mesh.ErrWrongKey):
		return api.Errorf(api.Invalid, "use the key that `gatemesh key show` prints at a member of that cluster, or a new join token",
			"the remote cluster has another key")
	case errors.As(err, &other):
		return api.Errorf(api.Invalid, "the password was not sent; somebody may be intercepting the connection", "%v", other)
	}
	return api.Errorf(api.Unavailable, addressHint, "%v", err)
}

// rejoinAtStart moves this gateway to the cluster that --join or --key names, provided that the gateway is alone in its current
// cluster c and has no devices. This case arises when the service was started before it was configured. rejoinAtStart returns
// ErrRejoined or ErrStartAnew if the gateway must restart, and nil if the gateway stays in c. The old data is kept, as in
// Rejoin.
//
// If an administrator has configured the current cluster, there are two more conditions: the key or token must belong to
// another cluster, and that cluster must first admit the gateway. An adopted gateway never leaves, because its flags may
// refer to its former cluster.
func (m *Manager) rejoinAtStart(ctx context.Context, c Cluster) error {
	token, key := m.cfg.Token, m.cfg.Key
	if (token == nil && key == nil) || (token != nil && string(token.Cluster) == string(c.ID[:])) ||
		m.Phase() != datadir.Stable || m.cfg.Dir.State().Adopted != "" || m.checkNothingToLose(ctx) != nil {
		return nil
	}
	keyErr := m.checkKeyFlag()
	if _, mismatch := errors.AsType[*api.Error](keyErr); keyErr != nil && !mismatch {
		return keyErr
	}
	foreign := token != nil || keyErr != nil
	names, err1 := m.store.GatewayNames()
	configured, err2 := m.store.IsConfigured(settingCluster, settingKey, settingGossip, settingWireGuard, cluster.SettingPool, settingULA)
	switch err := cmp.Or(err1, err2); {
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

// rejoinMember asks a member that --join names to admit this gateway's next key. The parameter foreign is true if the credential
// belongs to another cluster. If foreign is false, --join may name this gateway's own cluster, so rejoinMember tries only once
// and ignores a failure.
func (m *Manager) rejoinMember(ctx context.Context, foreign, configured bool) error {
	if !foreign {
		limited, stop := context.WithTimeout(ctx, ownKeyTimeout)
		defer stop()
		if err := m.tryRejoin(limited); errors.Is(err, ErrReset) {
			return err
		}
		return nil
	}
	for logged := ""; ; {
		err := m.tryRejoin(ctx)
		switch _, final := errors.AsType[*api.Error](err); {
		case errors.Is(err, ErrReset), final:
			return err
		case ctx.Err() != nil:
			return ctx.Err()
		case m.cfg.BootstrapExpect > 0 && configured:
			return nil // checkFlags refuses the credential
		case m.cfg.BootstrapExpect > 0: // restart as a candidate: the other gateways may be waiting for this one
			return m.restartWithKey()
		case m.cfg.Token != nil && m.cfg.Now().After(m.cfg.Token.expires().Add(maxClockSkew)):
			return api.Hintf(newTokenHint, "the join token has expired, and no gateway answers: %w", err)
		case err.Error() != logged:
			logged = err.Error()
			m.log.Warn("cannot reach a member, retrying", "err", err, "hint", "to keep this gateway in its own cluster, start it without --join")
		}
		if err := loop.Sleep(ctx, joinRetryPause); err != nil {
			return err
		}
	}
}

// ownKeyTimeout limits the attempt to rejoin if --key is the key of the gateway's current cluster. The attempt delays the gateway's
// start.
const ownKeyTimeout = 5 * time.Second

// tryRejoin tries each member once. It returns ErrRejoined after an admission, and otherwise the result of joinError.
func (m *Manager) tryRejoin(ctx context.Context) error {
	targets, err := m.joinTargets(ctx)
	if len(targets) == 0 {
		return cmp.Or(err, errors.New("the join token names no gateway"))
	}
	results := make([]error, len(targets))
	for i, target := range targets {
		if results[i] = m.rejoinVia(ctx, target); errors.Is(results[i], ErrReset) {
			return ErrRejoined
		}
	}
	return m.joinError(targets, results)
}

func (m *Manager) rejoinVia(ctx context.Context, target joinTarget) error {
	limited, stop := context.WithTimeout(ctx, joinTimeout)
	defer stop()
	if _, err := mesh.Identify(limited, m.cfg.Identity, m.cfg.Network, target.addr); err != nil {
		return err
	}
	seed, next := datadir.NewSeed()
	reset := datadir.Reset{Seed: seed}
	if t := m.cfg.Token; t != nil {
		reset.Token, reset.Standby = t.String(), t.Standby
	} else {
		reset.Key, reset.Address = m.cfg.Key.String(), target.addr.String()
	}
	saved, err := m.scheduleReset(reset, nil)
	if err != nil {
		return api.Hintf("nothing was changed", "prepare the join: %w", err)
	}
	if refusal := m.requestAdmission(ctx, rejoinTarget{addr: target.addr, credential: m.credential(target)}, next); refusal != nil {
		if m.cancelReset() != nil {
			return ErrReset // the reset stays scheduled; after the restart, the refused join reverts it
		}
		return refusal
	}
	m.log.Warn("this gateway is alone and has no devices: joining the cluster given by --join", "at", target.addr, "saved", saved)
	return ErrReset
}

// ErrStartAnew means that the gateway has given up its cluster. The caller must reopen the same data directory with the same
// flags.
var ErrStartAnew = errors.New("the gateway restarts with a new identity")

// restartWithKey makes the gateway restart as if its data directory were empty.
func (m *Manager) restartWithKey() error {
	seed, _ := datadir.NewSeed()
	saved, err := m.scheduleReset(datadir.Reset{Seed: seed}, nil)
	if err != nil {
		return err
	}
	m.log.Warn("this gateway is alone and not configured: leaving its cluster to join the one given by --key", "saved", saved)
	return ErrStartAnew
}
