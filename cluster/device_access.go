package cluster

import (
	"cmp"
	"net/netip"
	"time"
)

// Access holds the device data that a handshake needs.
type Access struct {
	PresharedKey Key            // zero: none
	Addresses    []netip.Prefix // Device.Addresses, each as a prefix of full length
	Backups      []GatewayID    // backup gateways of its client, or else of its last configuration file
	Endpoint     netip.Addr     // from its last configuration file; invalid if a host name or unknown
	Received     Received       // see SaveTimestamps; without a timestamp if there is none since the last reset
	Expires      time.Time      // zero: never
	Keepalive    uint16         // in seconds; 0: never
	MTU          uint16         // from its configuration file, or else SettingDeviceMTU; 0 if neither is set
	Enabled      bool
	HasClient    bool // see DeviceFile.Client
}

// Access returns the device data that a handshake needs, or an error that wraps ErrNotFound. It does not read the database. A
// change is visible here before subscribers or the writer are notified.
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
