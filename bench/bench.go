package bench

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"net/netip"
	"runtime"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	"gatemesh/node/api"
	"gatemesh/node/loop"
)

// Kinds of runs.
const (
	Connect  = "connect"
	Traffic  = "traffic"
	Failover = "failover"
	Drain    = "drain"
	Writes   = "config"
)

// Limits of a [Config].
const (
	MaxDevices       = api.MaxBatch
	MaxDuration      = 12 * time.Hour
	MinSize, MaxSize = 64, 1420 // of a packet, in bytes
)

// Config describes a run. The caller keeps it within the limits; fields that its kind does not use may be zero.
type Config struct {
	Kind    string
	Devices int           // for Writes: the writers, which have a device each
	Timeout time.Duration // until a device that gets no answer is given up
	File    api.FileOptions
	Ping    netip.Addr // IPv4 address that the devices ping; zero: the first of the pool, which the gateways have

	Window   time.Duration // Connect: all devices knock within it
	Duration time.Duration // Traffic and Writes
	Rate     float64       // Traffic: bits per second that all devices send together, counted inside the tunnel
	Size     int           // Traffic: bytes of a packet
	Interval time.Duration // Failover and Drain: between the pings of a device; 0: as short as is harmless
	Target   string        // Failover and Drain: name of the gateway; "": the busiest but for the one that is asked

	Command  string // with which a person reaches this cluster, for hints: "gatemesh --server URL"
	Progress *Progress
}

// interval returns the time between the pings of each of that many devices, for Failover and Drain.
func (c Config) interval(devices int) time.Duration {
	return cmp.Or(c.Interval, max(minInterval, time.Duration(devices)*minPingGap))
}

// run is one run.
type run struct {
	Config
	name    string // its devices' names begin with it
	cluster *Cluster
	api     *caller
	members []api.Gateway // at the start
	fleet   fleet
	meter   loadMeter
	result  Result

	ids    []string // public keys of the devices that a gateway was asked to add
	unsure bool     // it has not answered

	full atomic.Pointer[error] // a gateway's disk has become nearly full; nil: none has

	mu     sync.Mutex // guards the fields below
	events []event
	killed string // name of the gateway that this process has killed
	lost   string // name of the last gateway that was seen to go
}

type event struct {
	at   time.Time
	text string
}

var errInterrupted = errors.New("interrupted")

// Run adds devices to a cluster, measures, and removes them again, also if ctx ends first. There is a result whenever
// something was measured, and it may come with an error: a device was not served, the run was cut short, or devices
// are left in the cluster.
func Run(ctx context.Context, c *Cluster, cfg Config) (*Result, error) {
	r := &run{Config: cfg, name: "bench-" + strings.ToLower(rand.Text()[:6]), cluster: c, api: c.newCaller()}
	defer r.api.close()
	r.fleet.epoch = time.Now()
	if c.own == nil {
		r.Progress.say("loading the cluster of gateway %s, which has %s and %s", c.status.Gateway,
			count(c.status.Gateways, "gateway"), count(c.status.Devices, "device"))
		defer context.AfterFunc(ctx, func() { r.Progress.say("undoing what this run has changed; a second Ctrl-C gives that up") })()
	}
	err := r.check(ctx)
	if err == nil {
		err = r.measure(ctx)
	}
	if ctx.Err() != nil && (err == nil || errors.Is(err, ctx.Err())) {
		err = errInterrupted
	}
	if err != nil {
		r.result.Failure = err.Error()
	}
	if left := r.cleanUp(context.WithoutCancel(ctx)); left != nil {
		r.tell(err)
		r.result.Failure, err = strings.TrimPrefix(r.result.Failure+"; "+left.Error(), "; "), left
	}
	r.Progress.show(nil)
	if r.result.Summary == "" {
		return nil, err
	}
	return &r.result, err
}

// tell prints an error whose place a graver one takes.
func (r *run) tell(err error) {
	if err == nil {
		return
	}
	r.Progress.say("gatemesh: %v", err)
	if e, ok := errors.AsType[*api.Error](err); ok && e.Hint != "" {
		r.Progress.say("hint: %s", e.Hint)
	}
}

// measure has the devices and the watch over the gateways run while it does what the kind of the run asks for.
func (r *run) measure(ctx context.Context) (err error) {
	background, stop := context.WithCancel(context.WithoutCancel(ctx))
	var g errgroup.Group
	defer func() {
		stop()
		err = errors.Join(err, g.Wait())
		r.fleet.close()
	}()
	if r.Kind != Writes { // before any device is added, as this can fail
		if err := r.fleet.open(r.Devices, r.cluster.own != nil); err != nil {
			return err
		}
	}
	files, err := r.enrol(ctx)
	if err != nil {
		return err
	}
	g.Go(func() error { r.watch(background); return nil })
	if r.Kind == Writes {
		return r.writes(ctx)
	}
	r.Progress.show(func() string { return "preparing the devices" })
	if err := r.fleet.configure(ctx, files, r.Ping); err != nil {
		return err
	}
	for _, d := range r.fleet.devices {
		g.Go(func() error { return d.Run(background) })
	}
	switch r.Kind {
	case Connect:
		return r.connect(ctx)
	case Traffic:
		return r.traffic(ctx)
	case Failover:
		return r.failover(ctx)
	}
	return r.drain(ctx)
}

// note records an event, and tells of it at once.
func (r *run) note(format string, args ...any) {
	text := fmt.Sprintf(format, args...)
	r.mu.Lock()
	r.events = append(r.events, event{time.Now(), text})
	r.mu.Unlock()
	r.Progress.say("%s", text)
}

// until reports whether done has become true within that time, and before ctx ended.
func until(ctx context.Context, within time.Duration, done func() bool) bool {
	for end := time.Now().Add(within); !done(); {
		if !time.Now().Before(end) || loop.Sleep(ctx, 20*time.Millisecond) != nil {
			return false
		}
	}
	return true
}

// inParallel calls f with each number below n, on all cores, until it fails or ctx ends.
func inParallel(ctx context.Context, n int, f func(i int) error) error {
	g, ctx := errgroup.WithContext(ctx)
	cores := runtime.GOMAXPROCS(0)
	for first := range cores {
		g.Go(func() (err error) {
			for i := first; i < n && err == nil; i += cores {
				err = cmp.Or(ctx.Err(), f(i))
			}
			return err
		})
	}
	return g.Wait()
}
