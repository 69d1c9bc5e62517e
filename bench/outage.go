package bench

import (
	"cmp"
	"context"
	"fmt"
	"math"
	"slices"
	"sync"
	"time"

	"gatemesh/internal/fault"
	"gatemesh/internal/loop"
	"gatemesh/node/api"
	"gatemesh/node/api/rpc"
)

const (
	minInterval = 10 * time.Millisecond  // minimum time between one device's pings, unless Config.Interval is set
	minPingGap  = 200 * time.Microsecond // minimum time between any two pings
	calm        = time.Second            // warm-up before the gateway is taken down
	forPerson   = 5 * time.Minute        // time for the user to stop a gateway
	forDrain    = 2 * time.Minute
)

// outage is what the devices observed while a gateway went down.
type outage struct {
	gateway      string
	moved        int          // number of devices that the gateway served
	silent       int          // number of devices, on any gateway, that got no replies at the end
	gaps, others Distribution // longest gaps of the gateway's devices and of the others, excluding silent devices
	pings        *pings
	gone         time.Duration // time by which the gateway had stopped serving
	stopped      time.Duration // when the pings stopped
}

// failover measures how long devices get no replies when their gateway dies.
func (r *run) failover(ctx context.Context) error {
	cause, verb := r.askToStop, "is stopped"
	if r.cluster.own != nil {
		cause, verb = r.kill, "is killed"
	}
	o, err := r.outage(ctx, verb, cause)
	if err != nil {
		return err
	}
	r.result.Summary = fmt.Sprintf("%s of %s served again", share(o.gaps.Count, o.moved, "device"), o.gateway)
	if o.gaps.Count > 0 {
		r.result.Summary += fmt.Sprintf(": the median outage was %s, the longest %s", ms(o.gaps.Median), ms(o.gaps.Max))
	}
	r.result.Summary += "."
	gateways, _ := r.api.gateways(ctx)         // on error, checkFailover skips its state checks
	unmeasured := r.checkFailover(o, gateways) // may add a note, also to the result of a failed run
	if err := r.checkRecovery(o); err != nil {
		return err
	}
	return unmeasured
}

// checkFailover returns an error if what the run measured was not a failover.
func (r *run) checkFailover(o outage, gateways []api.Gateway) error {
	const again = "run it again, and `kill -9` the gateway that it names"
	switch i := slices.IndexFunc(gateways, func(g api.Gateway) bool { return g.Name == o.gateway }); {
	case o.moved == 0:
		return fault.Hintf(again, "no failover was measured: gateway %s served none of the run's devices", o.gateway)
	case i < 0 || r.cluster.own != nil:
	case gateways[i].State == api.Left, gateways[i].State == api.Stopped:
		return fault.Hintf(again, "no failover was measured: gateway %s has shut down gracefully", o.gateway)
	case gateways[i].State == api.Alive:
		note := fmt.Sprintf("Gateway %s is up again. Unless it was killed and has restarted, no failover was measured.",
			o.gateway)
		r.result.Notes = append(r.result.Notes, note)
	}
	return nil
}

func (r *run) kill(_ context.Context, target api.Gateway) (string, error) {
	r.mu.Lock()
	r.killed = target.Name
	r.mu.Unlock()
	r.note("killed gateway %s", target.Name)
	r.cluster.own.named(target.Name).kill()
	return target.Name, nil
}

// askToStop asks the user to stop target, and waits until any gateway is down.
func (r *run) askToStop(ctx context.Context, target api.Gateway) (string, error) {
	r.mu.Lock()
	r.lost = ""
	r.mu.Unlock()
	r.Progress.say("Stop gateway %s on host %s now: `kill -9` its process, or cut its power or network. Ctrl-C there would drain it instead.",
		target.Name, target.Hostname)
	r.Progress.show(func() string { return "waiting for you to stop gateway " + target.Name })
	if !until(ctx, forPerson, func() bool { return r.lastDown() != "" }) {
		if err := ctx.Err(); err != nil {
			return "", err
		}
		return "", fault.Hintf("run it again, and stop a gateway when prompted",
			"no gateway has stopped within %s", span(forPerson))
	}
	return r.lastDown(), nil
}

// drain measures what devices lose when their gateway is drained.
func (r *run) drain(ctx context.Context) (err error) {
	var drained api.Drained
	var took time.Duration
	var asked api.Gateway
	defer func() {
		if asked.ID != "" {
			err = r.undrain(context.WithoutCancel(ctx), asked, err)
		}
	}()
	o, err := r.outage(ctx, "is drained", func(ctx context.Context, target api.Gateway) (string, error) {
		if r.cluster.own == nil {
			r.Progress.say("if this run is killed, end the drain with: %s", r.undrainCommand(target))
		}
		r.note("draining gateway %s", target.Name)
		r.Progress.show(func() string { return "waiting for the drain" })
		began := time.Now()
		asked = target
		var err error
		drained, err = r.askDrain(ctx, target)
		if denied(err) {
			asked = api.Gateway{}
		}
		took = time.Since(began)
		return target.Name, err
	})
	if err != nil {
		return err
	}
	res := &r.result
	res.Summary = fmt.Sprintf("The drain of %s moved %s in %s, and %d of %d pings were lost.",
		o.gateway, count(drained.Moved, "device"), span(took),
		o.pings.lost(), o.pings.sent.Load())
	res.figure("drain_s", "the drain took", took.Seconds(), span(took))
	res.figure("moved", "devices moved", float64(drained.Moved), fmt.Sprint(drained.Moved))
	res.figure("left", "left behind", float64(drained.Left), fmt.Sprint(drained.Left))
	for _, l := range drained.LeftBehind {
		res.Notes = append(res.Notes,
			fmt.Sprintf("%s left behind: %s.", count(len(l.Devices)+l.Unnamed, "device"), l.Reason))
	}
	return r.checkRecovery(o)
}

// askDrain drains gateway g. It waits for the drain request to finish even if ctx is cancelled. An abandoned request
// could reach the gateway after undrain, and leave the gateway drained. If ctx is cancelled, askDrain concurrently
// sends a request to end the drain, and does not retry the drain request at other gateways.
func (r *run) askDrain(ctx context.Context, g api.Gateway) (drained api.Drained, err error) {
	undone := make(chan struct{})
	stop := context.AfterFunc(ctx, func() {
		defer close(undone)
		c := r.cluster.newCaller()
		defer c.close()
		_ = c.endDrain(context.WithoutCancel(ctx), g) // undrain repeats it
	})
	err = r.api.ask(ctx, forDrain, func(ctx context.Context, s *rpc.Client) (err error) {
		ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), forDrain)
		defer cancel()
		drained, err = api.DrainGateway.Call(ctx, s, "", api.Drain{Gateway: g.ID})
		return err
	})
	if !stop() {
		<-undone
	}
	return drained, err
}

func (c *caller) endDrain(ctx context.Context, g api.Gateway) error {
	return c.ask(ctx, slowAnswer, func(ctx context.Context, s *rpc.Client) error {
		_, err := api.DrainGateway.Call(ctx, s, "", api.Drain{Gateway: g.ID, Undo: true})
		return err
	})
}

func (r *run) undrainCommand(g api.Gateway) string { return r.Command + " drain --undo " + g.ID }

// undrain ends the drain of gateway g. The parameter earlier is the run's error so far. On success, undrain returns
// that error unchanged. On failure, it prints that error and returns its own.
func (r *run) undrain(ctx context.Context, g api.Gateway, earlier error) error {
	if r.cluster.own != nil {
		return earlier
	}
	err := r.api.endDrain(ctx, g)
	for failed := time.Now(); err != nil && !denied(err) && time.Since(failed) < retryFor; {
		time.Sleep(retryGap)
		err = r.api.endDrain(ctx, g)
	}
	if err != nil {
		r.printError(earlier)
		return fault.Hintf("end the drain with `"+r.undrainCommand(g)+"`, or restart the gateway",
			"gateway %s may still be drained: %w", g.Name, err)
	}
	r.Progress.say("gateway %s accepts devices again", g.Name)
	return earlier
}

// outage makes all devices send pings, calls the function cause to take a gateway down, and waits until the devices are
// served again. The function cause must return the gateway's name once the gateway has stopped serving.
func (r *run) outage(
	ctx context.Context, verb string, cause func(context.Context, api.Gateway) (string, error),
) (o outage, err error) {
	devices, err := r.connectAll(ctx)
	if err != nil {
		return o, err
	}
	f := &r.fleet
	interval := r.interval(len(devices))
	r.begin(ctx)
	o.pings = f.countPings()
	pinging, stop := context.WithCancel(ctx)
	var pinger sync.WaitGroup
	defer pinger.Wait()
	defer stop()
	pinger.Go(func() { r.sendPings(pinging, devices, math.MaxInt64, float64(interval)/float64(len(devices)), MinSize) })
	r.Progress.show(func() string { return "pinging" })
	if loop.Sleep(ctx, max(calm, interval)) != nil {
		return o, ctx.Err()
	}
	before := r.servingGateways(ctx, devices)
	gateways, err := r.api.gateways(ctx)
	if err != nil {
		return o, err
	}
	target, err := chooseTarget(gateways, before, r.Target, r.cluster.asked())
	if err != nil {
		return o, err
	}
	if err := r.checkNotOnlyServer(target.Name); err != nil {
		return o, err
	}
	if o.gateway, err = cause(ctx, target); err != nil {
		return o, err
	}
	o.gone = f.now()
	r.Progress.show(func() string {
		return fmt.Sprintf("pinging: %s without answers", count(len(silent(devices, o.gone)), "device"))
	})
	settling, err := r.awaitRecovery(ctx, devices, o.gone, settleTime(interval))
	if err != nil {
		return o, err
	}
	stop()
	pinger.Wait()
	o.stopped = f.now()
	r.end(ctx)
	o.pings.await()
	o.sortDevices(devices, before, settling)
	r.countDevices(before, true)
	r.countDevices(r.servingGateways(ctx, devices), false)
	r.result.Title = fmt.Sprintf("%s pinging every %s while %s %s",
		count(len(devices), "device"), span(interval), o.gateway, verb)
	r.reportOutage(o, interval)
	return o, nil
}

// awaitRecovery waits until each device has a reply to a ping sent after its gateway was gone, or until the timeout. It
// then waits for the duration settle, so that a second gap is measured too, and returns when that period began. If a
// second gap spans the whole period, as on an overloaded machine, the period is extended to the end of the gap, again
// until the timeout.
func (r *run) awaitRecovery(
	ctx context.Context, devices []*fleetDevice, gone, settle time.Duration,
) (time.Duration, error) {
	until(ctx, r.Timeout, func() bool { return len(silent(devices, gone)) == 0 })
	settling := r.fleet.now()
	if err := loop.Sleep(ctx, settle); err != nil {
		return settling, err
	}
	silentAgain := func(d record) bool { return d.answered >= gone && d.heard < settling }
	until(ctx, r.Timeout, func() bool { return len(filterDevices(devices, silentAgain)) == 0 })
	return settling, ctx.Err()
}

// chooseTarget returns the gateway to take down. If no gateway is named, it picks the gateway that serves the most
// devices of the run. The gateway used for API calls is the last choice, because the run may have no other gateway
// through which to remove its devices.
func chooseTarget(gateways []api.Gateway, serving map[string]string, named, asked string) (api.Gateway, error) {
	gateways = slices.DeleteFunc(slices.Clone(gateways), func(g api.Gateway) bool {
		return !takesDevices(g) || servedBy(g.Name, serving) == 0 || (named != "" && g.Name != named)
	})
	if len(gateways) == 0 {
		return api.Gateway{}, fault.Hintf("use more --devices, or another --target",
			"%s serves none of the run's devices", cmp.Or(named, "the cluster"))
	}
	weight := func(g api.Gateway) int {
		if g.Name == asked {
			return 0
		}
		return servedBy(g.Name, serving)
	}
	return slices.MaxFunc(gateways, func(a, b api.Gateway) int { return weight(a) - weight(b) }), nil
}

// sortDevices records each device's longest gap, separately for the devices of the affected gateway and for the other
// devices. A device counts as silent if no ping sent after o.gone was answered, or if no reply has arrived since the
// given time. The second condition uses the time of arrival, because an overloaded gateway replies late.
func (o *outage) sortDevices(devices []*fleetDevice, serving map[string]string, since time.Duration) {
	var gaps, others histogram
	for _, d := range devices {
		h := &others
		if serving[d.id] == o.gateway {
			h = &gaps
			o.moved++
		}
		if seen := d.read(); seen.answered < o.gone || seen.heard < since {
			o.silent++
		} else {
			h.add(max(seen.gap, o.stopped-seen.heard))
		}
	}
	o.gaps = gaps.summary("gap", "longest gap, devices of "+o.gateway)
	o.others = others.summary("gap_others", "longest gap, other devices")
}

func (r *run) reportOutage(o outage, interval time.Duration) {
	res := &r.result
	res.figure("affected", "devices of "+o.gateway, float64(o.moved), fmt.Sprint(o.moved))
	res.figure("silent", "still without answers at the end", float64(o.silent), fmt.Sprint(o.silent))
	res.figure("interval_ms", "", milliseconds(interval), "")
	o.pings.report(res)
	res.Times = Distributions{o.gaps, o.others, o.pings.roundTrips.summary("round_trip", "round trip")}
	res.Timelines = []Timeline{r.timeline("answers per second", &o.pings.answers, o.stopped)}
	res.Notes = append(res.Notes, fmt.Sprintf(
		"A gap is the time between two answers to a device, so a gap of %s (--interval) means no interruption.",
		span(interval)))
}

// checkRecovery returns an error if any device was without service at the end.
func (r *run) checkRecovery(o outage) error {
	if o.silent > 0 {
		return r.shortfall("%s still without answers %s after gateway %s went down",
			share(o.silent, r.Devices, "device"),
			span(o.stopped-o.gone), o.gateway)
	}
	return r.unserved()
}
