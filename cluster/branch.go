package cluster

import (
	"cmp"
	"fmt"
	"net/netip"
	"slices"
	"strconv"
	"strings"

	"github.com/gaissmai/bart"
)

// A branch is a device with networks behind it. Prefixes may nest, see Ranges. Duplicate prefixes are rejected on write, but a
// healed partition or an import can leave some. Every replica resolves them the same way: the pool, the networks behind gateways
// and the gateways' own addresses take precedence over branches, and of two branches the older claim wins. The losing claim
// stays stored, and takes effect once the obstacle is gone.

// Branch is a device that claims networks.
type Branch struct {
	Key      Key
	Name     string
	Prefixes []netip.Prefix  // claimed prefixes that are in effect
	Unusable []*BranchError  // claimed prefixes that are not
	Networks []netip.Prefix  // what is routed to it: Prefixes without the longer prefixes of others
	Mapped   []BranchNetwork // those of Prefixes that have a LAN
}

// Reserved returns the unusable prefixes that are valid in themselves. Their addresses do not fall to a shorter prefix, except a
// default route; otherwise the rules of that prefix's network or branch would apply to them.
func (b Branch) Reserved() (all []netip.Prefix) {
	for _, e := range b.Unusable {
		if unfitPrefix(e.Network) == "" {
			all = append(all, e.Network)
		}
	}
	return all
}

// BranchError says why a network cannot be behind a device.
type BranchError struct {
	Device  string // name
	Network netip.Prefix
	Reason  string
}

func (e *BranchError) Error() string {
	return fmt.Sprintf("network %s of device %q %s", e.Network, e.Device, e.Reason)
}

// Refusal implements [Refusal].
func (e *BranchError) Refusal() (code, hint string) {
	return "invalid", "name the range of the device's own LAN; if that lies elsewhere too, " +
		"map a free range of the same size to it, as in 10.77.5.0/24=192.168.1.0/24"
}

// branchClaim is the networks that a device claims. The zero value claims none.
type branchClaim struct {
	key      Key
	name     string
	networks []BranchNetwork
	since    uint64 // hybrid time
}

// sinceMark and a hybrid time follow the prefixes in fieldNetworks if the claim is older than its cell, as after a rekey.
const sinceMark = " since="

func branchClaimOf(key Key, e *entity) branchClaim {
	if !e.Alive() || len(e.Value(fieldNetworks)) == 0 {
		return branchClaim{}
	}
	c := e.Get(fieldNetworks)
	_, text, _ := strings.Cut(string(c.Value), sinceMark)
	since, _ := strconv.ParseUint(text, 10, 64)
	networks := splitNetworks(c.Value)
	return branchClaim{key, string(e.Value(fieldName)), networks[:min(len(networks), MaxNetworks)], cmp.Or(since, c.Stamp.Time)}
}

// value encodes the claim for fieldNetworks, preserving its age.
func (c branchClaim) value() []byte {
	return []byte(joinNetworks(c.networks) + sinceMark + strconv.FormatUint(c.since, 10))
}

// obstacle is a range that branch prefixes of length minBits to maxBits must not overlap.
type obstacle struct {
	prefix           netip.Prefix
	minBits, maxBits int
	reason           string // as in BranchError
	isPool           bool
}

func (o obstacle) blocks(p netip.Prefix) bool {
	return o.prefix.Overlaps(p) && o.minBits <= p.Bits() && p.Bits() <= o.maxBits
}

// obstacleTo returns why no device can claim a network, or "" if it can be claimed.
func obstacleTo(network netip.Prefix, obstacles []obstacle) string {
	if reason := unfitPrefix(network); reason != "" {
		return reason
	}
	for _, o := range obstacles {
		if o.blocks(network) {
			return o.reason
		}
	}
	return ""
}

func networkObstacles(networks []Network) (all []obstacle) {
	for _, n := range networks {
		for _, q := range n.Prefixes {
			all = append(all, obstacle{q, q.Bits(), q.Bits(), fmt.Sprintf("is also a prefix of network %q", n.Name), false})
		}
	}
	return all
}

func poolObstacles(p Pool) (all []obstacle) {
	for _, q := range p.All() {
		all = append(all, obstacle{q, q.Bits(), 128, "overlaps the address pool " + q.String(), true})
	}
	return all
}

// addresses returns the virtual, public and mesh addresses of a gateway. A host name is not looked up.
func (g Gateway) addresses() []netip.Addr {
	all := slices.Clone(g.Virtual)
	for _, at := range append(splitAddrs(g.Public, netip.ParseAddrPort), g.Mesh...) {
		all = append(all, at.Addr().Unmap())
	}
	return all
}

// gatewayObstacles returns the gateway addresses, which would be unreachable for gateways if routed into the tunnel. A branch
// may still enclose a named network that contains such an address.
func gatewayObstacles(gateways []Gateway, networks []Network) (all []obstacle) {
	for _, g := range gateways {
		for _, a := range g.addresses() {
			o := obstacle{prefixAt(a, a.BitLen()), 0, 128, fmt.Sprintf("contains %s, an address of gateway %s", a, g.Name), false}
			for _, n := range networks {
				for _, q := range n.Prefixes {
					if q.Contains(a) {
						o.minBits = max(o.minBits, q.Bits())
					}
				}
			}
			all = append(all, o)
		}
	}
	return all
}

// branchTable is the immutable result of resolving all claims.
type branchTable struct {
	all      []Branch // by name, then key
	byKey    map[Key]Branch
	holders  bart.Table[Key] // maps routed networks to their branch
	prefixes []netip.Prefix  // Prefixes of all branches, oldest claim first
	reserved []netip.Prefix  // Reserved prefixes of all branches
}

// settleBranches decides which networks are routed. It sorts claims.
func settleBranches(claims []branchClaim, obstacles []obstacle) *branchTable {
	slices.SortFunc(claims, func(a, b branchClaim) int { return cmp.Or(cmp.Compare(a.since, b.since), compareKeys(a.key, b.key)) })
	t := &branchTable{byKey: make(map[Key]Branch, len(claims))}
	holders := map[netip.Prefix]*branchClaim{}
	for _, c := range claims {
		b := Branch{Key: c.key, Name: c.name}
		for _, n := range c.networks {
			network := n.Prefix.Masked()
			switch reason, holder := cmp.Or(obstacleTo(network, obstacles), n.unfitMapping(c.networks, obstacles)), holders[network]; {
			case reason != "":
				b.Unusable = append(b.Unusable, &BranchError{c.name, network, reason})
			case holder == nil:
				b.Prefixes, holders[network] = append(b.Prefixes, network), &c
				if n.LAN.IsValid() {
					b.Mapped = append(b.Mapped, BranchNetwork{network, n.LAN})
				}
			case holder.key != c.key:
				b.Unusable = append(b.Unusable, &BranchError{c.name, network, fmt.Sprintf("is also behind device %q", holder.name)})
			}
		}
		t.all, t.prefixes, t.reserved = append(t.all, b), append(t.prefixes, b.Prefixes...), append(t.reserved, b.Reserved()...)
	}
	t.route(obstacles)
	slices.SortFunc(t.all, func(a, b Branch) int { return cmp.Or(strings.Compare(a.Name, b.Name), compareKeys(a.Key, b.Key)) })
	return t
}

// route computes the Networks of each branch.
func (t *branchTable) route(obstacles []obstacle) {
	var others []netip.Prefix
	for _, o := range obstacles {
		others = append(others, o.prefix)
	}
	ranges := NewRanges(t.prefixes, t.reserved, others)
	for i := range t.all {
		b := &t.all[i]
		b.Networks = ranges.Remaining(b.Prefixes)
		for _, network := range b.Networks {
			t.holders.Insert(network, b.Key)
		}
		t.byKey[b.Key] = *b
	}
}

// find returns the first prefix that matches, and its branch.
func (t *branchTable) find(match func(netip.Prefix) bool) (Branch, netip.Prefix, bool) {
	if t == nil {
		return Branch{}, netip.Prefix{}, false
	}
	for _, b := range t.all {
		if i := slices.IndexFunc(b.Prefixes, match); i >= 0 {
			return b, b.Prefixes[i], true
		}
	}
	return Branch{}, netip.Prefix{}, false
}

// ParseBranchSummary parses at most 16 prefixes, each of which must be valid for a branch.
func ParseBranchSummary(s string) ([]netip.Prefix, error) {
	all, err := parsePrefixes(s, 16)
	for _, p := range all {
		if reason := unfitPrefix(p); reason != "" {
			return nil, fmt.Errorf("%s %s; name a range such as 10.77.0.0/16", p, reason)
		}
	}
	return all, err
}

// mappedLAN returns the first mapped LAN that overlaps a prefix, and its branch.
func (t *branchTable) mappedLAN(p netip.Prefix) (Branch, netip.Prefix, bool) {
	if t == nil {
		return Branch{}, netip.Prefix{}, false
	}
	for _, b := range t.all {
		for _, n := range b.Mapped {
			if n.LAN.Overlaps(p) {
				return b, n.LAN, true
			}
		}
	}
	return Branch{}, netip.Prefix{}, false
}
