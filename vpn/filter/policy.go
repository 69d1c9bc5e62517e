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

// Policy is what may pass. Rules only allow, so their order does not matter.
type Policy struct {
	// Devices are the addresses of devices and of the networks behind them, also unassigned ones: the pool. All others
	// lie behind gateways, as do those in Outside, which are holes in Devices. The longest prefix decides.
	Devices, Outside []netip.Prefix
	// Inner are the addresses that every gateway has inside the tunnel. They are no devices, and always answer echo
	// requests and port 53.
	Inner []netip.Addr
	// NoServices closes what a gateway itself offers every device: Inner, and the engine's control addresses.
	NoServices bool

	BetweenDevices bool // what no rule allows passes between two devices
	WithNetworks   bool // and from a device to what lies behind gateways, and from Routed to a device

	// Routed are the addresses behind gateways that WithNetworks lets connect to devices. All others need a rule.
	Routed []netip.Prefix
	// Unrouted are exceptions from Routed.
	Unrouted []netip.Addr

	// Guarded are the mesh and admin ports of gateways, TCP and UDP. Like link-local destinations they are closed to devices,
	// whatever the defaults say, unless a rule with Names allows them.
	Guarded []netip.AddrPort

	Sets  []Set
	Rules []Rule
}

// Set is a set of addresses that rules share.
type Set struct {
	Prefixes []netip.Prefix
	Devices  bool // and all devices
	Internet bool // and all public addresses that are neither devices nor in Except
	Except   []netip.Prefix
}

// Rule allows flows that begin at From and lead to To, and their answers.
type Rule struct {
	From, To int     // indices of Policy.Sets
	Ports    []Ports // none: all protocols
	Names    bool    // it also opens guarded ports and link-local addresses that it matches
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

	// metadata are the other addresses at which clouds hand out credentials. They count as link-local unless they are
	// devices, but for port 53: Azure's is also its resolver.
	metadata = prefixes(
		"fd00:ec2::254/128", "fd00:ec2::23/128", // AWS: instances, EKS pods
		"fd20:ce::254/128",   // Google
		"100.100.100.200/32", // Alibaba
		"168.63.129.16/32",   // Azure
	)

	// anyHost are addresses by which a packet may reach a gateway's sockets without naming it.
	anyHost = prefixes("0.0.0.0/8", "127.0.0.0/8", "224.0.0.0/4", "255.255.255.255/32", "::/127", "ff00::/8")

	// nat64 are the prefixes under which translators offer IPv4 addresses (RFC 6052 §2.1, RFC 8215).
	wellKnownNAT64 = netip.MustParsePrefix("64:ff9b::/96")
	nat64          = []netip.Prefix{wellKnownNAT64, netip.MustParsePrefix("64:ff9b:1::/48")}

	// The internet is public without private, and without all of the above.
	public  = prefixes("0.0.0.0/0", "2000::/3")
	private = prefixes("10.0.0.0/8", "100.64.0.0/10", "172.16.0.0/12", "192.0.0.0/24", "192.168.0.0/16", "240.0.0.0/4")
)

func prefixes(texts ...string) (all []netip.Prefix) {
	for _, s := range texts {
		all = append(all, netip.MustParsePrefix(s))
	}
	return all
}

// IsLinkLocal reports whether all addresses of p are link-local, or those of a cloud's metadata service.
func IsLinkLocal(p netip.Prefix) bool {
	covers := func(q netip.Prefix) bool { return q.Bits() <= p.Bits() && q.Contains(p.Addr()) }
	return slices.ContainsFunc(linkLocal, covers) || slices.ContainsFunc(metadata, covers)
}
