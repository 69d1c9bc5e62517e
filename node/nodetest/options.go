package nodetest

import (
	"encoding/base64"
	"net/netip"
	"strings"

	"gatemesh/node/internal/membership/datadir"
	"gatemesh/vpn/vpntest"
)

// An Option changes a device before its client starts. Without options, the device has its own address without NAT,
// roams to whichever gateway answers, and has no backup peers.
type Option func(*Device, *vpntest.ClientConfig)

// Behind puts the device behind its own router, and sets [Device.Router] to that router.
func Behind(kind vpntest.NAT) Option {
	return func(d *Device, _ *vpntest.ClientConfig) { d.Router = d.w.Internet.Router(d.Addr, kind) }
}

// Roaming sets how the device's client handles packets from an address other than its endpoint; see [vpntest.Roaming].
func Roaming(r vpntest.Roaming) Option {
	return func(_ *Device, c *vpntest.ClientConfig) { c.Roaming = r }
}

// Toward makes the device send to addr, such as a virtual address, instead of a gateway's own address.
func Toward(addr netip.Addr) Option {
	return func(_ *Device, c *vpntest.ClientConfig) { c.Endpoint = netip.AddrPortFrom(addr, DevicePort) }
}

// NewFile is an Option that gives the device the backup peers listed in its configuration file.
func NewFile(d *Device, c *vpntest.ClientConfig) {
	for _, b := range d.file.Backups {
		key, err := base64.StdEncoding.DecodeString(b.PublicKey)
		if err != nil {
			d.w.tb.Fatalf("key of %s: %v", b.Name, err)
		}
		c.BackupPeers = append(c.BackupPeers, vpntest.BackupPeer{Key: [32]byte(key), Endpoint: netip.MustParseAddrPort(b.Endpoint)})
	}
}

// AsWritten is an Option that imitates the kind of client that the device's file was written for, and loads that file:
// its backup peers and its endpoint, if it has one. The imitations deliberately do not read the program's table of
// kinds.
func AsWritten(d *Device, c *vpntest.ClientConfig) {
	NewFile(d, c)
	if at, err := netip.ParseAddrPort(d.file.Endpoint); err == nil {
		c.Endpoint = at
	}
	last := strings.LastIndex(d.file.Text, "[Peer]")
	if last >= 0 && !strings.Contains(d.file.Text[last:], "Endpoint") {
		c.Endpoint = netip.AddrPort{}
	}
	switch d.file.For {
	case "android", "ios", "phone", "xray":
		c.Roaming = vpntest.FixedEndpoint
	case "gluetun":
		c.Roaming = vpntest.ConnectedSocket
	}
}

// NoticeNetworkChange does what the device's client does when its host reports a change of network. The iOS app then
// pins the endpoints of all peers. A phone of unknown kind is imitated as an iPhone.
func (d *Device) NoticeNetworkChange() {
	if d.file.For == "ios" || d.file.For == "phone" {
		d.Device.DisableSomeRoamingForBrokenMobileSemantics()
	}
}

// BackupPeers gives the device backup peers for the given gateways, regardless of its configuration file.
func BackupPeers(gateways ...*Gateway) Option {
	return func(d *Device, c *vpntest.ClientConfig) {
		for _, g := range gateways {
			identity, err := datadir.Identity(g.dir)
			if err != nil {
				d.w.tb.Fatalf("%s: %v", g.Name, err)
			}
			_, key := datadir.GatewayKey(identity)
			c.BackupPeers = append(c.BackupPeers, vpntest.BackupPeer{Key: key, Endpoint: netip.AddrPortFrom(g.Addr, DevicePort)})
		}
	}
}

// OnlyAnswers is an Option for a client that knows no gateway, and listens at a fixed port.
func OnlyAnswers(_ *Device, c *vpntest.ClientConfig) {
	c.Endpoint = netip.AddrPort{}
	c.Keepalive = 0
	c.Port = 7
}
