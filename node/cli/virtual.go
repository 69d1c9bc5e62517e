package cli

import (
	"cmp"
	"net/netip"
	"strings"

	"gatemesh/node/api"
)

// parseVirtual parses the value of --virtual-address.
func parseVirtual(list string) (all []netip.Prefix, err error) {
	for s := range strings.SplitSeq(list, ",") {
		p, err := netip.ParsePrefix(strings.TrimSpace(s))
		if err != nil {
			return nil, usagef("virtual address %.60q is not an address with a prefix length, such as 192.0.2.100/24", s)
		}
		all = append(all, p)
	}
	return all, nil
}

func virtualText(v api.VirtualAddress) string {
	return v.Address + " held by " + cmp.Or(v.Holder, "nobody") + "; next: " + cmp.Or(strings.Join(v.Next, ", "), "nobody")
}

// holdsText lists the virtual addresses that g holds, as a suffix for its public address.
func holdsText(g api.Gateway) string {
	if len(g.Holds) == 0 {
		return ""
	}
	return " (holds " + strings.Join(g.Holds, ", ") + ")"
}
