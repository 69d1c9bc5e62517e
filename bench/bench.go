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
	MinSize, MaxSize = 64, 1420 // packet size, in bytes
)

// Config describes a run. The caller must keep it within the limits. Fields that the run's Kind does not use may be zero.
type Config struct {
	Kind    string
	Devices int           // for Writes: the number of writers, each with one device
	Timeout time.Duration // how long to wait for a device that gets no reply
	File    api.FileOptions
	Ping    netip.Addr // IPv4 address to ping; zero means the pool's first address, which is the gateways'

	Window   time.Duration // Connect: all devices start their handshake within this time
	Duration time.Duration // Traffic and Writes
	Rate     float64       // Traffic: total bits per second of all devices, counted inside the tunnel
	Size     int           // Traffic: packet size in bytes
	Interval time.Duration // Failover and Drain: time between a device's pings; 0 means the shortest safe value
	Target   string        // Failover and Drain: gateway name; "" means the busiest, sparing the one used for API calls

	Command  string // CLI prefix for this cluster, used in hints: "gatemesh --server URL"
	Progress *Progress
}

// interval returns the time between one device's pings in Failover and Drain, given the number of devices.
func (c Config) interval(devices int) time.Duration {
	return cmp.Or(c.Interval, max(minInterval, time.Duration(devices)*minPingGap))
}

// run holds the state of one benchmark run.
type run struct {
	Config
	name    string // prefix of the run's device names
	cluster *Cluster
	api     *caller
	members []api.Gateway // at the start
	fleet   fleet
	meter   loadMeter
	result  Result

	ids    []string // public keys of the devices that the run has tried to add
	unsure bool     // the last request to add devices got no response

	full atomic.Pointer[error] // set once a gateway's disk is nearly full

	mu     sync.Mutex // guards the fields below
	events []event
	killed string // name of the gateway that this process has killed
	lost   string // name of the last gateway that was seen to go down
}

type event struct {
	at   time.Time
	text string
}

var errInterrupted = errors.New("interrupted")

// Run adds devices to a cluster, measures, and removes the devices again, even if ctx is cancelled. It returns a result whenever
// something was measured, possibly together with an error: a device was not served, the run was interrupted, or devices remain
// in the cluster.
func Run(ctx context.Context, c *Cluster, cfg Config) (*Result, error) {
	r := &run{Config: cfg, name: "bench-" + strings.ToLower(rand.Text()[:6]), cluster: c, api: c.newCaller()}
	defer r.api.close()
	r.fleet.epoch = time.Now()
	if c.own == nil {
		r.Progress.say("loading the cluster of gateway %s, which has %s and %s", c.status.Gateway,
			count(c.status.Gateways, "gateway"), count(c.status.Devices, "device"))
		defer context.AfterFunc(ctx, func() { r.Progress.say("undoing what this run has changed; a second Ctrl-C aborts the cleanup") })()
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
		r.printError(err)
		r.result.Failure, err = strings.TrimPrefix(r.result.Failure+"; "+left.Error(), "; "), left
	}
	r.Progress.show(nil)
	if r.result.Summary == "" {
		return nil, err
	}
	return &r.result, err
}

// printError prints an error that a more serious error is about to replace.
func (r *run) printError(err error) {
	if err == nil {
		return
	}
	r.Progress.say("gatemesh: %v", err)
	if e, ok := errors.AsType[*api.Error](err); ok && e.Hint != "" {
		r.Progress.say("hint: %s", e.Hint)
	}
}

// measure enrols and starts the devices, starts watching the gateways, and runs the measurement for r.Kind.
func (r *run) measure(ctx context.Context) (err error) {
	background, stop := context.WithCancel(context.WithoutCancel(ctx))
	var g errgroup.Group
	defer func() {
		stop()
		err = errors.Join(err, g.Wait())
		r.fleet.close()
	}()
	if r.Kind != Writes { // this can fail, so do it before adding devices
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

// note records an event and prints it.
func (r *run) note(format string, args ...any) {
	text := fmt.Sprintf(format, args...)
	r.mu.Lock()
	r.events = append(r.events, event{time.Now(), text})
	r.mu.Unlock()
	r.Progress.say("%s", text)
}

// until polls done, and reports whether it became true within the given time and before ctx was done.
func until(ctx context.Context, within time.Duration, done func() bool) bool {
	for end := time.Now().Add(within); !done(); {
		if !time.Now().Before(end) || loop.Sleep(ctx, 20*time.Millisecond) != nil {
			return false
		}
	}
	return true
}

// inParallel calls f(i) for each i below n, on all cores. It stops at the first error, or when ctx is done.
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
