package vip

import (
	"context"
	"errors"
	"net/netip"
	"time"

	"golang.org/x/sync/errgroup"

	"gatemesh/node/api"
)

// ErrNoNetwork is wrapped by the error of [Keeper.Prepare] if that may succeed once the host's network is up.
var ErrNoNetwork = errors.New("this host has no address of that IP version yet")

// Link is the network interface on which this host can hold one virtual address. It need not be closed.
type Link struct {
	Interface string
	MAC       MAC
	Host
	Segment
}

// Host assigns the address to an interface.
type Host interface {
	// Carrier returns an error while the interface is missing, down or unplugged.
	Carrier() error
	// Renew adds the address, or extends it, for one Lifetime from now.
	Renew() error
	// Remove removes the address if it is present.
	Remove() error
}

// Segment sends and receives frames about the address.
type Segment interface {
	// Listen calls hear for the frames of other hosts until ctx ends or the interface fails.
	Listen(ctx context.Context, hear func(Frame)) error
	// Send sends a Probe or an Announcement. It may fail unless Listen runs.
	Send(Kind) error
}

// OpenFunc returns the Link for an address. If routed is set, a cloud provider routes the address to the host, so it need not be
// within an interface's prefix.
type OpenFunc func(address netip.Prefix, routed bool) (Link, error)

// checkFree returns an error if a host other than a gateway uses the address. While a kernel replies, it waits long enough for a
// dead gateway's address to expire; otherwise it returns after three unanswered probes.
func checkFree(ctx context.Context, addr netip.Addr, segment Segment) error {
	const interval = 2 * probeWait
	ctx, stop := context.WithCancel(ctx)
	g, ctx := errgroup.WithContext(ctx)
	defer func() { stop(); _ = g.Wait() }()
	frames := make(chan Frame, frameQueue)
	g.Go(func() error { return segment.Listen(ctx, func(f Frame) { offer(frames, f) }) })
	tick := time.NewTicker(interval)
	defer tick.Stop()
	for begin, unanswered := time.Now(), 0; unanswered <= 3; {
		select {
		case <-ctx.Done():
			return nil // the election deals with an interface that is down, and probes again
		case <-tick.C:
			_ = segment.Send(Probe) // errors are left to the election, too
			unanswered++
		case f := <-frames:
			switch {
			case f.Kind == Announcement:
				return nil
			case f.Kind == Answer && time.Since(begin) > leftover:
				return foreignError(addr, f.From)
			case f.Kind == Answer:
				unanswered = 0
			}
		}
	}
	return nil
}

func foreignError(addr netip.Addr, at MAC) *api.Error {
	return api.Hintf("choose a free address outside the DHCP range, or remove the address from that host",
		"virtual address %s is in use by the host with MAC %s", addr, at)
}

// offer sends unless the channel is full.
func offer[T any](c chan<- T, v T) {
	select {
	case c <- v:
	default:
	}
}
