package membership

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"sync"
	"time"

	"gatemesh/cluster"
	"gatemesh/mesh"
	"gatemesh/mesh/discovery"
	"gatemesh/node/api"
	"gatemesh/node/membership/datadir"
)

// Two gateways that could not reach each other at their first start may have created two clusters with the same key. Each of
// these duplicates would admit the other's newcomers, so members scan the LAN for duplicates. If the younger cluster has no
// devices, its gateways join the older cluster. Otherwise an administrator has to decide.
const (
	duplicateExpiry = 5 * time.Minute // since it was last seen
	maxDuplicates   = 16

	duplicateJoinTimeout = 2 * time.Minute // then the gateway returns to its old cluster
	duplicateJoinRetry   = time.Hour
)

// duplicateCluster is another cluster with the same key.
type duplicateCluster struct {
	id       [8]byte // first half of the cluster ID
	created  time.Time
	member   discovery.Gateway // the member that was seen last
	lastSeen time.Time
}

// olderThan reports whether x is older than the given cluster. The ID breaks ties, so that the members of both clusters agree.
func (x duplicateCluster) olderThan(created time.Time, id [8]byte) bool {
	if c := x.created.Compare(created.Truncate(time.Second)); c != 0 { // announcements have whole seconds
		return c < 0
	}
	return bytes.Compare(x.id[:], id[:]) < 0
}

// duplicateClusters holds the recently seen duplicates. The zero value is empty.
type duplicateClusters struct {
	mu  sync.Mutex // guards all
	all map[[8]byte]duplicateCluster
}

// observe records a gateway that was seen on the LAN and reports whether it belongs to a previously unknown duplicate. own is
// the ID of this cluster.
func (t *duplicateClusters) observe(g discovery.Gateway, own [16]byte, now time.Time) bool {
	if !g.Ours || !g.Member || g.Cluster == [8]byte(own[:8]) {
		return false
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	for id, x := range t.all {
		if now.Sub(x.lastSeen) > duplicateExpiry {
			delete(t.all, id)
		}
	}
	_, known := t.all[g.Cluster]
	if !known && len(t.all) >= maxDuplicates {
		return false
	}
	if t.all == nil {
		t.all = map[[8]byte]duplicateCluster{}
	}
	t.all[g.Cluster] = duplicateCluster{g.Cluster, g.Created, g, now}
	return !known
}

// forgetAt deletes the duplicate that was last seen at a. It is called when the gateway at a has left that duplicate.
func (t *duplicateClusters) forgetAt(a netip.AddrPort) {
	t.mu.Lock()
	defer t.mu.Unlock()
	maps.DeleteFunc(t.all, func(_ [8]byte, x duplicateCluster) bool { return x.member.Addr == a })
}

// list returns the recently seen duplicates, the oldest cluster first.
func (t *duplicateClusters) list(now time.Time) []duplicateCluster {
	t.mu.Lock()
	defer t.mu.Unlock()
	var all []duplicateCluster
	for _, x := range t.all {
		if now.Sub(x.lastSeen) <= duplicateExpiry {
			all = append(all, x)
		}
	}
	slices.SortFunc(all, func(a, b duplicateCluster) int {
		if a.olderThan(b.created, b.id) {
			return -1
		}
		return 1
	})
	return all
}

// createdAt returns when a cluster was created, which is when its first gateway admitted itself.
func createdAt(admissions []cluster.Admission) (at time.Time) {
	for _, own := range []bool{true, false} {
		for _, a := range admissions {
			if own && a.Sponsor != cluster.NodeOf(a.Key) {
				continue
			}
			if at.IsZero() || a.At.Before(at) {
				at = a.At
			}
		}
		if !at.IsZero() {
			break
		}
	}
	return at
}

// clusterCreated returns when this cluster was created.
func (m *Manager) clusterCreated() time.Time {
	as, err := m.store.Admissions()
	if err != nil {
		m.log.Error("read admissions", "err", err)
	}
	return createdAt(as)
}

// noteDuplicates updates the duplicates from the result of a LAN scan.
func (m *Manager) noteDuplicates(seen []discovery.Gateway) {
	for _, g := range seen {
		if m.duplicates.observe(g, m.cluster.ID, time.Now()) {
			m.log.Warn("another cluster with the same key is on the LAN", "cluster", fmt.Sprintf("%x", g.Cluster),
				"created", g.Created, "gateway", g.Addr)
		}
	}
	for _, g := range seen {
		if m.inThisCluster(g) {
			m.duplicates.forgetAt(g.Addr)
		}
	}
}

// Duplicates returns the recently seen duplicates of this cluster, the oldest first.
func (m *Manager) Duplicates() (out []api.DuplicateCluster) {
	own := m.clusterCreated()
	for _, x := range m.duplicates.list(time.Now()) {
		out = append(out, api.DuplicateCluster{
			Cluster: fmt.Sprintf("%x", x.id), Created: x.created.UTC(), Gateway: x.member.Addr.String(),
			Older: x.olderThan(own, [8]byte(m.cluster.ID[:8])),
		})
	}
	return out
}

// mergeIntoOlder schedules a reset after which this gateway joins an older duplicate, if this cluster has no devices. It then
// stops the gateway and returns true. The old data is kept.
func (m *Manager) mergeIntoOlder(ctx context.Context) bool {
	all := m.duplicates.list(time.Now())
	if len(all) == 0 || m.store.CountDevices() > 0 || m.store.Refusal() != nil {
		return false
	}
	oldest := all[0]
	if !oldest.olderThan(m.clusterCreated(), [8]byte(m.cluster.ID[:8])) {
		return false
	}
	name := fmt.Sprintf("%x", oldest.id)
	if last := m.cfg.Dir.State().Merge; last.Cluster == name && m.cfg.Now().Sub(last.At).Abs() < duplicateJoinRetry {
		return false
	}
	// The announcement may be old, so make sure that the member is there.
	id, err := mesh.Identify(ctx, m.cfg.Identity, m.cfg.Network, oldest.member.Addr)
	if err != nil || id != oldest.member.ID {
		return false
	}
	key, err := m.ClusterKey()
	if err != nil {
		return false
	}
	seed, _ := datadir.NewSeed()
	reset := datadir.Reset{Seed: seed, Target: datadir.Target{Key: key.String(), Address: oldest.member.Addr.String()}}
	saved, err := m.scheduleReset(reset, func() error {
		devices, err := m.countCommittedDevices(ctx)
		if err == nil && devices > 0 {
			err = errDevicesAdded
		}
		if err != nil {
			return err
		}
		return m.cfg.Dir.Apply(datadir.RecordMerge(datadir.Merge{Cluster: name, At: m.cfg.Now()}))
	})
	if errors.Is(err, errDevicesAdded) {
		return false
	}
	if err != nil {
		m.log.Error("cannot join the older cluster with the same key", "err", err)
		return false
	}
	m.log.Warn("joining an older cluster with the same key: this one has no devices", "cluster", name,
		"at", oldest.member.Addr, "saved", saved)
	m.cfg.Stop()
	return true
}

var errDevicesAdded = errors.New("devices were added meanwhile")
