package bench

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"syscall"
	"time"

	"gatemesh/internal/fault"
	"gatemesh/internal/loop"
	"gatemesh/node/api"
	"gatemesh/node/api/rpc"
)

// API timeouts, after which the next gateway is tried.
const (
	quickAnswer = 3 * time.Second
	slowAnswer  = 15 * time.Second // for a change, or a list of all devices
)

// Cluster is the set of gateways under test.
type Cluster struct {
	dial    func(address string) (*rpc.Client, error)
	servers []server
	current atomic.Int32  // index of the server that answered last
	status  api.Status    // status of the first server before the run
	members []api.Gateway // the gateways before the run; nil if Start created the cluster
	own     *processes    // nil unless Start created the cluster
}

// server is the address of a gateway's API.
type server struct{ gateway, address string }

// Reach connects to the cluster of a running gateway. The call dial("") must return a new client for that gateway. If
// the parameter others is true, the run may also send requests to the other gateways, so dial must then accept their
// admin port URLs too.
func Reach(ctx context.Context, dial func(address string) (*rpc.Client, error), others bool) (*Cluster, error) {
	first, err := dial("")
	if err != nil {
		return nil, err
	}
	defer first.Close()
	c := &Cluster{dial: dial}
	if c.status, err = api.ShowStatus.Call(ctx, first, "", nil); err != nil {
		return nil, err
	}
	c.members, err = api.ListGateways.Call(ctx, first, "", nil)
	c.servers = []server{{c.status.Gateway, ""}}
	for _, g := range c.members {
		if others && g.State == api.Alive && g.Admin != "" && g.ID != c.status.ID {
			c.servers = append(c.servers, server{g.Name, g.Admin})
		}
	}
	return c, err
}

// Close kills the gateways that Start has started, and deletes their data.
func (c *Cluster) Close() error {
	if c.own == nil {
		return nil
	}
	return c.own.close()
}

// asked returns the name of the gateway that answered last.
func (c *Cluster) asked() string { return c.servers[c.current.Load()].gateway }

// caller sends API requests to a cluster. Each goroutine has its own caller, so that its connections are reused: a
// shared client keeps only two.
type caller struct {
	*Cluster
	clients []*rpc.Client // by server index; nil until dialled
}

func (c *Cluster) newCaller() *caller { return &caller{c, make([]*rpc.Client, len(c.servers))} }

func (c *caller) close() {
	for _, client := range c.clients {
		if client != nil {
			client.Close()
		}
	}
}

// request is an API request to a gateway.
type request func(context.Context, *rpc.Client) error

// askAt sends a request to one server, with a timeout.
func (c *caller) askAt(ctx context.Context, server int, within time.Duration, f request) (err error) {
	if c.clients[server] == nil {
		if c.clients[server], err = c.dial(c.servers[server].address); err != nil {
			return err
		}
	}
	ctx, cancel := context.WithTimeout(ctx, within)
	defer cancel()
	return f(ctx, c.clients[server])
}

// ask tries the gateways in turn until one answers, so f must be safe to repeat.
func (c *caller) ask(ctx context.Context, within time.Duration, f request) (first error) {
	from := int(c.current.Load())
	for i := range c.servers {
		server := (from + i) % len(c.servers)
		err := c.askAt(ctx, server, within, f)
		if code := refusal(err); err == nil || (code != "" && code != fault.Unavailable) {
			c.current.CompareAndSwap(int32(from), int32(server))
			return err
		}
		if first == nil {
			first = err
		}
		if ctx.Err() != nil {
			break
		}
	}
	return first
}

// refusal returns the API error code of err, or "" if no gateway answered.
func refusal(err error) fault.Code {
	if e, ok := errors.AsType[*fault.Error](err); ok {
		return e.Code
	}
	return ""
}

// denied reports whether err is an authentication or permission error, for which a retry is pointless.
func denied(err error) bool {
	return refusal(err) == fault.Forbidden || refusal(err) == fault.Unauthenticated
}

// gateways lists the gateways. The first attempt has a short timeout, so that the request quickly moves on to another
// gateway if the queried gateway is frozen.
func (c *caller) gateways(ctx context.Context) (all []api.Gateway, err error) {
	list := func(ctx context.Context, s *rpc.Client) (err error) {
		all, err = api.ListGateways.Call(ctx, s, "", nil)
		return err
	}
	if err = c.ask(ctx, time.Second, list); err != nil {
		err = c.ask(ctx, quickAnswer, list)
	}
	return all, err
}

// devices returns the devices whose name or other text fields contain the run's name.
func (c *caller) devices(ctx context.Context, run string) (all []api.Device, err error) {
	err = c.ask(ctx, slowAnswer, func(ctx context.Context, s *rpc.Client) (err error) {
		all, err = api.ListDevices.Call(ctx, s, "", api.DeviceQuery{Page: api.Page{Search: run}})
		return err
	})
	return all, err
}

// awaitCopies waits until all gateways connected to the queried gateway have acknowledged its changes.
func (c *caller) awaitCopies(ctx context.Context) error {
	return c.ask(ctx, slowAnswer, func(ctx context.Context, s *rpc.Client) error {
		for began := time.Now(); ; {
			sync, err := api.SyncStatus.Call(ctx, s, "", nil)
			isBehind := func(p api.SyncPeer) bool { return p.Linked && p.Behind > 0 }
			if err != nil || !slices.ContainsFunc(sync.Peers, isBehind) {
				return err
			}
			time.Sleep(min(time.Since(began)/10, 100*time.Millisecond)) // back off: polling also loads the gateway
		}
	})
}

// watch reports gateways that go down or come up, until ctx is done.
func (r *run) watch(ctx context.Context) {
	c := r.cluster.newCaller()
	defer c.close()
	states := map[string]string{}
	answers := true
	for _, g := range r.members {
		states[g.ID] = g.State
	}
	every := 250 * time.Millisecond
	if r.Kind == Idle { // the queries would be a large part of the measured cost
		every = 5 * time.Second
	}
	for loop.Sleep(ctx, every) == nil {
		gateways, err := c.gateways(ctx)
		switch {
		case ctx.Err() != nil:
			return
		case err != nil && answers && len(c.servers) == 1:
			r.wentAway(c.asked(), "gateway %s does not answer, and no other gateway can be queried; the run continues")
		case err != nil && answers:
			r.wentAway(c.asked(), "neither gateway %s nor any other answers; the run continues")
		case err == nil && !answers:
			r.note("the cluster answers again")
		}
		answers = err == nil
		for _, g := range gateways {
			was := states[g.ID]
			switch states[g.ID] = g.State; {
			case g.State == was:
			case g.State == api.Alive:
				r.note("gateway %s is up", g.Name)
			case was == api.Alive:
				r.wentAway(g.Name, "gateway %s has "+g.State+"; the run continues")
			}
		}
	}
}

// wentAway records that a gateway is down, and prints an event unless this process killed it. format has one verb, for
// the gateway's name.
func (r *run) wentAway(gateway, format string) {
	r.mu.Lock()
	expected := gateway == r.killed
	r.lost = gateway
	r.mu.Unlock()
	if !expected {
		r.note(format, gateway)
	}
}

// lastDown returns the name of the last gateway that was seen to go down, or "".
func (r *run) lastDown() string {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.lost
}

const (
	startTimeout   = 30 * time.Second
	stopWithoutRun = 3 * time.Second // time for a graceful shutdown after the run's process has exited
	minCapacity    = 1024            // a gateway's default capacity
	dirPrefix      = "gatemesh-bench-"
	dirMarker      = "temporary" // a file in each directory that Start has created
)

// processes holds the gateway processes that Start has started.
type processes struct {
	dir string
	all []*process
}

type process struct {
	name, data string
	mesh       string
	args, env  []string // args begins with the program
	cmd        *exec.Cmd
	killed     bool // this process has killed the gateway
	log        logTail
	ended      chan struct{} // closed when the process has exited; log may be read afterwards
}

func (p *process) socket() string { return filepath.Join(p.data, "s") }

// Setup describes a temporary cluster.
type Setup struct {
	Command  []string // must run `gatemesh up` inside [Tethered], with the flags that Start appends
	Gateways int
	Devices  int  // each gateway has capacity for at least this many devices
	Pages    bool // the gateways serve the web page, on loopback
}

// Start starts a temporary cluster. The caller must close the cluster.
func Start(ctx context.Context, setup Setup, progress *Progress) (*Cluster, error) {
	progress.show(func() string { return "starting " + count(setup.Gateways, "gateway") })
	defer progress.show(nil)
	for attempt := 1; ; attempt++ {
		c, err := startOnce(ctx, setup)
		if err == nil || attempt == startAttempts || !strings.Contains(err.Error(), portTaken) {
			return c, err
		}
	}
}

// Another socket may take a port between freePorts and the start of its gateway. Start then tries again with other
// ports.
const (
	startAttempts = 5
	portTaken     = " is not free: " // part of the error with which the gateway exits
)

func startOnce(ctx context.Context, setup Setup) (_ *Cluster, err error) {
	dir, err := os.MkdirTemp("", dirPrefix)
	if err != nil {
		return nil, fault.Hintf("set TMPDIR to another directory", "create a directory for the gateways: %w", err)
	}
	c := &Cluster{
		own:  &processes{dir: dir},
		dial: func(path string) (*rpc.Client, error) { return rpc.NewClient(path), nil },
	}
	defer func() {
		if ctx.Err() != nil && err != nil {
			err = errInterrupted
		}
		if err != nil {
			err = errors.Join(err, c.Close())
		}
	}()
	if err := os.WriteFile(filepath.Join(dir, dirMarker), nil, 0o600); err != nil {
		return nil, fmt.Errorf("mark the directory of the gateways: %w", err)
	}
	if err := c.own.startAll(ctx, setup); err != nil {
		return nil, err
	}
	for _, p := range slices.Backward(c.own.all) {
		c.servers = slices.Insert(c.servers, 0, server{p.name, p.socket()})
		err := c.own.await(ctx, p, func(s *rpc.Client) bool {
			all, _ := api.ListGateways.Call(ctx, s, "", nil)
			c.status, _ = api.ShowStatus.Call(ctx, s, "", nil)
			unready := func(g api.Gateway) bool {
				return !takesDevices(g) || (g.ID != c.status.ID && g.Trunk.State != api.TrunkDirect)
			}
			return c.status.Ready && len(all) == setup.Gateways && !slices.ContainsFunc(all, unready)
		})
		if err != nil {
			return nil, err
		}
	}
	return c, nil
}

// startAll starts one gateway that creates the cluster, and then the others, which join it.
func (ps *processes) startAll(ctx context.Context, setup Setup) error {
	ports, err := freePorts(3 * setup.Gateways)
	if err != nil {
		return err
	}
	// Drop the variables meant for this machine's real gateway, including systemd's notification socket.
	env := slices.DeleteFunc(os.Environ(), func(v string) bool {
		return strings.HasPrefix(v, "GATEMESH_") || strings.HasPrefix(v, "NOTIFY_SOCKET=")
	})
	for i := range setup.Gateways {
		p := &process{name: fmt.Sprint("gw", i+1), mesh: "127.0.0.1:" + ports[3*i], env: env}
		p.data = filepath.Join(ps.dir, p.name)
		listen := ":" + ports[3*i+1]
		admin := "off"
		if setup.Pages {
			admin = "127.0.0.1:" + ports[3*i+2]
		}
		p.args = slices.Concat(setup.Command, []string{
			"--name", p.name, "--data", p.data, "--socket", p.socket(), "--mesh", p.mesh, "--listen", listen,
			"--public", "127.0.0.1" + listen,
			"--admin", admin, "--dataplane", "userspace", "--capacity", strconv.Itoa(max(setup.Devices, minCapacity)),
		})
		if err := p.start(); err != nil {
			return err
		}
		ps.all = append(ps.all, p)
		if i > 0 {
			continue
		}
		var key api.ClusterKey
		hasKey := func(s *rpc.Client) bool {
			key, _ = api.ShowClusterKey.Call(ctx, s, "", nil)
			return key.Key != ""
		}
		if err := ps.await(ctx, p, hasKey); err != nil {
			return err
		}
		env = append(slices.Clip(env), "GATEMESH_KEY="+key.Key, "GATEMESH_JOIN="+p.mesh)
	}
	return nil
}

// start starts the gateway, for the first time or after it has exited.
func (p *process) start() error {
	ended := make(chan struct{})
	cmd := exec.Command(p.args[0], p.args[1:]...)
	cmd.Env = p.env
	cmd.Stderr = &p.log
	cmd.SysProcAttr = ownGroup() // Ctrl-C must reach only the run, which stops its gateways itself
	// Nothing is written to this pipe. The OS closes it when this process exits for any reason, which stops the
	// gateway.
	_, err := cmd.StdinPipe()
	if err == nil {
		err = cmd.Start()
	}
	if err != nil {
		return fmt.Errorf("start gateway %s: %w", p.name, err)
	}
	p.cmd = cmd
	p.ended = ended
	p.killed = false
	go func() {
		_ = cmd.Wait() // the log has the reason
		close(ended)
	}()
	return nil
}

// await polls the starting gateway p until ready returns true. It fails as soon as any gateway exits by itself.
func (ps *processes) await(ctx context.Context, p *process, ready func(*rpc.Client) bool) error {
	s, exited := rpc.NewClient(p.socket()), -1
	defer s.Close()
	done := until(ctx, startTimeout, func() bool {
		exited = slices.IndexFunc(ps.all, func(p *process) bool { return p.hasExited() && !p.killed })
		return exited >= 0 || ready(s)
	})
	if exited >= 0 {
		p = ps.all[exited]
	} else if done {
		return nil
	}
	p.kill()
	return fault.Hintf(p.log.hint(), "gateway %s did not start: %s", p.name, p.log.reason())
}

func (p *process) hasExited() bool {
	select {
	case <-p.ended:
		return true
	default:
		return false
	}
}

// kill kills the process and waits for it to exit.
func (p *process) kill() {
	p.killed = true
	_ = p.cmd.Process.Kill() // it may have exited already
	<-p.ended
}

// named returns the process of a gateway, or nil if the gateway is not one of these processes.
func (ps *processes) named(name string) *process {
	if i := slices.IndexFunc(ps.all, func(p *process) bool { return p.name == name }); i >= 0 {
		return ps.all[i]
	}
	return nil
}

func (ps *processes) close() error {
	for _, p := range ps.all {
		_ = p.cmd.Process.Kill() // kill all first, or the survivors would take over the devices
	}
	for _, p := range ps.all {
		<-p.ended
	}
	return os.RemoveAll(ps.dir)
}

// The gateways' ports are below the range that systems assign by themselves. Otherwise any socket might get the port of
// a killed gateway, which then could not start again.
const minPort, maxPort = 20_000, 32_000

// freePorts returns n distinct ports that are currently free for both TCP and UDP.
func freePorts(n int) (ports []string, err error) {
	for tries := 0; len(ports) < n && tries < n+100; tries++ {
		port := strconv.Itoa(minPort + rand.IntN(maxPort-minPort))
		var l net.Listener
		if l, err = net.Listen("tcp4", "127.0.0.1:"+port); err != nil {
			continue
		}
		defer l.Close()
		var c net.PacketConn
		if c, err = net.ListenPacket("udp", ":"+port); err == nil {
			ports = append(ports, port)
			err = c.Close()
		}
	}
	if len(ports) < n {
		return nil, fault.Hintf("the loopback interface must be up", "find free ports for the gateways: %w", err)
	}
	return ports, nil
}

// logTail keeps the end of a log.
type logTail struct{ text []byte }

func (w *logTail) Write(b []byte) (int, error) {
	const keep = 4096
	w.text = append(w.text, b...)
	w.text = w.text[max(0, len(w.text)-keep):]
	return len(b), nil
}

// reason returns the error that the program exited with, or else the last line of its log.
func (w *logTail) reason() string {
	lines := bytes.Split(bytes.TrimSpace(w.text), []byte("\n"))
	for _, line := range lines {
		if reason, ok := bytes.CutPrefix(line, []byte("gatemesh: ")); ok {
			return string(reason)
		}
	}
	return string(lines[len(lines)-1])
}

// hint returns the hint that the program exited with, unless the hint names a flag: the user cannot set the flags of a
// temporary gateway.
func (w *logTail) hint() string {
	_, rest, found := strings.Cut(string(w.text), "\nhint: ")
	hint, _, _ := strings.Cut(rest, "\n")
	if !found || strings.Contains(hint, "--") {
		return "try again, or set TMPDIR to a short path with room for its data"
	}
	return hint
}

// Tethered runs a gateway inside a child process that Start has created. The directory data must be inside the
// temporary directory of a run. When tether, the standard input of the process, is closed, the run's process has
// exited. Tethered then stops the gateway and deletes the whole temporary directory, which may also hold the data of
// gateways that were killed.
func Tethered(ctx context.Context, tether io.Reader, data string, gateway func(context.Context) error) error {
	dir := filepath.Dir(data)
	_, err := os.Lstat(filepath.Join(dir, dirMarker))
	if err != nil || !strings.HasPrefix(filepath.Base(dir), dirPrefix) || data != filepath.Clean(data) {
		return fmt.Errorf("%q is not in the temporary directory of a benchmark run", data)
	}
	signal.Ignore(syscall.SIGPIPE) // the log is also a pipe to the run
	ctx, stop := context.WithCancel(ctx)
	defer stop()
	var orphaned atomic.Bool
	remove := func() {
		if orphaned.Load() {
			_ = os.RemoveAll(dir) // fails while other gateways still write, but succeeds for the last gateway
		}
	}
	defer remove()
	go func() { // the read cannot be interrupted, so this goroutine may run until the process exits
		_, _ = io.Copy(io.Discard, tether)
		orphaned.Store(true)
		stop()
		time.Sleep(stopWithoutRun)
		remove()
		os.Exit(1)
	}()
	return gateway(ctx)
}
