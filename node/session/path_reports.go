package session

import (
	"context"
	"maps"
	"net/netip"
	"slices"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"gatemesh/cluster"
	"gatemesh/mesh"
	"gatemesh/node/loop"
)

// Each gateway reports its NAT mappings to the others: all of them on a new link, then only changes. Keepalives and rekeys
// change nothing, so they cause no message.

// kindPaths is an RPC that carries a pathReport. If Restarted is set, the reply is a pathReport with the sender's mappings from
// before its restart.
const kindPaths mesh.Method[pathReport, pathReport] = "paths"

const (
	reportSize     = 512    // mappings per RPC
	maxFormerPaths = 16_000 // per reply, so that it fits into mesh.MaxAnswer
	reportPause    = 20 * time.Millisecond
	reportRetry    = time.Second
	// formerPathLife is how long a gateway's NAT mappings are kept after its process ends. Keepalives still hold the mappings
	// open, but the next process cannot decrypt them until the backup peer rekeys, with the first keepalive after 120 s.
	formerPathLife = 150 * time.Second
)

type pathReport struct {
	Paths     []reportedPath `cbor:"1,keyasint,omitempty"`
	First     bool           `cbor:"2,keyasint,omitempty"` // replaces all that the sender has reported before
	Restarted bool           `cbor:"3,keyasint,omitempty"` // with First: the sender requests its former mappings
}

type reportedPath struct {
	Device   cluster.Key    `cbor:"1,keyasint"`
	Endpoint netip.AddrPort `cbor:"2,keyasint"`           // invalid: closed
	Boot     int64          `cbor:"3,keyasint,omitempty"` // see presence
}

func (r *pathReport) Valid() bool {
	unusable := func(p reportedPath) bool { return p.Endpoint.IsValid() && p.Endpoint.Port() == 0 }
	return len(r.Paths) <= maxFormerPaths && !slices.ContainsFunc(r.Paths, unusable)
}

// pathReports tracks what must still be reported to each peer. It reads no clock and does no I/O.
type pathReports struct {
	wakeup  chan struct{} // capacity 1
	started time.Time     // start of this process

	mu       sync.Mutex // guards the fields below
	backlogs map[cluster.GatewayID]pathBacklog
	inFlight map[cluster.GatewayID]bool      // one RPC at a time keeps the reports in order
	gone     map[cluster.GatewayID]time.Time // when a gateway's last process ended, while its mappings are kept
}

type pathBacklog struct {
	all     bool
	changed map[cluster.Key]int64 // values are reportedPath.Boot
}

func newPathReports(self cluster.GatewayID, now time.Time) *pathReports {
	return &pathReports{
		wakeup: make(chan struct{}, 1), started: now,
		backlogs: map[cluster.GatewayID]pathBacklog{}, inFlight: map[cluster.GatewayID]bool{}, gone: map[cluster.GatewayID]time.Time{self: now},
	}
}

func (r *pathReports) onMeshEvent(e mesh.Event, now time.Time) {
	id := cluster.GatewayID(e.Member.ID)
	r.mu.Lock()
	defer r.mu.Unlock()
	switch e.Kind {
	case mesh.Up, mesh.Synced:
		r.backlogs[id] = pathBacklog{all: true, changed: r.backlogs[id].changed}
		delete(r.gone, id)
		loop.Wake(r.wakeup)
	case mesh.Down, mesh.Left:
		delete(r.backlogs, id)
		r.gone[id] = now
	default:
	}
}

// changed schedules a report of a device's NAT mapping to all peers. boot may be 0.
func (r *pathReports) changed(k cluster.Key, boot int64) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for id, b := range r.backlogs {
		if b.changed == nil {
			b.changed = map[cluster.Key]int64{}
			r.backlogs[id] = b
		}
		if boot != 0 || b.changed[k] == 0 {
			b.changed[k] = boot
		}
	}
	loop.Wake(r.wakeup)
}

// take removes and returns the backlogs that can be sent now. The caller must call done for each.
func (r *pathReports) take() map[cluster.GatewayID]pathBacklog {
	r.mu.Lock()
	defer r.mu.Unlock()
	due := map[cluster.GatewayID]pathBacklog{}
	for id, b := range r.backlogs {
		if !r.inFlight[id] && (b.all || len(b.changed) > 0) {
			due[id], r.backlogs[id], r.inFlight[id] = b, pathBacklog{}, true
		}
	}
	return due
}

// done marks the RPC to a peer as finished. If it failed, all mappings are reported again.
func (r *pathReports) done(id cluster.GatewayID, failed bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	delete(r.inFlight, id)
	if b, alive := r.backlogs[id]; alive && failed {
		r.backlogs[id] = pathBacklog{all: true, changed: b.changed}
	}
	loop.Wake(r.wakeup)
}

// expired removes and returns the gateways whose former mappings have reached formerPathLife.
func (r *pathReports) expired(now time.Time) (gateways []cluster.GatewayID) {
	r.mu.Lock()
	defer r.mu.Unlock()
	maps.DeleteFunc(r.gone, func(id cluster.GatewayID, since time.Time) bool {
		over := now.Sub(since) >= formerPathLife
		if over {
			gateways = append(gateways, id)
		}
		return over
	})
	return gateways
}

// reportLoop reports this gateway's NAT mappings to the peers. An unresponsive peer does not delay the others.
func (m *Manager) reportLoop(ctx context.Context) error {
	tick := time.NewTicker(formerPathLife / 10)
	defer tick.Stop()
	var calls errgroup.Group // no error is returned
	defer func() { _ = calls.Wait() }()
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-m.reports.wakeup:
		case <-tick.C:
			m.expireFormerPaths()
		}
		for to, backlog := range m.reports.take() {
			calls.Go(func() error {
				pause := reportPause
				err := m.reportPaths(ctx, to, backlog)
				failed := err != nil
				if failed {
					m.log.Debug("cannot report NAT mappings", "to", to, "err", err)
					pause = reportRetry
				}
				select {
				case <-ctx.Done():
				case <-time.After(pause):
					m.reports.done(to, failed)
				}
				return nil
			})
		}
	}
}

// reportPaths sends a backlog. The RPCs need no timeout, because they fail when the link closes.
func (m *Manager) reportPaths(ctx context.Context, to cluster.GatewayID, b pathBacklog) error {
	var paths []reportedPath
	if b.all {
		paths = m.paths.of(m.self)
	}
	for k, boot := range b.changed {
		at, _ := m.paths.address(k, m.self)
		paths = append(paths, reportedPath{k, at, boot})
	}
	for first := b.all; first || len(paths) > 0; first = false {
		n := min(len(paths), reportSize)
		r := pathReport{Paths: paths[:n], First: first, Restarted: first && time.Since(m.reports.started) < formerPathLife}
		paths = paths[n:]
		answer, err := kindPaths.Call(ctx, m.mesh, mesh.GatewayID(to), r)
		if err != nil {
			return err
		}
		if r.Restarted {
			m.resumePaths(answer)
		}
	}
	return nil
}

// onPathReport records the NAT mappings of another gateway.
func (m *Manager) onPathReport(_ context.Context, from mesh.GatewayID, r pathReport) (pathReport, error) {
	gateway := cluster.GatewayID(from)
	var former []reportedPath
	if r.First {
		listed := make(map[cluster.Key]bool, len(r.Paths))
		for _, p := range r.Paths {
			listed[p.Device] = true
		}
		former = slices.DeleteFunc(m.paths.of(gateway), func(p reportedPath) bool { return listed[p.Device] })
	}
	for _, p := range former {
		m.setPath(p.Device, gateway, netip.AddrPort{})
	}
	for _, p := range r.Paths {
		m.setPath(p.Device, gateway, p.Endpoint)
		if p.Boot != 0 {
			m.presences.put(p.Device, presence{at: time.Now(), boot: p.Boot})
		}
	}
	if !r.Restarted {
		return pathReport{}, nil
	}
	return pathReport{Paths: former[:min(len(former), maxFormerPaths)]}, nil
}

// resumePaths restores the NAT mappings of this gateway's previous process, except where the engine already has a newer one.
func (m *Manager) resumePaths(r pathReport) {
	m.ownPaths.Lock()
	defer m.ownPaths.Unlock()
	for _, p := range r.Paths {
		if _, known := m.engine.BackupPeer(p.Device); !known {
			m.setPath(p.Device, m.self, p.Endpoint)
			m.engine.ResumeBackupPeer(p.Device, p.Endpoint)
		}
	}
}

// expireFormerPaths removes the NAT mappings of gateways that have stayed down, and restored mappings that no device has
// confirmed.
func (m *Manager) expireFormerPaths() {
	m.ownPaths.Lock()
	defer m.ownPaths.Unlock()
	for _, gateway := range m.reports.expired(time.Now()) {
		for _, p := range m.paths.of(gateway) {
			if _, confirmed := m.engine.BackupPeer(p.Device); gateway != m.self || !confirmed {
				m.setPath(p.Device, gateway, netip.AddrPort{})
			}
		}
	}
}
