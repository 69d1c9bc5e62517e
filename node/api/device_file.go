package api

import (
	"errors"
	"fmt"
	"net/netip"
	"slices"
)

// maxAllowedIPs limits the allowed IPs of a device's configuration, which every gateway stores.
const maxAllowedIPs = 1024

// Limits of the MTU inside the tunnel, in bytes.
const (
	minMTU4 = 576  // RFC 791
	minMTU6 = 1280 // RFC 8200
	maxMTU  = 1420 // the gateways' MTU
)

// FileOptions are the options for a device's WireGuard configuration. Nil fields keep their values from the previous
// configuration.
type FileOptions struct {
	Endpoint   *string        `json:"endpoint,omitempty"`    // host:port; "": that of the responding gateway
	AllowedIPs []netip.Prefix `json:"allowed_ips,omitempty"` // initially the setting device-allowed-ips
	DNS        *string        `json:"dns,omitempty"`         // resolvers and search domains with commas, or "none"; "": the setting device-dns
	MTU        *int           `json:"mtu,omitempty"`         // inside the tunnel, in bytes; 0: the setting device-mtu
	IPv4Only   *bool          `json:"ipv4_only,omitempty"`
	NoBackups  *bool          `json:"no_backup_gateways,omitempty"`
	// AllowCluster adds the pool and the networks behind gateways and devices to AllowedIPs. Setting either field replaces both.
	AllowCluster bool `json:"allow_cluster,omitempty"`
}

// Check returns an error if no device could use these destinations or this MTU.
func (o FileOptions) Check() error {
	ipv4Only := o.IPv4Only != nil && *o.IPv4Only
	switch {
	case len(o.AllowedIPs) > maxAllowedIPs || slices.Contains(o.AllowedIPs, netip.Prefix{}):
		return fmt.Errorf("--allowed-ips takes up to %d prefixes; write further ones into the file", maxAllowedIPs)
	case ipv4Only && slices.ContainsFunc(o.AllowedIPs, func(p netip.Prefix) bool { return p.Addr().Is6() }):
		return errors.New("--allowed-ips has an IPv6 prefix; it cannot be used with --ipv4-only")
	case o.MTU != nil && *o.MTU != 0 && (*o.MTU > maxMTU || *o.MTU < minMTU4 || *o.MTU < minMTU6 && !ipv4Only):
		return fmt.Errorf("--mtu is %d; use %d to %d, or from %d with --ipv4-only", *o.MTU, minMTU6, maxMTU, minMTU4)
	}
	return nil
}

// Enrolment is what a device needs for its configuration beside its private key.
type Enrolment struct {
	Device       Device          `json:"device"`
	PublicKey    string          `json:"public_key"`    // the cluster's key
	PresharedKey string          `json:"preshared_key"` // a secret, for all peers; "": none
	Endpoint     string          `json:"endpoint"`      // host:port
	AllowedIPs   []netip.Prefix  `json:"allowed_ips"`   // none: all destinations
	DNS          []string        `json:"dns"`           // resolvers and search domains
	InsideDNS    bool            `json:"inside_dns"`    // DNS is the cluster's own, reachable only through the tunnel
	Keepalive    int             `json:"keepalive"`     // seconds, for all peers
	MTU          int             `json:"mtu"`           // inside the tunnel, in bytes; 0: the device chooses
	IPv4Only     bool            `json:"ipv4_only"`     // IPv6 addresses and destinations are to be left out
	Backups      []BackupGateway `json:"backup_gateways"`
	// FollowsNetworks says that AllowedIPs were derived from the cluster's networks, and replace those in an old configuration.
	FollowsNetworks bool `json:"follows_networks,omitempty"`
	// Text is the complete configuration file for wg-quick and the apps, with KeyPlaceholder for the private key.
	Text string `json:"text,omitempty" multiline:"true"`
}

// KeyPlaceholder replaces the private key in a device's configuration file. No gateway ever sees that key.
const KeyPlaceholder = "<private key>"

// BackupGateway is an additional peer without allowed IPs. The device's keepalives to it keep a NAT mapping open for that
// gateway.
type BackupGateway struct {
	Name      string `json:"name"`
	PublicKey string `json:"public_key"` // the gateway's own key
	Endpoint  string `json:"endpoint"`   // host:port
}

// DeviceFile is the last configuration that was written for a device. The device may still use an earlier one.
type DeviceFile struct {
	Endpoint  string   `json:"endpoint"`
	Backups   []string `json:"backup_gateways"`    // gateway names; with a DeviceClient, those that the client uses
	NoBackups bool     `json:"no_backup_gateways"` // backup gateways are omitted on purpose, also on renewal
}

// DeviceClient is what a `gatemesh connect` client has reported about itself; the gateways cannot verify it. Of the
// FileProblems, such a device can have only FileOldKey (until its next connection) and FileRetiredKey.
type DeviceClient struct {
	Version  string `json:"version"`
	OS       string `json:"os"`
	Hostname string `json:"hostname"`
}

// Problems of a device that a new configuration file fixes.
const (
	FileNamesFormer  = "file names former gateway"     // a gateway that was evicted or removed, or has left
	FileOldEndpoint  = "file has old endpoint"         // a gateway's public address has changed
	FileLacksBackups = "file lacks backups"            // fewer than two live gateways, or only one site; a new file would have more
	FileOldRoutes    = "file has old routes"           // networks have changed, and its allowed IPs depend on them
	FileOldSettings  = "file has old settings"         // a new one would have another DNS or MTU line
	FileStranded     = "file names no running gateway" // so the device cannot connect
	FileNotInUse     = "new file not in use"           // renewed, but the connected device has no NAT mapping to one of its backup gateways
	FileOldKey       = "uses old key"                  // its last handshake did not use the cluster's current WireGuard key
	FileRetiredKey   = "uses retired key"              // so its handshakes are ignored
)

// FileProblems lists the problems that a new configuration file fixes.
var FileProblems = []string{
	FileNamesFormer, FileOldEndpoint, FileLacksBackups, FileOldRoutes, FileOldSettings, FileStranded, FileNotInUse, FileOldKey, FileRetiredKey,
}
