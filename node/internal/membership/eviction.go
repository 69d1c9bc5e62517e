package membership

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"gatemesh/cluster"
	"gatemesh/internal/epoch"
	"gatemesh/internal/fault"
	"gatemesh/internal/gateway"
	"gatemesh/internal/loop"
	"gatemesh/mesh"
	"gatemesh/node/api"
	"gatemesh/node/internal/membership/datadir"
)

// No member replicates to an evicted gateway, so its own store may not contain the eviction. The gateway learns of it
// when members refuse its connections. So does a gateway that is suspended, or that was removed as dead and runs again.
//
// A refusal names its cause: an epoch or a removal, and the gateway W that issued it. If our store lists W as a member,
// one refusal is enough, because the store would accept the epoch itself from W. So two gateways that were excluded
// together both stop, even though they are still connected to each other. Any other refusal is believed only if the
// refusing members outnumber the connected members. A member that has missed one of our epochs may be in a thief's
// hands. Its refusal is ignored, unless it names an epoch that our chain could accept. A gateway that has proven its
// lineage counts as a member.

const (
	// evictionGrace is how long a gateway must appear to be evicted before it exits. It serves no devices meanwhile.
	evictionGrace = 2 * time.Second
	evictionPoll  = 50 * time.Millisecond
	// refusalExpiry is the age at which a refusal is ignored. A refusing member is redialed more often than that.
	refusalExpiry = time.Minute
)

// rejoinHint is the hint in errors about an evicted gateway.
const rejoinHint = "its identity is permanently blocked: to use this machine again, start it with an empty data directory " +
	"and a new key or join token"

// errEvicted is the store's read-only reason while this gateway appears to be evicted, because no member would
// replicate its changes.
var errEvicted = cluster.ReadOnlyReason("make the change at another gateway",
	"this gateway was evicted from its cluster and refuses changes")

// evictionWatch collects the refusals that this gateway receives from other members.
type evictionWatch struct {
	changed  chan struct{} // capacity 1
	silenced atomic.Bool

	mu       sync.Mutex             // guards the fields below
	removed  bool                   // a member reported a removal, not an eviction
	left     bool                   // a member reported that this gateway has left
	refusals map[gateway.ID]refusal // refusals from members that have not connected since they refused
}

// refusal is one member's refusal of this gateway.
type refusal struct {
	evicted bool // if false, this gateway is suspended until a member approves it
	at      time.Time
	cause   []byte // see ExclusionCause
}

func newEvictionWatch() *evictionWatch {
	return &evictionWatch{changed: make(chan struct{}, 1), refusals: map[gateway.ID]refusal{}}
}

// evaluateRefusals reports whether any recent refusal is trusted, and whether a trusted refusal reports an eviction. A
// refusal is trusted if its cause is credible, or if the refusals outnumber the connected members.
func evaluateRefusals(refusals map[gateway.ID]refusal, connected int, credible func(cause []byte) bool, now time.Time,
) (silenced, evicted bool) {
	var recent []refusal
	for _, r := range refusals {
		if now.Sub(r.at) < refusalExpiry {
			recent = append(recent, r)
		}
	}
	for _, r := range recent {
		if len(recent) > connected || credible(r.cause) {
			silenced = true
			evicted = evicted || r.evicted
		}
	}
	return silenced, evicted
}

// cause is the explanation of a refusal. It names epochs by the first bytes of their IDs.
type cause struct {
	by    gateway.ID // the gateway that issued the epoch or wrote the removal; zero: unknown
	epoch shortID    // zero for a removal
	// the refusing member's newest offline signing epochs, and its newest renewals that it has entered
	follows []shortID
}

type shortID [8]byte

// maxFollows keeps a cause within the limit of [mesh.Config.ExclusionCause].
const maxFollows = 28

func shortIDOf(e *epoch.Epoch) shortID { return shortID(e.ID[:]) }

func (c cause) encode() []byte {
	b := slices.Concat(c.by[:], c.epoch[:])
	for _, id := range c.follows[:min(len(c.follows), maxFollows)] {
		b = append(b, id[:]...)
	}
	return b
}

// decodeCause returns the zero cause for malformed bytes.
func decodeCause(b []byte) (c cause) {
	if len(b) < len(c.by)+len(c.epoch) || len(b)%len(c.epoch) != 0 {
		return c
	}
	c.by = gateway.ID(b)
	c.epoch = shortID(b[len(c.by):])
	for id := range slices.Chunk(b[len(c.by)+len(c.epoch):], len(c.epoch)) {
		c.follows = append(c.follows, shortID(id))
	}
	return c
}

// misses reports whether the refusing member lacks one of the given epochs.
func (c cause) misses(all []*epoch.Epoch) bool {
	return slices.ContainsFunc(all, func(e *epoch.Epoch) bool {
		return len(e.Parents) > 0 && !slices.Contains(c.follows, shortIDOf(e))
	})
}

// ExclusionCause implements [mesh.Config.ExclusionCause].
func (m *Manager) ExclusionCause(peer gateway.ID) []byte {
	x, _ := m.store.ExclusionOf(peer)
	st := m.store.Epochs()
	c := cause{by: x.By, epoch: shortID(x.Epoch[:])}
	var offline, entered []shortID
	for _, e := range slices.Backward(st.Chain.All()) {
		if e.Offline && len(offline) < maxFollows/2 {
			offline = append(offline, shortIDOf(e))
		} else if e.Renews() && len(entered) < maxFollows &&
			slices.ContainsFunc(st.Entered, func(in *epoch.Epoch) bool { return st.Chain.Follows(in, e) }) {
			entered = append(entered, shortIDOf(e))
		}
	}
	c.follows = append(offline, entered...)
	return c.encode()
}

// isCredible reports whether the cause of a refusal can be trusted. The cause must be an epoch or a removal that a
// member has issued, and that is missing from our store.
//
// If our store already has that epoch, the refusal adds no information, and our store decides whether this gateway is a
// member. The refusing member may be the outdated one: it may not know yet that this gateway was admitted again.
func (m *Manager) isCredible(b []byte) bool {
	c := decodeCause(b)
	st := m.store.Epochs()
	if !m.isMember(c.by) {
		return false
	}
	if c.epoch == (shortID{}) {
		return !c.misses(st.Chain.Renewals())
	}
	offline := slices.DeleteFunc(st.Chain.SigningEpochs(), func(e *epoch.Epoch) bool { return !e.Offline })
	return !c.misses(offline) &&
		!slices.ContainsFunc(st.Chain.All(), func(e *epoch.Epoch) bool { return shortIDOf(e) == c.epoch })
}

// isMember reports whether a gateway is admitted, or has proven its membership in another way.
func (m *Manager) isMember(id gateway.ID) bool {
	_, admitted := m.store.Admitted(id)
	return admitted || m.store.IsProvisional(id)
}

// Silenced reports whether this gateway appears to be evicted or suspended, is a copy, or was restored and waits for
// its admission. A silenced gateway must not send to devices or take over devices.
func (m *Manager) Silenced() bool { return m.eviction.silenced.Load() || m.waiting.Load() }

// OnMeshEvent handles a mesh event. It does not block.
func (m *Manager) OnMeshEvent(e mesh.Event) {
	id := e.Member.ID
	m.eviction.mu.Lock()
	switch e.Kind {
	case mesh.Copied:
		m.becomeCopy(e.Original)
	case mesh.RefusedByPeer:
		if e.Left && m.Phase() == datadir.Resetting {
			break // this process has left, and is about to stop
		}
		m.eviction.left = m.eviction.left || e.Left
		r, known := m.eviction.refusals[id]
		m.eviction.refusals[id] = refusal{evicted: r.evicted || e.Evicted, at: time.Now(), cause: e.Cause}
		m.eviction.removed = m.eviction.removed || e.Removed
		if !known {
			m.log.Warn("a member refuses this gateway", "member", id, "evicted", e.Evicted)
		}
	case mesh.Up:
		delete(m.eviction.refusals, id)
	case mesh.Down:
		loop.Wake(m.scanDue)
	case mesh.Synced:
		m.store.ConfirmTokens()
		loop.Wake(m.entryChanged) // for followRename
		loop.Wake(m.synced)
	default:
	}
	m.eviction.mu.Unlock()
	if e.Kind == mesh.Synced && m.store.SyncedWith(id) {
		m.mesh.Recheck()
	}
	m.evaluateEviction()
	loop.Wake(m.eviction.changed)
	loop.Wake(m.keysChanged)
	loop.Wake(m.linksChanged)
}

// evaluateEviction updates Silenced and returns whether this gateway was evicted, as far as it knows now.
func (m *Manager) evaluateEviction() (evicted bool) {
	linked := m.cfg.Peers.View().Linked()
	m.eviction.mu.Lock()
	defer m.eviction.mu.Unlock()
	m.dropUnfounded(m.eviction.refusals)
	connected := 0
	for _, peer := range linked {
		if _, refuses := m.eviction.refusals[peer.ID]; !refuses {
			connected++
		}
	}
	silenced, evicted := evaluateRefusals(m.eviction.refusals, connected, m.isCredible, time.Now())
	if a, valid := m.store.Admitted(m.self); !valid && a.Key != nil {
		silenced = true
	}
	_, isCopy := m.CopyOf()
	silenced = silenced || isCopy
	if e, known := m.storedEviction(); known {
		m.eviction.removed = e.Removed
		silenced = true
		evicted = true
	} else if m.store.Departed(m.self) && m.Phase() != datadir.Resetting { // a copy has left
		m.eviction.removed = true
		m.eviction.left = true
		silenced = true
		evicted = true
	}
	if silenced && evicted {
		m.store.SetReadOnly(errEvicted)
	} else {
		m.store.ClearReadOnly(errEvicted)
	}
	if isCopy {
		m.store.SetReadOnly(errCopy) // at every call, because another reason may have been cleared
	}
	if was := m.eviction.silenced.Swap(silenced); was != silenced {
		if silenced {
			m.log.Warn("stopped serving devices: members refuse this gateway")
		} else {
			m.log.Info("serving devices again: members accept this gateway")
		}
		m.cfg.SilencedChanged()
	}
	return silenced && evicted
}

// dropUnfounded removes the refusals of gateways that are no longer members, and of members that have missed one of our
// epochs.
func (m *Manager) dropUnfounded(refusals map[gateway.ID]refusal) {
	for id, r := range refusals {
		st := m.store.Epochs()
		behind := decodeCause(r.cause).misses(slices.Concat(st.Chain.Renewals(), st.Chain.SigningEpochs()))
		if !m.isMember(id) || (behind && !m.isCredible(r.cause)) {
			delete(refusals, id)
		}
	}
}

// watchEviction returns an error, which stops the gateway, once this gateway is known to be evicted.
func (m *Manager) watchEviction(ctx context.Context) error {
	var since time.Time
	for {
		var again <-chan time.Time
		switch evicted := m.evaluateEviction(); {
		case !evicted:
			since = time.Time{}
		case since.IsZero():
			since = time.Now()
		case time.Since(since) >= evictionGrace:
			return m.stopEvicted()
		}
		if m.eviction.silenced.Load() {
			again = time.After(evictionPoll)
		}
		if !loop.Wait(ctx, m.eviction.changed, again) {
			return nil
		}
	}
}

// stopEvicted records the eviction in the data directory and returns the error with which the gateway exits.
func (m *Manager) stopEvicted() error {
	e := datadir.Eviction{At: m.cfg.Now().UTC().Truncate(time.Second)}
	names := m.store.GatewayNames()
	m.eviction.mu.Lock()
	e.Removed = m.eviction.removed
	e.Left = m.eviction.left
	for id := range m.eviction.refusals {
		e.By = append(e.By, cmp.Or(api.OneLine(names[id]), id.String()))
	}
	m.eviction.mu.Unlock()
	slices.Sort(e.By)
	if err := m.cfg.Dir.Apply(datadir.Evict(e)); err != nil {
		m.log.Error("cannot save that this gateway was evicted", "err", err)
	}
	return m.evictedError(e)
}

// storedEviction returns the eviction or removal of this gateway from the local store, and whether there is one.
func (m *Manager) storedEviction() (datadir.Eviction, bool) {
	if v, evicted := m.store.Evicted(m.self); evicted {
		return datadir.Eviction{At: v.At}, true
	}
	at, removed := m.store.Removed(m.self)
	return datadir.Eviction{At: at, Removed: removed}, removed
}

// checkEvicted returns an error if this gateway was evicted or has left, according to its store or its data directory.
func (m *Manager) checkEvicted() error {
	stored, evicted := m.storedEviction()
	if evicted {
		return m.evictedError(stored)
	}
	if e := m.cfg.Dir.State().Eviction; e != nil {
		return m.evictedError(*e)
	}
	if m.store.Departed(m.self) {
		return fault.Hintf("the other gateways have the cluster's data; join them with an empty data directory",
			"%s holds the data of a gateway that has left its cluster", m.cfg.Data)
	}
	return nil
}

func (m *Manager) evictedError(e datadir.Eviction) error {
	text, hint := "this gateway was evicted from its cluster", rejoinHint
	if e.Removed {
		text = "this gateway was removed from its cluster"
		hint = "to use this machine again, start it with an empty data directory and the cluster key or a join token"
	}
	if e.Left {
		text = "another host with this gateway's data has left the cluster, so this gateway's membership ended"
	}
	if !e.At.IsZero() && !e.Left { // the time at which this gateway was told
		text += " on " + e.At.Format(time.RFC3339)
	}
	if len(e.By) > 0 {
		text += fmt.Sprintf(", according to %v", e.By)
		hint += "; if those members are wrong, start this gateway once with --forget-eviction"
	}
	return fault.Hintf(hint, "%s", text)
}

// blockEvicted disconnects the members that were evicted, removed or forgotten.
func (m *Manager) blockEvicted() {
	evictions := m.store.Evictions()
	ids := make([]gateway.ID, len(evictions))
	for i, v := range evictions {
		ids[i] = v.Node
	}
	for n := range m.store.Removals() {
		ids = append(ids, n)
	}
	m.mesh.Block(append(ids, m.store.Forgotten()...)...)
}
