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

// explained returns a failed path with its cause filled in, if the host's configuration reveals one. It skips addresses that
// have never answered any ping.
func (p path) explained(explain func(tun.Path) string, host tun.Host) path {
	if !p.proven && !p.isBlocked() {
		return p
	}
	lastWorking := p.Path
	lastWorking.Interface = p.via
	p.cause = explain(lastWorking)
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

// finding classifies a path through the host after a round without a reply.
type finding uint8

const (
	harmless   finding = iota
	unanswered         // answered earlier, now not even the host's own ping; the fault may be anywhere
	filtered           // dropped by this host, perhaps on purpose: it never passed, others pass, or only ICMP may be filtered
	broken             // this host does not forward device packets, and its configuration shows why
)

// findingOf classifies p, given all paths.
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
	case p.proven && (p.Kind == tun.ToRouter && !p.isRemembered || p.Kind != tun.ToHost && !sibling): // a configured probe target has its own check
		return unanswered
	}
	return harmless
}

// isVouchedFor reports whether a configured probe target answers, in which case a firewall may legitimately block p.
func isVouchedFor(p path, all []path) bool {
	return p.Kind != tun.ToInner && p.cause == "" &&
		slices.ContainsFunc(all, func(q path) bool { return q.Kind == tun.ToHost && q.size > 0 && q.To.Is4() == p.To.Is4() })
}

// pathAssessment is the conclusion about the host from one round.
type pathAssessment struct {
	fault   string      // why devices should move to another gateway; "": no fault
	lost    []networkID // networks of the broken paths
	passing []networkID // networks that this gateway reaches, as evidence for other gateways to evacuate
	vouches bool        // healthy enough for an evacuated gateway to stay evacuated; true if passing is not empty
}

// assessPaths summarizes a round. Making another gateway evacuate needs more evidence than keeping it evacuated: an unanswered
// path clears passing, but clears vouches only if the host is confirmed to forward nothing.
func assessPaths(all []path) (v pathAssessment) {
	forwards := slices.ContainsFunc(all, func(p path) bool { return !p.isLink() && p.Kind != tun.ToInner && p.proven && !p.isDown() })
	doubted, unfit := false, false
	for _, p := range all {
		switch findingOf(p, all) {
		case broken:
			v.fault, v.lost = cmp.Or(v.fault, p.problem()), append(v.lost, p.network)
		case filtered:
			unfit = true
		case unanswered:
			// A neighbour that does not answer may be the faulty gateway that needs this one as its witness.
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

// isOutage reports whether a broken path counts as a failure of the gateway. It does not while the host forwards on other paths
// and no other gateway is known to do better, because devices may not need that path.
func isOutage(all []path, away bool) bool { return away || !slices.ContainsFunc(all, path.isForwarded) }

// String describes the destination of the path.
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
	return fmt.Sprintf("%v has stopped answering pings, both from devices and from this host", p)
}

// checkPaths reports confirmed results: one check for each interface and kind of problem, or else the paths that passed.
func checkPaths(all []path, mtu int, evacuation evacuationState) (checks []api.Check) {
	var passed []string
	reported := map[string]bool{}
	for _, p := range all {
		if p.isFull(mtu) && !p.isLink() {
			passed = append(passed, p.String())
		}
		c, ok := checkPath(p, findingOf(p, all), mtu, isOutage(all, evacuation.away), evacuation.away)
		if key := p.via + " " + c.Result + c.Hint; ok && !reported[key] {
			checks, reported[key] = append(checks, c), true
		}
	}
	switch {
	case evacuation.away && !slices.ContainsFunc(checks, func(c api.Check) bool { return c.Result == api.Fail }):
		checks = append(checks, api.Check{
			Name: pathCheck, Result: api.Warn, Hint: "wait; the delay doubles each time the probes fail again soon after a recovery",
			Text: fmt.Sprintf("probes pass this host again; this gateway takes devices once they have passed for %v", evacuation.hold),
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
	case !p.isDown() || f == harmless:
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
			c.Text += "; this gateway leaves its devices to other gateways"
		}
	case filtered:
		c.Hint = fmt.Sprintf("see `nft list ruleset` and `ip rule`; if that is intended, let ICMP echo pass from %s, the source of these probes", p.From)
	default:
		c.Hint = "check that host, and the cable and switch on " + p.via
	}
	return c, true
}

// checkLinks reports the packet size that passes to other gateways. Links that are down are left to the check "proxies".
func checkLinks(all []path, mtu int) []api.Check {
	var fit, narrow []string
	least := mtu
	for _, p := range all {
		switch {
		case !p.isLink() || p.isDown():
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

// checkUnprobed reports the host's subnets in which no address is known to answer. For these it can only examine the routes.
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
				Hint: "fix this, unless devices are not meant to reach that network",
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
