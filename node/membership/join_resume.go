package membership

import (
	"errors"
	"fmt"

	"gatemesh/cluster"
	"gatemesh/node/api"
	"gatemesh/node/membership/datadir"
)

// The data directory remembers a join until it is finished. Otherwise a gateway that is stopped meanwhile would create a
// cluster of its own out of what it has received so far.

var errPartialJoin = api.Hintf("start with the same --join or --key to finish the join, or use another --data directory",
	"the data directory holds part of a cluster from an interrupted join")

// recordJoin writes down what is being joined.
func (m *Manager) recordJoin() error {
	j := datadir.Join{Cluster: m.partialJoinCluster}
	if m.cfg.Token != nil {
		j.Token = m.cfg.Token.String()
	} else {
		j.Key, j.Address = m.cfg.Key.String(), m.cfg.Join
	}
	return m.cfg.Dir.Apply(datadir.BeginJoin(j))
}

// resumeJoin continues an unfinished join unless the flags name another one. A cluster is not joined over parts of
// another.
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

// checkNothingReceived refuses to join another cluster if the store holds parts of the first.
func (m *Manager) checkNothingReceived() error {
	if !m.storeIsEmpty() {
		return errPartialJoin
	}
	return nil
}

// clusterIDText is a cluster's ID in an [datadir.Join].
func clusterIDText(id []byte) string { return fmt.Sprintf("%x", id) }

// checkSameCluster refuses a member of another cluster than that whose data the store holds in part. Two clusters may
// have the same key. id is empty if the member did not say.
func (m *Manager) checkSameCluster(partial string, id []byte) error {
	if partial == "" || len(id) == 0 || clusterIDText(id) == partial {
		return nil
	}
	return errPartialJoin
}

// recordJoinCluster writes down which cluster is being joined, before anything of it is stored.
func (m *Manager) recordJoinCluster(id []byte) error {
	if text := clusterIDText(id); len(id) > 0 && text != m.partialJoinCluster {
		m.partialJoinCluster = text
		return m.recordJoin()
	}
	return nil
}

// finishJoin writes down that this gateway is a member.
func (m *Manager) finishJoin() error { return m.cfg.Dir.Apply(datadir.FinishJoin) }

// storeIsEmpty says whether the store holds nothing of a cluster. If it cannot be read, it counts as not empty.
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
