package membership

import (
	"errors"
	"fmt"

	"gatemesh/cluster"
	"gatemesh/node/api"
	"gatemesh/node/membership/datadir"
)

// The data directory records a join until the join is finished. Otherwise a gateway that is stopped during a join would create
// its own cluster from the data received so far.

var errPartialJoin = api.Hintf("start with the same --join or --key to finish the join, or use another --data directory",
	"the data directory holds part of a cluster from an interrupted join")

// recordJoin records the target of the current join in the data directory.
func (m *Manager) recordJoin() error {
	j := datadir.Join{Cluster: m.partialJoinCluster}
	if m.cfg.Token != nil {
		j.Token = m.cfg.Token.String()
	} else {
		j.Key, j.Address = m.cfg.Key.String(), m.cfg.Join
	}
	return m.cfg.Dir.Apply(datadir.BeginJoin(j))
}

// resumeJoin continues an unfinished join unless the flags name a different join. It refuses a different join if the store holds
// partial data from the first.
func (m *Manager) resumeJoin() error {
	j := m.cfg.Dir.State().Join
	if j == nil {
		if m.cfg.Join != "" && m.cfg.Key == nil && m.cfg.Token == nil && m.cfg.Login == nil {
			return api.Hintf("add --key with the key that `gatemesh key show` prints at a member, or use a join token of `gatemesh token create`",
				"--join HOST needs the key of the cluster")
		}
		return nil
	}
	if j.Target == (datadir.Target{}) && j.Revert != "" {
		return m.revertJoin(errors.New("the data directory does not say which cluster was joined"))
	}
	m.partialJoinCluster = j.Cluster
	if j.Token != "" {
		return m.resumeTokenJoin(j.Token)
	}
	key, err := ParseClusterKey(j.Key)
	if err != nil {
		return fmt.Errorf("read unfinished join: %w", err)
	}
	if t := m.cfg.Token; t != nil {
		if m.partialJoinCluster != "" && m.partialJoinCluster == clusterIDText(t.Cluster) {
			return nil
		}
		return m.checkNothingReceived()
	}
	if m.cfg.Key == nil {
		m.cfg.Key = &key
		m.log.Info("resuming an interrupted join", "join", j.Address)
	}
	if *m.cfg.Key != key {
		return m.checkNothingReceived()
	}
	if m.cfg.Join == "" {
		m.cfg.Join = j.Address
	}
	return nil
}

// resumeTokenJoin continues an unfinished join by a token.
func (m *Manager) resumeTokenJoin(text string) error {
	t, err := ParseJoinToken(text)
	if err != nil {
		return fmt.Errorf("read unfinished join: %w", err)
	}
	switch {
	case m.cfg.Token != nil && string(m.cfg.Token.Cluster) == string(t.Cluster):
	case m.cfg.Token != nil || m.cfg.Key != nil:
		return m.checkNothingReceived()
	default:
		m.cfg.Token = &t
		m.log.Info("resuming an interrupted join", "token", cluster.TokenID(t.ID))
	}
	return nil
}

// checkNothingReceived returns errPartialJoin if the store holds data from an interrupted join.
func (m *Manager) checkNothingReceived() error {
	if !m.storeIsEmpty() {
		return errPartialJoin
	}
	return nil
}

// clusterIDText formats a cluster ID for [datadir.Join].
func clusterIDText(id []byte) string { return fmt.Sprintf("%x", id) }

// checkSameCluster returns errPartialJoin if a member's cluster ID differs from partial, the cluster whose partial data is in
// the store. Two clusters may have the same key. id is empty if the member sent none.
func (m *Manager) checkSameCluster(partial string, id []byte) error {
	if partial == "" || len(id) == 0 || clusterIDText(id) == partial {
		return nil
	}
	return errPartialJoin
}

// recordJoinCluster records which cluster is being joined, before any of its data is stored.
func (m *Manager) recordJoinCluster(id []byte) error {
	if text := clusterIDText(id); len(id) > 0 && text != m.partialJoinCluster {
		m.partialJoinCluster = text
		return m.recordJoin()
	}
	return nil
}

// finishJoin records that this gateway is a member.
func (m *Manager) finishJoin() error { return m.cfg.Dir.Apply(datadir.FinishJoin) }

// storeIsEmpty reports whether the store holds no cluster data. A store that cannot be read counts as not empty.
func (m *Manager) storeIsEmpty() bool {
	admissions, err := m.store.Admissions()
	for _, a := range admissions {
		if !a.Key.Equal(m.publicKey()) {
			return false
		}
	}
	_, settings, err2 := m.store.Setting(settingCluster)
	return err == nil && err2 == nil && !settings && m.store.CountDevices() == 0
}
