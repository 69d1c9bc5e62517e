package filter

import "net/netip"

// Party holds the rules that match any address of a group of devices or of the networks behind them.
type Party struct{ from, to ruleSet }

// PartyOf returns the Party of these prefixes.
func (f *Filter) PartyOf(prefixes ...netip.Prefix) Party {
	party := Party{f.nowhere.from.clone(), f.nowhere.to.clone()}
	join := func(c *class) {
		party.from.addAll(c.asDevice.from)
		party.to.addAll(c.asDevice.to)
	}
	for _, p := range prefixes {
		join(f.classOf(p.Addr()))
		for _, c := range f.classes.Subnets(p) {
			join(c)
		}
	}
	return party
}

// Connects reports whether either party may initiate some flow to the other. Both must come from this Filter.
func (f *Filter) Connects(a, b Party) bool {
	allows := func(from, to ruleSet) bool {
		return firstCommon(from.used&to.used, from.words, to.words, to.words, nil) >= 0
	}
	return f.betweenDevices || allows(a.from, b.to) || allows(b.from, a.to)
}
