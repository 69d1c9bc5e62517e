package bench

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"gatemesh/internal/loop"
	"gatemesh/node/api"
	"gatemesh/node/api/rpc"
)

// Keys of a [Demo].
const (
	KeyKill  = 'k'
	KeyStart = 's'
	KeyLink  = 'l'
	KeyQuit  = 'q'
)

const (
	demoKind     = "demo" // also the devices' note, and the name of the administrator
	demoGateways = 3
	demoDevices  = 60
	demoInterval = 20 * time.Millisecond  // least time between a device's pings; see pingInterval
	demoPingSize = 512                    // bytes
	demoTimeout  = 30 * time.Second       // how long to wait for a device that gets no reply
	demoSettle   = time.Second            // see awaitRecovery
	demoRefresh  = 200 * time.Millisecond // time between queries for the panel
	demoPatience = 5 * time.Minute        // for a request; the demo must not fail because the machine is busy
	// the gateways rebalance to a gateway that has failed once it has run for this long; the demo only announces that
	demoProbation  = 30 * time.Second
	demoRecordWait = 2 * time.Second // a gateway caches its overview for a second
)

// Demo shows a failover in the temporary cluster of a small company. It kills a gateway and starts it again, by itself
// and on request, and shows how the cluster rebalances.
type Demo struct {
	Command  []string      // see Setup
	Program  string        // how the user calls this program, for hints
	Duration time.Duration // time from the devices' first replies to the end; 0 means MaxDuration
	Keys     <-chan byte   // the keys that the user presses; nil if there is no keyboard
}

// demoRun holds the state of a running demo.
type demoRun struct {
	*run
	demo      Demo
	hosts     *companyHosts
	devices   []*fleetDevice // the devices that were served at the start
	page      string         // name of the gateway that the latest link leads to
	restarted time.Time      // when a gateway was last started; zero unless the demo waits for the rebalancing

	panelMu sync.Mutex // guards panel
	panel   panel
}

// Run plays the demo until its duration has passed or ctx is cancelled, which is no error. It then kills the gateways
// and deletes their data. It fails if a device is not served again after a failover.
func (demo Demo) Run(ctx context.Context, progress *Progress) error {
	hosts, err := newCompanyHosts()
	if err != nil {
		return err
	}
	defer hosts.close()
	c, err := Start(ctx, Setup{Command: demo.Command, Gateways: demoGateways, Devices: demoDevices, Pages: true},
		progress)
	if errors.Is(err, errInterrupted) {
		return nil
	} else if err != nil {
		return err
	}
	cfg := Config{Kind: demoKind, Devices: demoDevices, Timeout: demoTimeout, Progress: progress}
	d := &demoRun{
		run:   &run{Config: cfg, name: demoKind, cluster: c, api: c.newCaller()},
		demo:  demo,
		hosts: hosts,
	}
	d.fleet.deliver = hosts.receive
	defer d.api.close()
	d.fleet.origin = time.Now()
	if err = d.check(ctx); err == nil {
		err = d.measure(ctx, d.enrolCompany, d.play)
	}
	if ctx.Err() != nil {
		err = nil
	}
	progress.show(nil)
	if err = errors.Join(err, c.Close()); err == nil {
		progress.print(farewell(demo.Program)...)
	}
	return err
}

// play connects the devices, and keeps their traffic and the panel running while the script and the user act.
func (d *demoRun) play(ctx context.Context) error {
	listeners, err := d.hosts.attach(d.fleet.devices)
	if err != nil {
		return err
	}
	if d.devices, err = d.connectAll(ctx); err != nil {
		return err
	}
	if err := d.introduce(ctx); err != nil { // before the pings take their share of the CPU
		return err
	}
	ctx, stop := context.WithCancel(ctx)
	var g errgroup.Group
	defer func() { stop(); _ = g.Wait() }() // the goroutines return no errors
	g.Go(func() error { d.hosts.run(ctx, d.fleet.devices, listeners); return nil })
	d.fleet.countPings()
	g.Go(func() error { d.ping(ctx); return nil })
	d.panel = newPanel(d.members, d.servingGateways(ctx, d.devices), d.demo.Keys != nil)
	if d.Progress.width > 0 {
		g.Go(func() error { d.refresh(ctx); return nil })
	}
	d.Progress.showPanel(d.panelLines)
	return d.follow(ctx, script(time.Now(), d.demo.Duration))
}

// ping lets the devices ping in turn, until ctx is done.
func (d *demoRun) ping(ctx context.Context) {
	for ctx.Err() == nil {
		gap := float64(pingInterval(d.devices)) / float64(len(d.devices))
		d.sendPings(ctx, d.devices, int64(len(d.devices)), gap, demoPingSize)
	}
}

// pingInterval returns the time between a device's pings: the median of the devices' latest round trips, and at least
// demoInterval. At a fixed rate, the pings would fill the sockets' buffers on a slow machine, and delay all other
// packets by seconds. There must be a device.
func pingInterval(devices []*fleetDevice) time.Duration {
	roundTrips := make([]time.Duration, len(devices))
	for i, device := range devices {
		seen := device.read()
		roundTrips[i] = seen.heard - seen.answered
	}
	slices.Sort(roundTrips)
	return max(demoInterval, roundTrips[len(roundTrips)/2])
}

// introduce prints what is running, and the link to the page.
func (d *demoRun) introduce(ctx context.Context) error {
	d.Progress.print(introduction(len(d.members), len(d.devices)))
	if d.Progress.width == 0 { // the output may be a log that others read
		d.page = d.cluster.servers[0].gateway
		d.Progress.print(linkCommand(d.demo.Program, d.cluster.servers[0].address)...)
		return nil
	}
	return d.printLink(ctx)
}

// printLink prints a new link that logs its visitor in.
func (d *demoRun) printLink(ctx context.Context) error {
	var link api.Link
	var status api.Status
	err := d.api.ask(ctx, demoPatience, func(ctx context.Context, s *rpc.Client) (err error) {
		if link, err = api.CreateLoginLink.Call(ctx, s, demoKind, nil); err == nil {
			status, err = api.ShowStatus.Call(ctx, s, "", nil)
		}
		return err
	})
	if err != nil {
		return fmt.Errorf("create a link to the web page: %w", err)
	}
	d.page = status.Gateway
	d.Progress.print(linkLines(link, status.Admin)...)
	return nil
}

// A step is a key that the demo presses by itself.
type step struct {
	at  time.Time
	key byte
}

// script returns the steps of a demo. The last step ends the demo.
func script(began time.Time, duration time.Duration) []step {
	const killAfter, startAfter = 6 * time.Second, 12 * time.Second
	if duration == 0 {
		duration = MaxDuration
	}
	return []step{
		{began.Add(min(killAfter, duration/4)), KeyKill},
		{began.Add(min(startAfter, duration*2/3)), KeyStart},
		{began.Add(duration), KeyQuit},
	}
}

// follow performs the steps and the user's keys, one at a time. Once the user has killed or started a gateway, only the
// last step remains.
func (d *demoRun) follow(ctx context.Context, steps []step) (err error) {
	for err == nil {
		d.changePanel(func(p *panel) {
			p.next = steps[0]
			p.restarted = d.restarted
		})
		var key byte
		select {
		case <-time.After(time.Second):
			d.reportBalance(ctx)
			continue
		case <-ctx.Done():
			return ctx.Err()
		case <-time.After(time.Until(steps[0].at)):
			key, steps = steps[0].key, steps[1:]
		case key = <-d.demo.Keys:
			if key == KeyKill || key == KeyStart {
				steps = steps[len(steps)-1:]
			}
		}
		d.changePanel(func(p *panel) {
			p.next = step{}
			p.restarted = time.Time{}
		})
		switch key {
		case KeyKill:
			err = d.killGateway(ctx)
		case KeyStart:
			err = d.startGateway(ctx)
		case KeyLink:
			d.Progress.print("")
			err = d.printLink(ctx)
		case KeyQuit:
			return nil
		}
	}
	return err
}

// awaitTarget returns the busiest gateway, and the gateway of each device. The gateway that serves the page is the last
// choice. On an overloaded machine the gateways lose sight of each other at times, so awaitTarget waits until one can
// take over.
func (d *demoRun) awaitTarget(ctx context.Context) (target api.Gateway, serving map[string]string, ok bool) {
	ok = until(ctx, d.Timeout, func() bool {
		serving = d.servingGateways(ctx, d.devices)
		gateways, _ := d.api.gateways(ctx) // the next attempt may get an answer
		gateways = slices.DeleteFunc(gateways, func(g api.Gateway) bool {
			p := d.cluster.own.named(g.Name)
			return p == nil || p.hasExited() || !takesDevices(g)
		})
		var err error
		target, err = chooseTarget(gateways, serving, "", d.page)
		return err == nil && len(gateways) > 1
	})
	return target, serving, ok
}

// killGateway kills a gateway, and prints what its devices have observed. The only running gateway is never killed.
func (d *demoRun) killGateway(ctx context.Context) error {
	if len(d.running()) < 2 {
		d.printEvent(fmt.Sprintf("No other gateway could take over. Press %c to start a gateway.", KeyStart))
		return nil
	}
	target, before, ok := d.awaitTarget(ctx)
	if err := ctx.Err(); err != nil {
		return err
	}
	if !ok {
		d.printEvent("No gateway was killed, because no other gateway accepts devices.")
		return nil
	}
	// A visitor of the page may have disabled or removed devices.
	devices := slices.DeleteFunc(slices.Clone(d.devices), func(device *fleetDevice) bool { return before[device.id] == "" })
	d.restarted = time.Time{}
	d.fleet.resetGaps()
	killed := time.Now()
	d.cluster.own.named(target.Name).kill()
	gone := d.fleet.now()
	d.changePanel(func(p *panel) { p.states[target.Name] = stateKilled })
	d.printEvent(killedLine(target.Name, servedBy(target.Name, before)))
	settling, err := d.awaitRecovery(ctx, devices, gone, demoSettle)
	if err != nil {
		return err
	}
	o := outage{gateway: target.Name, gone: gone, stopped: d.fleet.now()}
	o.sortDevices(devices, before, settling)
	lines := outageLines(o, before, d.servingGateways(ctx, devices))
	if m, ok := d.recordedFailover(ctx, target.Name, killed); ok {
		lines = append(lines, takeoverLine(m))
	}
	d.printEvent(lines...)
	if err := d.checkRecovery(o); err != nil {
		return err
	}
	if target.Name != d.page || d.Progress.width == 0 {
		return nil
	}
	d.Progress.print("")
	return d.printLink(ctx) // the former link has died with its gateway
}

// recordedFailover returns the gateways' record of the failover from a gateway that was killed at the given time. The
// web page shows that record. The result is false if no record with a gap appears within demoRecordWait.
func (d *demoRun) recordedFailover(ctx context.Context, gateway string, killed time.Time) (m api.Migration, ok bool) {
	isFailover := func(m api.Migration) bool {
		return m.Cause == api.MoveFailover && m.From == gateway && m.Gap != nil &&
			!m.Time.Before(killed.Truncate(time.Millisecond))
	}
	ok = until(ctx, demoRecordWait, func() bool {
		var o api.Overview
		_ = d.api.ask(ctx, quickAnswer, func(ctx context.Context, s *rpc.Client) (err error) {
			o, err = api.ShowOverview.Call(ctx, s, "", nil)
			return err
		}) // the next attempt may get an answer
		i := slices.IndexFunc(o.Moves, isFailover)
		if i >= 0 {
			m = o.Moves[i]
		}
		return i >= 0
	})
	return m, ok
}

// startGateway starts a gateway that has exited, with the data that it has left, and waits until the gateway accepts
// devices.
func (d *demoRun) startGateway(ctx context.Context) error {
	own := d.cluster.own
	var p *process
	for _, candidate := range slices.Backward(own.all) {
		if candidate.hasExited() {
			p = candidate
			p.kill() // the user may have stopped the gateway, which await would take for a failed start
		}
	}
	if p == nil {
		d.printEvent(fmt.Sprintf("All gateways are running. Press %c to kill a gateway.", KeyKill))
		return nil
	}
	d.changePanel(func(panel *panel) { panel.states[p.name] = stateStarting })
	if err := p.start(); err != nil {
		return err
	}
	err := own.await(ctx, p, func(s *rpc.Client) bool {
		status, _ := api.ShowStatus.Call(ctx, s, "", nil)
		gateways, _ := d.api.gateways(ctx)
		return status.Ready &&
			slices.ContainsFunc(gateways, func(g api.Gateway) bool { return g.Name == p.name && takesDevices(g) })
	})
	if err != nil {
		return err
	}
	d.changePanel(func(panel *panel) { panel.states[p.name] = api.Alive })
	d.printEvent(startedLines(p.name)...)
	d.restarted = time.Now()
	return nil
}

// running returns the names of the gateways whose processes run.
func (d *demoRun) running() (names []string) {
	for _, p := range d.cluster.own.all {
		if !p.hasExited() {
			names = append(names, p.name)
		}
	}
	return names
}

// reportBalance prints the gateways' loads when they have become even after a restart.
func (d *demoRun) reportBalance(ctx context.Context) {
	if d.restarted.IsZero() {
		return
	}
	if line, even := balanceLine(d.running(), d.servingGateways(ctx, nil)); even {
		d.printEvent(line)
		d.restarted = time.Time{}
	}
}

func (d *demoRun) printEvent(lines ...string) { d.Progress.print(eventLines(time.Now(), lines)...) }

func (d *demoRun) changePanel(change func(*panel)) {
	d.panelMu.Lock()
	defer d.panelMu.Unlock()
	change(&d.panel)
}

// refresh keeps the panel's gateways and serving gateways current, until ctx is done.
func (d *demoRun) refresh(ctx context.Context) {
	c := d.cluster.newCaller()
	defer c.close()
	for loop.Sleep(ctx, demoRefresh) == nil {
		gateways, _ := c.gateways(ctx) // while no gateway answers, the panel shows that the devices get no replies
		devices, _ := c.devices(ctx, d.name)
		d.changePanel(func(p *panel) { p.update(gateways, devices) })
	}
}

func (d *demoRun) panelLines() []string {
	replies := replies{
		pings:    d.fleet.pings.Load().answered.Load(),
		interval: pingInterval(d.devices),
		silent:   map[string]bool{},
	}
	patience := 5 * replies.interval
	for _, device := range silent(d.devices, d.fleet.now()-patience) {
		replies.silent[device.id] = true
	}
	d.panelMu.Lock()
	defer d.panelMu.Unlock()
	return d.panel.lines(replies, time.Now())
}
