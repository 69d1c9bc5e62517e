package main

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"gatemesh/node/api"
	"gatemesh/vpn/vpntest"
)

// The lab's names on the machine and its addresses.
const (
	clientNS      = "pf-c"
	gatewayNS     = "pf-g"
	clientOuter   = "10.99.0.1"
	gatewayPort   = 51820
	clientPort    = 51821 // port of the first device; device i uses clientPort+i
	clientTUN     = "pf-client"
	gatewayTUN    = "pf-gateway"
	wireguardPath = "/var/run/wireguard"
	stepLimit     = 60 * time.Second // of one command
	readyLimit    = 30 * time.Second // of a gateway
)

// namespaces lists the network namespaces of a cluster's gateways. A single gateway runs in the first namespace.
var namespaces = []string{gatewayNS, "pf-g2", "pf-g3"}

// outerOf is where devices reach the i-th gateway.
func outerOf(i int) netip.AddrPort {
	return netip.AddrPortFrom(netip.AddrFrom4([4]byte{10, 99, byte(i), 2}), gatewayPort)
}

// hintError is an error with advice.
type hintError struct {
	err  error
	hint string
}

func (e *hintError) Error() string { return e.err.Error() }
func (e *hintError) Unwrap() error { return e.err }

// check returns an error if a program or permission is missing.
func check(gateways []string) error {
	if os.Geteuid() != 0 {
		return &hintError{errors.New("network namespaces need root"), "run it with sudo"}
	}
	programs := map[string]string{
		"ip": "iproute2", "iperf3": "iperf3", "wg": "wireguard-tools", "taskset": "util-linux", "ping": "iputils-ping",
		"sysctl": "procps",
	}
	programs["nft"], programs["ethtool"], programs["conntrack"] = "nftables", "ethtool", "conntrack"
	for _, g := range gateways {
		if g == "openvpn" {
			programs["openvpn"] = "openvpn"
		}
	}
	var missing []string
	for program, pkg := range programs {
		if _, err := exec.LookPath(program); err != nil {
			missing = append(missing, pkg)
		}
	}
	if len(missing) > 0 {
		return &hintError{
			fmt.Errorf("missing here: %s", strings.Join(missing, ", ")),
			"apt-get install " + strings.Join(missing, " ") + ", or leave a gateway out with -only",
		}
	}
	return nil
}

// lab manages the network namespaces and the programs that run in them. Only the main goroutine uses it.
type lab struct {
	ctx      context.Context
	dir      string
	lock     *os.File
	started  []*process
	devices  map[int][]device              // by their number
	enrolled map[string][]api.FileContents // by data directory of gatemesh

	kernelLink bool // the kernel's WireGuard is set up
}

func newLab(ctx context.Context) (l *lab, err error) {
	lock, err := os.OpenFile("/run/lock/"+gatewayNS, os.O_CREATE|os.O_RDWR, 0o600)
	if err != nil {
		return nil, fmt.Errorf("lock: %w", err)
	}
	if err := syscall.Flock(int(lock.Fd()), syscall.LOCK_EX|syscall.LOCK_NB); err != nil {
		lock.Close()
		return nil, &hintError{
			errors.New("another run has the namespaces " + clientNS + " and " + gatewayNS), "wait for its end",
		}
	}
	l = &lab{ctx: ctx, lock: lock, devices: map[int][]device{}, enrolled: map[string][]api.FileContents{}}
	defer func() {
		if err != nil {
			err = errors.Join(err, l.close())
		}
	}()
	if l.dir, err = os.MkdirTemp("", "peers-"); err != nil {
		return l, err
	}
	for _, ns := range append([]string{clientNS}, namespaces...) {
		if err := removeNS(ns); err != nil { // of a run that was killed
			return l, err
		}
		if _, err := l.run("", "ip", "netns", "add", ns); err != nil {
			return l, err
		}
	}
	if err := l.ip("-n pf-c link set lo up", "netns exec pf-c sysctl -qw net.ipv4.ip_forward=1"); err != nil {
		return l, err
	}
	for i := range namespaces {
		if err := l.plug(i); err != nil {
			return l, err
		}
	}
	return l, nil
}

// plug connects the namespace of the i-th gateway to the client's.
func (l *lab) plug(i int) error {
	commands := strings.NewReplacer("NS", namespaces[i], "#",
		strconv.Itoa(i)).Replace(`link add veth# netns pf-c type veth peer name veth0 netns NS
		-n pf-c addr add 10.99.#.1/24 dev veth#
		-n NS addr add 10.99.#.2/24 dev veth0
		-n pf-c link set veth# up
		-n NS link set veth0 up
		-n NS link set lo up
		-n NS route add default via 10.99.#.1`)
	return l.ip(strings.Split(commands, "\n")...)
}

// devicesOf returns the same devices for the same number.
func (l *lab) devicesOf(n int) []device {
	for i := len(l.devices[n]); i < n; i++ {
		var d device
		d.private, d.public = vpntest.NewKey()
		l.devices[n] = append(l.devices[n], d)
	}
	return l.devices[n]
}

// build puts the required WireGuard programs in the lab's directory. It copies those listed in o.programs and compiles
// the rest: gatemesh from this repository, and wireguard-go and its fork at the versions that this module requires.
func (l *lab) build(o options) error {
	for name, pkg := range map[string]string{
		"gatemesh": "gatemesh", "last": "", "wireguard-go": "golang.zx2c4.com/wireguard",
		"fork": "github.com/tailscale/wireguard-go",
	} {
		used := slices.ContainsFunc(o.only, func(gateway string) bool { return candidates[gateway].program == name })
		if !used && name != "wireguard-go" { // that one is also the client
			continue
		}
		if given := o.programs[name]; given != "" {
			if _, err := l.run("", "cp", given, filepath.Join(l.dir, name)); err != nil {
				return err
			}
			continue
		}
		cmd := exec.CommandContext(l.ctx, "go", "build", "-o", filepath.Join(l.dir, name), pkg)
		if pkg == "gatemesh" { // with the versions of its own module
			cmd.Dir = filepath.Join("..", "..")
		}
		if out, err := cmd.CombinedOutput(); err != nil {
			return &hintError{fmt.Errorf("build %s: %w\n%s", name, err, out), "run it in bench/peers of the repository"}
		}
	}
	return nil
}

func removeNS(ns string) error {
	if _, err := os.Stat("/run/netns/" + ns); err != nil {
		return nil
	}
	if out, err := exec.Command("ip", "netns", "delete", ns).CombinedOutput(); err != nil {
		return fmt.Errorf("remove namespace %s: %w: %s", ns, err, out)
	}
	return nil
}

// close ends all processes and removes everything.
func (l *lab) close() error {
	l.stopAll()
	err := removeNS(clientNS)
	for _, ns := range namespaces {
		err = errors.Join(err, removeNS(ns))
	}
	if l.dir != "" {
		err = errors.Join(err, os.RemoveAll(l.dir))
	}
	return errors.Join(err, l.lock.Close())
}

// stopAll stops the remaining processes of a measurement, the last one first, and the kernel's WireGuard.
func (l *lab) stopAll() {
	for i := len(l.started) - 1; i >= 0; i-- {
		l.started[i].stop()
	}
	l.started = nil
	if l.kernelLink {
		_ = l.ip("-n " + gatewayNS + " link del " + gatewayTUN) // if the link stays, the next gateway fails to start
		l.kernelLink = false
	}
}

// run runs a command to its end and returns its stdout.
func (l *lab) run(stdin, name string, args ...string) (string, error) {
	ctx, cancel := context.WithTimeout(l.ctx, stepLimit)
	defer cancel()
	var stdout, stderr bytes.Buffer
	cmd := exec.CommandContext(ctx, name, args...)
	cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	cmd.Stdin, cmd.Stdout, cmd.Stderr = strings.NewReader(stdin), &stdout, &stderr
	if err := cmd.Run(); err != nil {
		return stdout.String(), fmt.Errorf("%s %s: %w: %s", name, strings.Join(args, " "), err,
			bytes.TrimSpace(stderr.Bytes()))
	}
	return stdout.String(), nil
}

// in runs a command in a namespace.
func (l *lab) in(ns, stdin string, args ...string) (string, error) {
	return l.run(stdin, "ip", append([]string{"netns", "exec", ns}, args...)...)
}

// ip runs commands of ip(8), up to the first that fails.
func (l *lab) ip(commands ...string) error {
	for _, command := range commands {
		if _, err := l.run("", "ip", strings.Fields(command)...); err != nil {
			return err
		}
	}
	return nil
}

// process is a program that runs until it is stopped.
type process struct {
	cmd  *exec.Cmd
	log  string // path
	done chan struct{}
}

// start starts a program in a namespace, on one core if core is not negative.
func (l *lab) start(ns string, core int, env []string, args ...string) (*process, error) {
	p := &process{
		log:  filepath.Join(l.dir, fmt.Sprintf("%s-%d.log", filepath.Base(args[0]), time.Now().UnixNano())),
		done: make(chan struct{}),
	}
	if core >= 0 {
		args = append([]string{"taskset", "-c", strconv.Itoa(core)}, args...)
	}
	log, err := os.Create(p.log)
	if err != nil {
		return nil, err
	}
	defer log.Close()
	p.cmd = exec.Command("ip", append([]string{"netns", "exec", ns}, args...)...)
	p.cmd.Env = append([]string{"PATH=" + os.Getenv("PATH"), "HOME=" + l.dir}, env...)
	p.cmd.Stdout, p.cmd.Stderr = log, log
	p.cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	if err := p.cmd.Start(); err != nil {
		return nil, fmt.Errorf("start %s: %w", args[0], err)
	}
	go p.wait()
	l.started = append(l.started, p)
	return p, nil
}

func (p *process) wait() {
	_ = p.cmd.Wait()
	close(p.done)
}

// stop interrupts the process and kills it after five seconds.
func (p *process) stop() {
	_ = p.cmd.Process.Signal(syscall.SIGTERM)
	select {
	case <-p.done:
	case <-time.After(5 * time.Second):
		_ = p.cmd.Process.Kill()
		<-p.done
	}
}

// text is the output so far.
func (p *process) text() string {
	b, _ := os.ReadFile(p.log)
	return string(b)
}

// until polls the function ok until it returns true. It returns an error if process p exits or readyLimit passes first.
func (l *lab) until(p *process, what string, ok func() bool) error {
	for end := time.Now().Add(readyLimit); !ok(); {
		select {
		case <-l.ctx.Done():
			return context.Cause(l.ctx)
		case <-p.done:
			return fmt.Errorf("ended before this came: %s\n%s", what, p.text())
		case <-time.After(20 * time.Millisecond):
		}
		if time.Now().After(end) {
			return fmt.Errorf("this does not come: %s\n%s", what, p.text())
		}
	}
	return nil
}

// cpuClock returns the CPU time of a process or a kernel thread so far, to the nanosecond (clock_getcpuclockid(3)).
func cpuClock(id int) (time.Duration, error) {
	var ts unix.Timespec
	if err := unix.ClockGettime(int32(^id<<3|2), &ts); err != nil {
		return 0, fmt.Errorf("read CPU clock: %w", err)
	}
	return time.Duration(ts.Nano()), nil
}

// memory returns a field of /proc/PID/status, such as VmRSS, in bytes.
func (p *process) memory(field string) (float64, error) {
	text, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", p.cmd.Process.Pid))
	if err != nil {
		return 0, err
	}
	for line := range strings.Lines(string(text)) {
		if f := strings.Fields(line); len(f) == 3 && f[0] == field+":" {
			kb, err := strconv.ParseFloat(f[1], 64)
			return kb * 1024, err
		}
	}
	return 0, errors.New("no " + field)
}

// goroutines ends a Go program with a stack trace and counts the goroutines in it.
func (p *process) goroutines() (n int, err error) {
	_ = p.cmd.Process.Signal(syscall.SIGQUIT)
	select {
	case <-p.done:
	case <-time.After(stepLimit):
		return 0, errors.New("it does not end by SIGQUIT")
	}
	for line := range strings.Lines(p.text()) {
		if strings.HasPrefix(line, "goroutine ") && strings.HasSuffix(line, "]:\n") {
			n++
		}
	}
	return n, nil
}

// listens reports whether a process accepts connections at a unix socket.
func listens(socket string) bool {
	c, err := net.Dial("unix", socket)
	if err != nil {
		return false
	}
	c.Close()
	return true
}
