package probe

import (
	"cmp"
	"context"
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"time"

	"gatemesh/internal/gateway"
	"gatemesh/internal/loop"
	"gatemesh/node/api"
	"gatemesh/node/internal/problem"
	"gatemesh/vpn"
	"gatemesh/vpn/kernel"
)

const (
	attemptsPerRound = 3
	attemptInterval  = 500 * time.Millisecond
	maxTimerDelay    = 250 * time.Millisecond // a timer that fires later than this means that the process was stalled
	roundsToConfirm  = 2                      // consecutive rounds without a full-size reply before a failure counts
	// consecutive inconclusive rounds after which an earlier reply is no longer reported
	maxSkipped = 3
	// in bytes; if only smaller packets pass, the link is assumed to be congested
	minLinkMTU       = 1024
	fullSizeInterval = time.Minute // between the full-size echoes on a path that works
)

// linkSizes are the packet sizes to try on a link that loses full-size packets. They are multiples of 16, because
// WireGuard pads to that.
var linkSizes = []int{1408, 1376, 1344, 1312, 1280, 1248, 1216, 1152, minLinkMTU, vpn.MinEchoSize}

// prober probes one path once.
type prober struct {
	echo    func(ctx context.Context, size int) bool
	control func(context.Context) bool // pings the same address from the host itself; nil: not applicable
	full    int                        // size of a full-size echo, in bytes
	smaller []int                      // sizes to search, largest first
	small   bool                       // begin with the smallest echo; see path.needsFullSize
}

// sample is the result of one prober run.
type sample struct {
	size    int  // size of the largest answered echo; 0: none
	control bool // the control ping was answered
	late    bool // the gateway was overloaded, so replies may have been missed
	small   bool // only the smallest echo was sent and answered, and size repeats the last measurement
}

// run sends one echo. If that times out, it retries with the full size and the smallest size. It tries the sizes in
// between only after a reply, so that a dead path costs little. Late replies count until the last attempt ends.
func (p prober) run(ctx context.Context) (s sample) {
	var probes sync.WaitGroup
	defer probes.Wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	const controlAnswered = 0
	answers := make(chan int, 2*attemptsPerRound*(len(p.smaller)+3))
	start := func(size int, probe func() bool) {
		probes.Go(func() {
			if probe() {
				answers <- size
			}
		})
	}
	send := func(sizes []int) {
		for _, size := range sizes {
			start(size, func() bool { return p.echo(ctx, size) })
		}
	}
	for attempt, attempts := 0, attemptsPerRound; attempt < attempts; attempt++ {
		send(p.sizes(attempt, s.size))
		if attempt > 0 && p.control != nil {
			start(controlAnswered, func() bool { return p.control(ctx) })
		}
		due := time.Now().Add(attemptInterval)
		timeout := time.After(attemptInterval)
		for waiting := true; waiting; {
			select {
			case size := <-answers:
				if p.small && attempt == 0 {
					return sample{size: p.full, small: true}
				}
				if search := p.sizesAbove(size); s.size == 0 && size != controlAnswered && len(search) > 0 {
					send(search)
					attempts = 2*attempt + 1 // the search may take as long as this reply
				}
				s.size, s.control = max(s.size, size), s.control || size == controlAnswered
				if size == p.full {
					return s
				}
			case <-timeout:
				waiting = false
				s.late = s.late || time.Since(due) > maxTimerDelay
			case <-ctx.Done():
				return s
			}
		}
	}
	return s
}

// sizes returns the echo sizes of an attempt, given the largest answered size so far. The largest comes first, because
// a full queue drops the end of a burst.
func (p prober) sizes(attempt, answered int) []int {
	if attempt == 0 && p.small {
		return []int{vpn.MinEchoSize}
	}
	if attempt == 0 {
		return []int{p.full}
	}
	smaller := p.sizesAbove(answered)
	if answered == 0 && len(smaller) > 0 {
		smaller = smaller[len(smaller)-1:]
	}
	return append([]int{p.full, p.full}, smaller...)
}

// sizesAbove returns the sizes to search between an answered size and the full size.
func (p prober) sizesAbove(answered int) []int {
	return slices.DeleteFunc(slices.Clone(p.smaller), func(n int) bool { return n <= answered || n >= p.full })
}

// path is a route through the host or a link to another gateway, with its probe results.
type path struct {
	kernel.Path             // zero for a link
	gateway      gateway.ID // the peer, for a link
	name         string     // name of the gateway at the far end; "": none
	isRemembered bool       // probed because it answered earlier; see the function remembered
	listed       time.Time  // when the host last listed the address
	firewall     string     // see blockingChain
	pathState
}

// pathState holds the probe results of a path.
type pathState struct {
	probed   time.Time // zero: never
	measured time.Time // when a full-size echo last passed; zero after a miss, or a change of the paths
	size     int       // see sample
	control  bool
	misses   int       // consecutive rounds without a full-size reply
	empty    int       // consecutive rounds without any reply
	skipped  int       // inconclusive rounds since the last result
	mtu      int       // confirmed size of the largest packet that passes; 0: full size, or nothing passes
	proven   bool      // any echo has ever been answered
	fitted   bool      // a full-size echo has ever been answered
	via      string    // interface of the last reply, or else of the last probe
	network  networkID // the network that the interface in p.via led to at that time
	cause    string    // the host configuration that blocks all echoes; "": unknown
	certain  bool      // p.cause is a fault, not the administrator's intent
}

func (p path) isLink() bool { return !p.gateway.IsZero() }

// after returns the path updated with the result of a round.
func (p path) after(s sample, full int, began time.Time) path {
	was := p.pathState
	p.pathState = pathState{
		probed: began, size: s.size, control: s.control, proven: was.proven || s.size > 0,
		fitted: was.fitted || s.size == full,
	}
	p.via, p.network = was.via, was.network
	if s.size > 0 || !was.proven {
		p.via, p.network = p.Interface, networkOf(p.Path)
	}
	if s.size == full {
		p.measured = began
		if s.small {
			p.measured = was.measured
		}
		return p
	}
	p.misses = was.misses + 1
	p.mtu = was.mtu
	if s.size == 0 {
		p.empty = was.empty + 1
	} else if s.size == was.size && (s.size >= minLinkMTU || !p.isLink()) {
		p.mtu = s.size
	}
	return p
}

// needsFullSize reports whether the next probe must have the full size. The parameter linked is when the gateway at the
// far end came up; zero if p is no link.
func (p path) needsFullSize(linked, now time.Time) bool {
	return p.skipped > 0 || !p.measured.After(linked) || now.Sub(p.measured) > fullSizeInterval-loop.Period/2
}

// isDoubted reports whether the last result differs from what is reported, and awaits confirmation.
func (p path) isDoubted() bool {
	return (p.empty > 0 && p.empty < roundsToConfirm) || (p.misses > 0 && p.size > 0 && p.mtu == 0)
}

// isDown reports whether it is confirmed that no echo passes.
func (p path) isDown() bool { return p.empty >= roundsToConfirm }

// isBlocked reports whether the last round showed that this host drops device packets but not its own.
func (p path) isBlocked() bool { return p.empty > 0 && (p.control || p.Kind == kernel.ToInner) }

// isDiverted reports whether the host has lost the link on which a remembered address answered. A probe of that address
// would now take another route, usually the default route, and an unrelated host might answer.
func (p path) isDiverted() bool { return p.isRemembered && p.Interface != p.via && !p.Subnet.IsValid() }

// passes reports whether p leads through the host and its last round was answered.
func (p path) passes() bool { return !p.isLink() && p.size > 0 }

// isForwarded reports whether the last round was answered from beyond the host.
func (p path) isForwarded() bool { return p.passes() && p.Kind != kernel.ToInner }

// isFull reports whether a full-size echo was answered recently.
func (p path) isFull(mtu int) bool { return p.size == mtu && p.skipped < maxSkipped }

// isDue reports whether to probe p in this round. Addresses that have never answered are probed less often.
func (p path) isDue(now time.Time) bool {
	return p.proven || !p.isDown() || p.cause != "" || p.firewall != "" ||
		now.Sub(p.probed) > silentInterval-loop.Period/2
}

// A gateway with more than maxLinksAtOnce working links probes only linksPerRound of them in a round, so that the
// echoes do not grow with the cluster.
const (
	maxLinksAtOnce = 3
	linksPerRound  = 2
)

// restingLinks returns the gateways whose links skip this round. Those are the most recently probed of the links that
// passed their last probe.
func restingLinks(paths []path) map[gateway.ID]bool {
	working := slices.DeleteFunc(slices.Clone(paths), func(p path) bool {
		return !p.isLink() || !p.fitted || p.misses+p.skipped > 0
	})
	if len(working) <= maxLinksAtOnce {
		return nil
	}
	slices.SortStableFunc(working, func(a, b path) int { return a.probed.Compare(b.probed) })
	resting := map[gateway.ID]bool{}
	for _, p := range working[linksPerRound:] {
		resting[p.gateway] = true
	}
	return resting
}

// remembered returns the addresses that answered earlier and must still be probed, even if the host has since lost the
// interface or route that led to them.
func remembered(was []path, neighbours []netip.Addr, now time.Time) (all []netip.Addr) {
	for _, p := range was {
		if p.proven && ((p.Kind == kernel.ToNeighbour && slices.Contains(neighbours, p.To)) ||
			(p.Kind == kernel.ToRouter && (!p.isRemembered || now.Sub(p.listed) < routerMemory))) {
			all = append(all, p.To)
		}
	}
	return all
}

// inherit copies the probe state of the previous paths to the matching new paths.
func inherit(paths, was []path) []path {
	for i := range paths {
		p := &paths[i]
		j := slices.IndexFunc(was, func(w path) bool { return w.gateway == p.gateway && w.To == p.To })
		if j < 0 {
			continue
		}
		old := was[j]
		p.pathState = old.pathState
		p.measured = time.Time{}
		if p.isRemembered {
			p.Kind = old.Kind
			if old.isRemembered {
				p.listed = old.listed
			}
		}
	}
	return paths
}

// blockingChain returns a chain of the host's firewall that forwards no TCP connection along p, or "". Such a path
// fails even if the chain forwards pings, as ufw does.
func (p path) blockingChain(host kernel.Status) string {
	chains := host.Blocking6
	if p.To.Is4() {
		chains = host.Blocking4
	}
	if p.isLink() || p.Kind == kernel.ToInner || len(chains) == 0 {
		return ""
	}
	return chains[0]
}

// explained returns a failed path with its cause filled in, if the host's configuration reveals one. It skips addresses
// that have never answered any ping, unless the firewall blocks IPv4.
func (p path) explained(explain func(kernel.Path) string) path {
	if p.firewall != "" && (p.proven || p.control || p.To.Is4()) {
		p.cause = "chain " + p.firewall + " of the host's firewall drops them"
		p.certain = true
		return p
	}
	if !p.proven && !p.isBlocked() {
		return p
	}
	lastWorking := p.Path
	lastWorking.Interface = p.via
	p.cause = explain(lastWorking)
	p.certain = p.cause != "" && (p.proven || p.Kind == kernel.ToInner)
	return p
}

// finding classifies a path through the host after a round without a reply.
type finding uint8

const (
	harmless   finding = iota
	unanswered         // answered earlier, but now even the host's own ping gets no reply; the fault may be anywhere
	// dropped by this host, perhaps on purpose (the path never passed, other paths pass, or only ICMP may be filtered)
	filtered
	broken // this host does not forward device packets, and its configuration shows why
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
	case p.isBlocked() && (p.proven || (!sibling && !isVouchedFor(p, all))):
		return filtered
	// kernel.ToHost has its own check
	case p.proven && ((p.Kind == kernel.ToRouter && !p.isRemembered) || (p.Kind != kernel.ToHost && !sibling)):
		return unanswered
	}
	return harmless
}

// isVouchedFor reports whether the failure of path p may be intended. That requires a configured probe target that
// answers in the same IP family as p. The answer proves that the host forwards device traffic in general, so a firewall
// may be blocking only p.
func isVouchedFor(p path, all []path) bool {
	return p.Kind != kernel.ToInner && p.cause == "" &&
		slices.ContainsFunc(all, func(q path) bool {
			return q.Kind == kernel.ToHost && q.size > 0 && q.To.Is4() == p.To.Is4()
		})
}

// pathAssessment is the conclusion about the host from one round.
type pathAssessment struct {
	fault   string      // why devices should move to another gateway; "": no fault
	lost    []networkID // networks of the broken paths
	local   bool        // the host's firewall breaks an IPv4 path, so no peer needs to show that the network is there
	passing []networkID // networks that this gateway reaches; evidence for a peer that considers evacuating
	vouches bool        // healthy enough that an evacuated peer may stay evacuated; true if passing is not empty
}

// assessPaths summarizes a round. A faulty peer uses the result to decide whether to evacuate its devices. To start an
// evacuation, the peer needs this gateway's v.passing. To stay evacuated, it needs only v.vouches, which is the weaker
// condition.
//
// An unanswered path clears v.passing. It also clears v.vouches, but only if the host is confirmed to forward nothing.
func assessPaths(all []path) (v pathAssessment) {
	forwards := slices.ContainsFunc(all, func(p path) bool {
		return !p.isLink() && p.Kind != kernel.ToInner && p.proven && !p.isDown()
	})
	doubted, unfit := false, false
	for _, p := range all {
		switch findingOf(p, all) {
		case broken:
			v.fault, v.lost = cmp.Or(v.fault, p.problem()), append(v.lost, p.network)
			v.local = v.local || (p.firewall != "" && p.To.Is4()) // a peer may have no IPv6 either
		case filtered:
			unfit = true
		case unanswered:
			// An unanswered neighbour alone does not clear v.passing. The neighbour may be a faulty gateway, which can
			// evacuate its devices only if this gateway reports passing networks.
			doubted = doubted || p.Kind != kernel.ToNeighbour
			unfit = unfit || !forwards
		case harmless:
			if p.passes() && !slices.Contains(v.passing, p.network) {
				v.passing = append(v.passing, p.network)
			}
		}
	}
	v.vouches = len(v.passing) > 0 && !unfit
	if doubted || unfit {
		v.passing = nil
	}
	return v
}

// isOutage reports whether a broken path counts as a failure of the whole gateway. It does if the gateway has evacuated
// its devices (the "away" flag), or if the host forwards on no path. In other cases the gateway may still be useful,
// because its devices may not need the broken path.
func isOutage(all []path, away bool) bool { return away || !slices.ContainsFunc(all, path.isForwarded) }

// String describes the destination of the path.
func (p path) String() string {
	switch {
	case p.isLink():
		return p.name
	case p.Kind == kernel.ToInner:
		return fmt.Sprintf("this gateway at %s", p.To)
	case p.Kind == kernel.ToRouter:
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
	case p.cause != "" && p.firewall != "":
		return fmt.Sprintf("a device's connections cannot reach %v: %s", p, p.cause)
	case p.cause != "":
		return text + ": " + p.cause
	case p.Kind == kernel.ToInner:
		return text + ": the host's firewall drops it on input or output"
	case p.control:
		return text + ", but the host's own ping does: the host's firewall or NAT drops forwarded packets"
	}
	return fmt.Sprintf("%v has stopped answering pings, both from devices and from this host", p)
}

// checkPaths reports confirmed results. It returns one check for each interface and kind of problem. If there is no
// problem, it lists the paths that passed.
func checkPaths(all []path, mtu int, evacuation evacuationState) (checks []api.Check) {
	var passed []string
	reported := map[string]bool{}
	for _, p := range all {
		if p.isFull(mtu) && !p.isLink() {
			passed = append(passed, p.String())
		}
		c, ok := checkPath(p, findingOf(p, all), mtu, isOutage(all, evacuation.away), evacuation.away)
		if key := p.via + " " + c.Result + c.Hint; ok && !reported[key] {
			checks = append(checks, c)
			reported[key] = true
		}
	}
	switch {
	case evacuation.away && !slices.ContainsFunc(checks, problem.PathFails.Is):
		checks = append(checks, problem.GatewayRecovering.New(
			fmt.Sprintf("probes through this host succeed again; this gateway takes devices again once no probe has failed for %v", evacuation.hold),
			"wait; the delay doubles each time the probes fail again soon after a recovery"))
	case len(checks) == 0 && len(passed) > 0:
		checks = append(checks,
			problem.Passed("path", "a device's ping of %d bytes is answered by %s", mtu, strings.Join(passed, ", ")))
	}
	return append(checks, checkLinks(all, mtu)...)
}

// checkPath returns the problem of a path through the host, if it has one.
func checkPath(p path, f finding, mtu int, outage, away bool) (c api.Check, ok bool) {
	switch {
	case p.isLink():
		return c, false
	// some hosts ignore large pings
	case p.mtu != 0 && p.size > 0 && (p.fitted || (p.Kind != kernel.ToRouter && p.Kind != kernel.ToHost)):
		return problem.PathMTU.New(
			fmt.Sprintf("small pings are answered by %v, but those of %d bytes are lost without an ICMP error", p, mtu),
			"give all interfaces and switches of that link the same MTU"), true
	case !p.isDown() || f == harmless:
		return c, false
	}
	c = problem.PathDegraded.New(p.problem(), "")
	switch f {
	case broken:
		c.Hint = "undo the last change to the host's firewall or routes (`nft list ruleset`, `ip rule`, `ip route`); if the change is intended, restart the gateway"
		if p.firewall != "" {
			c.Hint = "let the firewall forward the traffic of devices; the problem firewall-blocks says how"
		}
		if outage {
			c = problem.PathFails.New(c.Text, c.Hint)
		}
		if away {
			c.Text += "; this gateway leaves its devices to other gateways"
		}
	case filtered:
		c.Hint = fmt.Sprintf("see `nft list ruleset` and `ip rule`; if the filtering is intended, let ICMP echo pass from %s, the source of these probes",
			p.From)
	default:
		c.Hint = "check that host, and the cable and switch on " + p.via
	}
	return c, true
}

// checkLinks reports the packet size that passes to other gateways. Links that are down are left to the problem
// proxy-blocked.
func checkLinks(all []path, mtu int) []api.Check {
	var fit, narrow []string
	least := mtu
	for _, p := range all {
		switch {
		case !p.isLink() || p.isDown():
		case p.mtu != 0:
			narrow = append(narrow, p.name)
			least = min(least, p.mtu)
		case p.isFull(mtu):
			fit = append(fit, p.name)
		}
	}
	slices.Sort(fit)
	slices.Sort(narrow)
	switch {
	case len(narrow) > 0:
		return []api.Check{problem.PathMTU.New(
			fmt.Sprintf("packets of %d bytes are lost on the way to or from %s, but packets of %d bytes pass; trunks carry smaller TCP "+
				"segments, and other large packets take the mesh connection", mtu, strings.Join(narrow, ", "), least),
			fmt.Sprintf("raise the MTU of that link; if devices use it too, give them `MTU = %d`", least))}
	case len(fit) > 0:
		return []api.Check{
			problem.Passed("MTU", "packets of %d bytes pass to and from %s", mtu, api.NameFew(fit)),
		}
	}
	return nil
}

// checkUnprobed reports the host's subnets in which no address is known to answer pings. For these subnets, only the
// routes can be examined.
func checkUnprobed(all []path, subnets []kernel.Path, explain func(kernel.Path) string) (checks []api.Check) {
	var names []string
	for _, s := range subnets {
		probed := func(p path) bool {
			return ((p.proven || p.isBlocked()) && p.via == s.Interface && p.To.Is4() == s.To.Is4()) ||
				(p.passes() && s.Subnet.Contains(p.To)) // by a policy route over another interface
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
			checks = append(checks, problem.PathDoubtful.New(fmt.Sprintf("devices cannot reach the network on %s: %s",
				s.Interface, why),
				"fix this, unless devices are not meant to reach that network"))
		}
	}
	if len(checks) > 0 || len(names) == 0 {
		return checks
	}
	return []api.Check{problem.Passed("path",
		"not probed: %s, where no address is known to answer pings; set a probe target with `gatemesh gateway set NAME --probe`", strings.Join(names, ", "))}
}
