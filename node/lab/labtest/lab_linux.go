package labtest

import (
	"errors"
	"flag"
	"fmt"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"reflect"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/vishvananda/netns"

	"gatemesh/internal/testenv"
)

var (
	full   = flag.Bool("lab.full", false, "run the long forms of the lab tests")
	steady = flag.Duration("lab.steady", 0, "let the tests of false deaths and false warnings run so long, under load")
)

// SkipUnlessLong is like [testenv.SkipUnlessLong], with two exceptions. It never skips the tests listed in the
// parameter except, or their subtests. It skips no test if a -lab.* flag is on the command line.
func SkipUnlessLong(tb testing.TB, reason string, except ...func(*testing.T)) {
	tb.Helper()
	name, _, _ := strings.Cut(tb.Name(), "/")
	asked := slices.ContainsFunc(except, func(test func(*testing.T)) bool {
		return strings.HasSuffix(runtime.FuncForPC(reflect.ValueOf(test).Pointer()).Name(), "."+name)
	})
	flag.Visit(func(f *flag.Flag) { asked = asked || strings.HasPrefix(f.Name, "lab.") })
	if !asked {
		testenv.SkipUnlessLong(tb, reason)
	}
}

// Full says whether the long forms were asked for.
func Full() bool { return *full }

// Steady returns the value of -lab.steady: the minimum running time of the tests under load.
func Steady() time.Duration { return *steady }

// Networks of a lab, to be combined.
const (
	Internet = 1 << iota // where devices and gateways meet
	LAN                  // what lies behind the gateways
)

// Limits of a lab, given by the prefix length of its networks.
const (
	MaxGateways = 49  // .1 to .49
	MaxClients  = 201 // .50 to .250
)

const (
	namePrefix  = "gml-" // of namespaces and directories
	ifacePrefix = "gm-"  // of the clients' TUN devices
	clientBase  = 50
	hostBase    = 200
	router      = 254
	internetNet = "192.0.2."
	lanNet      = "198.51.100."
)

// tools lists the programs that the lab needs besides gatemesh and the stock client.
var tools = []string{"go", "ip", "iperf3", "nft", "nsenter", "ping", "setpriv", "unshare", "wg"}

// A Lab is one set of networks and the machines on them. Everything in it is removed when its test ends. Unless
// documented otherwise, the methods of a Lab and of the objects that it creates must be called from that test's
// goroutine, and not from a subtest.
type Lab struct {
	tb      testing.TB
	dir     string      // data directories and logs
	ns      string      // prefix of its namespaces
	sw      *Node       // the namespace of both bridges
	bridges map[int]int // network to interface index of its bridge

	gateways, clients, hosts, ports, pings int // made so far

	offloaded map[*Process]uint64 // packets of each gateway with a TUN interface; see -lab.offload
	missed    atomic.Bool         // a target of Measure was missed
}

// labs counts the labs of this process. The counter interfaces numbers the TUN devices. Their names must be unique on
// the whole machine, because wg finds a client's control socket by the interface name.
var labs, interfaces atomic.Int64

// New creates a lab with networks but no machines yet. It fails the test if this machine cannot run a lab.
func New(tb testing.TB) *Lab {
	tb.Helper()
	if err := missing(); err != nil {
		tb.Fatalf("no lab on this machine: %v", err)
	}
	sweep()
	id := fmt.Sprintf("%s%s-%d-", namePrefix, processName(), labs.Add(1))
	l := &Lab{tb: tb, ns: id, dir: filepath.Join("/tmp", strings.TrimSuffix(id, "-"))}
	// Gateways that do not run as root must be able to reach their data directories inside this directory.
	if err := errors.Join(os.Mkdir(l.dir, 0o711), os.Chmod(l.dir, 0o711)); err != nil {
		tb.Fatalf("make lab directory: %v", err)
	}
	tb.Cleanup(func() {
		if os.Getenv("GATEMESH_LAB_KEEP") != "" {
			tb.Logf("lab kept in %s", l.dir)
			return
		}
		if err := os.RemoveAll(l.dir); err != nil {
			tb.Errorf("remove lab directory: %v", err)
		}
	})
	tb.Cleanup(l.logOffloaded)
	l.addSwitch()
	return l
}

// missing returns an error that names what the machine lacks for a lab, or nil.
func missing() error {
	if os.Geteuid() != 0 {
		return errors.New("needs root")
	}
	tun, err := os.OpenFile("/dev/net/tun", os.O_RDWR, 0)
	if err != nil {
		return fmt.Errorf("needs /dev/net/tun: %w", err)
	}
	tun.Close()
	for _, tool := range tools {
		if _, err := exec.LookPath(tool); err != nil {
			return fmt.Errorf("needs %s: %w", tool, err)
		}
	}
	if out, err := exec.Command("unshare", "--net", "true").CombinedOutput(); err != nil {
		return fmt.Errorf("needs to make network namespaces: %w: %s", err, out)
	}
	return nil
}

// Must asserts a property that must hold on any machine, such as a safety property, a count, or that a device
// reconnects. It logs the statement, and fails the test if ok is false.
func (l *Lab) Must(ok bool, format string, args ...any) {
	l.tb.Helper()
	statement := fmt.Sprintf(format, args...)
	if !ok {
		l.tb.Errorf("must FAILED: %s", statement)
		return
	}
	l.tb.Logf("must: %s", statement)
}

// Variables that name the files to which Measure appends each missed target, and Report each figure. The fields of a
// line are separated by tabs: the package's directory, the name of the test, the file and line of the call, and the
// statement.
const (
	missesVariable  = "GATEMESH_LAB_MISSES"
	figuresVariable = "GATEMESH_LAB_FIGURES"
)

// Measure logs a promise to users beside its target, such as the time of a failover or a bound on memory. A miss does
// not fail the test, because such figures depend on the machine and its load. .ci/full repeats the test instead, and
// fails if three runs miss the same target. Use [Lab.Must] for a count, and [Lab.Eventually] to assert that the
// measured event happens at all.
func (l *Lab) Measure(met bool, format string, args ...any) {
	l.tb.Helper()
	statement := fmt.Sprintf(format, args...)
	l.tb.Logf("target %s: %s", outcomeText(met), statement)
	if !met {
		l.missed.Store(true)
		l.record(missesVariable, statement)
	}
}

// Report logs a throughput or a cost in CPU time beside its target. Such a figure says as much about the machine as
// about the program, so a miss fails nothing. .ci/full lists all these figures at its end.
func (l *Lab) Report(met bool, format string, args ...any) {
	l.tb.Helper()
	statement := outcomeText(met) + ": " + fmt.Sprintf(format, args...)
	l.tb.Logf("target %s", statement)
	l.record(figuresVariable, statement)
}

func outcomeText(met bool) string {
	if met {
		return "met"
	}
	return "MISSED"
}

// record appends a statement of Measure or Report to the file that an environment variable names, if the variable is
// set.
func (l *Lab) record(variable, statement string) {
	l.tb.Helper()
	path := os.Getenv(variable)
	if path == "" {
		return
	}
	_, file, line, _ := runtime.Caller(2)
	if err := appendStatement(path, l.tb.Name(), fmt.Sprintf("%s:%d", filepath.Base(file), line), statement); err != nil {
		l.tb.Errorf("record a figure: %v", err)
	}
}

func appendStatement(path, test, call, statement string) error {
	dir, err := os.Getwd()
	if err != nil {
		return err
	}
	f, err := os.OpenFile(path, os.O_WRONLY|os.O_APPEND|os.O_CREATE, 0o600)
	if err != nil {
		return err
	}
	_, err = fmt.Fprintf(f, "%s\t%s\t%s\t%s\n", dir, test, call, strings.Join(strings.Fields(statement), " "))
	return errors.Join(err, f.Close())
}

// pollEvery is how often Eventually checks its condition.
const pollEvery = 10 * time.Millisecond

// Eventually polls the function ok until it returns true, and returns how long that took. If limit passes first, the
// test fails, and the parameter what describes the failure. The limit only keeps the test from hanging. Use
// [Lab.Measure] to compare a duration with a target.
func (l *Lab) Eventually(limit time.Duration, what string, ok func() bool) time.Duration {
	l.tb.Helper()
	took, done := poll(limit, ok)
	if !done {
		l.tb.Fatalf("%s: not after %v", what, limit)
	}
	return took
}

// Within is like Eventually, but does not fail the test. It reports whether the function ok returned true within limit.
func (l *Lab) Within(limit time.Duration, ok func() bool) bool {
	_, done := poll(limit, ok)
	return done
}

func poll(limit time.Duration, ok func() bool) (took time.Duration, done bool) {
	begin := time.Now()
	tick := time.NewTicker(pollEvery)
	defer tick.Stop()
	for {
		done = ok()
		took = time.Since(begin)
		if done || took > limit {
			return took, done
		}
		<-tick.C
	}
}

// Observe lets the lab run for d while its pings and captures watch. It may be
// called from any goroutine.
func (l *Lab) Observe(d time.Duration) {
	timer := time.NewTimer(d)
	defer timer.Stop()
	select {
	case <-timer.C:
	case <-l.tb.Context().Done():
	}
}

// processName returns a name for this process that is unique until the machine reboots. The name combines the process
// ID with the start time, because process IDs are reused.
var processName = sync.OnceValue(func() string {
	start, err := startTime(os.Getpid())
	if err != nil {
		panic("labtest: read /proc/self: " + err.Error())
	}
	return base36(int64(os.Getpid())) + "-" + base36(start)
})

func base36(n int64) string { return strconv.FormatInt(n, 36) }

// alive reports whether the process that created the named namespace, directory or client socket is still running.
// Namespaces and directories are named by a prefix, the process ID, the start time and a suffix. Socket names lack the
// start time. A name that cannot be parsed does not belong to a lab, and counts as alive.
func alive(name string) bool {
	if rest, ok := strings.CutPrefix(name, ifacePrefix); ok {
		pid, _, _ := strings.Cut(rest, "-")
		n, err := strconv.ParseInt(pid, 36, 32)
		return err != nil || !errors.Is(syscall.Kill(int(n), 0), syscall.ESRCH) // EPERM: it runs as another user
	}
	rest, ok := strings.CutPrefix(name, namePrefix)
	part := strings.SplitN(rest, "-", 3)
	if !ok || len(part) != 3 {
		return true
	}
	pid, err1 := strconv.ParseInt(part[0], 36, 32)
	start, err2 := strconv.ParseInt(part[1], 36, 64)
	if err1 != nil || err2 != nil {
		return true
	}
	now, err := startTime(int(pid))
	return err == nil && now == start
}

// sweep removes the namespaces, sockets and directories that dead test processes have left behind. It runs once per
// process. No programs need to be killed, because they died with their test process.
var sweep = sync.OnceFunc(sweepNow)

func sweepNow() {
	remove := map[string]func(name string) error{
		netnsDir:  netns.DeleteNamed,
		"/tmp":    func(name string) error { return os.RemoveAll(filepath.Join("/tmp", name)) },
		socketDir: func(name string) error { return os.Remove(filepath.Join(socketDir, name)) },
	}
	for dir, remove := range remove {
		entries, _ := os.ReadDir(dir) // a directory that is not there holds nothing
		for _, e := range entries {
			// The prefix of interfaces counts only among the sockets: a file /tmp/gm-x is not a lab's.
			if (dir == socketDir || strings.HasPrefix(e.Name(), namePrefix)) && !alive(e.Name()) {
				_ = remove(e.Name()) // another process may sweep at the same time
			}
		}
	}
}

// address returns the n-th address of a network.
func address(network, n int) netip.Prefix {
	base := internetNet
	if network == LAN {
		base = lanNet
	}
	return netip.PrefixFrom(netip.MustParseAddr(base+strconv.Itoa(n)), 24)
}
