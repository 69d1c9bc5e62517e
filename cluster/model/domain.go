package model

import (
	"fmt"
	"hash/crc32"
	"net/netip"
	"slices"
	"strings"
)

// A domain network is a network that is named by domains. Its only prefix is synthetic: the name server gives each name
// an address of that prefix, and an exit connects to the name's real address. The synthetic prefixes of a cluster lie
// in one range, so that a device's file needs one route for all domain networks.

const (
	// MaxDomains is the maximum number of domains of one network.
	MaxDomains = 64

	syntheticRangeBits   = 16
	syntheticPrefixBits  = 22 // unless an administrator chooses the prefix
	maxSyntheticBits     = 24
	maxHostName          = 253 // in bytes, without the final dot (RFC 1035 §2.3.4)
	networkDomainExample = "crm.example.org or *.crm.example.org"
)

// DefaultSyntheticRange is half of the range for benchmarks (RFC 2544). Browsers and resolvers restrict answers in the
// private ranges and in 100.64.0.0/10, but not in this range.
var DefaultSyntheticRange = netip.MustParsePrefix("198.18.0.0/16")

// ParseNetworkDomain reads NAME, which matches only that name, or *.NAME, which matches all names below NAME at any
// depth. The result is in lower case, without a final dot.
func ParseNetworkDomain(s string) (string, error) {
	name, isWildcard := strings.CutPrefix(s, "*.")
	name, err := ParseDomain(name)
	if err != nil {
		return "", fmt.Errorf("%.80q is not a domain such as %s", s, networkDomainExample)
	}
	if err := checkResolvable(name); err != nil {
		return "", err
	}
	if isWildcard {
		return "*." + name, nil
	}
	return name, nil
}

// HasDomains reports whether n is a domain network.
func (n Network) HasDomains() bool { return len(n.Domains) > 0 }

// DomainPrefix returns the synthetic prefix of a domain network. It is zero for another network, and if it is shadowed.
func (n Network) DomainPrefix() netip.Prefix {
	if !n.HasDomains() || len(n.Prefixes) == 0 {
		return netip.Prefix{}
	}
	return n.Prefixes[0]
}

// ExactDomains returns the domains that have no wildcard.
func (n Network) ExactDomains() []string {
	return filter(n.Domains, func(domain string) bool { return !strings.HasPrefix(domain, "*.") })
}

// DomainOf returns the most specific domain of n that matches a name, or "". The name is in lower case, without a final dot.
func (n Network) DomainOf(name string) (best string) {
	for _, domain := range n.Domains {
		if domain == name {
			return domain
		}
		if suffix, isWildcard := strings.CutPrefix(domain, "*"); isWildcard && strings.HasSuffix(name, suffix) && len(domain) > len(best) {
			best = domain
		}
	}
	return best
}

// HidesDomain reports whether the record wins over a network's domain, for a name that both match. The more specific of the
// two wins, and the record if they are equal.
func (r DNSRecord) HidesDomain(domain string) bool {
	return r.Name == r.Domain() || (strings.HasPrefix(domain, "*.") && len(r.Name) >= len(domain))
}

// UnfitSyntheticPrefix returns why a domain network cannot have a prefix, or "" if it can.
func UnfitSyntheticPrefix(p netip.Prefix) string {
	if !p.Addr().Is4() || p.Bits() < syntheticRangeBits || p.Bits() > maxSyntheticBits {
		return fmt.Sprintf("is not an IPv4 prefix of length %d to %d", syntheticRangeBits, maxSyntheticBits)
	}
	if reason := UnfitPrefix(p); reason != "" {
		return reason
	}
	return UnfitPrefix(SyntheticRangeOf(p))
}

// SyntheticRangeOf returns the range around a synthetic prefix.
func SyntheticRangeOf(p netip.Prefix) netip.Prefix {
	return netip.PrefixFrom(p.Addr(), syntheticRangeBits).Masked()
}

// SyntheticRanges returns the sorted ranges around the prefixes of the domain networks; nil if there is no such network.
// There are several ranges only if administrators have chosen different ranges on both sides of a partition.
func SyntheticRanges(networks []Network) (all []netip.Prefix) {
	for _, n := range networks {
		if p := n.DomainPrefix(); p.IsValid() {
			all = append(all, SyntheticRangeOf(p))
		}
	}
	slices.SortFunc(all, netip.Prefix.Compare)
	return slices.Compact(all)
}

// FreeSyntheticPrefix chooses the prefix for a new domain network, in the range that the other networks use. ok is false
// if that range is full.
//
// The search starts at the hash of the name. So networks that are added on both sides of a partition rarely get the same
// prefix, and a network that is removed and added again gets back the addresses that devices have cached.
func FreeSyntheticPrefix(name string, others []Network) (_ netip.Prefix, ok bool) {
	const (
		count = 1 << (syntheticPrefixBits - syntheticRangeBits)
		step  = 256 / count // of the address's third byte
	)
	address := append(SyntheticRanges(others), DefaultSyntheticRange)[0].Addr().As4()
	first := crc32.ChecksumIEEE([]byte(name)) % count
	for i := range uint32(count) {
		address[2] = byte((first + i) % count * step)
		p := netip.PrefixFrom(netip.AddrFrom4(address), syntheticPrefixBits)
		isTaken := func(n Network) bool { return n.HasDomains() && slices.ContainsFunc(n.Prefixes, p.Overlaps) }
		if !slices.ContainsFunc(others, isTaken) {
			return p, true
		}
	}
	return netip.Prefix{}, false
}

// DomainTable finds the domain network of a name or a synthetic address. It is immutable, and the slices of the
// networks that it returns are shared. The zero value is empty.
type DomainTable struct {
	networks []Network
	exact    map[string]int // index in networks
	below    map[string]int // the same for wildcards, by the name after "*."
}

// NewDomainTable returns the table of the domain networks that have a prefix in effect. If a partition has left a domain
// in several networks, the first of them gets it.
func NewDomainTable(networks []Network) DomainTable {
	t := DomainTable{networks: filter(networks, func(n Network) bool { return n.DomainPrefix().IsValid() })}
	if t.IsEmpty() {
		return t
	}
	t.exact = map[string]int{}
	t.below = map[string]int{}
	for i, n := range slices.Backward(t.networks) {
		for _, domain := range n.Domains {
			if parent, isWildcard := strings.CutPrefix(domain, "*."); isWildcard {
				t.below[parent] = i
			} else {
				t.exact[domain] = i
			}
		}
	}
	return t
}

// IsEmpty reports whether there is no domain network.
func (t DomainTable) IsEmpty() bool { return len(t.networks) == 0 }

// Networks returns the networks of the table. The slice is shared.
func (t DomainTable) Networks() []Network { return t.networks }

// Match returns the network with the longest domain that matches a name. The name may be in any case, and may end in a
// dot. Only a host name matches: its labels consist of letters, digits, hyphens and underscores.
func (t DomainTable) Match(name string) (Network, bool) {
	name = strings.TrimSuffix(name, ".")
	if t.IsEmpty() || !isHostName(name) {
		return Network{}, false
	}
	name = strings.ToLower(name)
	i, found := t.exact[name]
	for !found && name != "" {
		_, name, _ = strings.Cut(name, ".")
		i, found = t.below[name]
	}
	if !found {
		return Network{}, false
	}
	return t.networks[i], true
}

// At returns the network whose prefix contains a synthetic address.
func (t DomainTable) At(a netip.Addr) (Network, bool) {
	for _, n := range t.networks {
		if n.DomainPrefix().Contains(a) {
			return n, true
		}
	}
	return Network{}, false
}

func isHostName(name string) bool {
	isForeign := func(r rune) bool {
		isLetter := ('a' <= r && r <= 'z') || ('A' <= r && r <= 'Z')
		return !isLetter && (r < '0' || r > '9') && r != '-' && r != '_'
	}
	for label := range strings.SplitSeq(name, ".") {
		if label == "" || len(label) > MaxName || strings.ContainsFunc(label, isForeign) {
			return false
		}
	}
	return len(name) <= maxHostName
}
