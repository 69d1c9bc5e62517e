package vpn

import (
	"net/netip"
	"slices"
	"sync"
)

// allowedIPs maps inner addresses to devices (whitepaper §2, cryptokey routing). Readers take no lock.
type allowedIPs struct {
	prefixTable[peer]
	mu sync.Mutex // serializes writers
}

// insert assigns the prefixes to p, even if other devices have them.
func (a *allowedIPs) insert(p *peer, prefixes []netip.Prefix) { a.put(p, prefixes, true) }

// insertFree assigns only the unassigned prefixes to p.
func (a *allowedIPs) insertFree(p *peer, prefixes []netip.Prefix) { a.put(p, prefixes, false) }

func (a *allowedIPs) put(p *peer, prefixes []netip.Prefix, take bool) {
	a.mu.Lock()
	defer a.mu.Unlock()
	for _, prefix := range prefixes {
		if take || a.get(prefix) == nil {
			a.set(prefix, p)
		}
	}
}

// remove removes the prefixes that are still assigned to p.
func (a *allowedIPs) remove(p *peer, prefixes []netip.Prefix) {
	a.mu.Lock()
	defer a.mu.Unlock()
	for _, prefix := range prefixes {
		if a.get(prefix) == p {
			a.set(prefix, nil)
		}
	}
}

// canonical returns the valid prefixes, masked and with IPv4-mapped prefixes converted to IPv4. It returns its argument if
// nothing changes.
func canonical(prefixes []netip.Prefix) []netip.Prefix {
	if !slices.ContainsFunc(prefixes, func(p netip.Prefix) bool { return !p.IsValid() || p.Addr().Is4In6() || p != p.Masked() }) {
		return prefixes
	}
	out := make([]netip.Prefix, 0, len(prefixes))
	for _, p := range prefixes {
		if p.Addr().Is4In6() && p.Bits() >= 96 {
			p = netip.PrefixFrom(p.Addr().Unmap(), p.Bits()-96)
		}
		if p = p.Masked(); p.IsValid() {
			out = append(out, p)
		}
	}
	return out
}
