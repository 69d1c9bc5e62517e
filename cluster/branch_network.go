package cluster

import (
	"cmp"
	"fmt"
	"net/netip"
	"strings"
)

// BranchNetwork is a network behind a device. Its text is PREFIX, or PREFIX=LAN if it is mapped.
type BranchNetwork struct {
	Prefix netip.Prefix // as the cluster sees it
	LAN    netip.Prefix // the hosts' real addresses, which gateways map to Prefix; zero if not mapped
}

func (n BranchNetwork) String() string {
	if n.LAN.IsValid() {
		return n.Prefix.String() + "=" + n.LAN.String()
	}
	return n.Prefix.String()
}

// Local returns the hosts' real addresses.
func (n BranchNetwork) Local() netip.Prefix { return cmp.Or(n.LAN, n.Prefix) }

// BranchPrefixesOf returns the Prefix of each network.
func BranchPrefixesOf(networks []BranchNetwork) (all []netip.Prefix) {
	for _, n := range networks {
		all = append(all, n.Prefix)
	}
	return all
}

// Unmapped converts prefixes to networks without a mapping. It returns nil for nil.
func Unmapped(prefixes []netip.Prefix) []BranchNetwork {
	if prefixes == nil {
		return nil
	}
	all := make([]BranchNetwork, len(prefixes))
	for i, p := range prefixes {
		all[i].Prefix = p
	}
	return all
}

// maxMapped limits the mapped networks of one device. The engine scans them for each packet.
const maxMapped = 16

// unfitMapping returns why the network's mapping is invalid, or "" if it is valid or absent. own is all networks of the device.
func (n BranchNetwork) unfitMapping(own []BranchNetwork, obstacles []obstacle) string {
	switch {
	case !n.LAN.IsValid():
		return ""
	case n.LAN.Bits() != n.Prefix.Bits() || n.LAN.Addr().Is4() != n.Prefix.Addr().Is4():
		return fmt.Sprintf("cannot be mapped to %s, which has another size", n.LAN)
	case len(filter(own, func(o BranchNetwork) bool { return o.LAN.IsValid() })) > maxMapped:
		return fmt.Sprintf("cannot be mapped: the device has more than %d mapped networks", maxMapped)
	case n.LAN == n.Prefix.Masked():
		return "is mapped to itself"
	case unfitPrefix(n.LAN) != "":
		return fmt.Sprintf("cannot be mapped to %s, which %s", n.LAN, unfitPrefix(n.LAN))
	}
	for _, o := range obstacles {
		if o.isPool && o.prefix.Overlaps(n.LAN) { // the router's own address would be translated
			return fmt.Sprintf("cannot be mapped to %s, which %s", n.LAN, o.reason)
		}
	}
	for _, o := range own {
		if o != n && (n.LAN.Overlaps(o.Prefix) || n.LAN.Overlaps(o.LAN) || n.Prefix.Overlaps(o.Prefix)) {
			return fmt.Sprintf("cannot be mapped to %s: the device also has %s", n.LAN, o)
		}
	}
	return ""
}

func joinNetworks(networks []BranchNetwork) string {
	texts := make([]string, len(networks))
	for i, n := range networks {
		texts[i] = n.String()
	}
	return strings.Join(texts, " ")
}

// splitNetworks is the inverse of joinNetworks. It skips malformed words.
func splitNetworks(value []byte) (all []BranchNetwork) {
	for word := range strings.FieldsSeq(string(value)) {
		first, second, mapped := strings.Cut(word, "=")
		prefix, err1 := netip.ParsePrefix(first)
		lan, err2 := netip.ParsePrefix(second)
		if err1 == nil && (!mapped || err2 == nil) {
			all = append(all, BranchNetwork{prefix, lan})
		}
	}
	return all
}
