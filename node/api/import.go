package api

import (
	"net/netip"
	"slices"
	"time"
)

// ImportServer imports a WireGuard server's key, port, networks and peers into a cluster without devices. After a failure,
// repeating the request completes the import. Gateways whose port or MTU changes restart a second later.
var ImportServer = op[Import, ImportPlan]("POST /v1/import", admins, "Import a WireGuard server", untimed, largeBody)

// Import is the input of [ImportServer].
type Import struct {
	Server WireGuardServer `json:"server"`
	DryRun bool            `json:"dry_run"` // change nothing, and ignore the server's secrets
}

// ImportPlan is the configuration that an import derives from a server, apart from its key and peers.
type ImportPlan struct {
	Pool      []netip.Prefix    `json:"pool"`               // from which new devices get their addresses
	NoNAT     []netip.Prefix    `json:"no_nat"`             // sources that the importing gateway does not masquerade
	Settings  map[string]string `json:"settings"`           // cluster settings
	Capacity  int               `json:"capacity"`           // capacity needed to serve all clients; 0: the default suffices
	Warnings  []string          `json:"warnings"`           // server behaviour that gateways cannot reproduce
	Userspace string            `json:"userspace"`          // why this gateway has no TUN interface; "": it has one
	Obstacle  *Error            `json:"obstacle,omitempty"` // in a dry run: why the import would be refused now
}

// RestartCheck names the [Check] of a gateway whose port or MTU differs from the cluster's setting.
const RestartCheck = "restart"

// WireGuardServer is the configuration of an existing WireGuard server that is to be imported.
type WireGuardServer struct {
	Kind       string `json:"kind"`        // the software that wrote its files: "wg-quick", "wg-easy 15", …
	PrivateKey string `json:"private_key"` // base64; "": the files lack it, which only a dry run accepts
	PublicKey  string `json:"public_key"`  // base64; "": unknown
	Port       uint16 `json:"port"`        // 0: the files name none
	Public     string `json:"public"`      // HOST:PORT that its clients send to; "": unknown
	MTU        int    `json:"mtu"`         // of its interface, in bytes; 0: not set
	// Addresses are the server's tunnel addresses with their prefix lengths, such as 10.8.0.1/24.
	Addresses []netip.Prefix `json:"addresses"`
	// NAT4 and NAT6 say that the server's files configure NAT for some clients, or have a hook that might. The host's firewall
	// may do NAT regardless.
	NAT4 bool `json:"nat4,omitempty"`
	NAT6 bool `json:"nat6,omitempty"`
	// Defaults holds the settings that the server's software writes into new client configurations.
	Defaults ClientSettings  `json:"defaults"`
	Peers    []WireGuardPeer `json:"peers"`
}

// WithoutSecrets returns a copy in which each secret key is the word "set".
func (s WireGuardServer) WithoutSecrets() WireGuardServer {
	hide := func(key *string) {
		if *key != "" {
			*key = "set"
		}
	}
	hide(&s.PrivateKey)
	s.Peers = slices.Clone(s.Peers)
	for i := range s.Peers {
		hide(&s.Peers[i].PresharedKey)
	}
	return s
}

// WireGuardPeer is a client of a [WireGuardServer]. No two share a name, a key or an address.
type WireGuardPeer struct {
	Name         string         `json:"name"`          // valid for a device
	Note         string         `json:"note"`          // its name at the server if that differs, its owner, remarks
	PublicKey    string         `json:"public_key"`    // base64
	PresharedKey string         `json:"preshared_key"` // base64; "": none
	Addresses    []netip.Addr   `json:"addresses"`     // its single-address allowed IPs, IPv4 first; may be empty
	Networks     []netip.Prefix `json:"networks"`      // its other allowed IPs: the networks behind it
	Endpoint     string         `json:"endpoint"`      // configured or last seen HOST:PORT; "": none
	Keepalive    uint16         `json:"keepalive"`     // seconds between the server's keepalives; 0: none
	Disabled     bool           `json:"disabled"`
	Created      time.Time      `json:"created,omitzero"` // zero: unknown
	Expires      time.Time      `json:"expires,omitzero"` // zero: never
	Client       ClientSettings `json:"client,omitzero"`  // where its file differs from the server's defaults
}

// ClientSettings are the settings of a client's configuration that the server's software knows. Zero values are unknown.
type ClientSettings struct {
	DNS        []string       `json:"dns,omitempty"`         // addresses and search domains
	MTU        int            `json:"mtu,omitempty"`         // bytes
	AllowedIPs []netip.Prefix `json:"allowed_ips,omitempty"` // what the client routes into the tunnel
}
