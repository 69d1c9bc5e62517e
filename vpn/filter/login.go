package filter

import (
	"net/netip"
	"slices"
)

// Login restricts the devices that need a login of their owner. The zero value restricts nothing.
//
// A locked address accepts no flow. It may initiate flows only to Login.Pages, to the services at Policy.Inner, and to
// destinations that both the rules and Login.Exempt allow.
type Login struct {
	Required []netip.Prefix   // the devices that need a login, and the networks behind them
	Locked   []netip.Prefix   // the part of Required that has no login
	Pages    []netip.AddrPort // TCP ports that Required may always connect to, even if they are guarded
	Exempt   []Destination
}

// Destination is a set of addresses with ports.
type Destination struct {
	To    int     // index of Policy.Sets
	Ports []Ports // none: all protocols
}

// withExemptRules returns p with a further rule for each of Login.Exempt. These rules have an empty source and so allow
// nothing, but their bits tell which destinations and ports are exempt.
func (p Policy) withExemptRules() Policy {
	if len(p.Login.Exempt) == 0 {
		return p
	}
	nobody := len(p.Sets)
	p.Sets = append(slices.Clip(p.Sets), Set{})
	p.Rules = slices.Clip(p.Rules)
	for _, d := range p.Login.Exempt {
		p.Rules = append(p.Rules, Rule{From: nobody, To: d.To, Ports: d.Ports})
	}
	return p
}

// addLogin compiles l. firstExempt is the index of the first rule that withExemptRules has added.
func (c *compiler) addLogin(f *Filter, l Login, firstExempt int) {
	c.addStatement(l.Required, statement{gives: needsLogin})
	c.addStatement(l.Locked, statement{gives: needsLogin | isLocked})
	f.pages = map[netip.AddrPort]bool{}
	f.exempt = c.noRules()
	for _, page := range l.Pages {
		f.pages[page] = true
	}
	for i := range l.Exempt {
		f.exempt.add(firstExempt + i)
	}
}

// LoginOf reports whether an address needs a login, and whether it is locked.
func (f *Filter) LoginOf(a netip.Addr) (required, locked bool) {
	if f == nil {
		return false, false
	}
	t := f.classOf(a).traits
	return t&needsLogin != 0, t&isLocked != 0
}

// decide returns the verdict for a new flow.
func (f *Filter) decide(src *class, dst end, protocol uint8, to port) Decision {
	if src.traits&needsLogin != 0 && protocol == TCP && to > 0 && f.pages[netip.AddrPortFrom(*dst.addr, uint16(to))] {
		return Decision{Allowed: true, Reason: ByPage}
	}
	d := f.decideByRules(src, dst, protocol, to)
	if !d.Allowed || (src.traits|dst.traits)&isLocked == 0 {
		return d
	}
	exempt := d.Reason == ByInner ||
		firstCommon(f.exempt.used, f.exempt.words, dst.to.words, f.rulesFor(protocol, to), nil) >= 0
	if !exempt || dst.traits&isLocked != 0 {
		d.Allowed = false
		d.Locked = true
	}
	return d
}
