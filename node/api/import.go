package api

import (
	"net/netip"
	"time"
)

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
	// Defaults is what its software writes into the files of new clients.
	Defaults ClientSettings  `json:"defaults"`
	Peers    []WireGuardPeer `json:"peers"`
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
