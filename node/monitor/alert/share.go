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

// Kind is the call by which a gateway tells another of entries of its ledger. Request and answer are an update.
const Kind mesh.Method[update, update] = "alerts"

const (
	maxUpdate   = 20 << 10 // bytes, to which one more entry may come
	callTimeout = 5 * time.Second
	callRetry   = time.Second
)

// update is a part of a ledger.
type update struct {
	Run     uint64            `cbor:"1,keyasint,omitempty"`
	Cluster string            `cbor:"2,keyasint,omitempty"` // in the file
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
	b, _ := cbor.Marshal(v) // numbers and strings
	return b
}

// peer is another gateway, for the life of one link.
type peer struct {
	answered bool // run is known
	heard    bool // it has sent its whole ledger
	run      uint64

	unsent  map[string]bool // IDs of entries
	reached []string        // see update
	greeted bool            // it has had a call
	busy    bool
	retry   time.Time
}

// OnPeer takes an event of the mesh; draining says whether that gateway was, and doubtful that this one may be cut off
// instead. It may wait for a pass of Run.
func (m *Manager) OnPeer(e mesh.Event, draining, doubtful bool) {
	if e.Kind == mesh.Heartbeat {
		return
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	defer loop.Wake(m.wakeup)
	id := cluster.GatewayID(e.Member.ID)
	switch p := m.peers[id]; e.Kind {
	case mesh.Up, mesh.Synced: // also after a link was replaced, which may lead to another process
		fresh := &peer{unsent: map[string]bool{}}
		if p != nil {
			fresh.answered, fresh.heard, fresh.run = p.answered, p.heard, p.run
		}
		m.peers[id] = fresh
		for id := range m.ledger.entries {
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
			m.lookWithin(gatherTime / 2) // for the consequences
		}
		for _, e := range m.ledger.entries { // it may have told only some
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

// living returns the gateways that take part, this one included.
func (m *Manager) living() []cluster.GatewayID {
	all := []cluster.GatewayID{m.cfg.Self}
	for id, p := range m.peers {
		if p.answered {
			all = append(all, id)
		}
	}
	return all
}

// rank returns how many living gateways but one come before this one; -1 if that one is this one.
func (m *Manager) rank(but cluster.GatewayID) int {
	all := slices.DeleteFunc(m.living(), func(id cluster.GatewayID) bool { return id == but })
	slices.SortFunc(all, compareNodes)
	return slices.Index(all, m.cfg.Self)
}

// changed has an entry saved, and sent to all.
func (m *Manager) changed(e *entry) {
	for _, p := range m.peers {
		p.unsent[e.id] = true
	}
	loop.Wake(m.unsaved)
}

// share begins a call to each gateway that lacks something.
func (m *Manager) share(ctx context.Context, tasks *sync.WaitGroup, next *alarmClock) {
	for id, p := range m.peers {
		if p.busy || p.greeted && len(p.unsent)+len(p.reached) == 0 || !next.reached(p.retry) {
			continue
		}
		u, size := update{Run: m.run, Reached: p.reached}, 0
		p.reached = nil
		var ids []string
		for id := range p.unsent {
			if e := m.ledger.entries[id]; e != nil {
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

// merge takes an entry of another gateway.
func (m *Manager) merge(in entry) {
	var was map[string]told
	known := m.ledger.entries[m.ledger.idOf(in.Key, in.Episode)]
	if known != nil {
		was = maps.Clone(known.Told)
	}
	e, changed := m.ledger.merge(in)
	if !changed {
		return
	}
	loop.Wake(m.unsaved)
	// Another gateway was first. Its alert may be solved before this one, which has just started, judges or sees the return.
	if e.Key.Rule == ruleDown && (known == nil && e.fires() || e.Raised.Run == m.deaths[e.Key.Gateway].run) {
		delete(m.deaths, e.Key.Gateway)
	}
	if known == nil && e.fires() && !e.Key.isGone() {
		m.lookWithin(gatherTime / 4) // see othersHave
	}
	for _, r := range m.settings.receivers {
		if o := m.outboxes[r.key]; o != nil && e.Told[r.key] != was[r.key] {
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
		m.cfg.Log.Warn("saved alerts not read", "err", err)
	}
	if u.Cluster == m.cfg.Cluster {
		for _, e := range u.validEntries() {
			m.ledger.merge(e)
		}
	}
}

// saveLoop writes the ledger after changes, apart from Run: a slow or full disk delays no alert.
func (m *Manager) saveLoop(ctx context.Context) {
	var retry <-chan time.Time
	for loop.Wait(ctx, m.unsaved, retry) {
		err := m.save()
		if err != nil && retry == nil {
			m.cfg.Log.Warn("alerts not saved", "err", err)
		}
		if retry = nil; err != nil {
			retry = time.After(lookPeriod)
		}
	}
}

func (m *Manager) save() error {
	u := update{Cluster: m.cfg.Cluster}
	m.mu.Lock()
	for _, e := range m.ledger.entries {
		u.Entries = append(u.Entries, encode(e))
	}
	m.mu.Unlock()
	return datadir.WriteFile(m.cfg.File, encode(u))
}
