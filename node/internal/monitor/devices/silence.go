package devices

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"sync"
	"time"

	"gatemesh/cluster"
	"gatemesh/cluster/model"
	"gatemesh/cluster/placement"
	"gatemesh/internal/gateway"
	"gatemesh/internal/loop"
	"gatemesh/node/internal/peers"
	"gatemesh/vpn"
)

const (
	// recordAfter exceeds the longest pause of an idle device: the gateway's keepalive after 10 s postpones the
	// device's by 25 s.
	recordAfter = 37 * time.Second
	// reportAfter tolerates one lost keepalive. Alerts poll every 30 s, and so are sent within 90 s.
	reportAfter = 52 * time.Second
	// reviewInterval is the longest time between two searches for outages.
	reviewInterval = time.Minute
)

// SilenceConfig is what a SilenceMonitor needs. All fields are required.
type SilenceConfig struct {
	Self    gateway.ID
	Store   *cluster.Store
	Table   *placement.Table
	Peers   *peers.Tracker
	Expired func(model.Device) bool
	// ConnectedAt is [Collector.ConnectedAt].
	ConnectedAt func(model.Key) (gateway.ID, bool)
	// Least returns the least number of devices in an outage. If it returns false, no outages are reported.
	Least func() (int, bool)
}

// SilenceEngine tells when devices were heard, as [vpn.Engine] does.
type SilenceEngine interface {
	Silences(least time.Duration) map[vpn.Key]time.Duration
	Activity(vpn.Key) vpn.Activity
	Renew(vpn.Key)
}

// SilenceMonitor watches the devices of the whole cluster. It is safe for concurrent use.
type SilenceMonitor struct {
	cfg     SilenceConfig
	changed chan struct{} // capacity 1: devices have changed

	mu      sync.Mutex            // guards the fields below, whose values are replaced but never modified
	watched []*model.DeviceRecord // see Watched
	// since when no live gateway serves a device that is always on, by the monotonic clock
	absent map[model.Key]time.Time

	searching sync.Mutex // guards the fields below
	finder    finder
	expires   time.Time                // of finder.outages and cutOff
	cutOff    map[model.Key]gateway.ID // see findCutOff
}

// NewSilenceMonitor returns a SilenceMonitor, which reports nothing before Run.
func NewSilenceMonitor(cfg SilenceConfig) *SilenceMonitor {
	m := &SilenceMonitor{cfg: cfg, changed: make(chan struct{}, 1)}
	loop.Follow(cfg.Store.Subscribe, cluster.OfKind(cluster.KindDevice), m.changed)
	loop.Wake(m.changed)
	return m
}

// Run watches until ctx ends, then returns nil.
func (m *SilenceMonitor) Run(ctx context.Context, engine SilenceEngine) error {
	var silent map[vpn.Key]time.Duration
	for reviewed := time.Now(); loop.Wait(ctx, nil, loop.After(loop.Period)); {
		silent = m.record(engine, silent)
		m.noteAbsences()
		if time.Since(reviewed) >= reviewInterval {
			reviewed = time.Now()
			m.Outages()
		}
	}
	return nil
}

// record writes the silences of this gateway's devices to the session table, and returns them for the next call. It
// starts a handshake with each silent device that is always on, because that device may merely send no keepalives.
func (m *SilenceMonitor) record(engine SilenceEngine, before map[vpn.Key]time.Duration) map[vpn.Key]time.Duration {
	silent := engine.Silences(recordAfter)
	now := m.cfg.Store.Now()
	for k := range before {
		// otherwise the session has ended
		if _, still := silent[k]; !still && engine.Activity(k).Silence < recordAfter {
			m.cfg.Table.SetSilent(k, time.Time{})
		}
	}
	for k, silence := range silent {
		m.cfg.Table.SetSilent(k, now.Add(-silence))
		if silence > vpn.RejectAfterTime {
			continue
		}
		if d, err := m.cfg.Store.Device(k); err == nil && d.IsAlwaysOn() {
			engine.Renew(k)
		}
	}
	return silent
}

// noteAbsences finds the devices that are always on and that no live gateway serves. No gateway records the silence of
// such a device.
func (m *SilenceMonitor) noteAbsences() {
	m.mu.Lock()
	defer m.mu.Unlock()
	select {
	case <-m.changed:
		m.watched = nil
		for _, d := range m.cfg.Store.Devices() {
			if d.IsAlwaysOn() || len(d.Networks) > 0 {
				m.watched = append(m.watched, d)
			}
		}
	default:
	}
	absent := map[model.Key]time.Time{}
	for _, d := range m.watched {
		if row, _ := m.cfg.Table.Serving(d.Key); d.IsAlwaysOn() && m.admits(d) && !m.serves(row) {
			absent[d.Key] = cmp.Or(m.absent[d.Key], time.Now())
		}
	}
	m.absent = absent
}

func (m *SilenceMonitor) admits(d *model.DeviceRecord) bool {
	return d.Enabled && !m.cfg.Expired(d.Device)
}

// serves reports whether the gateway of a row is alive and has the session.
func (m *SilenceMonitor) serves(row placement.Session) bool {
	return !row.Released && (row.Gateway == m.cfg.Self || m.cfg.Peers.Of(row.Gateway).Alive())
}

// Watched returns the branches and the devices that are always on, as of a few seconds ago, unless they are disabled or
// expired. They are sorted by name. The caller owns the slice.
func (m *SilenceMonitor) Watched() []*model.DeviceRecord {
	m.mu.Lock()
	defer m.mu.Unlock()
	return slices.DeleteFunc(slices.Clone(m.watched), func(d *model.DeviceRecord) bool { return !m.admits(d) })
}

// SilenceReport says which devices are missing. Its contents are shared, and must not be modified.
type SilenceReport struct {
	Outages []Outage
	// Offline holds when each device that is always on, but offline, was last heard. It omits devices that have never
	// connected.
	Offline map[model.Key]time.Time
	// CutOff holds the devices that have not come back since a gateway went down, each with that gateway.
	CutOff map[model.Key]gateway.ID
}

// OutageOf returns the time at which a device fell silent in an outage, or the zero time.
func (r SilenceReport) OutageOf(k model.Key) time.Time {
	for _, o := range r.Outages {
		if at, is := o.Devices[k]; is {
			return at
		}
	}
	return time.Time{}
}

// Report returns the present state.
func (m *SilenceMonitor) Report() SilenceReport {
	r := SilenceReport{Offline: map[model.Key]time.Time{}}
	r.Outages, r.CutOff = m.search()
	now := m.cfg.Store.Now()
	m.mu.Lock()
	absent := m.absent
	m.mu.Unlock()
	for _, d := range m.Watched() {
		row, known := m.cfg.Table.LastHeard(d.Key)
		since, isAbsent := absent[d.Key]
		switch {
		case !d.IsAlwaysOn():
		case !row.Silent.IsZero() && m.serves(row) && now.Sub(row.Silent) >= reportAfter:
			r.Offline[d.Key] = row.Silent
		case isAbsent && !m.serves(row) && (time.Since(since) >= reportAfter || !row.Silent.IsZero()):
			if !known {
				row.Handshake = m.cfg.Store.LastSeen(d.Key)
			}
			r.Offline[d.Key] = cmp.Or(row.Silent, row.Handshake)
		}
	}
	maps.DeleteFunc(r.Offline, func(_ model.Key, at time.Time) bool { return at.IsZero() })
	return r
}

// Outages returns the present outages, which must not be modified.
func (m *SilenceMonitor) Outages() []Outage {
	outages, _ := m.search()
	return outages
}

// search returns the present outages and the devices that are cut off. It reads every device, so its result is cached.
func (m *SilenceMonitor) search() ([]Outage, map[model.Key]gateway.ID) {
	m.searching.Lock()
	defer m.searching.Unlock()
	if begin := time.Now(); !begin.Before(m.expires) {
		if least, on := m.cfg.Least(); on {
			m.finder.find(m.sightings(), least, m.cfg.Store.Now())
		} else {
			m.finder = finder{}
		}
		m.cutOff = m.findCutOff()
		m.expires = begin.Add(min(loop.CacheTTL(time.Since(begin)), loop.Period))
	}
	return m.finder.outages, m.cutOff
}

// sightings returns the devices that are connected or have fallen silent.
func (m *SilenceMonitor) sightings() (all []sighting) {
	for _, d := range m.cfg.Store.Devices() {
		row, known := m.cfg.Table.LastHeard(d.Key)
		if !known || (row.Silent.IsZero() && !m.serves(row)) || !m.admits(d) {
			continue
		}
		// The gateway's keepalives may keep the device from sending its own.
		if (d.File.IsQuiet() || d.Keepalive != 0) && !d.IsAlwaysOn() {
			continue
		}
		all = append(all, sighting{
			d.Key, row.Silent, OutageGroup{Gateway: row.Entry(), Network: sourceNetwork(row.Endpoint.Addr())},
		})
	}
	if !slices.ContainsFunc(all, func(s sighting) bool { return !s.silent.IsZero() }) {
		return nil
	}
	sites := map[gateway.ID]string{}
	for _, g := range m.cfg.Store.Gateways() {
		sites[g.Node] = g.Site
	}
	for i := range all {
		all[i].Site = sites[all[i].Gateway]
	}
	return all
}
