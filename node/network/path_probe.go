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
	maxTimerDelay    = 250 * time.Millisecond // a timer that is later shows that the process did not run
	roundsToConfirm  = 2                      // in a row without a full-size reply, before anything is said or done
	maxSkipped       = 3                      // inconclusive rounds in a row, after which an earlier reply is no longer reported
	minLinkMTU       = 1024                   // bytes; if only smaller packets pass, the link is taken to be congested
)

// linkSizes are tried on a link that loses full-size packets. They are multiples of 16, to which WireGuard pads.
var linkSizes = []int{1408, 1376, 1344, 1312, 1280, 1248, 1216, 1152, minLinkMTU, vpn.MinEchoSize}

// prober probes one path once.
type prober struct {
	echo    func(ctx context.Context, size int) bool
	control func(context.Context) bool // reaches the same address from the host itself; nil: there is no such way
	full    int                        // bytes
	smaller []int
}

// sample is the result of a prober.
type sample struct {
	size    int  // of the largest echo that was answered; 0: none was
	control bool // was answered
	late    bool // the gateway was overloaded, so replies may have been missed
}

// run sends one full-size echo. Only if that is not answered in time, it sends more, of all sizes. A reply counts until the
// last attempt has ended.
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

// sizes returns the echoes of an attempt, the largest first, because a full queue drops the end of a burst.
func (p prober) sizes(attempt int) []int {
	if attempt == 0 {
		return []int{p.full}
	}
	return append([]int{p.full, p.full}, slices.DeleteFunc(slices.Clone(p.smaller), func(n int) bool { return n >= p.full })...)
}

// path is a way through the host, or a link to another gateway, and what its probes have shown.
type path struct {
	tun.Path                   // zero for a link
	gateway  cluster.GatewayID // of a link
	name     string            // of the gateway at its end; "": none
	recalled bool              // the host may no longer list it; see remembered
	listed   time.Time         // when it last did
	pathState
}

// pathState is what the probes of a path have shown.
type pathState struct {
	probed  time.Time // zero: never
	size    int       // see sample
	control bool
	misses  int       // rounds in a row without a full-size reply
	empty   int       // rounds in a row without any reply
	skipped int       // inconclusive rounds since the last result
	mtu     int       // confirmed size of the largest packet that passes; 0: full size, or nothing passes
	proven  bool      // an echo has ever been answered
	fitted  bool      // a full-size one has
	via     string    // the interface by which it last answered, or else by which it was last probed
	network networkID // at the same time
	cause   string    // what in the host keeps all echoes from passing; "": not known
	certain bool      // the cause is no choice of the administrator
}

func (p path) isLink() bool { return !p.gateway.IsZero() }

// after returns the path after a round that began at a time.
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

// isLost reports whether it is confirmed that nothing passes.
func (p path) isLost() bool { return p.empty >= roundsToConfirm }

// isBlocked reports whether the last round has shown that this host drops the packets of devices, but not its own.
func (p path) isBlocked() bool { return p.empty > 0 && (p.control || p.Kind == tun.ToInner) }

// isDiverted reports whether the host has lost the link on which a remembered address has answered. A probe would take another
// route, usually the default route, and might be answered by a stranger.
func (p path) isDiverted() bool { return p.recalled && p.Interface != p.via && !p.Subnet.IsValid() }

// passes reports whether the last round through the host was answered.
func (p path) passes() bool { return !p.isLink() && p.size > 0 }

// isForwarded reports whether the last round was answered from beyond the host.
func (p path) isForwarded() bool { return p.passes() && p.Kind != tun.ToInner }

// isFull reports whether a full-size echo was answered lately.
func (p path) isFull(mtu int) bool { return p.size == mtu && p.skipped < maxSkipped }

// isDue spares addresses that answer nobody.
func (p path) isDue(now time.Time) bool {
	return p.proven || !p.isLost() || p.cause != "" || now.Sub(p.probed) > silentInterval-loop.Period/2
}

// remembered returns the addresses that have answered and are still to be probed, even if the host has lost the interface or
// the route by which they were found.
func remembered(was []path, neighbours []netip.Addr, now time.Time) (all []netip.Addr) {
	for _, p := range was {
		if p.proven && (p.Kind == tun.ToNeighbour && slices.Contains(neighbours, p.To) ||
			p.Kind == tun.ToRouter && (!p.recalled || now.Sub(p.listed) < routerMemory)) {
			all = append(all, p.To)
		}
	}
	return all
}

// inherit gives new paths what is known of them.
func inherit(paths, was []path) []path {
	for i := range paths {
		p := &paths[i]
		j := slices.IndexFunc(was, func(w path) bool { return w.gateway == p.gateway && w.To == p.To })
		if j < 0 {
			continue
		}
		old := was[j]
		if p.pathState = old.pathState; p.recalled {
			if p.Kind = old.Kind; old.recalled {
				p.listed = old.listed
			}
		}
	}
	return paths
}
