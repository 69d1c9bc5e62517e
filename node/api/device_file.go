package api

import (
	"errors"
	"fmt"
	"net/netip"
	"slices"
)

// maxAllowedIPs bounds what every gateway stores of a file.
const maxAllowedIPs = 1024

// Limits of the MTU inside the tunnel, in bytes.
const (
	minMTU4 = 576  // RFC 791
	minMTU6 = 1280 // RFC 8200
	maxMTU  = 1420 // that of the gateways
)

// FileOptions are the choices for a device's WireGuard configuration. Those that are nil stay as in its last one.
type FileOptions struct {
	Endpoint   *string        `json:"endpoint,omitempty"`    // host:port; "": that of the gateway that is asked
	AllowedIPs []netip.Prefix `json:"allowed_ips,omitempty"` // at first: the setting device-allowed-ips
	DNS        *string        `json:"dns,omitempty"`         // resolvers and search domains with commas, or "none"; "": the setting device-dns
	MTU        *int           `json:"mtu,omitempty"`         // inside the tunnel, in bytes; 0: the setting device-mtu
	IPv4Only   *bool          `json:"ipv4_only,omitempty"`
	NoBackups  *bool          `json:"no_backup_gateways,omitempty"`
	// AllowCluster adds the pool and the networks behind gateways and devices to AllowedIPs. The two are replaced together.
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
	InsideDNS    bool            `json:"inside_dns"`    // they are the cluster's own, which only the tunnel leads to
	Keepalive    int             `json:"keepalive"`     // seconds, for all peers
	MTU          int             `json:"mtu"`           // inside the tunnel, in bytes; 0: the device chooses
	IPv4Only     bool            `json:"ipv4_only"`     // IPv6 addresses and destinations are to be left out
	Backups      []BackupGateway `json:"backup_gateways"`
	// FollowsNetworks says that AllowedIPs were worked out from the cluster's networks, and replace those of an old file.
	FollowsNetworks bool `json:"follows_networks,omitempty"`
	// Text is all of it as a file for wg-quick and the apps, with KeyPlaceholder for the private key.
	Text string `json:"text,omitempty" multiline:"true"`
}

// KeyPlaceholder stands for the private key in a device's file. No gateway ever sees that key.
const KeyPlaceholder = "<private key>"

// BackupGateway is a further peer without allowed IPs. The device's keepalives to it hold a router open for that gateway.
type BackupGateway struct {
	Name      string `json:"name"`
	PublicKey string `json:"public_key"` // the gateway's own key
	Endpoint  string `json:"endpoint"`   // host:port
}

// DeviceFile is the last configuration that was written for a device. The device may still use an earlier one.
type DeviceFile struct {
	Endpoint  string   `json:"endpoint"`
	Backups   []string `json:"backup_gateways"`    // names; with a DeviceClient, those that the client has
	NoBackups bool     `json:"no_backup_gateways"` // they were left out on purpose, and will be again
}

// DeviceClient is what a client that follows the cluster has said about itself; the gateways cannot verify it. Such a
// device has none of the FileProblems but FileOldKey, until its next connection, and FileRetiredKey.
type DeviceClient struct {
	Version  string `json:"version"`
	OS       string `json:"os"`
	Hostname string `json:"hostname"`
}

// Problems of a device that a new file ends.
const (
	FileNamesFormer  = "file names former gateway"     // one that was evicted or removed, or has left
	FileOldEndpoint  = "file has old endpoint"         // a gateway's public address has changed
	FileLacksBackups = "file lacks backups"            // it names fewer than two living gateways, or one site only; a new one would name more
	FileOldRoutes    = "file has old routes"           // networks have changed, and its allowed IPs depend on them
	FileOldSettings  = "file has old settings"         // a new one would have another DNS or MTU line
	FileStranded     = "file names no running gateway" // so the device cannot connect
	FileNotInUse     = "new file not in use"           // it was renewed, but the connected device holds no path open to one of its backup gateways
	FileOldKey       = "uses old key"                  // not the cluster's current WireGuard key, by its last handshake
	FileRetiredKey   = "uses retired key"              // so it is not answered
)

// FileProblems lists them.
var FileProblems = []string{
	FileNamesFormer, FileOldEndpoint, FileLacksBackups, FileOldRoutes, FileOldSettings, FileStranded, FileNotInUse, FileOldKey, FileRetiredKey,
}
