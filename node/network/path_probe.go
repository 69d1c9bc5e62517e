package network

import (
	"context"
	"net/netip"
	"slices"
	"sync"
	"time"

	"gatemesh/cluster"
	"gatemesh/node/loop"
	"gatemesh/vpn"
	"gatemesh/vpn/tun"
)

const (
	attemptsPerRound = 3
	attemptInterval  = 500 * time.Millisecond
	maxTimerDelay    = 250 * time.Millisecond // a timer that fires later than this means that the process was stalled
	roundsToConfirm  = 2                      // consecutive rounds without a full-size reply before a failure counts
	maxSkipped       = 3                      // consecutive inconclusive rounds after which an earlier reply is no longer reported
	minLinkMTU       = 1024                   // bytes; if only smaller packets pass, the link is taken to be congested
)

// linkSizes are tried on a link that loses full-size packets. They are multiples of 16, to which WireGuard pads.
var linkSizes = []int{1408, 1376, 1344, 1312, 1280, 1248, 1216, 1152, minLinkMTU, vpn.MinEchoSize}

// prober probes one path once.
type prober struct {
	echo    func(ctx context.Context, size int) bool
	control func(context.Context) bool // pings the same address from the host itself; nil: not applicable
	full    int                        // bytes
	smaller []int
}

// sample is the result of one prober run.
type sample struct {
	size    int  // size of the largest answered echo; 0: none
	control bool // the control ping was answered
	late    bool // the gateway was overloaded, so replies may have been missed
}

// run sends one full-size echo. If that times out, it retries with echoes of all sizes. Late replies count until the last
// attempt ends.
func (p prober) run(ctx context.Context) (s sample) {
	var probes sync.WaitGroup
	defer probes.Wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	const controlAnswered = 0
	answers := make(chan int, attemptsPerRound*(len(p.smaller)+3))
	start := func(size int, probe func() bool) {
		probes.Go(func() {
			if probe() {
				answers <- size
			}
		})
	}
	for attempt := range attemptsPerRound {
		for _, size := range p.sizes(attempt) {
			start(size, func() bool { return p.echo(ctx, size) })
		}
		if attempt > 0 && p.control != nil {
			start(controlAnswered, func() bool { return p.control(ctx) })
		}
		due, timeout := time.Now().Add(attemptInterval), time.After(attemptInterval)
		for waiting := true; waiting; {
			select {
			case size := <-answers:
				if s.size, s.control = max(s.size, size), s.control || size == controlAnswered; size == p.full {
					return s
				}
			case <-timeout:
				waiting, s.late = false, s.late || time.Since(due) > maxTimerDelay
			case <-ctx.Done():
				return s
			}
		}
	}
	return s
}

// sizes returns the echo sizes of an attempt, largest first, because a full queue drops the end of a burst.
func (p prober) sizes(attempt int) []int {
	if attempt == 0 {
		return []int{p.full}
	}
	return append([]int{p.full, p.full}, slices.DeleteFunc(slices.Clone(p.smaller), func(n int) bool { return n >= p.full })...)
}

// path is a route through the host or a link to another gateway, with its probe results.
type path struct {
	tun.Path                       // zero for a link
	gateway      cluster.GatewayID // the peer, for a link
	name         string            // name of the gateway at the far end; "": none
	isRemembered bool              // probed because it answered earlier; see remembered
	listed       time.Time         // when the host last listed the address
	pathState
}

// pathState holds the probe results of a path.
type pathState struct {
	probed  time.Time // zero: never
	size    int       // see sample
	control bool
	misses  int       // consecutive rounds without a full-size reply
	empty   int       // consecutive rounds without any reply
	skipped int       // inconclusive rounds since the last result
	mtu     int       // confirmed size of the largest packet that passes; 0: full size, or nothing passes
	proven  bool      // any echo has ever been answered
	fitted  bool      // a full-size echo has ever been answered
	via     string    // interface of the last reply, or else of the last probe
	network networkID // the network that via led to at that time
	cause   string    // the host configuration that blocks all echoes; "": unknown
	certain bool      // cause is a fault, not the administrator's intent
}

func (p path) isLink() bool { return !p.gateway.IsZero() }

// after returns the path updated with the result of a round.
func (p path) after(s sample, full int, began time.Time) path {
	was := p.pathState
	p.pathState = pathState{
		probed: began, size: s.size, control: s.control, proven: was.proven || s.size > 0, fitted: was.fitted || s.size == full,
	}
	if p.via, p.network = was.via, was.network; s.size > 0 || !was.proven {
		p.via, p.network = p.Interface, networkOf(p.Path)
	}
	if s.size == full {
		return p
	}
	p.misses, p.mtu = was.misses+1, was.mtu
	if s.size == 0 {
		p.empty = was.empty + 1
	} else if s.size == was.size && (s.size >= minLinkMTU || !p.isLink()) {
		p.mtu = s.size
	}
	return p
}

// isDoubted reports whether the last result differs from what is reported, and awaits confirmation.
func (p path) isDoubted() bool {
	return p.empty > 0 && p.empty < roundsToConfirm || p.misses > 0 && p.size > 0 && p.mtu == 0
}

// isDown reports whether it is confirmed that no echo passes.
func (p path) isDown() bool { return p.empty >= roundsToConfirm }

// isBlocked reports whether the last round showed that this host drops device packets but not its own.
func (p path) isBlocked() bool { return p.empty > 0 && (p.control || p.Kind == tun.ToInner) }

// isDiverted reports whether the host has lost the link on which a remembered address answered. A probe would take another
// route, usually the default route, and an unrelated host might answer.
func (p path) isDiverted() bool { return p.isRemembered && p.Interface != p.via && !p.Subnet.IsValid() }

// passes reports whether p leads through the host and its last round was answered.
func (p path) passes() bool { return !p.isLink() && p.size > 0 }

// isForwarded reports whether the last round was answered from beyond the host.
func (p path) isForwarded() bool { return p.passes() && p.Kind != tun.ToInner }

// isFull reports whether a full-size echo was answered recently.
func (p path) isFull(mtu int) bool { return p.size == mtu && p.skipped < maxSkipped }

// isDue reports whether to probe p in this round. Addresses that have never answered are probed less often.
func (p path) isDue(now time.Time) bool {
	return p.proven || !p.isDown() || p.cause != "" || now.Sub(p.probed) > silentInterval-loop.Period/2
}

// remembered returns the addresses that answered earlier and must still be probed, even if the host has since lost the interface
// or route that led to them.
func remembered(was []path, neighbours []netip.Addr, now time.Time) (all []netip.Addr) {
	for _, p := range was {
		if p.proven && (p.Kind == tun.ToNeighbour && slices.Contains(neighbours, p.To) ||
			p.Kind == tun.ToRouter && (!p.isRemembered || now.Sub(p.listed) < routerMemory)) {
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
		if p.pathState = old.pathState; p.isRemembered {
			if p.Kind = old.Kind; old.isRemembered {
				p.listed = old.listed
			}
		}
	}
	return paths
}
