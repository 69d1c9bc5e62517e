package model

import (
	"fmt"
	"net/netip"
	"slices"
	"strings"
)

// SettingVirtualAddresses lists the cluster's virtual addresses; see ParseVirtualAddresses.
const SettingVirtualAddresses = "virtual-addresses"

// MaxVirtualAddresses bounds the entries of SettingVirtualAddresses.
const MaxVirtualAddresses = 32

// VirtualAddress is an address that one gateway of a network segment holds at a time.
type VirtualAddress struct {
	Prefix netip.Prefix // the address, with the prefix length of its segment
	Site   string       // only the gateways of this site take part; "": any site
}

// Addr returns the address without its prefix length.
func (v VirtualAddress) Addr() netip.Addr { return v.Prefix.Addr() }

// IsFor reports whether the gateways of a site may hold the address.
func (v VirtualAddress) IsFor(site string) bool { return v.Site == "" || v.Site == site }

// HasParticipant reports whether a gateway lists the address in its record, and may hold the address.
func (v VirtualAddress) HasParticipant(g Gateway) bool {
	return v.IsFor(g.Site) && slices.Contains(g.Virtual, v.Addr())
}

// String returns ADDRESS/BITS, or ADDRESS/BITS@SITE.
func (v VirtualAddress) String() string {
	if v.Site == "" {
		return v.Prefix.String()
	}
	return v.Prefix.String() + "@" + v.Site
}

// ParseVirtualAddress is the inverse of [VirtualAddress.String]. It refuses an address that no host can have.
func ParseVirtualAddress(s string) (VirtualAddress, error) {
	address, site, hasSite := strings.Cut(s, "@")
	p, err := netip.ParsePrefix(address)
	if err != nil {
		return VirtualAddress{}, fmt.Errorf("%.60q is not an address with a prefix length, such as 192.0.2.100/24", s)
	}
	a := p.Addr()
	reserved := p.Bits() < a.BitLen()-1 && (a == p.Masked().Addr() || (a.Is4() && !p.Contains(a.Next())))
	if !a.IsGlobalUnicast() || a.Is4In6() || reserved {
		return VirtualAddress{}, fmt.Errorf("%s cannot be a virtual address", p)
	}
	if err := CheckSite(site); hasSite && err != nil {
		return VirtualAddress{}, err
	}
	return VirtualAddress{Prefix: p, Site: site}, nil
}

// VirtualAddresses is the value of SettingVirtualAddresses.
type VirtualAddresses []VirtualAddress

// ParseVirtualAddresses reads distinct virtual addresses, separated by white space or commas.
func ParseVirtualAddresses(s string) (all VirtualAddresses, err error) {
	seen := map[netip.Addr]bool{}
	for _, entry := range SplitList(s) {
		v, err := ParseVirtualAddress(entry)
		if err != nil {
			return nil, err
		}
		if seen[v.Addr()] {
			return nil, fmt.Errorf("virtual address %s is given twice", v.Addr())
		}
		seen[v.Addr()] = true
		all = append(all, v)
	}
	return all, nil
}

// Has reports whether an address is in the list.
func (all VirtualAddresses) Has(a netip.Addr) bool {
	return slices.ContainsFunc(all, func(v VirtualAddress) bool { return v.Addr() == a })
}

// Allows reports whether an address is in the list, and the gateways of a site may hold it.
func (all VirtualAddresses) Allows(a netip.Addr, site string) bool {
	return slices.ContainsFunc(all, func(v VirtualAddress) bool { return v.Addr() == a && v.IsFor(site) })
}
