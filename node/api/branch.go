package api

import (
	"cmp"
	"fmt"
	"net/netip"
	"strings"
)

// BranchNetwork is a network behind a device. Its text form is PREFIX, or PREFIX=LAN if it is mapped.
type BranchNetwork struct {
	Prefix netip.Prefix // as the cluster sees it
	LAN    netip.Prefix // the hosts' real addresses, which gateways map to Prefix; zero: no mapping
}

func (n BranchNetwork) String() string {
	if n.LAN.IsValid() {
		return n.Prefix.String() + "=" + n.LAN.String()
	}
	return n.Prefix.String()
}

// Local returns the hosts' real addresses.
func (n BranchNetwork) Local() netip.Prefix { return cmp.Or(n.LAN, n.Prefix) }

// MarshalText implements [encoding.TextMarshaler].
func (n BranchNetwork) MarshalText() ([]byte, error) { return []byte(n.String()), nil }

// UnmarshalText implements [encoding.TextUnmarshaler].
func (n *BranchNetwork) UnmarshalText(text []byte) error {
	first, second, mapped := strings.Cut(string(text), "=")
	prefix, err1 := netip.ParsePrefix(first)
	lan, err2 := netip.ParsePrefix(second)
	if err1 != nil || mapped && err2 != nil {
		return fmt.Errorf("%.100q is not a prefix such as 10.20.0.0/16, or a mapping such as 10.77.5.0/24=192.168.1.0/24", text)
	}
	*n = BranchNetwork{prefix, lan}
	return nil
}

// JoinNetworks formats networks as a comma-separated list.
func JoinNetworks(networks []BranchNetwork) string {
	texts := make([]string, len(networks))
	for i, n := range networks {
		texts[i] = n.String()
	}
	return strings.Join(texts, ", ")
}
