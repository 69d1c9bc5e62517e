package cluster

import (
	"cmp"
	"net/netip"
	"time"
)

// Access is what a handshake needs to know of a device.
type Access struct {
	PresharedKey Key            // zero: none
	Addresses    []netip.Prefix // Device.Addresses, each as a prefix of full length
	Backups      []GatewayID    // the backup gateways of its client, or else of its last file
	Endpoint     netip.Addr     // of its last file; invalid: a host name, or not known
	Received     Received       // see SaveTimestamps; without a timestamp if there is none since the last reset
	Expires      time.Time      // zero: never
	Keepalive    uint16         // in seconds; 0: never
	MTU          uint16         // that its file names, or else SettingDeviceMTU; 0: neither does
	Enabled      bool
	HasClient    bool // see DeviceFile.Client
}

// Access returns what a handshake needs to know of a device, or an error that wraps ErrNotFound. It does not read the
// database. A change shows here before subscribers or its writer learn of it.
func (s *Store) Access(key Key) (Access, error) {
	x := &s.devices
	x.mu.RLock()
	d, err := x.record(key)
	received, defaultMTU := x.received[key], x.defaultMTU
	x.mu.RUnlock()
	if err != nil {
		return Access{}, err
	}
	a := Access{
		PresharedKey: d.PresharedKey, Expires: d.Expires, Keepalive: d.Keepalive, Enabled: d.Enabled, HasClient: d.File.Client != nil,
		Received: received.Max(Received{Reset: d.clockReset}), Addresses: make([]netip.Prefix, len(d.Addresses)),
	}
	for i, addr := range d.Addresses {
		a.Addresses[i] = netip.PrefixFrom(addr, addr.BitLen())
	}
	if at, err := netip.ParseAddrPort(d.File.Endpoint); err == nil {
		a.Endpoint = at.Addr()
	}
	const leastMTU = 576 // RFC 791; files and settings are replicated unchecked
	if mtu := cmp.Or(d.File.MTU, defaultMTU); mtu >= leastMTU && mtu <= maxGatewayMTU {
		a.MTU = uint16(mtu)
	}
	for _, b := range d.File.Backups {
		a.Backups = append(a.Backups, b.Node)
	}
	return a, nil
}
