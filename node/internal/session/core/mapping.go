package core

import (
	"bytes"
	"maps"
	"net/netip"
	"slices"
	"time"
	"unique"

	"gatemesh/cluster/model"
	"gatemesh/cluster/placement"
	"gatemesh/internal/gateway"
)

// maxDevices bounds the memory that other gateways' reports can use.
const maxDevices = 1 << 20

// Path is the NAT mapping of a device's backup peer: the address at which one gateway sees the device.
type Path struct {
	Device   model.Key      `cbor:"1,keyasint"`
	Endpoint netip.AddrPort `cbor:"2,keyasint"` // invalid if the mapping has closed
	// when the backup peer restarted, in Unix milliseconds by its clock; 0: it has not
	Boot int64 `cbor:"3,keyasint,omitempty"`
}

// path is a Path within the paths of a device. Every gateway stores the mappings of all gateways, so it is packed into 32
// bytes.
type path struct {
	gateway unique.Handle[gateway.ID]
	ip      [16]byte
	port    uint16
	booted  uint32 // when the last boot of the backup peer became known, in Unix seconds; 0: unknown
}

func newPath(n gateway.ID, at netip.AddrPort) path {
	return path{gateway: unique.Make(n), ip: at.Addr().As16(), port: at.Port()}
}

func (p path) addr() netip.AddrPort {
	return netip.AddrPortFrom(netip.AddrFrom16(p.ip).Unmap(), p.port)
}

func (p path) bootedSince(t time.Time) bool { return int64(p.booted) >= t.Unix() }

// paths holds the NAT mappings of one device. Every gateway has them, so that all compute the same successors.
type paths struct {
	device  model.Key
	open    []path
	session path      // the session's entry gateway and endpoint; zero: unknown
	since   time.Time // when the first mapping opened
}

// noPaths stands in for the paths of a device without NAT mappings.
var noPaths paths

// mappings returns the NAT mappings of a device. Only setPath may add a mapping.
func (c *Core) mappings(k model.Key) *paths {
	if p := c.paths.Get(k); p != nil {
		return p
	}
	return &noPaths
}

func (p *paths) index(n gateway.ID) int {
	return slices.IndexFunc(p.open, func(p path) bool { return p.gateway.Value() == n })
}

func (p *paths) has(n gateway.ID) bool { return p.index(n) >= 0 }

// address returns the address at which a gateway sees the device.
func (p *paths) address(n gateway.ID) (at netip.AddrPort, open bool) {
	if i := p.index(n); i >= 0 {
		return p.open[i].addr(), true
	}
	return netip.AddrPort{}, false
}

// gateways returns the gateways, including dead ones, that have a mapping. The caller owns the slice.
func (p *paths) gateways() (all []gateway.ID) {
	for _, open := range p.open {
		all = append(all, open.gateway.Value())
	}
	return all
}

// set records the address at which a gateway sees the device, and reports whether it changed. An invalid address
// removes the mapping.
func (p *paths) set(n gateway.ID, at netip.AddrPort, now time.Time) (changed bool) {
	switch i := p.index(n); {
	case i >= 0 && p.open[i].addr() == at, i < 0 && !at.IsValid():
		return false
	case !at.IsValid():
		p.open = slices.Delete(p.open, i, i+1)
	case i >= 0:
		p.open[i].ip, p.open[i].port = at.Addr().As16(), at.Port()
	case len(p.open) == 0:
		p.open = []path{newPath(n, at)}
		p.since = now
	default:
		p.open = append(p.open, newPath(n, at))
	}
	return true
}

// follow records the address at which the entry gateway sees the device. If the change shows that the mapping of
// gateway self is stale, follow removes that mapping and returns true. Addresses seen by different entry gateways are
// not compared.
func (p *paths) follow(entry gateway.ID, at netip.AddrPort, self gateway.ID) (left bool) {
	if len(p.open) == 0 || !at.IsValid() {
		return false
	}
	was, is := p.session, newPath(entry, at)
	i := p.index(self)
	p.session = is
	if i < 0 || was == is || was.gateway != is.gateway {
		return false
	}
	if p.open[i].ip != was.ip { // the mapping is not from the network that the session has left
		return false
	}
	if is.ip == was.ip && p.open[i].port != was.port { // the NAT gives each gateway its own port, and only one has changed
		return false
	}
	return p.set(self, netip.AddrPort{}, time.Time{})
}

// setPath records the address at which a gateway sees a device, and reports whether it changed. An invalid address
// removes the mapping.
func (c *Core) setPath(k model.Key, n gateway.ID, at netip.AddrPort) (changed bool) {
	p := c.paths.Get(k)
	if p == nil {
		if !at.IsValid() || c.paths.Len() >= maxDevices {
			return false
		}
		p = &paths{device: k}
		c.paths.Put(p)
	}
	was, _ := p.address(n)
	if !p.set(n, at, c.now) {
		return false
	}
	c.forgetIfClosed(p)
	if n == c.self {
		c.reportChange(k, 0)
	}
	row, served := c.table.Serving(k)
	if served && p.session == (path{}) {
		p.session = newPath(row.Entry(), row.Endpoint)
	}
	if served && row.Gateway == c.self {
		d := c.device(k)
		c.reviewCopy(d)
		if at.IsValid() && n != c.self { // another gateway may reach the device now
			d.allowTransfer()
			d.endSearch()
		}
		if was.Addr() == at.Addr() {
			c.suspectReload(d, row)
		}
	}
	return true
}

// forgetIfClosed removes the paths of a device whose last NAT mapping has closed.
func (c *Core) forgetIfClosed(p *paths) {
	if len(p.open) == 0 {
		c.paths.Delete(p.device)
	}
}

// closeLeftPath removes this gateway's NAT mapping for a device if the serving gateway's row shows that the device has
// moved. The backup peer reveals its new address only with its next keepalive; until then the row's endpoint is the
// better guess.
func (c *Core) closeLeftPath(row placement.Session) {
	p := c.mappings(row.Device)
	was, _ := p.address(c.self)
	if !p.follow(row.Entry(), row.Endpoint, c.self) {
		return
	}
	c.forgetIfClosed(p)
	// otherwise a late event for the last keepalive would reopen the mapping
	c.emit(CloseBackupPeer{Device: row.Device, Endpoint: was})
	c.reportChange(row.Device, 0)
}

// pathsOf returns a gateway's NAT mappings.
func (c *Core) pathsOf(n gateway.ID) (all []Path) {
	for p := range c.paths.All() {
		if at, open := p.address(n); open {
			all = append(all, Path{Device: p.device, Endpoint: at})
		}
	}
	return all
}

// pathReports is what must still be reported to a peer. Each gateway reports all its NAT mappings on a new link, and
// after that only changes. Keepalives and rekeys do not change a mapping, so they cause no report.
type pathReports struct {
	wanted   bool // the peer is alive
	all      bool
	changed  map[model.Key]int64 // the values are Path.Boot
	inFlight bool                // one RPC at a time keeps the reports in order
}

func (c *Core) startReports(p *peer) {
	p.reports.wanted = true
	p.reports.all = true
	c.stop(&p.timers, timerFormerPaths)
	c.reportSoon(p)
}

func (c *Core) endReports(p *peer) {
	p.reports = pathReports{inFlight: p.reports.inFlight}
	c.setPeerTimer(p, timerFormerPaths, formerPathLife)
}

// reportChange schedules a report of a device's NAT mapping to all peers. The boot time may be 0.
func (c *Core) reportChange(k model.Key, boot int64) {
	for g := range c.world.Peers.All() {
		p := c.peer(g.ID)
		if !p.reports.wanted {
			continue
		}
		if p.reports.changed == nil {
			p.reports.changed = map[model.Key]int64{}
		}
		if boot != 0 || p.reports.changed[k] == 0 {
			p.reports.changed[k] = boot
		}
		c.reportSoon(p)
	}
}

func (c *Core) reportSoon(p *peer) {
	if !p.reports.inFlight && !p.timers.running(timerReport) {
		c.setPeerTimer(p, timerReport, 0)
	}
}

// reportPaths sends a peer what it lacks.
func (c *Core) reportPaths(p *peer) {
	backlog := p.reports
	if !backlog.all && len(backlog.changed) == 0 {
		return
	}
	r := ReportPaths{
		To:        p.id,
		First:     backlog.all,
		Restarted: backlog.all && c.now.Sub(c.started) < formerPathLife,
	}
	if backlog.all {
		r.Paths = c.pathsOf(c.self)
	}
	for _, k := range slices.SortedFunc(maps.Keys(backlog.changed), compareKeys) {
		at, _ := c.mappings(k).address(c.self)
		r.Paths = append(r.Paths, Path{k, at, backlog.changed[k]})
	}
	p.reports = pathReports{wanted: true, inFlight: true}
	c.emit(r)
}

func compareKeys(a, b model.Key) int { return bytes.Compare(a[:], b[:]) }

// onPathsReported ends a report. It restores the NAT mappings of this gateway's previous process, except where the
// engine already has a newer mapping. A mapping that a renewed file lacks counts only if the device responds there. The
// device has probably loaded the file, and each restart would otherwise extend the life of a dead mapping.
func (c *Core) onPathsReported(in PathsReported) {
	p := c.peer(in.To)
	pause := reportPause
	p.reports.inFlight = false
	if in.Failed {
		p.reports.all = p.reports.wanted
		pause = reportRetry
	}
	c.setPeerTimer(p, timerReport, pause)
	for _, former := range in.Former {
		if c.read.Activity(former.Device).HasBackupPeer {
			continue
		}
		c.emit(ResumeBackupPeer(former))
		if !c.fileOf(former.Device).Renewed || c.fileListsBackup(former.Device, c.self) {
			c.setPath(former.Device, c.self, former.Endpoint)
			c.setTimerOnce(timerRestoredPaths, max(c.started.Add(formerPathLife).Sub(c.now), 0))
		}
	}
}

// onPathReport records the NAT mappings of another gateway.
func (c *Core) onPathReport(r PathReport) {
	if r.First {
		listed := make(map[model.Key]bool, len(r.Paths))
		for _, p := range r.Paths {
			listed[p.Device] = true
		}
		former := slices.DeleteFunc(c.pathsOf(r.Sender), func(p Path) bool { return listed[p.Device] })
		for _, p := range former {
			c.setPath(p.Device, r.Sender, netip.AddrPort{})
		}
		c.emit(FormerPaths(former))
	}
	for _, p := range r.Paths {
		wasOpen := c.mappings(p.Device).has(r.Sender)
		c.setPath(p.Device, r.Sender, p.Endpoint)
		known := c.paths.Get(p.Device) != nil || c.devices.Get(p.Device) != nil
		if known && p.Boot != 0 {
			c.noteBoot(c.device(p.Device), r.Sender, p.Boot, wasOpen)
		}
	}
}

// expirePaths removes the NAT mappings of a gateway that has stayed down. For this gateway, it removes the restored
// mappings that no device has confirmed.
func (c *Core) expirePaths(n gateway.ID) {
	for _, p := range c.pathsOf(n) {
		if n != c.self || !c.read.Activity(p.Device).HasBackupPeer {
			c.setPath(p.Device, n, netip.AddrPort{})
		}
	}
}
