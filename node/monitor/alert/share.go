package alert

import (
	"context"
	"errors"
	"io/fs"
	"maps"
	"os"
	"slices"
	"sync"
	"time"

	"github.com/fxamacker/cbor/v2"

	"gatemesh/cluster"
	"gatemesh/mesh"
	"gatemesh/node/loop"
	"gatemesh/node/membership/datadir"
)

// Kind is the mesh call that replicates entries of the notification log. Request and response are both an update.
const Kind mesh.Method[update, update] = "alerts"

const (
	maxUpdate   = 20 << 10 // bytes; one entry may exceed it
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
	answered bool // run is known
	heard    bool // it has sent its whole log
	run      uint64

	unsent  map[string]bool // IDs of entries
	reached []string        // see update
	greeted bool            // a call to it has succeeded
	busy    bool
	retry   time.Time
}

// OnPeer handles a mesh event. draining says that the peer was draining, and doubtful that this gateway may be the one that is
// cut off. It may block during a pass of Run.
func (m *Manager) OnPeer(e mesh.Event, draining, doubtful bool) {
	if e.Kind == mesh.Heartbeat {
		return
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	defer loop.Wake(m.wakeup)
	id := cluster.GatewayID(e.Member.ID)
	switch p := m.peers[id]; e.Kind {
	case mesh.Up, mesh.Synced: // also after a link was replaced: the peer may have restarted
		fresh := &peer{unsent: map[string]bool{}}
		if p != nil {
			fresh.answered, fresh.heard, fresh.run = p.answered, p.heard, p.run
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
			m.deaths[id] = death{p.run, time.Now(), doubtful}
			if doubtful {
				m.doubtEnds = time.Now().Add(rejoinTime)
			}
			m.pollWithin(gatherTime / 2) // to detect the consequences
		}
		for _, e := range m.notificationLog.entries { // the peer may have sent its changes to only some gateways
			if e.fires() || m.cfg.Now().Sub(time.UnixMilli(e.Solved)) < time.Minute {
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
func (m *Manager) living() []cluster.GatewayID {
	all := []cluster.GatewayID{m.cfg.Self}
	for id, p := range m.peers {
		if p.answered {
			all = append(all, id)
		}
	}
	return all
}

// rank returns this gateway's position by ID among the live gateways, leaving out the given gateway. It returns -1 if the given
// gateway is this one.
func (m *Manager) rank(but cluster.GatewayID) int {
	all := slices.DeleteFunc(m.living(), func(id cluster.GatewayID) bool { return id == but })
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
		if p.busy || p.greeted && len(p.unsent)+len(p.reached) == 0 || !next.reached(p.retry) {
			continue
		}
		u, size := update{Run: m.run, Reached: p.reached}, 0
		p.reached = nil
		var ids []string
		for id := range p.unsent {
			if e := m.notificationLog.entries[id]; e != nil {
				b := encode(e)
				u.Entries, ids, size = append(u.Entries, b), append(ids, id), size+len(b)
			}
			if delete(p.unsent, id); size > maxUpdate {
				break
			}
		}
		u.More, p.busy = len(p.unsent) > 0, true
		tasks.Go(func() { m.call(ctx, id, p, u, ids) })
	}
}

func (m *Manager) call(ctx context.Context, to cluster.GatewayID, p *peer, u update, ids []string) {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	u, err := Kind.Call(ctx, m.cfg.Mesh, mesh.GatewayID(to), u)
	m.mu.Lock()
	defer m.mu.Unlock()
	defer loop.Wake(m.wakeup)
	p.busy = false
	if err == nil {
		p.greeted, p.answered, p.run = true, true, u.Run
		return
	}
	p.retry = time.Now().Add(callRetry)
	for _, id := range ids {
		p.unsent[id] = true
	}
}

// OnCall handles Kind.
func (m *Manager) OnCall(_ context.Context, from mesh.GatewayID, u update) (update, error) {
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
	if p := m.peers[cluster.GatewayID(from)]; p != nil && !u.More {
		p.heard = true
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
	// Another gateway raised the alert first. Forget the local death: the alert may be resolved before this gateway, if it has
	// just started, evaluates it or sees the return.
	if e.Key.Rule == ruleDown && (known == nil && e.fires() || e.Raised.Run == m.deaths[e.Key.Gateway].run) {
		delete(m.deaths, e.Key.Gateway)
	}
	if known == nil && e.fires() && !e.Key.isGone() {
		m.pollWithin(gatherTime / 4) // see othersHave
	}
	for _, r := range m.settings.receivers {
		if o := m.outboxes[r.key]; o != nil && e.Deliveries[r.key] != was[r.key] {
			o.failure = nil
		}
	}
}

func (m *Manager) load() {
	b, err := os.ReadFile(m.cfg.File)
	var u update
	if err == nil {
		err = cbor.Unmarshal(b, &u)
	}
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		m.cfg.Log.Warn("cannot read the saved alerts", "err", err)
	}
	if u.Cluster == m.cfg.Cluster {
		for _, e := range u.validEntries() {
			m.notificationLog.merge(e)
		}
	}
}

// saveLoop writes the notification log after changes. It runs separately, so that a slow or full disk delays no alert.
func (m *Manager) saveLoop(ctx context.Context) {
	var retry <-chan time.Time
	for loop.Wait(ctx, m.unsaved, retry) {
		err := m.save()
		if err != nil && retry == nil {
			m.cfg.Log.Warn("alerts not saved", "err", err)
		}
		if retry = nil; err != nil {
			retry = time.After(pollPeriod)
		}
	}
}

func (m *Manager) save() error {
	u := update{Cluster: m.cfg.Cluster}
	m.mu.Lock()
	for _, e := range m.notificationLog.entries {
		u.Entries = append(u.Entries, encode(e))
	}
	m.mu.Unlock()
	return datadir.WriteFile(m.cfg.File, encode(u))
}
