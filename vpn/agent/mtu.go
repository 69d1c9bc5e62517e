package agent

import (
	"cmp"
	"context"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"

	"gatemesh/node/loop"
	"gatemesh/vpn/agent/control"
)

const (
	defaultMTU = 1420
	// minMTU is the lower bound of path MTU discovery. Below it, an interface loses its IPv6 addresses (RFC 8200).
	minMTU = 1280
	// mtuTries is how many pings of a size must be lost before that size counts as too large (MAX_PROBES of RFC 8899).
	mtuTries = 3
	// mtuRaiseWait is the delay before a lowered MTU is measured again (PMTU_RAISE_TIMER of RFC 8899).
	mtuRaiseWait = 10 * time.Minute
)

func configuredMTU(c control.Config) int { return cmp.Or(c.MTU, defaultMTU) }

// mtu returns the MTU for the device's interface.
func (a *Agent) mtu(c control.Config) int {
	return min(configuredMTU(c), cmp.Or(a.connection().pathMTU, configuredMTU(c)))
}

// probeSizes returns the packet sizes to probe, largest first: full, then multiples of 16, to which WireGuard pads.
func probeSizes(full int) []int {
	sizes := []int{full}
	for size := min(full-1, 1440) &^ 15; size >= minMTU; size -= 16 {
		sizes = append(sizes, size)
	}
	return sizes
}

// measurePath finds the path MTU whenever the path has changed, until ctx ends.
func (a *Agent) measurePath(ctx context.Context) {
	for {
		a.pathChanged.clear()
		full := configuredMTU(a.store.State().Config)
		var again <-chan time.Time
		switch mtu, ok := a.findMTU(ctx, full); {
		case !ok:
			again = time.After(retryWait)
		case mtu < full:
			a.setPathMTU(mtu)
			again = time.After(mtuRaiseWait)
		default:
			a.setPathMTU(0)
		}
		if !loop.Wait(ctx, a.pathChanged, again) {
			return
		}
	}
}

// findMTU returns the largest size between minMTU and full at which a ping is answered. It returns false if small pings are lost
// too, because then the size is not the cause.
func (a *Agent) findMTU(ctx context.Context, full int) (int, bool) {
	if full <= minMTU || a.pingSizes(ctx, []int{full})[0] {
		return full, true
	}
	sizes, best := append(probeSizes(full), 0), minMTU
	for range mtuTries {
		answered := a.pingSizes(ctx, sizes)
		if !answered[len(sizes)-1] || ctx.Err() != nil {
			return 0, false
		}
		if best = max(best, sizes[slices.Index(answered, true)]); best == full {
			break
		}
	}
	return best, true
}

// pingSizes sends one ping of each size at once, and reports which were answered.
func (a *Agent) pingSizes(ctx context.Context, sizes []int) []bool {
	ctx, cancel := context.WithTimeout(ctx, 2*a.pingGap())
	defer cancel()
	answered := make([]bool, len(sizes))
	var pings errgroup.Group
	for i, size := range sizes {
		pings.Go(func() error {
			_, err := a.client.Load().Ping(ctx, size)
			answered[i] = err == nil
			return nil
		})
	}
	_ = pings.Wait() // the goroutines return no errors
	return answered
}

// setPathMTU limits the interface's MTU; 0: no limit.
func (a *Agent) setPathMTU(mtu int) {
	a.mu.Lock()
	changed := a.current.pathMTU != mtu
	a.current.pathMTU = mtu
	a.mu.Unlock()
	if !changed {
		return
	}
	a.log.Info("the path's MTU has changed", "mtu", a.mtu(a.store.State().Config))
	if a.apply() != nil {
		a.outdated.raise() // follow reports the error and retries
	}
}
