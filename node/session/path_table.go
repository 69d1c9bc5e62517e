package session

import (
	"net/netip"
	"slices"
	"sync"
	"unique"

	"gatemesh/cluster"
)

// path is where one gateway sees a device. Every gateway keeps those of all, so it is packed into 32 bytes.
type path struct {
	gateway unique.Handle[cluster.Node]
	ip      [16]byte
	port    uint16
}

func (p path) addr() netip.AddrPort {
	return netip.AddrPortFrom(netip.AddrFrom16(p.ip).Unmap(), p.port)
}

// devicePaths is the open paths of one device.
type devicePaths struct {
	open []path
}

func (d devicePaths) index(gateway cluster.Node) int {
	return slices.IndexFunc(d.open, func(p path) bool { return p.gateway.Value() == gateway })
}

// pathTable has the open paths of all gateways. It has no clock and does no I/O. The zero value is empty.
type pathTable struct {
	mu      sync.Mutex // guards the fields below
	devices map[cluster.Key]devicePaths
}

// gateways returns those with a path to a device, also dead ones. The slice belongs to the caller.
func (t *pathTable) gateways(k cluster.Key) []cluster.Node {
	t.mu.Lock()
	defer t.mu.Unlock()
	open := t.devices[k].open
	out := make([]cluster.Node, len(open))
	for i, p := range open {
		out[i] = p.gateway.Value()
	}
	return out
}

// address returns where a gateway sees a device.
func (t *pathTable) address(k cluster.Key, gateway cluster.Node) (at netip.AddrPort, open bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	d := t.devices[k]
	if i := d.index(gateway); i >= 0 {
		return d.open[i].addr(), true
	}
	return netip.AddrPort{}, false
}
