package cli

import (
	"cmp"
	"net/netip"
	"strings"

	"gatemesh/node"
	"gatemesh/node/api"
)

// readVirtual reads --virtual-address and its hook.
func readVirtual(given upSettings, cfg *node.Config) error {
	if s := given.value("virtual-address-hook", "none"); s != "none" {
		cfg.VirtualHook = strings.Fields(s)
	}
	list := given.value("virtual-address", "none")
	if list == "none" {
		return nil
	}
	for s := range strings.SplitSeq(list, ",") {
		p, err := netip.ParsePrefix(strings.TrimSpace(s))
		if err != nil {
			return usagef("virtual address %.60q is not an address with a prefix length, such as 192.0.2.100/24", s)
		}
		cfg.Virtual = append(cfg.Virtual, p)
	}
	return nil
}

func virtualText(v api.VirtualAddress) string {
	return v.Address + " held by " + cmp.Or(v.Holder, "nobody") + "; next: " + cmp.Or(strings.Join(v.Next, ", "), "nobody")
}

// holding is what follows the public address of a gateway that holds virtual ones.
func holding(g api.Gateway) string {
	if len(g.Holds) == 0 {
		return ""
	}
	return " (holds " + strings.Join(g.Holds, ", ") + ")"
}
