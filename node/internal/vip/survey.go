package vip

import (
	"context"
	"net/netip"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"
)

// Survey is what one gateway finds out about an address that an administrator wants to add.
type Survey struct {
	Obstacle string `cbor:"1,keyasint,omitempty"` // why the host cannot hold the address; "": it can
	MAC      MAC    `cbor:"2,keyasint"`           // of the interface; zero if the gateway has not probed
	User     MAC    `cbor:"3,keyasint"`           // of a host that uses the address; zero: none
	Probers  []MAC  `cbor:"4,keyasint,omitempty"` // of the gateways whose probes arrived meanwhile
}

// SurveyTime bounds the duration of [Keeper.Survey].
const SurveyTime = leftover + (longProbe+1)*probeInterval

// Survey checks whether this host can hold an address. It probes the address for a second or more, unless the gateway
// has a hook or takes part already. Gateways on one segment that do so at the same time hear each other.
func (k *Keeper) Survey(ctx context.Context, p netip.Prefix) Survey {
	if slices.Contains(k.Own(), p) {
		return Survey{}
	}
	link, err := k.open(p)
	if err != nil {
		return Survey{Obstacle: err.Error()}
	}
	if k.routed() {
		return Survey{}
	}
	heard := probe(ctx, link, longProbe)
	return Survey{MAC: link.MAC, User: heard.user, Probers: heard.probers}
}

const (
	probeInterval = 2 * probeWait
	shortProbe    = 3  // number of probes that find a host
	longProbe     = 10 // number of probes that overlap with those of other gateways
	maxProbers    = 256
)

// replies is what a gateway has heard while it probed an address.
type replies struct {
	user      MAC  // of the host that has the address; zero: none
	announced bool // that host is a running gateway, of any cluster
	probers   []MAC
}

// probe asks who has an address, until count probes in a row have no answer.
//
// An ordinary reply does not prove a conflict at once, because the kernel of a dead gateway keeps replying until the
// address expires. So a host counts only if its replies continue beyond that time.
func probe(ctx context.Context, segment Segment, count int) (heard replies) {
	ctx, stop := context.WithCancel(ctx)
	g, ctx := errgroup.WithContext(ctx)
	defer func() { stop(); _ = g.Wait() }()
	frames := make(chan Frame, frameQueue)
	g.Go(func() error { return segment.Listen(ctx, func(f Frame) { offer(frames, f) }) })
	tick := time.NewTicker(probeInterval)
	defer tick.Stop()
	for begin, unanswered := time.Now(), 0; unanswered <= count; {
		select {
		case <-ctx.Done():
			return heard // the election deals with an interface that is down, and probes again
		case <-tick.C:
			_ = segment.Send(Probe) // errors are left to the election, too
			unanswered++
		case f := <-frames:
			switch {
			case f.Kind == Announcement, f.Kind == Answer && time.Since(begin) > leftover:
				heard.user = f.From
				heard.announced = f.Kind == Announcement
				return heard
			case f.Kind == Answer:
				unanswered = 0
			case f.Kind == Probe && len(heard.probers) < maxProbers && !slices.Contains(heard.probers, f.From):
				heard.probers = append(heard.probers, f.From)
			}
		}
	}
	return heard
}
