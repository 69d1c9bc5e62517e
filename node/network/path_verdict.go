package network

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"gatemesh/node/api"
	"gatemesh/vpn/tun"
)

// Names of checks.
const (
	pathCheck = "path"
	mtuCheck  = "MTU"
)

// explained returns a path on which nothing passes with its cause, if the host's configuration shows one. An address that has
// never answered anybody needs no explanation.
func (p path) explained(explain func(tun.Path) string, host tun.Host) path {
	if !p.proven && !p.isBlocked() {
		return p
	}
	asBefore := p.Path
	asBefore.Interface = p.via
	p.cause = explain(asBefore)
	p.certain = p.cause != "" && (p.proven || p.Kind == tun.ToInner)
	blocking := host.Blocking6
	if p.To.Is4() {
		blocking = host.Blocking4
	}
	if p.cause == "" && p.control && len(blocking) > 0 {
		p.cause, p.certain = "the host's own ping is answered, and chain "+blocking[0]+" drops those of devices", true
	}
	return p
}

// finding is how a path through the host is judged after a round without a reply.
type finding uint8

const (
	harmless   finding = iota
	unanswered         // it has answered, and now answers nobody: the fault may lie anywhere
	filtered           // this host drops it, perhaps by intent: it always has, others pass, or the rule may concern only ICMP
	broken             // this host has ceased to carry the packets of devices, or cannot, and its configuration shows why
)

// findingOf judges one of the paths.
func findingOf(p path, all []path) finding {
	if p.isLink() || p.empty == 0 {
		return harmless
	}
	sibling := slices.ContainsFunc(all, func(q path) bool {
		return q.passes() && q.via == p.via && q.To.Is4() == p.To.Is4()
	})
	switch {
	case !sibling && p.certain && (p.proven || !slices.ContainsFunc(all, path.isForwarded)):
		return broken
	case p.isBlocked() && (p.proven || !sibling && !isVouchedFor(p, all)):
		return filtered
	case p.proven && (p.Kind == tun.ToRouter && !p.recalled || p.Kind != tun.ToHost && !sibling): // a host has its own check
		return unanswered
	}
	return harmless
}

// isVouchedFor reports whether a host that the administrator has named answers, so that a firewall may close the other paths.
func isVouchedFor(p path, all []path) bool {
	return p.Kind != tun.ToInner && p.cause == "" &&
		slices.ContainsFunc(all, func(q path) bool { return q.Kind == tun.ToHost && q.size > 0 && q.To.Is4() == p.To.Is4() })
}

// pathVerdict is what one round says of the host.
type pathVerdict struct {
	fault   string      // why devices may be better served elsewhere; "": they are not
	lost    []networkID // of the broken paths
	passing []networkID // for which other gateways may hand their devices over
	vouches bool        // a gateway that has handed its devices over may stay away; true if passing is not empty
}

// judgePaths sums up a round. It takes more to have another gateway leave than to keep that gateway away: an unanswered path
// prevents only the first, unless the host is confirmed to forward nothing.
func judgePaths(all []path) (v pathVerdict) {
	forwards := slices.ContainsFunc(all, func(p path) bool { return !p.isLink() && p.Kind != tun.ToInner && p.proven && !p.isLost() })
	doubted, unfit := false, false
	for _, p := range all {
		switch findingOf(p, all) {
		case broken:
			v.fault, v.lost = cmp.Or(v.fault, p.problem()), append(v.lost, p.network)
		case filtered:
			unfit = true
		case unanswered:
			// A silent neighbour may be the very gateway that needs this one as its witness.
			doubted, unfit = doubted || p.Kind != tun.ToNeighbour, unfit || !forwards
		case harmless:
			if p.passes() && !slices.Contains(v.passing, p.network) {
				v.passing = append(v.passing, p.network)
			}
		}
	}
	if v.vouches = len(v.passing) > 0 && !unfit; doubted || unfit {
		v.passing = nil
	}
	return v
}

// isOutage reports whether a broken path is a failure of the gateway. While the host forwards elsewhere and no other gateway has
// shown that it does better, the path may be one that devices do not need.
func isOutage(all []path, away bool) bool { return away || !slices.ContainsFunc(all, path.isForwarded) }

// String names the end of a path.
func (p path) String() string {
	switch {
	case p.isLink():
		return p.name
	case p.Kind == tun.ToInner:
		return fmt.Sprintf("this gateway at %s", p.To)
	case p.Kind == tun.ToRouter:
		return fmt.Sprintf("router %s on %s", p.To, p.via)
	case p.name != "":
		return fmt.Sprintf("%s at %s on %s", p.name, p.To, p.via)
	case p.via == "":
		return p.To.String()
	}
	return fmt.Sprintf("%s on %s", p.To, p.via)
}

// problem describes a path on which nothing passes.
func (p path) problem() string {
	text := fmt.Sprintf("a device's ping gets no reply from %v", p)
	switch {
	case p.cause != "":
		return text + ": " + p.cause
	case p.Kind == tun.ToInner:
		return text + ": the host's firewall drops it on input or output"
	case p.control:
		return text + ", but the host's own ping does: its firewall or NAT drops forwarded packets"
	}
	return fmt.Sprintf("%v has ceased to answer pings, of devices and of this host", p)
}

// checkPaths reports what is confirmed: one problem for each interface and kind of problem, or else what has passed.
func checkPaths(all []path, mtu int, standing uplinkStanding) (checks []api.Check) {
	var passed []string
	told := map[string]bool{}
	for _, p := range all {
		if p.isFull(mtu) && !p.isLink() {
			passed = append(passed, p.String())
		}
		c, ok := checkPath(p, findingOf(p, all), mtu, isOutage(all, standing.away), standing.away)
		if key := p.via + " " + c.Result + c.Hint; ok && !told[key] {
			checks, told[key] = append(checks, c), true
		}
	}
	switch {
	case standing.away && !slices.ContainsFunc(checks, func(c api.Check) bool { return c.Result == api.Fail }):
		checks = append(checks, api.Check{
			Name: pathCheck, Result: api.Warn, Hint: "wait; the time doubles whenever the probes fail again soon",
			Text: fmt.Sprintf("probes pass this host again; this gateway takes devices when that has lasted %v", standing.hold),
		})
	case len(checks) == 0 && len(passed) > 0:
		checks = append(checks, api.Check{
			Name: pathCheck, Result: api.OK,
			Text: fmt.Sprintf("a device's ping of %d bytes is answered by %s", mtu, strings.Join(passed, ", ")),
		})
	}
	return append(checks, checkLinks(all, mtu)...)
}

// checkPath returns the problem of a path through the host, if it has one.
func checkPath(p path, f finding, mtu int, outage, away bool) (c api.Check, ok bool) {
	c = api.Check{Name: pathCheck, Result: api.Warn}
	switch {
	case p.isLink():
		return c, false
	case p.mtu != 0 && p.size > 0 && (p.fitted || p.Kind != tun.ToRouter && p.Kind != tun.ToHost): // some hosts ignore large pings
		c.Name, c.Text = mtuCheck, fmt.Sprintf("small pings are answered by %v, but those of %d bytes are lost without an ICMP error", p, mtu)
		c.Hint = "give all interfaces and switches of that link the same MTU"
		return c, true
	case !p.isLost() || f == harmless:
		return c, false
	}
	c.Text = p.problem()
	switch f {
	case broken:
		c.Hint = "undo the host's last change (`nft list ruleset`, `ip rule`, `ip route`); if it is intended, restart the gateway"
		if outage {
			c.Result = api.Fail
		}
		if away {
			c.Text += "; this gateway leaves its devices to others"
		}
	case filtered:
		c.Hint = fmt.Sprintf("see `nft list ruleset` and `ip rule`; if that is intended, let ICMP echo pass from %s, the source of these probes", p.From)
	default:
		c.Hint = "check that host, and the cable and switch on " + p.via
	}
	return c, true
}

// checkLinks reports the size of the packets that pass to other gateways. Links that are silent have the check "proxies".
func checkLinks(all []path, mtu int) []api.Check {
	var fit, narrow []string
	least := mtu
	for _, p := range all {
		switch {
		case !p.isLink() || p.isLost():
		case p.mtu != 0:
			narrow, least = append(narrow, p.name), min(least, p.mtu)
		case p.isFull(mtu):
			fit = append(fit, p.name)
		}
	}
	slices.Sort(fit)
	slices.Sort(narrow)
	switch {
	case len(narrow) > 0:
		return []api.Check{{
			Name: mtuCheck, Result: api.Warn,
			Text: fmt.Sprintf("packets of %d bytes are lost on the way to or from %s, and those of %d pass; trunks carry smaller TCP "+
				"segments, and other large packets take the mesh connection", mtu, strings.Join(narrow, ", "), least),
			Hint: fmt.Sprintf("raise the MTU of that link; if devices use it too, give them `MTU = %d`", least),
		}}
	case len(fit) > 0:
		text := fmt.Sprintf("packets of %d bytes pass to and from %s", mtu, strings.Join(fit, ", "))
		return []api.Check{{Name: mtuCheck, Result: api.OK, Text: text}}
	}
	return nil
}

// checkUnprobed reports the subnets of the host in which no address is known to answer. Only their routes can be examined.
func checkUnprobed(all []path, subnets []tun.Path, explain func(tun.Path) string) (checks []api.Check) {
	var names []string
	for _, s := range subnets {
		probed := func(p path) bool {
			return (p.proven || p.isBlocked()) && p.via == s.Interface && p.To.Is4() == s.To.Is4() ||
				p.passes() && s.Subnet.Contains(p.To) // by a policy route over another interface
		}
		name := s.Interface + " (IPv6)"
		if s.To.Is4() {
			name = s.Interface + " (IPv4)"
		}
		if slices.ContainsFunc(all, probed) || slices.Contains(names, name) {
			continue
		}
		names = append(names, name)
		if why := explain(s); why != "" {
			checks = append(checks, api.Check{
				Name: pathCheck, Result: api.Warn, Text: fmt.Sprintf("devices cannot reach the network on %s: %s", s.Interface, why),
				Hint: "correct that, unless devices are to stay out of that network",
			})
		}
	}
	if len(checks) > 0 || len(names) == 0 {
		return checks
	}
	return []api.Check{{
		Name: pathCheck, Result: api.OK,
		Text: "not probed: " + strings.Join(names, ", ") + ", where no address is known to answer; `gatemesh gateway set NAME --probe` names one",
	}}
}
