package session

import (
	"context"
	"maps"
	"net/netip"
	"slices"
	"sync"
	"time"
	"unique"

	"golang.org/x/sync/errgroup"

	"gatemesh/cluster"
	"gatemesh/cluster/placement"
	"gatemesh/internal/gateway"
	"gatemesh/internal/loop"
	"gatemesh/mesh"
)

// reaches returns a predicate that selects the gateways known to reach the row's device. These gateways rank first among the
// device's successors for failover, copies and drain, so all gateways must compute the same result. Other gateways may reach the
// device too, because most devices on a LAN need no NAT mapping. reaches does not take m.mu.
func (m *Manager) reaches(row placement.Session) func(gateway.ID) bool {
	open := m.paths.gateways(row.Device)
	entry := m.firstSuccessor(row)
	return func(n gateway.ID) bool {
		return n == entry || (!row.Roaming.IgnoresPaths() && slices.Contains(open, n))
	}
}

// successors returns the candidates in the order in which they take over the device of a row.
func (m *Manager) successors(row placement.Session, candidates []placement.Candidate) []gateway.ID {
	ranked, entry := placement.Successors(row.Device, row.Owner, candidates), m.firstSuccessor(row)
	paths := m.paths.gateways(row.Device)
	open := func(n gateway.ID) bool { return slices.Contains(paths, n) }
	placement.Prefer(ranked, open) // even for a non-roaming device: its client may since have been replaced
	if site := m.policies.current.Load().siteOf(row.Owner); site != nil {
		placement.Site{Has: site, Overflow: m.overflowOf(row.Owner)}.First(row.Device, ranked, candidates, open)
	}
	return placement.Prefer(ranked, func(n gateway.ID) bool { return n == entry })
}

// servingCandidates returns the gateways that accept devices.
func (m *Manager) servingCandidates() []placement.Candidate {
	all := m.failoverCandidates()
	if !m.Ready() || m.Has(Draining) {
		return all[1:]
	}
	return all
}

// NATMappings returns, in no particular order, the live gateways for which a device's backup peers hold a NAT mapping open. The
// caller owns the slice.
func (m *Manager) NATMappings(device cluster.Key) []gateway.ID {
	return slices.DeleteFunc(m.paths.gateways(device), func(n gateway.ID) bool { return !m.lives(n) })
}

// trustedPaths returns the gateways to which the row's device is expected to roam. Normally these are all gateways that have a NAT
// mapping for the device.
//
// It returns nil in two cases. In the first, the device has failed to roam although it had a mapping. In the second, the device is
// in state Filtered and has a mapping that its latest configuration file does not list. learnRoute ignores such mappings, so it
// records Filtered even if the device failed to roam despite one.
func (m *Manager) trustedPaths(row placement.Session) []gateway.ID {
	open := m.paths.gateways(row.Device)
	unnamed := func(n gateway.ID) bool { return n != row.Entry() && m.lives(n) && !m.fileNames(row.Device, n) }
	if row.Roaming.IgnoresPaths() || (row.Roaming == placement.Filtered && slices.ContainsFunc(open, unnamed)) {
		return nil
	}
	return open
}

// addressOf returns this gateway's NAT mapping for a device. Without a mapping it returns the given address, at which another
// gateway saw the device. The two differ behind a symmetric NAT, which uses a different port for each gateway.
func (m *Manager) addressOf(device cluster.Key, seen netip.AddrPort) netip.AddrPort {
	if own, open := m.paths.address(device, m.self); open {
		return own
	}
	return seen
}

const (
	// settleTime is how long to expect further NAT mappings after a device's first one. All backup peers of a device initiate at
	// once.
	settleTime = time.Second
	// maxPathDevices bounds the memory that other gateways' reports can use.
	maxPathDevices = 1 << 20
)

// path is the NAT mapping of a backup peer: the address at which one gateway sees a device. Every gateway stores the mappings of
// all gateways, so it is packed into 32 bytes.
type path struct {
	gateway unique.Handle[gateway.ID]
	ip      [16]byte
	port    uint16
}

func newPath(gateway gateway.ID, at netip.AddrPort) path {
	return path{unique.Make(gateway), at.Addr().As16(), at.Port()}
}

func (p path) addr() netip.AddrPort {
	return netip.AddrPortFrom(netip.AddrFrom16(p.ip).Unmap(), p.port)
}

// devicePaths holds the NAT mappings of one device.
type devicePaths struct {
	open    []path // the open mappings; never empty
	session path   // the session's entry gateway and endpoint; zero: unknown
	since   int64  // when the first mapping opened, in Unix milliseconds
}

// index returns the index of a gateway's mapping in d.open, or -1. d may be nil.
func (d *devicePaths) index(gateway gateway.ID) int {
	if d == nil {
		return -1
	}
	return slices.IndexFunc(d.open, func(p path) bool { return p.gateway.Value() == gateway })
}

// pathTable holds the NAT mappings of all gateways. It reads no clock and does no I/O. The zero value is an empty table.
type pathTable struct {
	mu      sync.Mutex // guards the field below
	devices map[cluster.Key]*devicePaths
}

// set records the address at which a gateway sees a device, and reports whether it changed. An invalid address removes the
// mapping.
func (t *pathTable) set(k cluster.Key, gateway gateway.ID, at netip.AddrPort, now time.Time) (changed bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	d := t.devices[k]
	switch i := d.index(gateway); {
	case i >= 0 && d.open[i].addr() == at, i < 0 && !at.IsValid(), d == nil && len(t.devices) >= maxPathDevices:
		return false
	case !at.IsValid():
		t.close(k, i)
	case i >= 0:
		d.open[i] = newPath(gateway, at)
	case d != nil:
		d.open = append(d.open, newPath(gateway, at))
	default:
		if t.devices == nil {
			t.devices = map[cluster.Key]*devicePaths{}
		}
		t.devices[k] = &devicePaths{open: []path{newPath(gateway, at)}, since: now.UnixMilli()}
	}
	return true
}

// begin records the address at which the entry gateway sees a device, unless one is already recorded.
func (t *pathTable) begin(k cluster.Key, entry gateway.ID, at netip.AddrPort) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if d := t.devices[k]; d != nil && d.session == (path{}) {
		d.session = newPath(entry, at)
	}
}

// follow records the address at which the entry gateway sees a device. If the change shows that this gateway's own mapping is
// stale, follow removes that mapping and returns true. Addresses seen by different entry gateways are not compared.
func (t *pathTable) follow(k cluster.Key, entry gateway.ID, at netip.AddrPort, self gateway.ID) (left bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	d := t.devices[k]
	if d == nil || !at.IsValid() {
		return false
	}
	was, is := d.session, newPath(entry, at)
	d.session = is
	i := d.index(self)
	if i < 0 || was == is || was.gateway != is.gateway {
		return false
	}
	if left = d.open[i].ip == was.ip && (is.ip != was.ip || d.open[i].port == was.port); left {
		t.close(k, i)
	}
	return left
}

// close removes mapping i of a device. t.mu is held.
func (t *pathTable) close(k cluster.Key, i int) {
	d := t.devices[k]
	if d.open = slices.Delete(d.open, i, i+1); len(d.open) == 0 {
		delete(t.devices, k)
	}
}

// gateways returns the gateways, including dead ones, that have a NAT mapping for a device. The caller owns the slice.
func (t *pathTable) gateways(k cluster.Key) []gateway.ID {
	t.mu.Lock()
	defer t.mu.Unlock()
	d := t.devices[k]
	if d == nil {
		return nil
	}
	out := make([]gateway.ID, len(d.open))
	for i, p := range d.open {
		out[i] = p.gateway.Value()
	}
	return out
}

// settled reports whether a device's first NAT mapping opened at least settleTime ago.
func (t *pathTable) settled(k cluster.Key, now time.Time) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	d := t.devices[k]
	return d != nil && now.Sub(time.UnixMilli(d.since)).Abs() >= settleTime
}

// address returns the address at which a gateway sees a device.
func (t *pathTable) address(k cluster.Key, gateway gateway.ID) (at netip.AddrPort, open bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	d := t.devices[k]
	if i := d.index(gateway); i >= 0 {
		return d.open[i].addr(), true
	}
	return netip.AddrPort{}, false
}

// of returns the given gateway's NAT mappings, in no particular order.
func (t *pathTable) of(gateway gateway.ID) (paths []reportedPath) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for k, d := range t.devices {
		if i := d.index(gateway); i >= 0 {
			paths = append(paths, reportedPath{Device: k, Endpoint: d.open[i].addr()})
		}
	}
	return paths
}

// Each gateway reports its NAT mappings to the other gateways. On a new link it reports all mappings, and after that only
// changes. Keepalives and rekeys do not change a mapping, so they cause no report.

// kindPaths is an RPC that carries a pathReport. If Restarted is set, the reply is a pathReport with the sender's mappings from
// before its restart.
const kindPaths mesh.Method[pathReport, pathReport] = "paths"

const (
	reportSize     = 512    // maximum mappings per RPC
	maxFormerPaths = 16_000 // maximum mappings per reply, so that the reply fits into mesh.MaxAnswer
	reportPause    = 20 * time.Millisecond
	reportRetry    = time.Second
	// formerPathLife is how long a gateway's NAT mappings are remembered after its process ends. The mappings stay open, because the
	// backup peers keep sending keepalives. But the gateway's next process cannot decrypt those keepalives, so it cannot rediscover
	// a mapping until the backup peer rekeys. That happens with the first keepalive after the keys are 120 s old.
	formerPathLife = 150 * time.Second
)

type pathReport struct {
	Paths     []reportedPath `cbor:"1,keyasint,omitempty"`
	First     bool           `cbor:"2,keyasint,omitempty"` // this report replaces all earlier reports from the sender
	Restarted bool           `cbor:"3,keyasint,omitempty"` // only with First; the sender requests its mappings from before its restart
}

type reportedPath struct {
	Device   cluster.Key    `cbor:"1,keyasint"`
	Endpoint netip.AddrPort `cbor:"2,keyasint"`           // invalid if the mapping has closed
	Boot     int64          `cbor:"3,keyasint,omitempty"` // see presence.boot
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
	backlogs map[gateway.ID]pathBacklog
	inFlight map[gateway.ID]bool      // one RPC at a time keeps the reports in order
	gone     map[gateway.ID]time.Time // when each gateway's last process ended; present while its mappings are kept
}

type pathBacklog struct {
	all     bool
	changed map[cluster.Key]int64 // values are reportedPath.Boot
}

func newPathReports(self gateway.ID, now time.Time) *pathReports {
	return &pathReports{
		wakeup: make(chan struct{}, 1), started: now,
		backlogs: map[gateway.ID]pathBacklog{}, inFlight: map[gateway.ID]bool{}, gone: map[gateway.ID]time.Time{self: now},
	}
}

func (r *pathReports) onMeshEvent(e mesh.Event, now time.Time) {
	id := e.Member.ID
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

// take removes and returns the backlogs that can be sent now. The caller must call the done method for each of them.
func (r *pathReports) take() map[gateway.ID]pathBacklog {
	r.mu.Lock()
	defer r.mu.Unlock()
	due := map[gateway.ID]pathBacklog{}
	for id, b := range r.backlogs {
		if !r.inFlight[id] && (b.all || len(b.changed) > 0) {
			due[id], r.backlogs[id], r.inFlight[id] = b, pathBacklog{}, true
		}
	}
	return due
}

// done marks the RPC to a peer as finished. If it failed, all mappings are reported again.
func (r *pathReports) done(id gateway.ID, failed bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	delete(r.inFlight, id)
	if b, alive := r.backlogs[id]; alive && failed {
		r.backlogs[id] = pathBacklog{all: true, changed: b.changed}
	}
	loop.Wake(r.wakeup)
}

// expired removes and returns the gateways whose former mappings have reached formerPathLife.
func (r *pathReports) expired(now time.Time) (gateways []gateway.ID) {
	r.mu.Lock()
	defer r.mu.Unlock()
	maps.DeleteFunc(r.gone, func(id gateway.ID, since time.Time) bool {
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
func (m *Manager) reportPaths(ctx context.Context, to gateway.ID, b pathBacklog) error {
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
		answer, err := kindPaths.Call(ctx, m.mesh, to, r)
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
func (m *Manager) onPathReport(_ context.Context, from gateway.ID, r pathReport) (pathReport, error) {
	gateway := from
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
