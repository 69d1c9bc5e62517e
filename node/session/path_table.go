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
	// settleTime is how long after the first path of a device more are expected: its spare peers all knock at once.
	settleTime = time.Second
	// maxPathDevices bounds what other gateways can make this one remember.
	maxPathDevices = 1 << 20
)

// path is where one gateway sees a device. Every gateway keeps those of all, so it is packed into 32 bytes.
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

// devicePaths is the open paths of one device.
type devicePaths struct {
	open    []path // not empty
	session path   // its front (see Session.Front) and endpoint; zero: not known
	since   int64  // when the first path opened, in milliseconds since 1970
}

// index returns where the path of a gateway is in open, or -1. d may be nil.
func (d *devicePaths) index(gateway cluster.GatewayID) int {
	if d == nil {
		return -1
	}
	return slices.IndexFunc(d.open, func(p path) bool { return p.gateway.Value() == gateway })
}

// pathTable has the open paths of all gateways. It has no clock and does no I/O. The zero value is empty.
type pathTable struct {
	mu      sync.Mutex // guards the field below
	devices map[cluster.Key]*devicePaths
}

// set records where a gateway sees a device, and reports whether that is news. An invalid address closes the path.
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

// begin records where its front sees a device, unless follow has done so.
func (t *pathTable) begin(k cluster.Key, front cluster.GatewayID, at netip.AddrPort) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if d := t.devices[k]; d != nil && d.session == (path{}) {
		d.session = newPath(front, at)
	}
}

// follow records where its front sees a device. If that shows that the device has moved away from the path of self, it
// closes the path and returns true. What two fronts see cannot be compared.
func (t *pathTable) follow(k cluster.Key, front cluster.GatewayID, at netip.AddrPort, self cluster.GatewayID) (left bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	d := t.devices[k]
	if d == nil || !at.IsValid() {
		return false
	}
	was, is := d.session, newPath(front, at)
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

// close removes path i of a device. t.mu is held.
func (t *pathTable) close(k cluster.Key, i int) {
	d := t.devices[k]
	if d.open = slices.Delete(d.open, i, i+1); len(d.open) == 0 {
		delete(t.devices, k)
	}
}

// gateways returns those with a path to a device, also dead ones. The slice belongs to the caller.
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

// settled reports whether a device has had paths for settleTime.
func (t *pathTable) settled(k cluster.Key, now time.Time) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	d := t.devices[k]
	return d != nil && now.Sub(time.UnixMilli(d.since)).Abs() >= settleTime
}

// address returns where a gateway sees a device.
func (t *pathTable) address(k cluster.Key, gateway cluster.GatewayID) (at netip.AddrPort, open bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	d := t.devices[k]
	if i := d.index(gateway); i >= 0 {
		return d.open[i].addr(), true
	}
	return netip.AddrPort{}, false
}

// of returns the paths of one gateway, unsorted.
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
