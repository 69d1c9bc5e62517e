package alert

import (
	"context"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/fxamacker/cbor/v2"

	"gatemesh/internal/gateway"
	"gatemesh/internal/loop"
	"gatemesh/mesh"
)

func compareNodes(a, b gateway.ID) int { return slices.Compare(a[:], b[:]) }

// Kind is the mesh call that replicates entries of the notification log. Request and response are both an update.
const Kind mesh.Method[update, update] = "alerts"

const (
	maxUpdate   = 20 << 10 // size limit in bytes; the last entry of an update may exceed it
	callTimeout = 5 * time.Second
	callRetry   = time.Second
)

// update is a batch of notification log entries. It is also the file format.
type update struct {
	Run     uint64            `cbor:"1,keyasint,omitempty"`
	Cluster string            `cbor:"2,keyasint,omitempty"` // set only in the file
	Entries []cbor.RawMessage `cbor:"3,keyasint,omitempty"`
	More    bool              `cbor:"4,keyasint,omitempty"`
	Reached []string          `cbor:"5,keyasint,omitempty"` // keys of receivers that a test has reached
	// Holds asks the peer to send nothing to some receivers for a time, by their keys; see askToHold.
	Holds map[string]time.Duration `cbor:"6,keyasint,omitempty"`
}

// validEntries leaves out the entries that are not valid.
func (u update) validEntries() (entries []entry) {
	for _, raw := range u.Entries {
		if e, err := mesh.Decode[entry](raw); err == nil && e.valid() {
			entries = append(entries, e)
		}
	}
	return entries
}

func encode(v any) []byte {
	b, _ := cbor.Marshal(v) // cannot fail for these types
	return b
}

// peer is the replication state for another gateway, for the life of one link.
type peer struct {
	answered bool // the peer's run ID is known
	heard    bool // the peer has sent its whole log
	run      uint64

	unsent  map[string]bool          // IDs of the entries not yet sent to the peer
	reached []string                 // receiver keys to send in update.Reached
	holds   map[string]time.Duration // to send in update.Holds
	held    map[string]time.Time     // until when the peer has asked to hold messages back, by receiver key
	greeted bool                     // a call to the peer has succeeded
	busy    bool
	retry   time.Time
}

// OnPeer handles a mesh event. The draining flag means that the peer was draining. The doubtful flag means that this
// gateway, rather than the peer, may be cut off. OnPeer may block during a pass of Run.
func (m *Manager) OnPeer(e mesh.Event, draining, doubtful bool) {
	if e.Kind == mesh.Heartbeat {
		return
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	defer loop.Wake(m.wakeup)
	id := e.Member.ID
	switch p := m.peers[id]; e.Kind {
	case mesh.Up, mesh.Synced: // also after a link was replaced: the peer may have restarted
		fresh := &peer{unsent: map[string]bool{}, holds: map[string]time.Duration{}, held: map[string]time.Time{}}
		if p != nil {
			fresh.answered = p.answered
			fresh.heard = p.heard
			fresh.run = p.run
		}
		m.peers[id] = fresh
		for id := range m.notificationLog.entries {
			fresh.unsent[id] = true
		}
	case mesh.Down, mesh.Left:
		delete(m.peers, id)
		if p != nil && e.Member.Stopped {
			m.goodbyes[id] = goodbye{p.run, m.cfg.Now()}
		}
		if p != nil && e.Kind == mesh.Down && !e.Member.Stopped && !draining {
			m.deaths[id] = death{run: p.run, at: time.Now(), doubtful: doubtful, silent: !e.Member.Exited}
			if doubtful {
				m.doubtEnds = time.Now().Add(rejoinTime)
			}
			m.pollWithin(gatherTime / 2) // to detect the consequences
		}
		// resend recent entries: the lost peer may not have sent its changes to all
		for _, e := range m.notificationLog.entries {
			if e.fires() || m.cfg.Now().Sub(time.UnixMilli(e.Resolved)) < time.Minute {
				m.changed(e)
			}
		}
	case mesh.RefusedByPeer:
		m.onRefused(id)
	case mesh.Stalled:
		m.started = time.Now()
		for _, p := range m.peers {
			p.heard = false
		}
	default:
	}
}

// living returns the live gateways, including this one.
func (m *Manager) living() []gateway.ID {
	all := []gateway.ID{m.cfg.Self}
	for id, p := range m.peers {
		if p.answered {
			all = append(all, id)
		}
	}
	return all
}

// rank returns this gateway's position among the live gateways, sorted by ID. The parameter but names a gateway to
// leave out of that list. If that is this gateway, rank returns -1.
func (m *Manager) rank(but gateway.ID) int {
	all := slices.DeleteFunc(m.living(), func(id gateway.ID) bool { return id == but })
	slices.SortFunc(all, compareNodes)
	return slices.Index(all, m.cfg.Self)
}

// changed schedules an entry to be saved and sent to all peers.
func (m *Manager) changed(e *entry) {
	for _, p := range m.peers {
		p.unsent[e.id] = true
	}
	loop.Wake(m.unsaved)
}

// share starts a call to each peer that has pending updates.
func (m *Manager) share(ctx context.Context, tasks *sync.WaitGroup, next *alarmClock) {
	for id, p := range m.peers {
		if p.busy || (p.greeted && len(p.unsent)+len(p.reached)+len(p.holds) == 0) || !next.reached(p.retry) {
			continue
		}
		size := 0
		u := update{Run: m.run, Reached: p.reached, Holds: p.holds}
		p.reached, p.holds = nil, map[string]time.Duration{}
		var ids []string
		for id := range p.unsent {
			if e := m.notificationLog.entries[id]; e != nil {
				b := encode(e)
				u.Entries = append(u.Entries, b)
				ids = append(ids, id)
				size += len(b)
			}
			delete(p.unsent, id)
			if size > maxUpdate {
				break
			}
		}
		u.More = len(p.unsent) > 0
		p.busy = true
		tasks.Go(func() { m.call(ctx, id, p, u, ids) })
	}
}

func (m *Manager) call(ctx context.Context, to gateway.ID, p *peer, u update, ids []string) {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	u, err := Kind.Call(ctx, m.cfg.Mesh, to, u)
	m.mu.Lock()
	defer m.mu.Unlock()
	defer loop.Wake(m.wakeup)
	p.busy = false
	if err == nil {
		p.greeted = true
		p.answered = true
		p.run = u.Run
		return
	}
	p.retry = time.Now().Add(callRetry)
	for _, id := range ids {
		p.unsent[id] = true
	}
}

// OnCall handles Kind.
func (m *Manager) OnCall(_ context.Context, from gateway.ID, u update) (update, error) {
	entries := u.validEntries()
	m.mu.Lock()
	defer m.mu.Unlock()
	defer loop.Wake(m.wakeup)
	for _, in := range entries {
		m.merge(in)
	}
	for _, key := range u.Reached {
		m.reached(key)
	}
	if p := m.peers[from]; p != nil {
		m.onHolds(p, u.Holds)
		p.heard = p.heard || !u.More
	}
	return update{Run: m.run}, nil
}

// merge merges an entry from another gateway.
func (m *Manager) merge(in entry) {
	var was map[string]delivery
	known := m.notificationLog.entries[m.notificationLog.idOf(in.Key, in.Episode)]
	if known != nil {
		was = maps.Clone(known.Deliveries)
	}
	e, changed := m.notificationLog.merge(in)
	if !changed {
		return
	}
	loop.Wake(m.unsaved)
	// Another gateway has already raised the alert, so delete the local record of the death. Otherwise this gateway
	// could raise the alert again: if it has just started, it may evaluate the death only after the alert was resolved.
	if e.Key.Rule == ruleDown && ((known == nil && e.fires()) || e.Raised.Run == m.deaths[e.Key.Gateway].run) {
		delete(m.deaths, e.Key.Gateway)
	}
	if known == nil && e.fires() && !e.Key.isGone() {
		m.pollWithin(gatherTime / 4) // see othersHave
	}
	for _, r := range m.settings.receivers {
		if o := m.outboxes[r.key]; o != nil && e.Deliveries[r.key] != was[r.key] {
			o.failure, o.refused = nil, nil // the other gateway reports the recipients that were refused there
		}
	}
}
