//go:build linux

package main

import (
	"bytes"
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/base64"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"time"

	"golang.org/x/sync/errgroup"
	"golang.org/x/sys/unix"

	"gatemesh/internal/loop"
	"gatemesh/internal/wgconf"
	"gatemesh/vpn/loadgen"
)

func shell(script string) error {
	if out, err := exec.Command("sh", "-ec", script).CombinedOutput(); err != nil {
		return fmt.Errorf("%s: %w: %s", script, err, out)
	}
	return nil
}

// setUpHost links this namespace with that of the second gateway, and starts a resolver whose answers are empty.
func setUpHost() error {
	err := shell(`mount -t tmpfs tmpfs /run
		echo nameserver 192.0.2.200 >/run/resolv.conf; mount --bind /run/resolv.conf /etc/resolv.conf
		ip netns add gw2; ip link add eth0 type veth peer name eth0 netns gw2
		ip addr add 192.0.2.1/24 dev eth0; ip addr add 192.0.2.200/32 dev lo; ip -n gw2 addr add 192.0.2.2/24 dev eth0
		for link in lo eth0; do ip link set $link up; ip -n gw2 link set $link up; done`)
	if err != nil {
		return err
	}
	conn, err := net.ListenPacket("udp", "192.0.2.200:53")
	if err != nil {
		return err
	}
	go func() { // ends with the process
		for b := make([]byte, 1500); ; {
			n, from, err := conn.ReadFrom(b)
			if err != nil {
				return
			}
			b[2], b[3] = b[2]|0x80, 0x80 // a response, with recursion
			_, _ = conn.WriteTo(b[:n], from)
		}
	}()
	return os.MkdirAll(*dir, 0o700)
}

// A lab is a running cluster of one program. Its files are in the working directory.
type lab struct {
	program  string
	gateways []*exec.Cmd
	commands float64       // the CPU seconds of all commands so far
	latency  time.Duration // if a row sets it, it takes the place of the row's wall time

	https *http.Client // nil until the first call
	token string

	ctx       context.Context // ends with the lab
	devices   errgroup.Group
	connected bool
}

func workDir() string { return *dir + "/work" }

// inLab starts the gateways of a saved cluster, or one new gateway, calls fn, and stops them.
func inLab(program, saved string, fn func(*lab) error) (err error) {
	if err := os.RemoveAll(workDir()); err != nil {
		return err
	}
	create := exec.Command("mkdir", workDir())
	if saved != "" {
		create = exec.Command("cp", "-a", saved, workDir())
	}
	if err := errors.Join(create.Run(), os.Chdir(workDir()), os.WriteFile("secret", []byte(password), 0o600)); err != nil {
		return err
	}
	ctx, cancel := context.WithCancel(context.Background())
	l := &lab{program: program, ctx: ctx}
	defer func() {
		cancel()
		err = errors.Join(err, l.devices.Wait())
		for _, g := range slices.Backward(l.gateways) {
			err = errors.Join(err, g.Process.Signal(syscall.SIGTERM), g.Wait())
		}
	}()
	if err := l.start(); err != nil {
		return err
	}
	if _, err := os.Stat("gw2"); err == nil {
		if err := l.start(); err != nil {
			return err
		}
	}
	l.settle(2 * time.Second)
	return fn(l)
}

// start starts the next gateway, and waits until it is ready.
func (l *lab) start(flags ...string) error {
	n := strconv.Itoa(len(l.gateways) + 1)
	name, host := "gw"+n, "192.0.2."+n
	args := append([]string{
		l.program, "up", "--data", name, "--name", name, "--public", host + ":51820", "--mdns", "off",
		"--capacity", "100000", "--health", host + ":9100",
	}, flags...)
	if name == "gw2" {
		args = append([]string{"nsenter", "--net=/run/netns/gw2"}, args...)
	}
	logFile, err := os.Create(name + ".log")
	if err != nil {
		return err
	}
	defer logFile.Close()
	g := exec.Command(args[0], args[1:]...)
	g.Stderr = logFile
	if err := g.Start(); err != nil {
		return err
	}
	l.gateways = append(l.gateways, g)
	for statOf(fmt.Sprint("/proc/", g.Process.Pid))[0] != "Z" {
		if r, err := http.Get("http://" + host + ":9100/readyz"); err == nil && r.Body.Close() == nil && r.StatusCode == http.StatusOK {
			return nil
		}
		time.Sleep(100 * time.Millisecond)
	}
	return fmt.Errorf("%s has ended; see %s/%s.log", name, workDir(), name)
}

// command returns a command for the first gateway. No argument has a space.
func (l *lab) command(args string) *exec.Cmd {
	cmd := exec.Command(l.program, strings.Fields(args)...)
	cmd.Env = []string{"GATEMESH_SOCKET=gw1/gatemesh.sock"}
	return cmd
}

// run runs a command, and returns its output.
func (l *lab) run(args string) (string, error) {
	var out, messages strings.Builder
	cmd := l.command(args)
	cmd.Stdout, cmd.Stderr = &out, &messages
	err := cmd.Run()
	if s := cmd.ProcessState; s != nil {
		l.commands += (s.UserTime() + s.SystemTime()).Seconds()
	}
	if err != nil {
		return "", fmt.Errorf("%.80s: %w: %.400s", args, err, &messages)
	}
	return strings.TrimSpace(out.String()), nil
}

var errNotFound = errors.New("not found")

// call makes a request over HTTPS, such as "GET rules".
func (l *lab) call(request, body string) error {
	if l.https == nil {
		authority, err1 := l.run("cluster certificate")
		token, err2 := l.run("api-token create bench --role admin")
		if err := errors.Join(err1, err2); err != nil {
			return err
		}
		roots := x509.NewCertPool()
		roots.AppendCertsFromPEM([]byte(authority))
		l.https, l.token = &http.Client{Transport: &http.Transport{TLSClientConfig: &tls.Config{RootCAs: roots}}}, token
	}
	method, path, _ := strings.Cut(request, " ")
	if !strings.HasPrefix(path, "/") {
		path = "/api/v1/" + path
	}
	q, err := http.NewRequest(method, "https://192.0.2.1:7443"+path, strings.NewReader(body))
	if err != nil {
		return err
	}
	q.Header = http.Header{"Authorization": {"Bearer " + l.token}, "Content-Type": {"application/json"}}
	r, err := l.https.Do(q)
	if err != nil {
		return err
	}
	defer r.Body.Close()
	answer, err := io.ReadAll(r.Body)
	switch {
	case r.StatusCode == http.StatusNotFound:
		return fmt.Errorf("%s: %w", request, errNotFound)
	case r.StatusCode >= http.StatusMultipleChoices:
		return fmt.Errorf("%s: %s: %.400s", request, r.Status, answer)
	}
	return err
}

// connect connects the devices whose files are kept, unless they are connected. They stay so until the lab ends.
func (l *lab) connect() error {
	if l.connected {
		return nil
	}
	l.connected = true
	files, _ := filepath.Glob("files/*.conf") // the pattern is valid
	for _, name := range files {
		text, err := os.ReadFile(name)
		if err != nil {
			return err
		}
		keys := map[string][32]byte{} // of the interface and the first peer
		for _, line := range slices.Backward(slices.Collect(wgconf.Lines(string(text)))) {
			key, value := line.Setting()
			keys[strings.ToLower(key)] = parseKey(value)
		}
		conn, err := net.ListenUDP("udp4", nil)
		if err != nil {
			return err
		}
		done := make(chan struct{}, 1)
		d, err := loadgen.New(conn, loadgen.Config{
			Key:          loadgen.KeyPairOf(keys["privatekey"]),
			PresharedKey: keys["presharedkey"],
			Peers:        []loadgen.Peer{{Key: keys["publickey"], Endpoint: netip.MustParseAddrPort("192.0.2.1:51820")}},
			Keepalive:    25 * time.Second,
			Handshake:    func(int) { loop.Wake(done) },
		})
		if err != nil {
			return err
		}
		l.devices.Go(func() error { return d.Run(l.ctx) })
		d.Up(nil)
		select {
		case <-done:
		case <-time.After(time.Minute):
			return fmt.Errorf("%s: no handshake within a minute", name)
		}
	}
	return nil
}

// parseKey returns the zero key if text is no key.
func parseKey(text string) (key [32]byte) {
	b, _ := base64.StdEncoding.DecodeString(text)
	copy(key[:], b)
	return key
}

// cost is the result of a row. Times are in seconds.
type cost struct {
	cpu, wall float64
	command   float64 // the part of cpu that commands take
	other     float64 // the CPU time of the second gateway
	megabytes int     // the first gateway's peak resident memory
}

func (l *lab) measure(r row) (cost, error) {
	var runs []cost
	for i := range 3 {
		if r.before != nil {
			if err := r.before(l, i); err != nil {
				return cost{}, err
			}
			l.settle(time.Second / 2)
		}
		c, err := l.measureOnce(r, i)
		if err != nil || r.once || (i == 0 && c.cpu > 2) {
			return c, err
		}
		runs = append(runs, c)
	}
	slices.SortFunc(runs, func(a, b cost) int { return cmp.Compare(a.cpu, b.cpu) })
	return runs[1], nil
}

func (l *lab) measureOnce(r row, i int) (c cost, err error) {
	pid := l.gateways[0].Process.Pid
	for n, g := range l.gateways {
		if *perf == "" {
			break
		}
		file := fmt.Sprintf("%s/%s.%s.gw%d.%d", *perf, r.name, filepath.Base(l.program), n+1, i)
		record := exec.Command("perf", "record", "-qgN", "-e", "cpu-clock", "-F", "999", "-p", strconv.Itoa(g.Process.Pid), "-o", file)
		if err := record.Start(); err != nil {
			return c, err
		}
		defer func() { _, _ = record.Process.Signal(os.Interrupt), record.Wait() }() // it ends by that signal
		time.Sleep(time.Second / 2)
	}
	if err := os.WriteFile(fmt.Sprintf("/proc/%d/clear_refs", pid), []byte("5"), 0); err != nil { // resets the peak
		return c, err
	}
	l.commands, l.latency = 0, 0
	before, running, began := l.cpuTimes(), len(l.gateways), time.Now()
	err = r.run(l, i)
	c.wall = cmp.Or(l.latency, time.Since(began)).Seconds()
	l.settle(0)
	after := l.cpuTimes()
	c.command, c.other = l.commands, after[1]-before[1]
	c.cpu = after[0] - before[0] + c.command
	if len(l.gateways) > running { // the row has started the second gateway
		c.cpu += c.other
	}
	status, _ := os.ReadFile(fmt.Sprintf("/proc/%d/status", pid))
	_, peak, _ := bytes.Cut(status, []byte("VmHWM:"))
	_, scanErr := fmt.Sscan(string(peak), &c.megabytes)
	c.megabytes >>= 10
	return c, errors.Join(err, scanErr)
}

// statOf returns the fields of a process or thread in /proc, from its state on. They are empty if it has gone.
func statOf(dir string) []string {
	b, _ := os.ReadFile(dir + "/stat")
	return append(strings.Fields(string(b[bytes.LastIndexByte(b, ')')+1:])), make([]string, 15)...)
}

// cpuTimes returns the CPU seconds of each gateway, with those of its ended children.
func (l *lab) cpuTimes() (seconds [2]float64) {
	const ticksPerSecond = 100
	for i, g := range l.gateways {
		var own unix.Timespec
		_ = unix.ClockGettime(int32(^g.Process.Pid<<3|2), &own) // see clock_getcpuclockid(3); inLab reports a gateway's end
		seconds[i] = time.Duration(own.Nano()).Seconds()
		for _, field := range statOf(fmt.Sprint("/proc/", g.Process.Pid))[13:15] {
			ticks, _ := strconv.Atoi(field)
			seconds[i] += float64(ticks) / ticksPerSecond
		}
	}
	return seconds
}

// settle waits at least for a while, and until the gateways have been quiet for 0.3 s. It gives up after a minute.
func (l *lab) settle(while time.Duration) {
	const step, steps, busy = 50 * time.Millisecond, 6, 0.005
	time.Sleep(while)
	for quiet, began := 0, time.Now(); quiet < steps && time.Since(began) < time.Minute; {
		before := l.cpuTimes()
		time.Sleep(step)
		after := l.cpuTimes()
		quiet++
		// On a loaded machine, a gateway with work may get no time.
		if after[0]-before[0] > busy || after[1]-before[1] > busy || (quiet == steps && l.isRunnable()) {
			quiet = 0
		}
	}
}

// isRunnable reports whether a thread of a gateway runs, or waits for a core or the disk.
func (l *lab) isRunnable() bool {
	for _, g := range l.gateways {
		threads, _ := filepath.Glob(fmt.Sprintf("/proc/%d/task/*", g.Process.Pid)) // the pattern is valid
		if slices.ContainsFunc(threads, func(t string) bool { return strings.ContainsAny(statOf(t)[0], "RD") }) {
			return true
		}
	}
	return false
}
