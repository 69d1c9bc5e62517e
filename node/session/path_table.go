package session

import (
	"net/netip"
	"slices"
	"sync"
	"time"
	"unique"

	"gatemesh/cluster"
)

const (
	// settleTime is how long after a device's first NAT mapping more are expected. Its backup peers all initiate at once.
	settleTime = time.Second
	// maxPathDevices bounds the memory that other gateways' reports can use.
	maxPathDevices = 1 << 20
)

// path is the NAT mapping of a backup peer: the address at which one gateway sees a device. Every gateway stores the mappings of
// all gateways, so it is packed into 32 bytes.
type path struct {
	gateway unique.Handle[cluster.GatewayID]
	ip      [16]byte
	port    uint16
}

func newPath(gateway cluster.GatewayID, at netip.AddrPort) path {
	return path{unique.Make(gateway), at.Addr().As16(), at.Port()}
}

func (p path) addr() netip.AddrPort {
	return netip.AddrPortFrom(netip.AddrFrom16(p.ip).Unmap(), p.port)
}

// devicePaths holds the NAT mappings of one device.
type devicePaths struct {
	open    []path // not empty
	session path   // the session's entry gateway and endpoint; zero: unknown
	since   int64  // when the first mapping opened, in Unix milliseconds
}

// index returns the index of a gateway's mapping in open, or -1. d may be nil.
func (d *devicePaths) index(gateway cluster.GatewayID) int {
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
func (t *pathTable) set(k cluster.Key, gateway cluster.GatewayID, at netip.AddrPort, now time.Time) (changed bool) {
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
func (t *pathTable) begin(k cluster.Key, entry cluster.GatewayID, at netip.AddrPort) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if d := t.devices[k]; d != nil && d.session == (path{}) {
		d.session = newPath(entry, at)
	}
}

// follow records the address at which the entry gateway sees a device. If the change shows that the mapping of self is stale, it
// removes that mapping and returns true. Addresses seen by different entry gateways are not compared.
func (t *pathTable) follow(k cluster.Key, entry cluster.GatewayID, at netip.AddrPort, self cluster.GatewayID) (left bool) {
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
func (t *pathTable) gateways(k cluster.Key) []cluster.GatewayID {
	t.mu.Lock()
	defer t.mu.Unlock()
	d := t.devices[k]
	if d == nil {
		return nil
	}
	out := make([]cluster.GatewayID, len(d.open))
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
func (t *pathTable) address(k cluster.Key, gateway cluster.GatewayID) (at netip.AddrPort, open bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	d := t.devices[k]
	if i := d.index(gateway); i >= 0 {
		return d.open[i].addr(), true
	}
	return netip.AddrPort{}, false
}

// of returns the NAT mappings of one gateway, unsorted.
func (t *pathTable) of(gateway cluster.GatewayID) (paths []reportedPath) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for k, d := range t.devices {
		if i := d.index(gateway); i >= 0 {
			paths = append(paths, reportedPath{Device: k, Endpoint: d.open[i].addr()})
		}
	}
	return paths
}
