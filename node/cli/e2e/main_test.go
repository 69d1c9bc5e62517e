package e2e

import (
	"bufio"
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/pelletier/go-toml/v2"
	"github.com/rogpeppe/go-internal/testscript"

	"gatemesh/internal/testenv"
	"gatemesh/node/api/agefile"
	"gatemesh/node/cli"
	"gatemesh/node/internal/access"
)

// inside is set in the environment of the tests' own network namespace.
const inside = "GATEMESH_TEST_NETNS"

// TestMain lets the scripts run the program as a command. Where it may, it moves into a network namespace of its own
// first, so that no gateway of a test is announced on the LAN.
func TestMain(m *testing.M) {
	if os.Getenv(inside) == "" && filepath.Base(os.Args[0]) != "gatemesh" && inNamespace("true").Run() == nil {
		cmd := inNamespace(os.Args...)
		cmd.Stdout, cmd.Stderr = os.Stdout, os.Stderr
		if cmd.Run() != nil {
			os.Exit(1)
		}
		os.Exit(0)
	}
	if filepath.Base(os.Args[0]) != "gatemesh" {
		if err := os.Chdir("../../.."); err != nil {
			fmt.Fprintln(os.Stderr, err)
			os.Exit(1)
		}
	}
	if !testenv.Long() {
		// Hashing passwords at full cost would take most of the tests' time.
		access.PasswordMemory = 64
		agefile.WorkFactor = 10
	}
	if filepath.Base(os.Args[0]) != "gatemesh" && !slowSystemCalls() {
		testenv.Oversubscribe()
	}
	testscript.Main(m, map[string]func(){
		"gatemesh": func() {
			// The host names in scripts are made up. What the machine's resolver says of them must not matter.
			net.DefaultResolver = &net.Resolver{PreferGo: true, Dial: func(context.Context, string, string) (net.Conn, error) {
				return nil, errors.New("scripts have no resolver")
			}}
			os.Exit(cli.Main(os.Args, os.Stdout, os.Stderr))
		},
	})
}

// slowSystemCalls reports whether system calls are emulated, as in a sandbox. Then one script keeps a core busy, and
// further scripts would delay the heartbeats of its gateways.
func slowSystemCalls() bool {
	fastest := time.Hour
	for range 100 {
		began := time.Now()
		os.Getppid()
		fastest = min(fastest, time.Since(began))
	}
	return fastest > 2*time.Microsecond
}

// inNamespace returns a command that runs in a new network namespace. It needs root on Linux, unshare and ip.
func inNamespace(command ...string) *exec.Cmd {
	const setUp = `ip link set lo up; ip addr add 10.99.0.1/24 dev lo; exec "$0" "$@"`
	cmd := exec.Command("unshare", append([]string{"-n", "--", "sh", "-ec", setUp}, command...)...)
	cmd.Env = append(os.Environ(), inside+"=1")
	return cmd
}

// TestScripts runs node/cli/e2e/testdata/script: the command line as its users see it.
//
// Beside testscript's own, a script has the commands
//
//	ready SOCKET [TEXT]  wait until the gateway behind SOCKET takes devices, and its status in JSON has TEXT
//	appears FILE RE      wait until FILE has a match of RE
//	saved FILE RE        set the variable SAVED to the first match of RE in FILE
//	eventually RE ARGS   run gatemesh with ARGS until its stdout has a match of RE, whatever its exit status
//	exits STATUS ARGS    run gatemesh with ARGS, and check its exit status
//	validates FILE       check a configuration file against the published JSON Schema
//	missing WHAT         end the script, because this machine lacks WHAT; see testenv.Missing
//	tcp STEP …           open, use and end a connection through a tunnel; see tcpCommand
//
// the conditions [root], [netns] (root in a network namespace of its own) and [long] (GATEMESH_TEST=long), and free
// ports in $PORT1 … $PORT6.
func TestScripts(t *testing.T) {
	t.Parallel()
	params := scriptParams()
	params.Dir = "node/cli/e2e/testdata/script"
	testscript.Run(t, params)
}

// scriptParams returns the environment, conditions and commands of a script.
func scriptParams() testscript.Params {
	return testscript.Params{
		Setup: func(e *testscript.Env) error {
			for i := 1; i <= 6; i++ {
				port, err := freePort()
				if err != nil {
					return err
				}
				e.Setenv(fmt.Sprintf("PORT%d", i), port)
			}
			short, err := os.MkdirTemp("", "gm") // a unix socket's path is short
			if err != nil {
				return err
			}
			// After the script's processes have ended, which is later than e.Defer.
			e.T().(testing.TB).Cleanup(func() { _ = os.RemoveAll(short) })
			e.Values["test"] = e.T()
			e.Values["tcp"] = new(tunnelledConnection)
			e.Setenv("D", short)
			e.Setenv("HOME", short)
			e.Setenv("GATEMESH_TEST", os.Getenv("GATEMESH_TEST"))
			e.Setenv("GOGC", "400") // most commands then end before their first collection
			e.Setenv("GATEMESH_DATAPLANE", "userspace")
			e.Setenv("GATEMESH_ADMIN", "off") // the scripts share one network
			return nil
		},
		Condition: func(cond string) (bool, error) {
			switch cond {
			case "root":
				return os.Geteuid() == 0, nil
			case "netns":
				return os.Getenv(inside) != "", nil
			case "long":
				return testenv.Long(), nil
			}
			return false, fmt.Errorf("unknown condition %q", cond)
		},
		Cmds: map[string]func(*testscript.TestScript, bool, []string){
			"ready":      ready,
			"appears":    appears,
			"saved":      saved,
			"eventually": eventually,
			"exits":      exits,
			"validates":  validates,
			"missing":    missing,
			"tcp":        tcpCommand,
		},
	}
}

// portsTried counts the candidates of freePort.
var portsTried atomic.Int32

// freePort returns a port that is free for UDP and TCP just now, and that no other test of this process gets. The port
// lies below the range from which the system chooses, so no connection takes the port before its test does.
func freePort() (string, error) {
	const first, count = 20000, 10000
	for range 100 {
		port := strconv.Itoa(first + (os.Getpid()%20*500+int(portsTried.Add(1)))%count)
		l, err := net.Listen("tcp", ":"+port)
		if err != nil {
			continue
		}
		c, err := net.ListenPacket("udp", ":"+port)
		_ = l.Close()
		if err == nil {
			return port, c.Close()
		}
	}
	return "", errors.New("no port is free for both UDP and TCP")
}

// status runs the status command in this process, one at a time: urfave/cli keeps its help flag in a variable.
func status(socket string, out, errs io.Writer, flags ...string) int {
	asking.Lock()
	defer asking.Unlock()
	return cli.Main(append([]string{"gatemesh", "--socket", socket, "status"}, flags...), out, errs)
}

var asking sync.Mutex

// awaitSocket waits up to 30 s until the gateway behind socket answers. If the gateway does not, the caller's next step fails.
func awaitSocket(socket string) {
	for i := 0; i < 1500 && status(socket, io.Discard, io.Discard, "--json") != 0; i++ {
		time.Sleep(20 * time.Millisecond)
	}
}

// attempts yields for 30 s, with pauses that grow from first to five times as long. Running a command costs CPU time, which the
// awaited gateway lacks on a busy machine.
func attempts(first time.Duration) func(yield func() bool) {
	return func(yield func() bool) {
		deadline := time.Now().Add(30 * time.Second)
		for pause := first; yield() && time.Now().Before(deadline); pause = min(pause*3/2, 5*first) {
			time.Sleep(pause)
		}
	}
}

func ready(ts *testscript.TestScript, neg bool, args []string) {
	if neg || len(args) < 1 || len(args) > 2 {
		ts.Fatalf("usage: ready SOCKET [TEXT]")
	}
	wants := append([]string{`"ready": true`}, args[1:]...)
	var last string
	for range attempts(50 * time.Millisecond) {
		var out, errs bytes.Buffer
		answers := status(args[0], &out, &errs, "--json") == 0
		if answers && len(args) == 2 { // TEXT may also be in the status as text
			answers = status(args[0], &out, &errs) == 0
		}
		isMissing := func(want string) bool { return !strings.Contains(out.String(), want) }
		if answers && !slices.ContainsFunc(wants, isMissing) {
			return
		}
		last = out.String() + errs.String()
	}
	ts.Fatalf("the gateway at %s is not ready: %s", args[0], last)
}

func appears(ts *testscript.TestScript, neg bool, args []string) {
	if neg || len(args) != 2 {
		ts.Fatalf("usage: appears FILE RE")
	}
	var text []byte
	for deadline := time.Now().Add(30 * time.Second); time.Now().Before(deadline); time.Sleep(20 * time.Millisecond) {
		text, _ = os.ReadFile(ts.MkAbs(args[0]))
		if regexp.MustCompile(args[1]).Match(text) {
			return
		}
	}
	ts.Fatalf("%s has nothing like %s: %s", args[0], args[1], text)
}

func eventually(ts *testscript.TestScript, neg bool, args []string) {
	if neg || len(args) < 2 {
		ts.Fatalf("usage: eventually RE ARGS")
	}
	want := regexp.MustCompile("(?m)" + args[0])
	for range attempts(100 * time.Millisecond) {
		_ = ts.Exec("gatemesh", args[1:]...)
		if want.MatchString(ts.ReadFile("stdout")) {
			return
		}
	}
	ts.Fatalf("the output has nothing like %s: %s%s", args[0], ts.ReadFile("stdout"), ts.ReadFile("stderr"))
}

func missing(ts *testscript.TestScript, neg bool, args []string) {
	if neg || len(args) != 1 {
		ts.Fatalf("usage: missing WHAT")
	}
	testenv.Missing(ts.Value("test").(testing.TB), "this script needs %s", args[0])
}

func saved(ts *testscript.TestScript, neg bool, args []string) {
	if neg || len(args) != 2 {
		ts.Fatalf("usage: saved FILE RE")
	}
	match := regexp.MustCompile(args[1]).FindString(ts.ReadFile(args[0]))
	if match == "" {
		ts.Fatalf("%s has nothing like %s", args[0], args[1])
	}
	ts.Setenv("SAVED", match)
}

// TestImportSamples has the program import every sample, and compares the devices that the cluster has then with the
// lines that were written by hand; node/cli/importer/testdata/README.md has their form.
func TestImportSamples(t *testing.T) {
	testenv.SkipUnlessLong(t, "it starts a gateway for each sample, which the tests of package importer only read")
	if os.Getenv(inside) == "" {
		testenv.Missing(t, "the gateways call the samples' endpoints, so this needs a network namespace")
	}
	wants, err := filepath.Glob("node/cli/importer/testdata/*/want.txt")
	if err != nil || len(wants) < 14 {
		t.Fatalf("found %d samples and the error %v, want at least 14 samples", len(wants), err)
	}
	for _, file := range wants {
		text, err := os.ReadFile(file)
		if err != nil {
			t.Fatal(err)
		}
		for _, block := range strings.Split("\n"+string(text), "\nread ")[1:] {
			if strings.Contains(block, "\nrefused ") || strings.Contains(block, "\nserver - ") {
				continue
			}
			path := filepath.Join(filepath.Dir(file), strings.Fields(block)[0])
			want := regexp.MustCompile(`(?m)^peer .*`).FindAllString(block, -1)
			slices.Sort(want)
			if got := importedPeers(t, path); !slices.Equal(got, want) {
				t.Errorf("the import of %s gives the devices\n%s\nwant:\n%s", path, strings.Join(got, "\n"), strings.Join(want, "\n"))
			}
		}
	}
}

// importedPeers starts a gateway that imports a server, and returns its devices in the form of want.txt, sorted.
func importedPeers(t *testing.T, path string) (lines []string) {
	data := t.TempDir()
	socket := filepath.Join(data, "s")
	up := exec.Command("gatemesh", "up", "--import", path, "--yes", "--data", data, "--socket", socket, "--dataplane", "userspace")
	if err := up.Start(); err != nil {
		t.Fatal(err)
	}
	defer up.Wait()
	defer up.Process.Kill()
	awaitSocket(socket)
	var config struct{ Device []map[string]any }
	out, err := exec.Command("gatemesh", "--socket", socket, "config", "export", "--secrets").Output()
	if err != nil {
		t.Fatalf("export after the import of %s: %v", path, err)
	}
	if err := toml.Unmarshal(out, &config); err != nil {
		t.Fatalf("export after the import of %s: %v", path, err)
	}
	for _, d := range config.Device {
		line := fmt.Sprintf("peer %s %.6s %s", d["name"], d["key"], d["addresses"])
		for _, f := range [][2]string{
			{"preshared-key", " psk=%.6s"}, {"networks", " behind=%s"}, {"call-at", " endpoint=%s"}, {"keepalive", " keepalive=%s"}, {"expires", " expires=%s"},
		} {
			if v, ok := d[f[0]]; ok {
				line += fmt.Sprintf(f[1], strings.ReplaceAll(fmt.Sprint(v), " ", ","))
			}
		}
		if d["enabled"] == false {
			line += " disabled"
		}
		lines = append(lines, strings.NewReplacer("[", "", "]", "").Replace(line))
	}
	slices.Sort(lines)
	return lines
}

// BenchmarkDeviceAddFile times `gatemesh device add --file` with 2,000 names as its user sees it: keys, files and store,
// all on the disk.
func BenchmarkDeviceAddFile(b *testing.B) {
	b.Chdir(b.TempDir())
	const socket = "data/gatemesh.sock"
	port, meshPort := mustFreePort(b), mustFreePort(b)
	up := exec.Command("gatemesh", "up", "--data", "data", "--dataplane", "userspace", "--listen", ":"+port, "--mesh", "127.0.0.1:"+meshPort)
	if err := up.Start(); err != nil {
		b.Fatal(err)
	}
	defer up.Wait()
	defer up.Process.Kill()
	awaitSocket(socket)
	for round := 0; b.Loop(); round++ {
		var names bytes.Buffer
		for i := range 2000 {
			fmt.Fprintf(&names, "d%d-%d\n", round, i)
		}
		add := exec.Command("gatemesh", "--socket", socket, "device", "add", "--file", "-", "--expires", "90d")
		add.Stdin = &names
		if out, err := add.CombinedOutput(); err != nil {
			b.Fatalf("device add: %v: %s", err, out)
		}
	}
}

// BenchmarkUpImport times `gatemesh up --import` with 5,000 peers, from the start of the program until it serves them. On
// Linux it reports the most memory that the process had until then.
func BenchmarkUpImport(b *testing.B) {
	b.Chdir(b.TempDir())
	port, meshPort := mustFreePort(b), mustFreePort(b)
	var conf bytes.Buffer
	fmt.Fprintf(&conf, "[Interface]\nAddress = 10.8.0.1/16, fd08::1/64\nListenPort = %s\nPrivateKey = %s\n", port, randomKey())
	for i := 2; i < 5002; i++ {
		fmt.Fprintf(&conf, "\n# client %d\n[Peer]\nPublicKey = %s\nPresharedKey = %s\nAllowedIPs = 10.8.%d.%d/32, fd08::%[1]x/128\n", i, randomKey(), randomKey(), i/256, i%256)
	}
	if err := os.WriteFile("wg0.conf", conf.Bytes(), 0o600); err != nil {
		b.Fatal(err)
	}
	for round := 0; b.Loop(); round++ {
		up := exec.Command("gatemesh", "up", "--import", "wg0.conf", "--yes", "--data", fmt.Sprint(round), "--mesh", "127.0.0.1:"+meshPort)
		log, err := up.StderrPipe()
		if err := errors.Join(err, up.Start()); err != nil {
			b.Fatal(err)
		}
		var said string
		for lines := bufio.NewScanner(log); !strings.Contains(said, "gateway ready") && lines.Scan(); {
			said += lines.Text() + "\n"
		}
		b.StopTimer()
		list, _ := exec.Command("gatemesh", "--socket", fmt.Sprint(round, "/gatemesh.sock"), "gateway", "list").Output()
		status, _ := os.ReadFile(fmt.Sprintf("/proc/%d/status", up.Process.Pid))
		if _, peak, ok := strings.Cut(string(status), "VmHWM:"); ok {
			kib, _ := strconv.ParseFloat(strings.Fields(peak)[0], 64)
			b.ReportMetric(kib/1024, "peak-MiB")
		}
		if up.Process.Signal(os.Interrupt) != nil {
			_ = up.Process.Kill() // Windows has no such signal
		}
		_, _ = io.Copy(io.Discard, log)
		_ = up.Wait()
		if !strings.Contains(said, "gateway ready") || !strings.Contains(said, "devices=5000") {
			b.Fatalf("the log does not say that the gateway is ready with 5000 devices:\n%s", said)
		}
		if !bytes.Contains(list, []byte(" 0/5120 ")) {
			b.Fatalf("`gateway list` prints\n%s\nwant a capacity of 5120", list)
		}
		b.StartTimer()
	}
}
