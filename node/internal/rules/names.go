package rules

import (
	"net/netip"
	"slices"

	"gatemesh/cluster/model"
	"gatemesh/vpn/filter"
)

// Reaches reports whether the rules let an address open any flow to a device's address. A locked device counts as
// unlocked.
func (c *Compiled) Reaches(from, device netip.Addr) bool { return c.filter.Reaches(from, device) }

// AllowsUDP reports whether the rules allow a new UDP flow.
func (c *Compiled) AllowsUDP(from netip.Addr, to netip.AddrPort) bool {
	return c.filter.Explain(from, to.Addr(), filter.UDP, to.Port()).Allowed
}

// InboundSources returns sorted prefixes that contain every address outside the tunnel for which [Compiled.Reaches] can
// be true. They may contain further addresses, and do not depend on which devices exist.
func (c *Compiled) InboundSources() (all []netip.Prefix) {
	if c.Defaults.Networks != model.Deny {
		all = slices.Clone(c.inbound(c.selected))
	}
	for _, r := range c.Rules {
		if r.Disabled || selectsOnlyDevices(r.From) || !c.maySelectDevices(r.To) {
			continue
		}
		from := c.set(r.From, c.selected)
		if all = append(all, from.Prefixes...); from.Internet {
			all = append(all, everywhere...)
		}
	}
	return sortedPrefixes(all)
}

func selectsOnlyDevices(s model.Selector) bool {
	switch s.Kind {
	case model.SelectDevice, model.SelectTag, model.SelectUser, model.SelectGroup, model.SelectDevices:
		return true
	default:
		return false
	}
}

func (c *Compiled) maySelectDevices(s model.Selector) bool {
	inPool := s.Kind == model.SelectPrefix && slices.ContainsFunc(c.Pool, s.Prefix.Overlaps)
	return selectsOnlyDevices(s) || s.Kind == model.SelectAny || inPool
}
