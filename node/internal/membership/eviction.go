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
	"gatemesh/internal/gateway"
	"gatemesh/internal/loop"
	"gatemesh/mesh"
	"gatemesh/node/api"
	"gatemesh/node/internal/membership/datadir"
	"gatemesh/node/internal/peers"
)

// No member replicates to an evicted gateway, so its own store may not contain the eviction. The gateway learns of it
// when members refuse its connections. So does a gateway that is suspended, or that was removed as dead and runs again.
//
// A refusal names its cause: an eviction, and the gateway W that wrote the eviction. If our store lists W as a member,
// one refusal is enough, because the store would accept the eviction itself from W. So two gateways that were excluded
// together both stop, even though they are still connected to each other. If W is not a member, W may be an evicted
// gateway that retaliated with an eviction of its own. Such a refusal, like a refusal without a cause, is believed only
// if the refusing members outnumber the connected members.

const (
	// evictionGrace is how long a gateway must appear to be evicted before it exits. It serves no devices meanwhile.
	evictionGrace = 2 * time.Second
	evictionPoll  = 50 * time.Millisecond
	// refusalExpiry is the age at which a refusal is ignored. A refusing member is redialed more often than that.
	refusalExpiry = time.Minute
)

// rejoinHint is the hint in errors about an evicted gateway.
const rejoinHint = "its identity is permanently blocked: to use this machine again, start it with an empty --data directory " +
	"and a new key or token"

// errEvicted is the store's read-only reason while this gateway appears to be evicted, because no member would replicate its
// changes.
var errEvicted = &cluster.ReadOnlyReason{
	Reason: "this gateway was evicted from its cluster and refuses changes",
	Advice: "make the change at another gateway",
}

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

// evaluateRefusals reports whether any recent refusal is trusted, and whether a trusted refusal reports an eviction. A refusal
// is trusted if its cause is credible, or if the refusals outnumber the connected members.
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
			silenced, evicted = true, evicted || r.evicted
		}
	}
	return silenced, evicted
}

// ExclusionCause implements [mesh.Config.ExclusionCause]. It returns two IDs: that of the evicted or removed gateway, and that of
// the gateway that wrote the eviction or removal. It reveals nothing else, because the evicted gateway must not learn the hash of
// the eviction.
func (m *Manager) ExclusionCause(peer gateway.ID) []byte {
	subject, by, ok, err := m.store.ExclusionCause(peer)
	if err != nil || !ok {
		return nil // without a cause, the peer relies on the number of members that refuse it
	}
	return slices.Concat(subject[:], by[:])
}

// isCredible reports whether the cause of a refusal can be trusted. The cause must be an eviction or removal that was written by a
// member, and that is missing from our store.
//
// If our store already has that eviction, the refusal adds no information, and our store decides whether this gateway is a member.
// The refusing member may be the outdated one: it may not know yet that this gateway was admitted again.
func (m *Manager) isCredible(cause []byte) bool {
	const size = len(gateway.ID{})
	if len(cause) != 2*size {
		return false
	}
	_, known, err1 := m.store.Evicted(gateway.ID(cause[:size]))
	_, member, err2 := m.store.Admitted(gateway.ID(cause[size:]))
	return err1 == nil && err2 == nil && member && !known
}

// Silenced reports whether this gateway appears to be evicted or suspended, or is a copy. A silenced gateway must not send to
// devices or take over devices.
func (m *Manager) Silenced() bool { return m.eviction.silenced.Load() }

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
		m.eviction.refusals[id] = refusal{r.evicted || e.Evicted, time.Now(), e.Cause}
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
	default:
	}
	m.eviction.mu.Unlock()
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
	m.dropNonMembers(m.eviction.refusals)
	connected := 0
	for _, peer := range linked {
		if _, refuses := m.eviction.refusals[peer.ID]; !refuses {
			connected++
		}
	}
	silenced, evicted := evaluateRefusals(m.eviction.refusals, connected, m.isCredible, time.Now())
	if a, valid, err := m.store.Admitted(m.self); err == nil && !valid && a.Key != nil {
		silenced = true
	}
	_, isCopy := m.CopyOf()
	silenced = silenced || isCopy
	if e, known, err := m.storedEviction(); err == nil && known {
		m.eviction.removed = e.Removed
		silenced, evicted = true, true
	} else if gone, err := m.store.Departed(m.self); err == nil && gone && m.Phase() != datadir.Resetting { // a copy has left
		m.eviction.removed, m.eviction.left = true, true
		silenced, evicted = true, true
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

// dropNonMembers removes the refusals of gateways that are no longer members.
func (m *Manager) dropNonMembers(refusals map[gateway.ID]refusal) {
	for id := range refusals {
		if _, member, err := m.store.Admitted(id); err == nil && !member {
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
		if m.Silenced() {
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
	names, err := m.store.GatewayNames()
	if err != nil {
		m.log.Error("read gateways", "err", err)
	}
	m.eviction.mu.Lock()
	e.Removed, e.Left = m.eviction.removed, m.eviction.left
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
func (m *Manager) storedEviction() (datadir.Eviction, bool, error) {
	if v, evicted, err := m.store.Evicted(m.self); err != nil || evicted {
		return datadir.Eviction{At: v.At}, evicted, err
	}
	removals, err := m.store.Removals()
	at, removed := removals[m.self]
	return datadir.Eviction{At: at, Removed: removed}, removed, err
}

// checkEvicted returns an error if this gateway was evicted, according to its store or its data directory.
func (m *Manager) checkEvicted() error {
	stored, evicted, err := m.storedEviction()
	if err != nil {
		return fmt.Errorf("read own eviction: %w", err)
	}
	if evicted {
		return m.evictedError(stored)
	}
	if e := m.cfg.Dir.State().Eviction; e != nil {
		return m.evictedError(*e)
	}
	return nil
}

func (m *Manager) evictedError(e datadir.Eviction) error {
	text, hint := "this gateway was evicted from its cluster", rejoinHint
	if e.Removed {
		text = "this gateway was removed from its cluster"
		hint = "to use this machine again, start it with an empty --data directory and the cluster key or a token"
	}
	if e.Left {
		text = "another host with this gateway's data has left the cluster, so this gateway's membership ended"
	}
	if !e.At.IsZero() && !e.Left { // the time at which this gateway was told
		text += " on " + e.At.Format(time.RFC3339)
	}
	if len(e.By) > 0 {
		text += fmt.Sprintf(", according to %v", e.By)
		hint += "; if those members are wrong, start this gateway with `gatemesh up --forget-eviction`"
	}
	return api.Hintf(hint, "%s", text)
}

// An ephemeral gateway that is killed cannot leave its cluster, so the other gateways remove it. A removal needs a majority of the
// members, which at most one side of a network partition can have. Without that rule, a gateway that still runs on the other side
// could be removed, and the changes that it has acknowledged would be lost. A refused connection does not prove that the gateway is
// dead: a firewall may have rejected it, or the gateway may have restarted since.
const (
	ephemeralTimeout = 10 * time.Minute
	ephemeralCheck   = time.Minute
)

// overdue reports whether the ephemeral member n has been absent for so long that this gateway (self) should remove it.
func overdue(n, self gateway.ID, members []cluster.Admission, view peers.View, now time.Time) bool {
	absent := view.Of(n)
	// If n has not been linked since this gateway started, the length of its absence is unknown, so it is not overdue.
	if !absent.Down() || now.Sub(absent.Since) < ephemeralTimeout {
		return false
	}
	alive, silent := 0, 0
	for _, a := range members {
		switch id := gateway.IDOf(a.Key); {
		case id != self && !view.Of(id).Alive():
			silent++
		case a.At.Add(maxClockSkew).Before(absent.Since): // skip newer members: the other side of a partition cannot count them
			alive++
		}
	}
	return alive > silent
}

// removeEphemeral removes the ephemeral gateways that have left or are overdue, until ctx ends.
func (m *Manager) removeEphemeral(ctx context.Context) error {
	ctx = cluster.WithActor(ctx, cluster.Actor{Name: "ephemeral timeout"})
	for loop.Sleep(ctx, loop.Until(ephemeralCheck)) == nil {
		gateways, err1 := m.store.Gateways()
		members, err2 := m.store.Admissions()
		if err := cmp.Or(err1, err2); err != nil {
			m.log.Error("read gateways", "err", err)
			continue
		}
		view := m.cfg.Peers.View()
		for _, g := range gateways {
			if !g.Ephemeral || g.Node == m.self || view.Of(g.Node).Alive() || m.Silenced() || m.store.Refusal() != nil {
				continue
			}
			left, _ := m.store.Departed(g.Node) // the next check retries
			if !left && !overdue(g.Node, m.self, members, view, time.Now()) {
				continue
			}
			if err := m.store.RemoveGateway(ctx, g.Node); err == nil {
				m.log.Info("ephemeral gateway removed", "gateway", g.Name, "id", g.Node)
			} else if ctx.Err() == nil {
				m.log.Warn("ephemeral gateway not removed", "gateway", g.Name, "err", err)
			}
		}
	}
	return nil
}
