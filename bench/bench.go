// Package bench measures whole gateways from the outside.
//
// It is the load generator behind `gatemesh bench`, see docs/performance.md. [Start] starts a cluster of child
// processes and [Reach] connects to a running cluster. [Run] then adds devices through the API, measures with them over
// UDP, and removes them again. [Demo] uses the same parts for `gatemesh demo`.
//
// Its test files have Go benchmarks:
//
//	connect_test.go    a complete gateway on loopback: add a device, replicate it, first reply
//	gateway_test.go    the engine between two edges in memory: packets, sessions
//	handshake_test.go  the same: handshakes as responder
//
// The last two also measure wireguard-go's device in the same run. Benchmarks of individual components are next to
// their code: encryption, handshake steps and timers in vpn, super-packets in vpn/packet, steering in
// node/internal/session, placement in cluster/placement, the store in cluster. The command peers, a separate module,
// measures processes in network namespaces.
//
//	just bench  # six runs to new.txt, against baseline.txt, whose first lines name the machine, the date and the load
//	just peers  # against wireguard-go, the Tailscale fork, the kernel's WireGuard and OpenVPN
//
// The engine against wireguard-go's device:
//
//	go tool benchstat -col /engine -ignore pkg -filter '/engine:(ours OR wireguard-go)' bench/new.txt
//
// To make a new baseline, run on a quiet machine: cp bench/new.txt bench/baseline.txt.
//
// Elapsed time does not show how many cores worked; cpu-ns/op does.
package bench

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"net/netip"
	"runtime"
	"slices"
	"strings"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"gatemesh/internal/fault"
	"gatemesh/internal/loop"
	"gatemesh/internal/printable"
	"gatemesh/node/api"
)

// Kinds of runs.
const (
	Connect  = "connect"
	Idle     = "idle"
	Traffic  = "traffic"
	Capacity = "capacity"
	Failover = "failover"
	Drain    = "drain"
)

// Limits of a [Config].
const (
	MaxDevices       = api.MaxBatch
	MaxDuration      = 12 * time.Hour
	MinSize, MaxSize = 64, 1420 // packet size, in bytes
)

// Config describes a run. The caller must keep it within the limits. Fields that the run's Kind does not use may be
// zero.
type Config struct {
	Kind    string
	Devices int           // Capacity: the devices of the last trial, or fewer if a running cluster lacks the room
	Timeout time.Duration // how long to wait for a device that gets no reply
	File    api.FileOptions
	Ping    netip.Addr // IPv4 address to ping; zero means the first address of the pool, which belongs to the gateways

	Window   time.Duration // Connect: all devices start their handshake within this time
	Duration time.Duration // Idle, Traffic, and each trial of Capacity
	Rate     float64       // Traffic: total bits per second of all devices, counted inside the tunnel
	Size     int           // Traffic and Capacity: packet size in bytes
	Interval time.Duration // Failover and Drain: time between a device's pings; 0 means the shortest safe value
	// Failover and Drain: gateway name; "" means the busiest gateway, avoiding the gateway used for API calls
	Target string

	From       int     // Capacity: the devices of the first trial; 0 means a hundredth of Devices
	DeviceRate float64 // Capacity: bits per second of each device
	Limits     Limits  // Capacity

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
	limit    roomLimit // what has lowered Devices
	name     string    // prefix of the run's device names
	cluster  *Cluster
	api      *caller
	members  []api.Gateway // the gateways at the start of the run
	unloaded usage         // before the run has added its devices
	fleet    fleet
	meter    loadMeter
	result   Result

	ids    []string // public keys of the devices that the run has tried to add
	unsure bool     // the last request to add devices got no response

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

// Run adds devices to a cluster, measures, and removes the devices again, even if ctx is cancelled. It returns a result
// whenever something was measured, possibly together with an error: a device was not served, the run was interrupted,
// or devices remain in the cluster.
func Run(ctx context.Context, c *Cluster, cfg Config) (*Result, error) {
	r := &run{name: "bench-" + strings.ToLower(rand.Text()[:6]), cluster: c, api: c.newCaller()}
	r.Config, r.limit = c.fit(cfg)
	defer r.api.close()
	r.fleet.origin = time.Now()
	if c.own == nil {
		r.Progress.say("loading the cluster of gateway %s, which has %s and %s", c.status.Gateway,
			count(c.status.Gateways, "gateway"), count(c.status.Devices, "device"))
		defer context.AfterFunc(ctx, func() {
			r.Progress.say("undoing what this run has changed; a second Ctrl-C aborts the cleanup")
		})()
	}
	err := r.check(ctx)
	if err == nil {
		err = r.measure(ctx, r.enrol, r.workload)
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
	if e, ok := errors.AsType[*fault.Error](err); ok && e.Hint != "" {
		r.Progress.say("hint: %s", e.Hint)
	}
}

// measure enrols and starts the devices, starts watching the gateways, and runs the workload.
func (r *run) measure(
	ctx context.Context, enrol func(context.Context) ([]file, error), workload func(context.Context) error,
) (err error) {
	background, stop := context.WithCancel(context.WithoutCancel(ctx))
	var g errgroup.Group
	defer func() {
		stop()
		err = errors.Join(err, g.Wait())
		r.fleet.close()
	}()
	// this can fail, so do it before adding devices
	if err := r.fleet.open(r.Devices, r.cluster.own != nil); err != nil {
		return err
	}
	r.unloaded = r.usage(ctx)
	files, err := enrol(ctx)
	if err != nil {
		return err
	}
	if r.Kind != demoKind { // the demo shows the gateways itself
		g.Go(func() error { r.watch(background); return nil })
	}
	r.Progress.show(func() string { return "preparing the devices" })
	if err := r.fleet.configure(ctx, files, r.Ping, r.members); err != nil {
		return err
	}
	for _, d := range r.fleet.devices {
		g.Go(func() error { return d.Run(background) })
	}
	return workload(ctx)
}

// workload runs the measurement for r.Kind.
func (r *run) workload(ctx context.Context) error {
	switch r.Kind {
	case Connect:
		return r.connect(ctx)
	case Traffic:
		return r.traffic(ctx)
	case Idle:
		return r.idle(ctx)
	case Capacity:
		return r.capacity(ctx)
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

// until polls the function done. It reports whether done returned true before the time limit passed or ctx was
// cancelled.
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
		g.Go(func() error {
			for i := first; i < n; i += cores {
				if err := ctx.Err(); err != nil {
					return err
				}
				if err := f(i); err != nil {
					return err
				}
			}
			return nil
		})
	}
	return g.Wait()
}

// spareFiles is the number of file descriptors needed besides the devices' sockets: API connections, pipes, the report.
const spareFiles = removers + 64

// CheckFiles returns an error if the limit of open files does not allow one socket per device.
func CheckFiles(devices int) error {
	if limit := fileLimit(); devices+spareFiles > limit {
		return fault.Hintf(fmt.Sprintf("raise the limit with `ulimit -n %d`, which may need root, or use fewer devices",
			devices+spareFiles),
			"%s need a socket each, but the limit of %d open files leaves room for %d",
			count(devices, "device"), limit, max(0, limit-spareFiles))
	}
	return nil
}

// Describe returns a description of what a run would do to a running cluster.
func Describe(cfg Config, c *Cluster) string {
	cfg, limit := c.fit(cfg)
	var b strings.Builder
	fmt.Fprintf(&b, "Gateway %s is in a cluster of %s with %s, %d connected. In that cluster this run would:\n",
		printable.Text(c.status.Gateway), count(c.status.Gateways, "gateway"), count(c.status.Devices, "device"),
		c.status.Sessions)
	step := func(format string, args ...any) { fmt.Fprintf(&b, "  - "+format+"\n", args...) }
	step("add %s with the tag %s", count(cfg.Devices, "device"), api.BenchmarkTag)
	if cfg.Kind == Failover || cfg.Kind == Drain {
		step("connect them, and have them send %.0f pings a second",
			float64(cfg.Devices)/cfg.interval(cfg.Devices).Seconds())
	}
	switch cfg.Kind {
	case Connect:
		step("have them all connect within %s, which may delay the handshakes of other devices", span(cfg.Window))
	case Traffic:
		step("have them send %s (%.0f pings a second) for %s, and receive the same amount",
			bitRate(cfg.Rate), cfg.Rate/float64(8*cfg.Size), span(cfg.Duration))
	case Idle:
		step("connect them within %s, and leave them idle for %s", span(cfg.gentleWindow()), span(cfg.Duration))
	case Capacity:
		step("connect more and more of them, until they send and receive up to %s",
			bitRate(float64(cfg.Devices)*cfg.DeviceRate))
		if limit != noLimit {
			step("stop at %s, %s", count(cfg.Devices, "device"), limit.reason())
		}
		step("overload the gateways on purpose, also for other devices: beyond %s", cfg.Limits)
	case Failover:
		step("ask you to stop a gateway; the benchmark does not stop one itself")
	case Drain:
		step("drain %s, then undo the drain", targetText(cfg.Target))
		step("move that gateway's real devices too, which ends their open connections")
	}
	step("remove the added devices; the history and the audit log keep their records")
	return b.String()
}

func targetText(name string) string {
	if name == "" {
		return "one gateway (--target chooses it)"
	}
	return "gateway " + name
}

// check returns an error if the run cannot work in this cluster.
func (r *run) check(ctx context.Context) (err error) {
	if r.members, err = r.api.gateways(ctx); err != nil {
		return err
	}
	if !r.Ping.IsValid() {
		pool, err := netip.ParsePrefix(r.cluster.status.Pool)
		if err != nil || !pool.Addr().Is4() {
			return fault.Hintf("name an address that answers pings with --ping",
				"the cluster's pool %.50q is not an IPv4 prefix", r.cluster.status.Pool)
		}
		r.Ping = pool.Addr().Next()
	}
	if err := checkRoom(r.Config, r.members); err != nil {
		return err
	}
	if r.Devices == 0 {
		return fault.Hintf(r.limit.remedy(), "the run can add no device, %s", r.limit.reason())
	}
	if err := CheckFiles(r.Devices); err != nil {
		return err
	}
	return r.checkNotOnlyServer(r.Target)
}

// checkNotOnlyServer returns an error if the user must stop target, and target is the only gateway whose API is
// available. With target stopped, the run could not remove its devices.
func (r *run) checkNotOnlyServer(target string) error {
	if r.Kind != Failover || r.cluster.own != nil || len(r.cluster.servers) > 1 || target != r.cluster.asked() {
		return nil
	}
	return fault.Hintf("use --server, another --target or more --devices",
		"gateway %s cannot be stopped: it is the only gateway whose API this run can use", target)
}

func takesDevices(g api.Gateway) bool { return g.State == api.Alive && g.Serving && !g.Draining }

// checkRoom returns an error unless the gateways have capacity for the run's devices in addition to their own, even
// after a Failover or Drain run takes one gateway away.
func checkRoom(cfg Config, gateways []api.Gateway) error {
	const list = "`gatemesh gateway list` shows their state"
	serving := slices.DeleteFunc(slices.Clone(gateways), func(g api.Gateway) bool { return !takesDevices(g) })
	room, largest := 0, 0
	for _, g := range serving {
		room += g.Capacity - g.Sessions
		if cfg.Target == "" || cfg.Target == g.Name {
			largest = max(largest, g.Capacity)
		}
	}
	isTarget := func(g api.Gateway) bool { return cfg.Target == "" || g.Name == cfg.Target }
	without := ""
	switch takesOne := cfg.Kind == Failover || cfg.Kind == Drain; {
	case len(serving) == 0:
		return fault.Hintf(list, "no gateway accepts devices")
	case takesOne && len(serving) == 1:
		return fault.Hintf(list, "%s needs two gateways that accept devices, and only %s does",
			cfg.Kind, serving[0].Name)
	case takesOne && !slices.ContainsFunc(serving, isTarget):
		return fault.Hintf("--target takes one of "+names(serving), "no gateway called %.64q accepts devices",
			cfg.Target)
	case takesOne:
		room -= largest
		without = " once one of them is gone"
	}
	if cfg.Devices > room {
		return fault.Hintf("use fewer devices, or raise the capacity with `gatemesh gateway set NAME --capacity N`",
			"--devices %d: the gateways' capacity has room for only %d%s", cfg.Devices, max(0, room), without)
	}
	return nil
}

func names(gateways []api.Gateway) string {
	var all []string
	for _, g := range gateways {
		all = append(all, g.Name)
	}
	return strings.Join(all, ", ")
}
