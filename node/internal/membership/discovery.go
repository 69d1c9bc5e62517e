package membership

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"net"
	"net/netip"
	"slices"
	"strconv"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"gatemesh/cluster"
	"gatemesh/internal/gateway"
	"gatemesh/internal/hostport"
	"gatemesh/internal/loop"
	"gatemesh/mesh/discovery"
	"gatemesh/node/api"
	"gatemesh/node/internal/membership/datadir"
)

// discoveryConfig returns the configuration for LAN discovery under a cluster key. port is this gateway's mesh port; 0
// means the configured port.
func (m *Manager) discoveryConfig(key ClusterKey, port uint16) (discovery.Config, error) {
	if port == 0 {
		var err error
		if _, port, err = hostport.Split(m.cfg.Listen); err != nil {
			return discovery.Config{}, err
		}
	}
	return discovery.Config{
		Key:        m.cfg.Identity,
		ClusterKey: key,
		Port:       port,
		LAN:        m.cfg.LAN,
		Log:        m.log.With("component", "mesh"),
	}, nil
}

// announce announces this gateway on the LAN as a member, once under each valid cluster key.
func (m *Manager) announce(ctx context.Context) error {
	for ctx.Err() == nil {
		keys, err := m.clusterKeys()
		if err != nil {
			m.log.Warn("cannot announce this gateway on the LAN", "err", err)
		}
		announcing, stop := context.WithCancel(ctx)
		var g errgroup.Group
		for _, k := range keys {
			g.Go(func() error { m.announceUnder(announcing, k); return nil })
		}
		for same := true; ctx.Err() == nil && same; {
			loop.Wait(ctx, m.announceChanged, nil)
			now, err := m.clusterKeys()
			same = (err == nil && sameKeys(keys, now)) || (err != nil && len(keys) == 0)
		}
		stop()
		_ = g.Wait()
	}
	return nil
}

// announceUnder announces this gateway until ctx ends. A failure is only logged, because other gateways can still use
// --join.
func (m *Manager) announceUnder(ctx context.Context, key ClusterKey) {
	cfg, err := m.discoveryConfig(key, m.mesh.Addrs().Local.Port())
	if err == nil {
		cfg.Cluster = m.cluster.ID
		cfg.Created = m.clusterCreated()
		err = discovery.Announce(ctx, cfg)
	}
	if err != nil && ctx.Err() == nil {
		m.log.Warn("cannot announce this gateway on the LAN; further gateways need --join", "err", err)
	}
}

// sameKeys reports whether two sets of keys are equal.
func sameKeys(a, b [][32]byte) bool {
	set := func(keys [][32]byte) map[[32]byte]bool {
		all := map[[32]byte]bool{}
		for _, k := range keys {
			all[k] = true
		}
		return all
	}
	return maps.Equal(set(a), set(b))
}

const (
	lanScan     = 750 * time.Millisecond // long enough for two queries
	lanScanners = 4                      // see scanInTurn
	// delay before the first merge, so that new devices can arrive from other members
	mergeWait = 10 * time.Second
)

// scanPause returns the pause between two LAN scans. The parameter since is the time since the most recent of these
// events: the start, a change of the host's addresses, or the loss of a member. Every gateway answers every scan, so
// scans are frequent only while they are likely to help.
func scanPause(searching bool, since time.Duration) time.Duration {
	switch {
	case searching && since < 10*time.Second:
		return 250 * time.Millisecond
	case searching && since < 10*time.Minute, since < 10*time.Second:
		return 2 * time.Second
	}
	return time.Minute
}

// scanInTurn scans the LAN, or leaves the scan to others. Of the gateways that reach each other, about lanScanners scan,
// because gossip spreads what one of them finds. Each gateway must see a duplicate cluster itself.
func (m *Manager) scanInTurn(ctx context.Context) []discovery.Gateway {
	if rand.N(1+m.othersAlive()) >= lanScanners && len(m.duplicates.list(time.Now())) == 0 {
		_ = loop.Sleep(ctx, lanScan) // the caller checks ctx
		return nil
	}
	seen, err := m.ScanLAN(ctx, lanScan)
	if err != nil {
		m.log.Debug("search for gateways on the LAN failed", "err", err)
	}
	return seen
}

// watchLAN scans the LAN for members whose address has changed, and for duplicate clusters.
func (m *Manager) watchLAN(ctx context.Context) error {
	began := time.Now()
	for changed := began; ; {
		seen := m.scanInTurn(ctx)
		unlinked := m.unlinkedMembers()
		for _, g := range seen {
			// Recognise a member by either of two IDs. The cluster ID also finds recently admitted members. The gateway
			// ID also finds members that missed a key rotation.
			if m.inThisCluster(g) || slices.Contains(unlinked, g.ID) {
				m.mesh.SeenAt(g.ID, g.Addr)
			}
		}
		m.noteDuplicates(seen)
		alone := len(unlinked) == 0 && m.othersAlive() == 0
		if (alone || time.Since(began) > mergeWait) && m.mergeIntoOlder(ctx) {
			return nil
		}
		// Keep searching if this gateway was given a key but created its own cluster. It may have found no member only
		// because the network was not up yet.
		mayMerge := m.cfg.Key != nil && m.cluster.Created && m.store.CountDevices() == 0
		searching := len(unlinked) > 0 || mayMerge || len(m.duplicates.list(time.Now())) > 0
		select {
		case <-ctx.Done():
			return nil
		case <-m.scanDue:
			changed = time.Now()
		case <-time.After(scanPause(searching, time.Since(changed))):
		}
	}
}

// ScanLAN returns the gateways of any cluster, including this gateway, that announce themselves on the LAN within d.
func (m *Manager) ScanLAN(ctx context.Context, d time.Duration) ([]discovery.Gateway, error) {
	key, err := m.ClusterKey()
	if err != nil {
		return nil, err
	}
	cfg, err := m.discoveryConfig(key, m.mesh.Addrs().Local.Port())
	if err != nil {
		return nil, err
	}
	return discovery.Listen(ctx, cfg, d)
}

// LAN returns Config.LAN.
func (m *Manager) LAN() discovery.LAN { return m.cfg.LAN }

func (m *Manager) inThisCluster(g discovery.Gateway) bool {
	return g.Member && g.Cluster == [8]byte(m.cluster.ID[:8])
}

// unlinkedMembers returns the other admitted gateways to which there is no link.
func (m *Manager) unlinkedMembers() []gateway.ID {
	members := m.Members()
	view := m.cfg.Peers.View()
	return slices.DeleteFunc(members, func(n gateway.ID) bool {
		return n == m.self || view.Of(n).Linked()
	})
}

// Two gateways that could not reach each other at their first start may have created two clusters with the same key.
// Such clusters are called duplicates. A newcomer with the key could end up in either cluster, so members scan the LAN
// for duplicates. If the younger cluster has no devices, its gateways join the older cluster. Otherwise an
// administrator has to decide.
const (
	duplicateExpiry = 5 * time.Minute // how long a duplicate is remembered after it was last seen
	maxDuplicates   = 16

	duplicateJoinTimeout = 2 * time.Minute // after this time the gateway gives up and returns to its old cluster
	duplicateJoinRetry   = time.Hour
)

// duplicateCluster is another cluster with the same key.
type duplicateCluster struct {
	id       [8]byte // first half of the cluster ID
	created  time.Time
	member   discovery.Gateway // the member that was seen last
	lastSeen time.Time
}

// olderThan reports whether x is older than the given cluster. The ID breaks ties, so that the members of both clusters
// agree.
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

// observe records a gateway that was seen on the LAN, and reports whether the gateway belongs to a previously unknown
// duplicate. The parameter own is the ID of this cluster.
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
	t.all[g.Cluster] = duplicateCluster{id: g.Cluster, created: g.Created, member: g, lastSeen: now}
	return !known
}

// forgetAt deletes the duplicate that was last seen at the given address. It is called when the gateway at that address
// has left the duplicate cluster.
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

// createdAt returns when a cluster was created, which is when its first gateway admitted itself. If no member has
// admitted itself, the oldest admission counts.
func createdAt(admissions []cluster.Admission) (at time.Time) {
	for _, onlySelfAdmitted := range []bool{true, false} {
		for _, a := range admissions {
			if onlySelfAdmitted && a.Sponsor != gateway.IDOf(a.Key) {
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
	return createdAt(m.store.Admissions())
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
			Cluster: fmt.Sprintf("%x", x.id),
			Created: x.created.UTC(),
			Gateway: x.member.Addr.String(),
			Older:   x.olderThan(own, [8]byte(m.cluster.ID[:8])),
		})
	}
	return out
}

// mergeIntoOlder moves this gateway to an older duplicate cluster if this cluster has no devices. It schedules a reset,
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
	if found, _ := m.identify(ctx, []joinTarget{{addr: oldest.member.Addr, id: oldest.member.ID}}); !found.addr.IsValid() {
		return false
	}
	key, err := m.ClusterKey()
	if err != nil {
		return false
	}
	reset := datadir.Reset{Target: joinSecret{key: &key}.stored(oldest.member.Addr.String())}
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
	m.log.Warn("joining an older cluster with the same key, because the current cluster has no devices",
		"cluster", name,
		"at", oldest.member.Addr, "saved", saved)
	m.cfg.Stop()
	return true
}

var errDevicesAdded = errors.New("devices were added meanwhile")

// Bounds of the exponential backoff of redialMembers.
const (
	redialMin = 2 * time.Second
	redialMax = 16 * time.Second
)

// redialMembers runs until ctx is done. While a member has no direct link, it dials addresses that the mesh does not
// know: the --join addresses and the member's public address.
func (m *Manager) redialMembers(ctx context.Context) error {
	for pause := redialMin; loop.Sleep(ctx, pause) == nil; {
		if missing := m.withoutDirectLink(); len(missing) > 0 {
			m.dialJoinAddresses(ctx)
			m.dialPublicAddresses(ctx, missing)
			pause = min(2*pause, redialMax)
			continue
		}
		select {
		case <-ctx.Done():
		case <-m.linksChanged:
			pause = redialMin
		}
	}
	return nil
}

// withoutDirectLink returns the other members that are reached through a relay or the trunk, or not at all.
func (m *Manager) withoutDirectLink() []gateway.ID {
	members := m.Members()
	view := m.cfg.Peers.View()
	return slices.DeleteFunc(members, func(n gateway.ID) bool {
		return n == m.self || view.Of(n).IsDirect()
	})
}

// dialJoinAddresses resolves --join again: after a restart of all gateways only DNS may know their new addresses.
func (m *Manager) dialJoinAddresses(ctx context.Context) {
	if m.cfg.Join != "" {
		// ignore errors: the DNS name of a removed gateway may no longer exist
		addrs, _ := m.resolveList(ctx, m.cfg.Join)
		m.mesh.Connect(addrs)
	}
}

// dialPublicAddresses dials each member's mesh port at its outside address, and at the host given in that member's
// --public flag. Behind 1:1 NAT, as in clouds, a gateway knows only its private address but is reachable only at its
// public host.
func (m *Manager) dialPublicAddresses(ctx context.Context, members []gateway.ID) {
	var lookups errgroup.Group
	lookups.SetLimit(maxResolved)
	for _, n := range members {
		g, err := m.store.Gateway(n)
		host, _, malformed := net.SplitHostPort(g.Public)
		if err != nil || malformed != nil || len(g.Mesh) == 0 {
			continue // the member's entry has not been replicated here yet
		}
		for _, outside := range g.Mesh[1:] {
			m.mesh.SeenAt(n, outside)
		}
		lookups.Go(func() error {
			target := net.JoinHostPort(host, strconv.Itoa(int(g.Mesh[0].Port())))
			addrs, _ := resolveWith(ctx, m.cfg.Resolve, target, maxResolved) // doctor reports names that do not resolve
			for _, a := range addrs {
				if a.Addr().IsGlobalUnicast() && !slices.Contains(g.Mesh, a) {
					m.mesh.SeenAt(n, a)
				}
			}
			return nil
		})
	}
	_ = lookups.Wait()
}
