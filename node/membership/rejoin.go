package membership

import (
	"context"
	"errors"
	"net/netip"
	"slices"
	"time"

	"gatemesh/cluster"
	"gatemesh/mesh"
	"gatemesh/node/api"
	"gatemesh/node/loop"
	"gatemesh/node/membership/datadir"
)

// rejoinPause is how long a restored gateway waits before it asks all members of its backup again.
const rejoinPause = 5 * time.Second

// checkRestoreComplete refuses a data directory whose restore was interrupted. It is called for a gateway that is not a
// member; a complete restore makes it one.
func (m *Manager) checkRestoreComplete() error {
	if m.cfg.Dir.State().Restored != "" {
		return api.Hintf("empty the directory, and restore the backup again",
			"a restore into %s was interrupted", m.cfg.Data)
	}
	return nil
}

// rejoinAfterRestore has a gateway that was made from a backup admitted by another member of its cluster, if one is
// left. It proves the cluster key, as a newcomer does, and receives what has changed since the backup. Until then it
// serves devices alone.
func (m *Manager) rejoinAfterRestore(ctx context.Context) error {
	if m.cfg.Dir.State().Restored == "" {
		return nil
	}
	members := m.KnownAddresses() // now, before newcomers join here that the cluster does not know
	ids := m.unlinkedMembers()
	m.log.Info("restored from a backup; contacting its members", "addresses", len(members))
	isMember := func(n cluster.GatewayID) bool { gone, err := m.store.Departed(n); return err != nil || !gone }
	allReplaced := func() bool { return len(ids) > 0 && !slices.ContainsFunc(ids, isMember) }
	for logged := false; len(members) > 0 && !allReplaced(); {
		err := m.rejoinAny(ctx, append(m.findOnLAN(ctx, ids), members...))
		if err == nil {
			break
		}
		if errors.Is(err, mesh.ErrWrongKey) && !logged {
			logged = true
			m.log.Warn("the cluster key was replaced since the backup; to return to the cluster, join it with a new data directory", "err", err)
		}
		var refused *mesh.RefusedError
		if errors.As(err, &refused) && refused.Final && !logged {
			logged = true
			m.log.Warn("the cluster refuses this gateway", "err", err, "hint", refused.Hint)
		}
		if loop.Sleep(ctx, rejoinPause) != nil {
			return nil
		}
	}
	return m.cfg.Dir.Apply(datadir.FinishRestore)
}

// findOnLAN returns where the given gateways announce themselves now.
func (m *Manager) findOnLAN(ctx context.Context, ids []cluster.GatewayID) (addrs []netip.AddrPort) {
	seen, _ := m.ScanLAN(ctx, lanScan) // watchLAN logs the same error
	for _, g := range seen {
		if g.Ours && slices.Contains(ids, cluster.GatewayID(g.ID)) && len(addrs) < maxResolved {
			addrs = append(addrs, g.Addr)
		}
	}
	return addrs
}

// rejoinAny asks one member after the other until one admits this gateway.
func (m *Manager) rejoinAny(ctx context.Context, members []netip.AddrPort) error {
	var errs []error
	for _, a := range members {
		err := m.rejoinAt(ctx, a)
		if err == nil {
			m.log.Info("admitted by a member from the backup", "addr", a)
			m.mesh.Connect([]netip.AddrPort{a})
			return nil
		}
		errs = append(errs, err)
	}
	return errors.Join(errs...)
}

func (m *Manager) rejoinAt(ctx context.Context, a netip.AddrPort) error {
	ctx, cancel := context.WithTimeout(ctx, joinTimeout)
	defer cancel()
	key, err := m.ClusterKey()
	if err != nil {
		return err
	}
	_, _, err = mesh.Join(ctx, mesh.JoinConfig{
		Key: m.cfg.Identity, Credential: mesh.Credential{Secret: key}, Name: m.name, Version: m.cfg.Version,
		Format: cluster.Format, Network: m.cfg.Network, State: m.store, Log: m.log.With("component", "mesh"),
		Accepted: m.cluster.checkSame,
	}, a)
	return err
}
