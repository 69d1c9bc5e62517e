package bench

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	"gatemesh/node/api"
	"gatemesh/node/loop"
)

const (
	// noAnswer is how long a run waits if no device gets any response. A stock client has tried twice by then.
	noAnswer  = 6 * time.Second
	pingAgain = 500 * time.Millisecond // retry interval for a device that has completed a handshake but got no ping reply
	gentleGap = 2 * time.Millisecond   // between handshake initiations in runs that do not measure them
)

// connect measures a burst of handshakes.
func (r *run) connect(ctx context.Context) error {
	f, res := &r.fleet, &r.result
	r.begin(ctx)
	if err := r.burst(ctx, r.Window); err != nil {
		return err
	}
	r.end(ctx)
	r.countDevices(r.owners(ctx, f.devices), false)
	var cookies, retries int
	var last time.Duration
	for _, d := range f.devices {
		s := d.Stats()
		cookies, retries, last = cookies+min(s.Cookies, 1), retries+min(s.Retries, 1), max(last, d.read().served)
	}
	served, times := int(f.served.Load()), f.untilServed.summary("until_served", "time until served")
	res.Title = fmt.Sprintf("%s connecting within %s", count(r.Devices, "device"), span(r.Window))
	res.Summary = fmt.Sprintf("%s served", share(served, r.Devices, "device"))
	res.figure("served", "served", float64(served), fmt.Sprintf("%d of %d", served, r.Devices))
	if served > 0 {
		half := "half"
		if served < r.Devices {
			half = "half of these"
		}
		res.Summary += fmt.Sprintf(": %s within %s of their first try, 99 %% within %s", half, ms(times.Median), ms(times.P99))
		took := last - r.meter.began.Sub(f.epoch)
		res.figure("last_served_s", "the last was served after", took.Seconds(), span(took))
	}
	res.Summary += "."
	res.figure("knocking_s", "from the first initiation to the last", f.initiationSpan().Seconds(), span(f.initiationSpan()))
	res.figure("cookies", "were asked for a cookie", float64(cookies), fmt.Sprint(cookies))
	res.figure("retries", "had to try again, 5 s later", float64(retries), fmt.Sprint(retries))
	res.Times = Distributions{times}
	res.Timeline = r.timeline("devices served per second", &f.serving, r.meter.ended.Sub(f.epoch))
	return r.unserved()
}

// burst starts the devices, spread evenly over window, and returns when all are served or have timed out. It fails only if there
// is nothing to measure.
func (r *run) burst(ctx context.Context, window time.Duration) error {
	f, began := &r.fleet, time.Now()
	r.Progress.show(func() string { return fmt.Sprintf("connecting: %d of %d devices served", f.served.Load(), r.Devices) })
	bursting, stop := context.WithCancel(ctx)
	var initiator sync.WaitGroup
	defer initiator.Wait()
	defer stop()
	initiator.Go(func() {
		defer stop()
		r.initiate(bursting, window)
		_ = loop.Sleep(bursting, r.Timeout) // the burst ends on timeout or cancellation
	})
	packet, heard := make([]byte, MinSize), false
	for bursting.Err() == nil {
		if until(bursting, pingAgain, func() bool { return int(f.served.Load()) == r.Devices }) {
			return nil
		}
		for _, d := range filterDevices(f.devices, func(d record) bool { return d.served == 0 }) {
			s := d.Stats()
			if heard = heard || s.Handshakes+s.Cookies > 0; s.Handshakes > 0 {
				d.Send(f.ping(d, packet))
			}
		}
		if !heard && f.served.Load() == 0 && r.lastDown() == "" && time.Since(began) > noAnswer {
			break
		}
	}
	if ctx.Err() != nil || f.served.Load() > 0 || r.lastDown() != "" {
		return ctx.Err()
	}
	return f.whyNobody()
}

// initiate has the devices start their handshakes, spread evenly over window unless the generator lags.
func (r *run) initiate(ctx context.Context, window time.Duration) {
	f := &r.fleet
	r.meter.pace(ctx, int64(r.Devices), float64(window)/float64(r.Devices), false, func() func(int64) {
		packet := make([]byte, MinSize)
		return func(i int64) {
			d := f.devices[i]
			d.mu.Lock()
			d.initiated = f.now()
			d.mu.Unlock()
			d.Up(f.ping(d, packet))
		}
	})
}

// initiationSpan returns the time from the first handshake initiation to the last.
func (f *fleet) initiationSpan() time.Duration {
	first, last := f.now(), time.Duration(0)
	for _, d := range f.devices {
		if at := d.read().initiated; at > 0 {
			first, last = min(first, at), max(last, at)
		}
	}
	return max(0, last-first)
}

// whyNobody returns an error that explains why no device is served although the gateways are running.
func (f *fleet) whyNobody() error {
	if slices.ContainsFunc(f.devices, func(d *fleetDevice) bool { return d.Stats().Handshakes > 0 }) {
		return api.Hintf("name the gateways' address inside the tunnel with --ping; after an import it is the old server's",
			"the devices have connected, but %s does not answer their pings", f.target)
	}
	const hint = "let UDP pass to that port in all firewalls on the way, or name another address of the gateway with --endpoint"
	if err := f.devices[0].Stats().SendError; err != nil {
		return api.Hintf(hint, "UDP cannot be sent to the gateway at %s: %w", f.endpoint, err)
	}
	return api.Hintf(hint, "no handshake was answered: UDP does not get through to the gateway at %s, or not back", f.endpoint)
}

// unserved returns an error if some devices were never served.
func (r *run) unserved() error {
	if missing := r.Devices - int(r.fleet.served.Load()); missing > 0 {
		return r.shortfall("%s not served within %s", share(missing, r.Devices, "device"), span(r.Timeout))
	}
	return nil
}

// shortfall returns the error for a run with a bad result.
func (r *run) shortfall(format string, args ...any) error {
	hint := "see what is wrong in the cluster with `" + r.Command + " doctor`"
	if r.cluster.own != nil {
		hint = "unless a gateway has died, the load is probably too much for this machine: try less"
	}
	return api.Hintf(hint, format, args...)
}

// connectAll connects the devices for a run that does not measure handshakes, and returns the served devices.
func (r *run) connectAll(ctx context.Context) ([]*fleetDevice, error) {
	err := r.burst(ctx, time.Duration(r.Devices)*gentleGap)
	served := filterDevices(r.fleet.devices, func(d record) bool { return d.served > 0 })
	if err != nil || len(served) == 0 {
		return nil, cmp.Or(err, r.unserved())
	}
	if len(served) < r.Devices {
		r.note("%v; the run continues without them", r.unserved())
	}
	return served, nil
}

// owners returns the name of the gateway that serves each device, keyed by device ID, or nil if the request fails. It retries
// briefly, since the queried gateway learns of a session shortly after the device has it.
func (r *run) owners(ctx context.Context, devices []*fleetDevice) (owners map[string]string) {
	served := filterDevices(devices, func(d record) bool { return d.served > 0 })
	until(ctx, time.Second, func() bool {
		listed, err := r.api.devices(context.WithoutCancel(ctx), r.name)
		if err != nil {
			return true
		}
		owners = map[string]string{}
		for _, d := range listed {
			owners[d.ID] = d.Gateway
		}
		return !slices.ContainsFunc(served, func(d *fleetDevice) bool { return owners[d.id] == "" })
	})
	return owners
}

// countDevices adds each gateway's number of devices to the result: as Before if before is true, and otherwise as Devices.
func (r *run) countDevices(owners map[string]string, before bool) {
	for i := range r.result.Gateways {
		switch g := &r.result.Gateways[i]; {
		case owners == nil:
		case before:
			g.Before = new(servedBy(g.Name, owners))
		default:
			g.Devices = new(servedBy(g.Name, owners))
		}
	}
}

func servedBy(gateway string, owners map[string]string) (n int) {
	for _, name := range owners {
		if name == gateway {
			n++
		}
	}
	return n
}
