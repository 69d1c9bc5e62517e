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

// A branch is a device with networks behind it. Overlaps are refused when they are written, but a healed partition or an
// import can leave some. Every replica then decides alike: the pool, the networks behind gateways and the gateways' own
// addresses go before any branch, and of two branches the older claim wins. The loser keeps its cell, so its network is
// routed as soon as the obstacle is gone.

// Branch is a device that claims networks.
type Branch struct {
	Key      Key
	Name     string
	Networks []netip.Prefix // those that are routed to it; none overlaps those of another branch
	Unusable []*BranchError // the others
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

// branchClaim is what a device's cells say about its networks. The zero value: it has none.
type branchClaim struct {
	key      Key
	name     string
	networks []netip.Prefix
	since    uint64 // hybrid time
}

// sinceMark and a hybrid time follow the prefixes in fieldNetworks if the claim is older than its cell, as after a new key.
const sinceMark = " since="

func branchClaimOf(key Key, e *entity) branchClaim {
	if !e.alive() || len(e.value(fieldNetworks)) == 0 {
		return branchClaim{}
	}
	c := e.get(fieldNetworks)
	_, text, _ := strings.Cut(string(c.value), sinceMark)
	since, _ := strconv.ParseUint(text, 10, 64)
	networks := splitPrefixes(c.value)
	return branchClaim{key, string(e.value(fieldName)), networks[:min(len(networks), MaxNetworks)], cmp.Or(since, c.stamp.time)}
}

// value returns fieldNetworks for a claim that keeps its age.
func (c branchClaim) value() []byte {
	return []byte(joinPrefixes(c.networks, " ") + sinceMark + strconv.FormatUint(c.since, 10))
}

// obstacle is a range that no branch may overlap.
type obstacle struct {
	prefix netip.Prefix
	reason string // as in BranchError
}

// obstacleTo returns why no device can have a network; "": one can.
func obstacleTo(network netip.Prefix, obstacles []obstacle) string {
	if reason := unfitPrefix(network); reason != "" {
		return reason
	}
	if i := slices.IndexFunc(obstacles, func(o obstacle) bool { return o.prefix.Overlaps(network) }); i >= 0 {
		return obstacles[i].reason
	}
	return ""
}

func networkObstacles(networks []Network) (all []obstacle) {
	for _, n := range networks {
		for _, q := range n.Prefixes {
			all = append(all, obstacle{q, fmt.Sprintf("overlaps %s of network %q", q, n.Name)})
		}
	}
	return all
}

func poolObstacles(p Pool) (all []obstacle) {
	for _, q := range p.All() {
		all = append(all, obstacle{q, "overlaps the address pool " + q.String()})
	}
	return all
}

// gatewayObstacles returns the addresses that would be unreachable for gateways if they led into the tunnel.
func gatewayObstacles(gateways []Gateway) (all []obstacle) {
	for _, g := range gateways {
		addresses := slices.Clone(g.Virtual)
		for _, at := range append(splitAddrs(g.Public, netip.ParseAddrPort), g.Mesh...) {
			addresses = append(addresses, at.Addr())
		}
		for _, a := range addresses {
			a = a.Unmap()
			all = append(all, obstacle{prefixAt(a, a.BitLen()), fmt.Sprintf("contains %s, an address of gateway %s", a, g.Name)})
		}
	}
	return all
}

// branchTable is the outcome of all claims. It does not change.
type branchTable struct {
	all     []Branch // by name, then key
	byKey   map[Key]Branch
	holders bart.Table[Key]
}

// settleBranches decides which networks are routed. It sorts claims.
func settleBranches(claims []branchClaim, obstacles []obstacle) *branchTable {
	slices.SortFunc(claims, func(a, b branchClaim) int { return cmp.Or(cmp.Compare(a.since, b.since), compareKeys(a.key, b.key)) })
	t := &branchTable{byKey: make(map[Key]Branch, len(claims))}
	for _, c := range claims {
		b := Branch{Key: c.key, Name: c.name}
		for _, network := range c.networks {
			network = network.Masked()
			reason := obstacleTo(network, obstacles)
			if other, theirs, ok := t.overlapping(network); ok && reason == "" {
				reason = fmt.Sprintf("overlaps %s of device %q", theirs, other.Name)
			}
			if reason == "" {
				b.Networks = appendNew(b.Networks, network)
			} else {
				b.Unusable = append(b.Unusable, &BranchError{c.name, network, reason})
			}
		}
		for _, network := range b.Networks { // only now: its own may overlap each other
			t.holders.Insert(network, b.Key)
		}
		t.all, t.byKey[b.Key] = append(t.all, b), b
	}
	slices.SortFunc(t.all, func(a, b Branch) int { return cmp.Or(strings.Compare(a.Name, b.Name), compareKeys(a.Key, b.Key)) })
	return t
}

func (t *branchTable) overlapping(p netip.Prefix) (Branch, netip.Prefix, bool) {
	if t == nil {
		return Branch{}, netip.Prefix{}, false
	}
	if network, key, ok := t.holders.LookupPrefixLPM(p); ok {
		return t.byKey[key], network, true
	}
	for network, key := range t.holders.Subnets(p) {
		return t.byKey[key], network, true
	}
	return Branch{}, netip.Prefix{}, false
}
