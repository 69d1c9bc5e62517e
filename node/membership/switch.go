package membership

import (
	"cmp"
	"context"
	"crypto/ed25519"
	"errors"
	"net/netip"
	"strings"

	"gatemesh/cluster"
	"gatemesh/mesh"
	"gatemesh/mesh/discovery"
	"gatemesh/node/api"
	"gatemesh/node/membership/datadir"
)

// In a rejoin, a gateway that has just created its own cluster leaves it for another cluster. The gateway first schedules the
// reset, and then, while it still runs, asks a member to admit its next key. So the operator sees a refusal, and the reset can
// be cancelled. After the restart the gateway joins as an existing member. In the opposite order, a crash in between would leave
// the other cluster with a member whose key nobody has.

// rejoinTarget is a member of the other cluster and the credential to prove to it.
type rejoinTarget struct {
	addr       netip.AddrPort
	member     mesh.GatewayID
	credential mesh.Credential
	join       datadir.Target // address and credential for the next start
	standby    bool           // the token makes the gateway a standby
}

// Rejoin is [api.JoinCluster]. If the answer is Accepted, the caller stops the gateway. Otherwise nothing has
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
			m.cfg.Stop() // the next start is refused too, and reverts the reset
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
		return api.Errorf(api.Invalid, "give a join token; or the cluster key; or an address, a user and a password",
			"the request must specify exactly one join method")
	case len(j.Address) > 260 || api.HideSecrets(j.Address) != j.Address: // a DNS lookup would leak the secret
		return api.Errorf(api.Invalid, addressHint, "the address is not HOST or HOST:PORT")
	case j.Fingerprint != "" && (j.User == "" || j.Password == "" || len(j.User) > 64 || len(j.Password) > 256 || len(j.Code) > 16):
		return api.Errorf(api.Invalid, "give the credentials of an administrator of the other cluster", "user, password or code is missing or too long")
	}
	return nil
}

const addressHint = "give the address of a running gateway's mesh, TCP port 7946 by default"

// checkNothingToLose refuses to leave a cluster that is in use.
func (m *Manager) checkNothingToLose(ctx context.Context) error {
	const hint = "adopt it from the other cluster with `gatemesh gateway add`, which shows what would be lost"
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
	case to.member == mesh.GatewayID(m.self):
		return to, api.Errorf(api.Invalid, "give the address of a gateway in the other cluster", "that is the address of this gateway")
	case j.Key != "":
		to.credential, to.join = mesh.Credential{Secret: key}, datadir.Target{Key: key.String(), Address: to.addr.String()}
		return to, nil
	case j.Fingerprint == "":
		return to, nil
	}
	trusted, err := cluster.ParseNode(j.Fingerprint)
	if err != nil {
		return to, api.Errorf(api.Invalid, "it is 32 hex digits", "that is not a fingerprint")
	}
	token, err := mesh.Login(ctx, mesh.LoginConfig{
		Key: next, Member: mesh.GatewayID(trusted), Name: m.Self().Name, Version: m.cfg.Version, Network: m.cfg.Network,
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
		return rejoinTarget{}, api.Errorf(api.Invalid, "create one in the other cluster", "the join token is of this gateway's own cluster")
	}
	at, err := m.reachableMember(ctx, t)
	if err != nil {
		return rejoinTarget{}, api.Errorf(api.Unavailable, "open the TCP and UDP port of the mesh, 7946 by default",
			"none of the gateways in the join token answers: %v", err)
	}
	return rejoinTarget{at.addr, mesh.GatewayID(at.fingerprint), t.Credential(at.fingerprint), datadir.Target{Token: t.String()}, t.Standby}, nil
}

// memberOnLAN returns a reachable gateway of another cluster that announces itself under key.
func (m *Manager) memberOnLAN(ctx context.Context, key ClusterKey) (netip.AddrPort, mesh.GatewayID, error) {
	cfg, err := m.discoveryConfig(key, m.mesh.Addrs().Local.Port())
	if err != nil {
		return netip.AddrPort{}, mesh.GatewayID{}, err
	}
	seen, err := discovery.Listen(ctx, cfg, 3*lanScan)
	if err != nil {
		return netip.AddrPort{}, mesh.GatewayID{}, api.Errorf(api.Unavailable, addressHint, "cannot search the LAN: %v", err)
	}
	for _, g := range seen {
		if g.Ours && g.Member && !m.inThisCluster(g) {
			if at, id, err := m.firstToAnswer(ctx, g.Addr.String()); err == nil && id == g.ID {
				return at, id, nil
			}
		}
	}
	return netip.AddrPort{}, mesh.GatewayID{}, api.Errorf(api.Unavailable, "check the key, or "+addressHint,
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

// rejoinError converts err to an *api.Error. A wrong secret is Invalid, because Unauthenticated would refer to the login at this
// gateway.
func rejoinError(err error) error {
	var known *api.Error
	var refused *mesh.RefusedError
	var other *mesh.WrongGatewayError
	switch {
	case err == nil || errors.As(err, &known) && known.Code != "":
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
