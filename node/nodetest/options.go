package nodetest

import (
	"encoding/base64"
	"net/netip"

	"gatemesh/node/membership/datadir"
	"gatemesh/vpn/vpntest"
)

// An Option changes a device before its client starts. Without any, it has an address of its own, follows, and has no
// backup peers, like a device with an old file.
type Option func(*Device, *vpntest.ClientConfig)

// Behind puts the device behind a router of its own, which is [Device.Router] then.
func Behind(kind vpntest.NAT) Option {
	return func(d *Device, _ *vpntest.ClientConfig) { d.Router = d.w.Internet.Router(d.Addr, kind) }
}

// Beside puts the device behind the router of another one.
func Beside(other *Device) Option {
	return func(d *Device, _ *vpntest.ClientConfig) { d.Addr, d.Router = other.Addr, other.Router }
}

// Roaming gives the device a client that does not follow.
func Roaming(r vpntest.Roaming) Option {
	return func(_ *Device, c *vpntest.ClientConfig) { c.Roaming = r }
}

// Toward gives the cluster's peer another endpoint than a gateway's own address.
func Toward(addr netip.Addr) Option {
	return func(_ *Device, c *vpntest.ClientConfig) { c.Endpoint = netip.AddrPortFrom(addr, DevicePort) }
}

// NewFile is the Option for the backup peers that the device's file names.
func NewFile(d *Device, c *vpntest.ClientConfig) {
	for _, b := range d.file.Backups {
		key, err := base64.StdEncoding.DecodeString(b.PublicKey)
		if err != nil {
			d.w.tb.Fatalf("key of %s: %v", b.Name, err)
		}
		c.Spares = append(c.Spares, vpntest.Spare{Key: [32]byte(key), Endpoint: netip.MustParseAddrPort(b.Endpoint)})
	}
}

// Spares gives the device backup peers for these gateways, whichever its file names.
func Spares(gateways ...*Gateway) Option {
	return func(d *Device, c *vpntest.ClientConfig) {
		for _, g := range gateways {
			identity, err := datadir.Identity(g.dir)
			if err != nil {
				d.w.tb.Fatalf("%s: %v", g.Name, err)
			}
			_, key := datadir.GatewayKey(identity)
			c.Spares = append(c.Spares, vpntest.Spare{Key: key, Endpoint: netip.AddrPortFrom(g.Addr, DevicePort)})
		}
	}
}
