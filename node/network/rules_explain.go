package network

import (
	"errors"
	"maps"
	"net/netip"
	"slices"
	"sync"

	"gatemesh/cluster"
	"gatemesh/vpn/filter"
)

// CompiledRules is a RuleState with its compiled filter. It is immutable.
type CompiledRules struct {
	RuleState
	// Broken returns the expectations that do not hold, the oldest first. The slice is shared.
	Broken func() []Breach

	filter   *filter.Filter
	selected selection
	origins  []int
}

// Compile resolves and compiles the rules.
func (s RuleState) Compile() *CompiledRules {
	c := &CompiledRules{RuleState: s, selected: s.selection()}
	var p filter.Policy
	p, c.origins = s.policy(c.selected)
	c.filter, c.Broken = filter.Compile(p), sync.OnceValue(c.breaches)
	return c
}

// Tags returns the tags in use, sorted.
func (c *CompiledRules) Tags() []string { return slices.Sorted(maps.Keys(c.selected.byTag)) }

// Exists reports whether the device, tag or network that a selector names exists.
func (c *CompiledRules) Exists(s cluster.Selector) bool {
	switch s.Kind {
	case cluster.SelectDevice, cluster.SelectTag:
		return len(c.selected.keys(s)) > 0
	case cluster.SelectNetwork:
		_, ok := c.Networks[s.Name]
		return ok
	default:
		return true
	}
}

// Text formats a selector for display. A device is shown by its current name; a deleted device by its ID, because another device
// may now have the name.
func (c *CompiledRules) Text(s cluster.Selector) string {
	if keys := c.selected.keys(s); s.Kind == cluster.SelectDevice && len(keys) > 0 {
		s.Name, s.Device = c.Selectable[keys[0]].Name, ""
	}
	return s.String()
}

// IsDevice reports whether an address belongs to a device or to a network behind a device.
func (c *CompiledRules) IsDevice(a netip.Addr) bool { return c.filter.IsDevice(a) }

// Outcome is the decision about a new flow.
type Outcome struct {
	From, To netip.Addr
	Port     cluster.Ports // one port, or ICMP
	Allowed  bool
	Reason   filter.Reason
	Rule     cluster.Rule // the first matching rule, if Reason is filter.ByRule
	Alike    int          // number of other address pairs with the same decision
}

// CheckFlow returns an error unless the source and destination of a test or expectation describe a finite set of flows.
func CheckFlow(from, to cluster.Selector) error {
	single := func(s cluster.Selector) bool { return s.Kind == cluster.SelectDevice || s.Prefix.IsSingleIP() }
	switch {
	case !single(from) && from.Kind != cluster.SelectTag:
		return errors.New("the source must be a device, a tag or one address")
	case !single(to):
		return errors.New("the destination must be a device or one address")
	case len(to.Ports) != 1 || to.Ports[0].Protocol != "icmp" && to.Ports[0].First != to.Ports[0].Last:
		return errors.New("the destination needs one port, or icmp")
	}
	return nil
}

// Test evaluates the flows between two selectors, using the devices' own addresses and not the networks behind them. It returns
// one Outcome for each IP version and decision, and none if there are no flows or CheckFlow fails.
func (c *CompiledRules) Test(from, to cluster.Selector) []Outcome {
	if CheckFlow(from, to) != nil {
		return nil
	}
	type class struct {
		filter.Decision
		is4 bool
	}
	var all []Outcome
	index, port, sources := map[class]int{}, to.Ports[0], c.addresses(from)
	for _, dst := range c.addresses(to) {
		for _, src := range sources {
			if src.Is4() != dst.Is4() || src == dst {
				continue
			}
			d := c.filter.Explain(src, dst, protocolNumbers[port.Protocol], port.First)
			if i, ok := index[class{d, src.Is4()}]; ok {
				if all[i].Alike++; src.Less(all[i].From) { // keep the example deterministic
					all[i].From, all[i].To = src, dst
				}
				continue
			}
			o := Outcome{From: src, To: dst, Port: port, Allowed: d.Allowed, Reason: d.Reason}
			if d.Reason == filter.ByRule {
				o.Rule = c.Rules[c.origins[d.Rule]]
			}
			index[class{d, src.Is4()}], all = len(all), append(all, o)
		}
	}
	slices.SortFunc(all, func(a, b Outcome) int { return a.From.Compare(b.From) })
	return all
}

func (c *CompiledRules) addresses(s cluster.Selector) (all []netip.Addr) {
	if s.Kind == cluster.SelectPrefix {
		return []netip.Addr{s.Prefix.Addr()}
	}
	for _, key := range c.selected.keys(s) {
		all = append(all, c.Selectable[key].Addresses...)
	}
	return all
}

// Allows reports whether the rules allow a new TCP connection.
func (c *CompiledRules) Allows(from netip.Addr, to netip.AddrPort) bool {
	return c.filter.Explain(from, to.Addr(), filter.TCP, to.Port()).Allowed
}

// Peers returns a function that reports whether a device may open a flow to a branch's prefix, or the reverse. The function is
// not safe for concurrent use.
func (c *CompiledRules) Peers() func(d *cluster.Device, branch netip.Prefix) bool {
	var last *cluster.Key
	var device filter.Party
	branches := map[netip.Prefix]filter.Party{}
	return func(d *cluster.Device, branch netip.Prefix) bool {
		if last == nil || *last != d.Key {
			last, device = new(d.Key), c.filter.PartyOf(appendSingles(slices.Clone(c.Branches[d.Key]), d.Addresses)...)
		}
		party, known := branches[branch]
		if !known {
			party = c.filter.PartyOf(branch)
			branches[branch] = party
		}
		return c.filter.Connects(device, party)
	}
}

// Breach is a violated expectation, with an example flow.
type Breach struct {
	Expectation cluster.Rule
	Outcome
}

func (c *CompiledRules) breaches() (all []Breach) {
	for _, e := range c.Expectations {
		outcomes := c.Test(e.From, e.To)
		if i := slices.IndexFunc(outcomes, func(o Outcome) bool { return o.Allowed != (e.Expect == cluster.Allow) }); i >= 0 {
			all = append(all, Breach{e, outcomes[i]})
		}
	}
	return all
}

// Effect says what a rule adds to the defaults.
type Effect int

// The effects of a rule.
const (
	Opens         Effect = iota
	NeverAsked           // neither end is a device, and only the flows of devices are filtered
	AllowedAnyway        // by the defaults
)

// Effect returns the effect of a rule.
func (c *CompiledRules) Effect(r cluster.Rule) Effect {
	fromDevices, fromOthers := c.sides(r.From)
	toDevices, toOthers := c.sides(r.To)
	_, names := c.named(r.To)
	switch {
	case !fromDevices && !toDevices:
		return NeverAsked
	case names, fromDevices && toDevices && c.Devices == cluster.Deny,
		(fromDevices && toOthers || fromOthers && toDevices) && c.Defaults.Networks == cluster.Deny,
		fromOthers && toDevices && !c.Unset() && !c.isRouted(r.From):
		return Opens
	}
	return AllowedAnyway
}

// isRouted reports whether all addresses of a selector are within a routed network, and the selector is not a gateway's address.
func (c *CompiledRules) isRouted(s cluster.Selector) bool {
	if s.Kind == cluster.SelectNetwork {
		return len(c.Routed[s.Name]) > 0
	}
	if s.Prefix.IsSingleIP() && slices.Contains(c.unrouted(), s.Prefix.Addr()) {
		return false
	}
	return slices.ContainsFunc(c.inbound(c.selected), func(p netip.Prefix) bool { return p.Overlaps(s.Prefix) && p.Bits() <= s.Prefix.Bits() })
}

// sides reports whether a selector may match device addresses, and whether it may match other addresses.
func (c *CompiledRules) sides(s cluster.Selector) (devices, others bool) {
	switch s.Kind {
	case cluster.SelectDevice, cluster.SelectTag, cluster.SelectDevices:
		return true, false
	case cluster.SelectAny:
		return true, true
	case cluster.SelectPrefix:
		if s.Prefix.IsSingleIP() {
			return c.IsDevice(s.Prefix.Addr()), !c.IsDevice(s.Prefix.Addr())
		}
		all := append(allPrefixes(c.selected.branches), c.Pool...)
		covers := func(p netip.Prefix) bool { return p.Overlaps(s.Prefix) && p.Bits() <= s.Prefix.Bits() }
		return slices.ContainsFunc(all, s.Prefix.Overlaps), !slices.ContainsFunc(all, covers)
	default:
		return false, true
	}
}
