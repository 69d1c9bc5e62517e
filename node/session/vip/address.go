package vip

import (
	"cmp"
	"context"
	"net/netip"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	"gatemesh/node/api"
	"gatemesh/node/loop"
)

const (
	frameQueue  = 64
	hurriedStep = 10 * time.Millisecond
	linkTime    = 2 * time.Second // for a starting gateway to hear the holder's heartbeat; clouds drop probes
	refusalTime = 5 * time.Second // for which a gateway is unfit after its host refused the address
)

// address is one virtual address of this gateway.
type address struct {
	addr        netip.Addr
	link        Link
	wakeup      chan struct{} // capacity 1
	frames      chan Frame
	problem     atomic.Pointer[api.Error]
	hookFailure atomic.Pointer[hookFailure]

	// Only Keeper.keep uses the fields below.
	election         election
	carrier, refusal error
	checked, refused time.Time
}

// listen queues the frames of the segment until ctx ends.
func (k *Keeper) listen(ctx context.Context, a *address) {
	for {
		err := a.link.Listen(ctx, func(f Frame) {
			if f.Kind != Answer || !k.routed() {
				offer(a.frames, f)
			}
		})
		if loop.Sleep(ctx, repeatInterval) != nil {
			return
		}
		k.cfg.Log.Debug("cannot listen on the segment, retrying", "address", a.addr, "err", err)
	}
}

// keep runs the election for an address and performs its actions, until ctx ends.
func (k *Keeper) keep(ctx context.Context, a *address, hooks *errgroup.Group) {
	e := &a.election
	*e = election{self: k.cfg.Self, mac: a.link.MAC, own: Claim{Addr: a.addr}}
	stopHook, begin := func() {}, time.Now()
	for a.wait(ctx) {
		held, v := e.own.Holds, a.limit(k.view(a.addr), time.Now())
		v.Unsure = v.Unsure || k.routed() && time.Since(begin) < linkTime
		do := e.step(v, time.Now())
		k.perform(a, do)
		k.setOwn(e.own) // after perform: sessions use the address as soon as it is published
		if do.taken || !e.own.Holds {
			stopHook()
		}
		if do.taken && k.routed() {
			hook, stop := context.WithCancel(ctx)
			stopHook = stop
			hooks.Go(func() error { defer stop(); k.callHook(hook, a); return nil })
		}
		k.report(a, held)
	}
	k.perform(a, actions{remove: true})
}

// wait blocks until the next election step is due. It returns false if ctx has ended.
func (a *address) wait(ctx context.Context) bool {
	pause := stallGap
	if a.election.hurried(time.Now()) {
		pause = hurriedStep
	}
	select {
	case <-ctx.Done():
		return false
	case <-time.After(pause):
	case <-a.wakeup:
	case f := <-a.frames:
		a.election.hear(f, time.Now())
		time.Sleep(time.Millisecond) // bounds the cost of a flood
	}
	for range len(a.frames) {
		a.election.hear(<-a.frames, time.Now())
	}
	return true
}

// limit lowers the priority while the host or the hook fails.
func (a *address) limit(v view, now time.Time) view {
	if now.Sub(a.checked) >= repeatInterval {
		a.carrier, a.checked = a.link.Carrier(), now
	}
	if now.Sub(a.refused) >= refusalTime {
		a.refusal = nil
	}
	switch f := a.hookFailure.Load(); {
	case a.carrier != nil || a.refusal != nil:
		v.Priority = Unfit
	case f != nil && now.Sub(f.at) >= hookPenalty:
		a.hookFailure.CompareAndSwap(f, nil)
	case f != nil && f.count >= hookTries:
		v.Priority = min(v.Priority, Leaving)
	}
	return v
}

func (k *Keeper) perform(a *address, do actions) {
	var err error
	if do.remove {
		err = a.link.Remove()
	}
	if do.renew {
		if a.refusal = a.link.Renew(); a.refusal != nil {
			a.refused = time.Now()
			k.Wake()
			return
		}
	}
	if do.announce {
		err = cmp.Or(err, a.link.Send(Announcement))
	}
	if do.probe {
		err = cmp.Or(err, a.link.Send(Probe))
	}
	if err != nil { // the address expires by itself, and frames are repeated
		k.cfg.Log.Debug("cannot update or announce a virtual address", "address", a.addr, "err", err)
	}
}

// report logs what has changed in a step.
func (k *Keeper) report(a *address, held bool) {
	switch holds := a.election.own.Holds; {
	case holds && !held:
		k.cfg.Log.Info("virtual address taken", "address", a.addr, "interface", a.link.Interface)
	case held && !holds:
		k.cfg.Log.Info("virtual address given up", "address", a.addr)
	}
	p := a.diagnose(time.Now())
	if was := a.problem.Swap(p); p != nil && was == nil {
		k.cfg.Log.Warn("virtual address does not work here", "problem", p.Message, "hint", p.Hint)
	}
}

func (a *address) diagnose(now time.Time) *api.Error {
	switch e, hook := &a.election, a.hookFailure.Load(); {
	case a.carrier != nil || a.refusal != nil:
		return api.Hintf("see `ip address show "+a.link.Interface+"`; the gateway keeps trying",
			"cannot hold virtual address %s on %s: %w", a.addr, a.link.Interface, cmp.Or(a.carrier, a.refusal))
	case hook != nil:
		return api.Hintf("run the command of --virtual-address-hook by hand, followed by "+a.addr.String()+" "+a.link.Interface,
			"the hook for virtual address %s failed: %w", a.addr, hook.err)
	case e.foreign.within(2*patrolInterval, now) && e.foreign.span() > leftover:
		return foreignError(a.addr, e.foreign.from)
	case !e.probing.IsZero() && now.Sub(e.probing) > leftover && e.rival.within(objectionTime, now):
		return api.Hintf("see `gatemesh gateway list`; two clusters cannot share an address",
			"virtual address %s is held by a gateway with MAC %s that this one is not connected to", a.addr, e.rival.from)
	}
	return nil
}
