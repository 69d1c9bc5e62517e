// Package clientkind is the table of the kinds of stock WireGuard client: what each can do, and what its file looks
// like. Files, steering, the redundancy assessment, the web page and docs/reference/kinds.md all read this table.
package clientkind

import (
	"fmt"
	"net/netip"
	"regexp"
	"slices"
	"strings"
)

// Roaming says whether a client sends to the source of the last authentic message, as the protocol demands.
type Roaming int

// The values of Roaming.
const (
	Roams          Roaming = iota
	Unverified             // the client probably roams, but neither its source nor a test shows that
	PinsEndpoint           // a peer roams only if the file gives it no Endpoint
	PinsEachChange         // like PinsEndpoint, but each change of network also pins the endpoint of that moment
	Never                  // the client sends only to the Endpoint in its file
)

// Format is the syntax of a device's file.
type Format int

// The values of Format.
const (
	// wg-quick(8). Each backup peer has an unused address as AllowedIPs, and the cluster's peer is last.
	WGQuick  Format = iota
	App             // like WGQuick, but backup peers have no AllowedIPs, so that the QR code is smaller
	UCI             // commands for OpenWrt's shell
	RouterOS        // commands for MikroTik's terminal
	OPNsense        // values for the forms of OPNsense
)

// Domains says which domains a client can use in the DNS line, beside the addresses.
type Domains int

// The values of Domains.
const (
	AnyDomains    Domains = iota // also routing domains such as ~corp.example, which it passes to systemd-resolved
	SearchDomains                // the client would take a routing domain for a search domain with a tilde
	HostNames                    // the client rejects a file with a domain that is no valid host name
	NoDomains                    // the client rejects a file with any domain
)

// hostName matches the names of RFC 1123, section 2.1.
var hostName = regexp.MustCompile(`(?i)^([a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?(\.|$))+$`)

// Evidence says how the behaviour of a kind is known.
type Evidence string

// The values of Evidence.
const (
	Run        Evidence = "run"        // tests run the real program
	Imitated   Evidence = "imitated"   // tests run an imitation that was written from the program's source
	Documented Evidence = "not tested" // known only from the program's source or manual
)

// Kind is a kind of client.
type Kind struct {
	Name     string // as in `device add --for`; stored in model.DeviceFile.Kind
	Title    string // for people
	Roaming  Roaming
	OnePeer  bool // the client cannot use backup peers
	Format   Format
	Evidence Evidence
	Note     string // for the documentation, in Markdown

	RunsWGQuick bool // wg-quick itself may read the file, and needs resolvconf for a DNS line
	Domains     Domains
	SplitsDNS   bool // the resolvers get only the names in the search domains, unless "~." is among these

	// BlocksWithOnePeer says that a full tunnel blocks traffic and DNS outside the tunnel, but only with one peer.
	BlocksWithOnePeer bool
}

// Names of the kinds that the program chooses by itself.
const (
	Other = "other" // for a file of unknown kind
	Phone = "phone" // for a QR code of unknown kind
)

// All lists the kinds, in the order in which they are offered. Callers must not change it.
var All = []Kind{
	{Name: "android", Title: "Android", Roaming: PinsEndpoint, Format: App, Evidence: Imitated, Domains: HostNames},
	{Name: "ios", Title: "iPhone or iPad", Roaming: PinsEachChange, Format: App, Evidence: Imitated, Domains: SearchDomains},
	{
		Name: Phone, Title: "Any phone", Roaming: PinsEachChange, Format: App, Evidence: Imitated, Domains: HostNames,
		Note: "The default with `--qr`. Treated as an iPhone.",
	},
	{
		Name: "windows", Title: "Windows", Evidence: Documented, Domains: SearchDomains,
		BlocksWithOnePeer: true,
		Note:              "A full tunnel has [one peer](../devices.md#windows), and needs a moving address.",
	},
	{Name: "macos", Title: "macOS", Evidence: Documented, Domains: SearchDomains},
	{Name: "wg-quick", Title: "Linux with wg-quick", Evidence: Run, RunsWGQuick: true},
	{
		Name: "networkmanager", Title: "Linux with NetworkManager", Evidence: Imitated, SplitsDNS: true,
		Note: "`nmcli connection import type wireguard file NAME.conf`. A file of another kind can leak DNS queries.",
	},
	{
		Name: "netplan", Title: "Linux with netplan", Evidence: Imitated,
		Note: "Copy the values of every peer into the YAML file.",
	},
	{
		Name: "networkd", Title: "Linux with systemd-networkd", Evidence: Imitated,
		Note: "Copy each `[Peer]` as a `[WireGuardPeer]`.",
	},
	{Name: "openwrt", Title: "OpenWrt", Format: UCI, Evidence: Imitated, Domains: SearchDomains},
	{
		Name: "mikrotik", Title: "MikroTik RouterOS 7", Roaming: Unverified, Format: RouterOS, Evidence: Documented,
		Domains: SearchDomains,
	},
	{Name: "opnsense", Title: "OPNsense", Format: OPNsense, Evidence: Documented, Domains: SearchDomains},
	{
		Name: "wireproxy", Title: "wireproxy", Evidence: Imitated, Domains: NoDomains,
		Note: "Write names in full. Add `--ipv4-only` unless the gateways reach IPv6.",
	},
	{
		Name: "gluetun", Title: "gluetun", Roaming: Never, OnePeer: true, Evidence: Imitated,
		Note: "Its firewall admits only the endpoint, which must be an IP address.",
	},
	{
		Name: "xray", Title: "Xray", Roaming: Never, OnePeer: true, Evidence: Run,
		Note: "Copy the values into the JSON file.",
	},
	{
		Name: Other, Title: "Another client", Evidence: Run, RunsWGQuick: true,
		Note: "The default. Treated as wg-quick until the device fails to follow a gateway.",
	},
}

// Of returns the kind with the given name. For "" and for an unknown name it returns the kind Other.
func Of(name string) Kind {
	for i := 0; name != "" && i < len(All); i++ {
		if All[i].Name == name {
			return All[i]
		}
	}
	return All[len(All)-1]
}

// Names returns the names of all kinds.
func Names() (names []string) {
	for _, k := range All {
		names = append(names, k.Name)
	}
	return names
}

// Check returns an error that lists the kinds unless name is the name of a kind.
func Check(name string) error {
	if !slices.Contains(Names(), name) {
		return fmt.Errorf("%.40q is not a kind of client; the kinds are %s", name, strings.Join(Names(), ", "))
	}
	return nil
}

// CanUse reports whether the client can use an entry of the DNS line.
func (k Kind) CanUse(entry string) bool {
	if _, err := netip.ParseAddr(entry); err == nil {
		return true
	}
	switch k.Domains {
	case SearchDomains:
		return !strings.HasPrefix(entry, "~")
	case HostNames:
		return hostName.MatchString(entry)
	}
	return k.Domains == AnyDomains
}

// Pins reports whether the client keeps the Endpoint in its file, but roams if the file has none.
func (k Kind) Pins() bool { return k.Roaming == PinsEndpoint || k.Roaming == PinsEachChange }

// OmitsEndpoint reports whether the cluster's peer has no Endpoint in a file with or without backup peers. The device
// then never begins the first handshake: it contacts its backup peers, and a gateway initiates.
func (k Kind) OmitsEndpoint(hasBackups bool) bool { return k.Pins() && hasBackups }

// KeepsEndpoint reports whether a device with such a file sends only to the file's Endpoint, whichever gateway answers.
func (k Kind) KeepsEndpoint(hasBackups bool) bool {
	return k.Roaming == Never || (k.Pins() && !hasBackups)
}
