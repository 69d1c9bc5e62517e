package api

import (
	"net/netip"
	"slices"
	"time"
)

// ImportServer gives a cluster without devices the server's key, port, networks and peers. After a failure the same request
// finishes it. Gateways whose port or MTU changes restart a second later.
var ImportServer = op[Import, ImportPlan]("POST /v1/import", admins, "Import a WireGuard server", untimed, largeBody)

// Import asks for an import.
type Import struct {
	Server WireGuardServer `json:"server"`
	DryRun bool            `json:"dry_run"` // change nothing, and ignore the server's secrets
}

// ImportPlan is what an import makes of a server, besides its key and its peers.
type ImportPlan struct {
	Pool      []netip.Prefix    `json:"pool"`               // from which new devices get their addresses
	NoNAT     []netip.Prefix    `json:"no_nat"`             // sources that the gateway which imports does not masquerade
	Settings  map[string]string `json:"settings"`           // of the cluster
	Capacity  int               `json:"capacity"`           // that a gateway needs to serve all clients; 0: the default will do
	Warnings  []string          `json:"warnings"`           // what gateways cannot do as the server did
	Userspace string            `json:"userspace"`          // why this gateway has no TUN interface; "": it has one
	Obstacle  *Error            `json:"obstacle,omitempty"` // of a dry run: why the import would be refused now
}

// RestartCheck names the [Check] of a gateway that runs with another port or MTU than the cluster's.
const RestartCheck = "restart"

// WireGuardServer is a server that is to become the cluster, as its own software runs it.
type WireGuardServer struct {
	Kind       string `json:"kind"`        // the software that wrote its files: "wg-quick", "wg-easy 15", …
	PrivateKey string `json:"private_key"` // base64; "": the files lack it, which only a dry run accepts
	PublicKey  string `json:"public_key"`  // base64; "": unknown
	Port       uint16 `json:"port"`        // 0: the files name none
	Public     string `json:"public"`      // HOST:PORT that its clients send to; "": unknown
	MTU        int    `json:"mtu"`         // of its interface, in bytes; 0: not set
	// Addresses are its own inside the tunnel, each with the length of its network: 10.8.0.1/24.
	Addresses []netip.Prefix `json:"addresses"`
	// NAT4 and NAT6 say that its files translate some addresses of its clients, or have a hook that may. Its host's firewall may do so in any case.
	NAT4 bool `json:"nat4,omitempty"`
	NAT6 bool `json:"nat6,omitempty"`
	// Defaults is what its software writes into the files of new clients.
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
	Addresses    []netip.Addr   `json:"addresses"`     // its allowed IPs that are one address each, IPv4 first; may be none
	Networks     []netip.Prefix `json:"networks"`      // its other allowed IPs: what lies behind it
	Endpoint     string         `json:"endpoint"`      // HOST:PORT at which the server calls it, or saw it last; "": none
	Keepalive    uint16         `json:"keepalive"`     // seconds between the server's keepalives; 0: none
	Disabled     bool           `json:"disabled"`
	Created      time.Time      `json:"created,omitzero"` // zero: unknown
	Expires      time.Time      `json:"expires,omitzero"` // zero: never
	Client       ClientSettings `json:"client,omitzero"`  // where its file differs from the server's defaults
}

// ClientSettings are lines of a client's file that the server's software knows. Zero values are unknown.
type ClientSettings struct {
	DNS        []string       `json:"dns,omitempty"`         // addresses and search domains
	MTU        int            `json:"mtu,omitempty"`         // bytes
	AllowedIPs []netip.Prefix `json:"allowed_ips,omitempty"` // what the client routes into the tunnel
}
