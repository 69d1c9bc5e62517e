package filter

import (
	"net/netip"
	"slices"
)

// IP protocol numbers. ICMP stands for ICMPv6, too.
const (
	ICMP = 1
	TCP  = 6
	UDP  = 17
)

// Policy describes what may pass. Rules only allow, so their order does not matter.
type Policy struct {
	// Devices holds the address pool, including unassigned addresses, and the networks behind devices. Outside holds exceptions;
	// the longest prefix wins. All other addresses are behind gateways.
	Devices, Outside []netip.Prefix
	// Inner holds the addresses that every gateway has inside the tunnel. They are not devices, and always accept echo requests
	// and port 53.
	Inner []netip.Addr
	// NoServices blocks the gateway's own services for devices: Inner, and the engine's control addresses.
	NoServices bool

	BetweenDevices bool // default verdict between two devices
	WithNetworks   bool // default verdict from a device to addresses behind gateways, and from Routed to a device

	// Routed holds the addresses behind gateways that may connect to devices if WithNetworks is set. All others need a rule.
	Routed []netip.Prefix
	// Unrouted are exceptions from Routed.
	Unrouted []netip.Addr

	// Guarded holds the mesh and admin ports of gateways, TCP and UDP. Like link-local destinations, they are closed to devices
	// regardless of the defaults, unless a rule with Names allows them.
	Guarded []netip.AddrPort

	Sets  []Set
	Rules []Rule
}

// Set is a set of addresses that rules share.
type Set struct {
	Prefixes []netip.Prefix
	Devices  bool // the set also contains all devices
	Internet bool // the set also contains all public addresses, except devices and Except
	Except   []netip.Prefix
}

// Rule allows flows initiated from From to To, and their replies.
type Rule struct {
	From, To int     // indices of Policy.Sets
	Ports    []Ports // none: all protocols
	Names    bool    // the rule also opens the guarded ports and link-local addresses that it matches
}

// Ports are destination ports of one protocol. Protocols without ports ignore them.
type Ports struct {
	Protocol    uint8
	First, Last uint16
}

var (
	linkLocal = prefixes("169.254.0.0/16", "fe80::/10")

	// loopback counts as link-local. A host with route_localnet, as Kubernetes sets it, would deliver such packets.
	loopback = prefixes("127.0.0.0/8", "::1/128")

	// metadata holds the cloud metadata addresses that are not link-local. They are treated as link-local unless a device has
	// them. Port 53 is exempt, because Azure's address is also its resolver.
	metadata = prefixes(
		"fd00:ec2::254/128", "fd00:ec2::23/128", // AWS: instances, EKS pods
		"fd20:ce::254/128",   // Google
		"100.100.100.200/32", // Alibaba
		"168.63.129.16/32",   // Azure
	)

	// anyHost holds addresses that can reach a gateway's sockets although they are not the gateway's own.
	anyHost = prefixes("0.0.0.0/8", "127.0.0.0/8", "224.0.0.0/4", "255.255.255.255/32", "::/127", "ff00::/8")

	// nat64 are the prefixes under which translators offer IPv4 addresses (RFC 6052 §2.1, RFC 8215).
	wellKnownNAT64 = netip.MustParsePrefix("64:ff9b::/96")
	nat64          = []netip.Prefix{wellKnownNAT64, netip.MustParsePrefix("64:ff9b:1::/48")}

	// The internet is public minus private and minus all prefixes above.
	public  = prefixes("0.0.0.0/0", "2000::/3")
	private = prefixes("10.0.0.0/8", "100.64.0.0/10", "172.16.0.0/12", "192.0.0.0/24", "192.168.0.0/16", "240.0.0.0/4")
)

func prefixes(texts ...string) (all []netip.Prefix) {
	for _, s := range texts {
		all = append(all, netip.MustParsePrefix(s))
	}
	return all
}

// IsLinkLocal reports whether all addresses in p are link-local or belong to a cloud metadata service.
func IsLinkLocal(p netip.Prefix) bool {
	covers := func(q netip.Prefix) bool { return q.Bits() <= p.Bits() && q.Contains(p.Addr()) }
	return slices.ContainsFunc(linkLocal, covers) || slices.ContainsFunc(metadata, covers)
}
