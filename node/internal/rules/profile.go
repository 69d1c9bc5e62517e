package rules

import (
	"iter"
	"net/netip"
	"slices"
	"strings"

	"gatemesh/cluster/model"
	"gatemesh/internal/prefixmap"
	"gatemesh/vpn/filter"
)

// Profile is what the rules can tell about a device. They give the same access to devices with equal profiles, apart
// from logins. So a question about a whole fleet needs only one device of each profile. Unlike a [Class], a Profile
// needs no compiled filter.
type Profile struct {
	tags      model.Tags
	person    string    // the owner's ID if a rule names the owner, or else the owner's groups
	own       string    // the key of a device that is like no other
	addresses [2]uint32 // for IPv4 and IPv6: 0 without an address, or else 1 + the number of the narrowest rule's prefix
}

// Profiler computes the profiles of devices under one State. The zero value stands for a state without rules.
type Profiler struct {
	people    model.People    // nil if no rule selects by owner
	named     map[string]bool // IDs of the people named in rules
	prefixes  prefixmap.Map[uint32]
	byAddress bool // prefixes is not empty
}

// Profiler returns the Profiler for the rules of s.
func (s State) Profiler() *Profiler {
	p := &Profiler{named: map[string]bool{}}
	var ends []model.Selector
	for _, r := range s.Rules {
		ends = append(ends, s.Sets.Expand(r.From)...)
		ends = append(ends, s.Sets.Expand(r.To)...)
	}
	for _, r := range s.LoginPolicy.Requirements {
		ends = append(ends, r.Devices)
	}
	for i, end := range ends {
		switch {
		case end.Kind == model.SelectUser, end.Kind == model.SelectGroup:
			p.people = s.People
			p.named[end.Person] = true
		case end.Kind == model.SelectPrefix && slices.ContainsFunc(s.Pool, end.Prefix.Overlaps):
			p.prefixes.Insert(end.Prefix, uint32(i+1))
			p.byAddress = true
		}
	}
	return p
}

// ReadsAddresses reports whether devices that differ only in their addresses can have different profiles.
func (p *Profiler) ReadsAddresses() bool { return p.byAddress }

// Of returns the profile of a device.
func (p *Profiler) Of(d *model.Device) Profile {
	if d.RuleID != "" || len(d.Networks) > 0 {
		return Profile{own: string(d.Key[:])}
	}
	profile := Profile{tags: d.Tags, person: p.person(d.OwnerID)}
	for _, a := range d.Addresses {
		slot := &profile.addresses[a.BitLen()/128]
		if *slot != 0 { // an imported device may have several addresses of one version
			return Profile{own: string(d.Key[:])}
		}
		if p.byAddress {
			*slot, _ = p.prefixes.Lookup(a)
		}
		*slot++
	}
	return profile
}

func (p *Profiler) person(id string) string {
	if p.people == nil {
		return ""
	}
	switch owner, known := p.people[id]; {
	case !known || owner.Disabled:
		return ""
	case p.named[id]:
		return "\x00" + id
	default:
		return strings.Join(owner.Groups, "\x00")
	}
}

// EditedDevices returns the keys of the devices whose tags, owner or networks differ in an earlier state, or that a
// rule names only in one of the states.
func (s State) EditedDevices(earlier State) map[model.Key]bool {
	changed := map[model.Key]bool{}
	for _, key := range s.selectable.byKey.Changed(earlier.selectable.byKey) {
		changed[key] = true
	}
	for _, branches := range []map[model.Key][]netip.Prefix{s.Branches, earlier.Branches} {
		for key := range branches {
			if !slices.Equal(s.Branches[key], earlier.Branches[key]) {
				changed[key] = true
			}
		}
	}
	return changed
}

// AllowsTheSame reports whether two states have the same rules, and the same devices, people and networks to select.
func (s State) AllowsTheSame(other State) bool {
	rest := func(s State) State {
		s = s.withoutDevices()
		s.LoginPolicy = model.LoginPolicy{}
		return s
	}
	return len(s.selectable.byKey.Changed(other.selectable.byKey)) == 0 && same(rest(s), rest(other))
}

// DevicesOfRevokedPeople yields the devices whose owners are enabled in an earlier state, but disabled or removed in s.
func (s State) DevicesOfRevokedPeople(earlier State) iter.Seq[model.Key] {
	return func(yield func(model.Key) bool) {
		if same(s.People, earlier.People) {
			return
		}
		for id, was := range earlier.People {
			if is, exists := s.People[id]; was.Disabled || (exists && !is.Disabled) {
				continue
			}
			for key := range s.selectable.byAttribute.Get(attribute{model.SelectUser, id}).All() {
				if !yield(key) {
					return
				}
			}
		}
	}
}

// Updated returns a device with the tags, owner and networks that it has in s.
func (s State) Updated(d model.Device) model.Device {
	var known Selectable
	if found := s.selectable.byKey.Get(d.Key); found != nil {
		known = *found
	}
	d.Tags = known.Tags
	d.OwnerID = known.OwnerID
	d.RuleID = known.RuleID
	if prefixes := s.Branches[d.Key]; !d.IsStandby() && !slices.Equal(prefixes, model.BranchPrefixesOf(d.Networks)) {
		d.Networks = model.Unmapped(prefixes)
	}
	return d
}

// CompileFor compiles the rules for some devices only, as if nobody had logged in. The result is right for flows
// between these devices, branches and networks. Its cost does not grow with the fleet.
func (s State) CompileFor(devices []model.Key) *Compiled {
	all := s.selectable
	s.selectable = deviceIndex{}
	s.DeviceLogins = nil
	for _, key := range devices {
		s.selectable = s.selectable.with(key, all.byKey.Get(key))
	}
	for key := range s.Branches {
		s.selectable = s.selectable.with(key, all.byKey.Get(key))
	}
	return s.Compile()
}

// WithNewDevice returns rules that know a device before it is added, and the device with provisional addresses.
func (c *Compiled) WithNewDevice(d model.Device) (*Compiled, model.Device) {
	if len(d.Addresses) == 0 {
		for _, p := range c.Pool {
			if !slices.ContainsFunc(d.Addresses, func(a netip.Addr) bool { return a.Is4() == p.Addr().Is4() }) {
				d.Addresses = append(d.Addresses, p.Addr()) // which no other device has
			}
		}
	}
	if state, differs := c.WithDevices(d); differs {
		c = c.Recompile(state)
	}
	return c, d
}

func (c *Compiled) partyOf(d *model.Device) filter.Party { return c.filter.PartyOf(c.prefixesOf(d)...) }

// prefixesOf returns the addresses for which a device carries packets. A standby may have to carry those of its branch.
func (c *Compiled) prefixesOf(d *model.Device) []netip.Prefix {
	networks := slices.Clone(c.Branches[d.Key])
	if d.IsStandby() {
		networks = model.BranchPrefixesOf(d.Networks)
	}
	return appendSingles(networks, d.Addresses)
}

// AcceptsConnections reports whether a rule, a routed network, or a default that an administrator has set lets others
// connect to a device.
func (c *Compiled) AcceptsConnections(d *model.Device) bool {
	fromNetworks := len(c.selected.routed) > 0 && c.Defaults.Networks != model.Deny
	return fromNetworks || c.Devices == model.Allow || c.partyOf(d).IsDestination()
}

// HasRuleWith returns a function that reports whether a rule connects a device with some host in a network, in either
// direction.
func (c *Compiled) HasRuleWith(d *model.Device) func(network netip.Prefix) bool {
	device := c.partyOf(d)
	return func(network netip.Prefix) bool { return device.SharesRule(c.filter.PartyOfNetwork(network)) }
}

// MayQuery reports whether the rules let an address send DNS queries to a resolver, without regard to logins.
func (c *Compiled) MayQuery(from, resolver netip.Addr) bool {
	d := c.filter.Explain(from, resolver, filter.UDP, 53)
	return d.Allowed || d.Locked
}

// ReachesNothing reports whether the defaults and the rules let a device open no flow, except for DNS at the gateways.
func (c *Compiled) ReachesNothing(d *model.Device) bool {
	if c.Devices != model.Deny || c.Defaults.Networks != model.Deny {
		return false
	}
	for i := range c.partyOf(d).RulesFrom() {
		for _, to := range c.Sets.Expand(c.Rules[c.origins[i]].To) {
			if c.leadsSomewhere(to, d) {
				return false
			}
		}
	}
	return true
}

// leadsSomewhere reports whether a destination has more than the device itself, or the gateways' name server.
func (c *Compiled) leadsSomewhere(to model.Selector, d *model.Device) bool {
	if to.Kind != model.SelectDevices && selectsOnlyDevices(to) {
		for other := range c.devicesOf(to) {
			if other.Name != d.Name {
				return true
			}
		}
		return false
	}
	isOtherPort := func(p model.Ports) bool { return p.First != 53 || p.Last != 53 }
	onlyDNS := c.isNameServer(to) && len(to.Ports) > 0 && !slices.ContainsFunc(to.Ports, isOtherPort)
	return c.Exists(to) && !onlyDNS
}
