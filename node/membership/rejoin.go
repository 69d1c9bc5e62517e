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

// readmitPause is how long a restored gateway waits before it retries the members listed in its backup.
const readmitPause = 5 * time.Second

// checkRestoreComplete returns an error if a restore into the data directory was interrupted. It is called only if the gateway
// is not a member, and a complete restore would have made it a member.
func (m *Manager) checkRestoreComplete() error {
	if m.cfg.Dir.State().Restored != "" {
		return api.Hintf("empty the directory, and restore the backup again",
			"a restore into %s was interrupted", m.cfg.Data)
	}
	return nil
}

// readmitAfterRestore asks another member, if any is left, to admit a gateway that was restored from a backup. The gateway
// proves the cluster key like a newcomer and receives the changes since the backup. Until then it serves devices alone.
func (m *Manager) readmitAfterRestore(ctx context.Context) error {
	if m.cfg.Dir.State().Restored == "" {
		return nil
	}
	members := m.KnownAddresses() // read now, before gateways unknown to the old cluster join here
	ids := m.unlinkedMembers()
	m.log.Info("restored from a backup; contacting its members", "addresses", len(members))
	isMember := func(n cluster.GatewayID) bool { gone, err := m.store.Departed(n); return err != nil || !gone }
	allReplaced := func() bool { return len(ids) > 0 && !slices.ContainsFunc(ids, isMember) }
	for logged := false; len(members) > 0 && !allReplaced(); {
		err := m.requestReadmission(ctx, append(m.findOnLAN(ctx, ids), members...))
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
		if loop.Sleep(ctx, readmitPause) != nil {
			return nil
		}
	}
	return m.cfg.Dir.Apply(datadir.FinishRestore)
}

// findOnLAN returns the addresses at which the given gateways announce themselves now.
func (m *Manager) findOnLAN(ctx context.Context, ids []cluster.GatewayID) (addrs []netip.AddrPort) {
	seen, _ := m.ScanLAN(ctx, lanScan) // watchLAN logs the same error
	for _, g := range seen {
		if g.Ours && slices.Contains(ids, cluster.GatewayID(g.ID)) && len(addrs) < maxResolved {
			addrs = append(addrs, g.Addr)
		}
	}
	return addrs
}

// requestReadmission tries the members in turn until one admits this gateway.
func (m *Manager) requestReadmission(ctx context.Context, members []netip.AddrPort) error {
	var errs []error
	for _, a := range members {
		err := m.requestReadmissionAt(ctx, a)
		if err == nil {
			m.log.Info("admitted by a member from the backup", "addr", a)
			m.mesh.Connect([]netip.AddrPort{a})
			return nil
		}
		errs = append(errs, err)
	}
	return errors.Join(errs...)
}

func (m *Manager) requestReadmissionAt(ctx context.Context, a netip.AddrPort) error {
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
