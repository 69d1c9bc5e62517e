package e2e

import (
	"bytes"
	"crypto/tls"
	"fmt"
	"io"
	"net/http"
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"gatemesh/internal/testenv"
)

// demoPatience bounds each wait, so that a broken demo fails the test instead of hanging.
const demoPatience = time.Minute

// terminalDemo is `gatemesh demo` in a pseudo-terminal.
type terminalDemo struct {
	t               *testing.T
	cmd             *exec.Cmd
	keyboard, inner *os.File // the two ends of the terminal
	tmp             string
	unread          []byte // output after the last match
}

func startDemo(t *testing.T) *terminalDemo {
	d := &terminalDemo{t: t, cmd: exec.Command("gatemesh", "demo")}
	var err error
	d.tmp, err = os.MkdirTemp("", "gm") // a unix socket's path is short
	d.must(err)
	t.Cleanup(func() { _ = os.RemoveAll(d.tmp) })
	fd, err := unix.Open("/dev/ptmx", unix.O_RDWR|unix.O_NOCTTY|unix.O_CLOEXEC|unix.O_NONBLOCK, 0)
	if err != nil {
		testenv.Missing(t, "this test needs a pseudo-terminal: %v", err)
	}
	d.keyboard = os.NewFile(uintptr(fd), "terminal")
	t.Cleanup(func() { _ = d.keyboard.Close() })
	number, err := unix.IoctlGetInt(fd, unix.TIOCGPTN)
	d.must(err)
	d.must(unix.IoctlSetPointerInt(fd, unix.TIOCSPTLCK, 0))
	d.must(unix.IoctlSetWinsize(fd, unix.TIOCSWINSZ, &unix.Winsize{Row: 24, Col: 80}))
	d.inner, err = os.OpenFile(fmt.Sprint("/dev/pts/", number), os.O_RDWR|unix.O_NOCTTY, 0)
	d.must(err)
	t.Cleanup(func() { _ = d.inner.Close() })
	d.cmd.Stdin, d.cmd.Stdout, d.cmd.Stderr = d.inner, d.inner, d.inner
	d.cmd.Env = append(os.Environ(), "TMPDIR="+d.tmp, "NO_COLOR=1", "FORCE_COLOR=")
	d.must(d.cmd.Start())
	t.Cleanup(func() { _ = d.cmd.Process.Kill() })
	return d
}

func (d *terminalDemo) must(err error) {
	d.t.Helper()
	if err != nil {
		d.t.Fatal(err)
	}
}

func (d *terminalDemo) press(key string) {
	_, err := io.WriteString(d.keyboard, key)
	d.must(err)
}

// expect reads the output up to the next match of pattern, and returns the match and its groups.
func (d *terminalDemo) expect(pattern string) []string {
	d.t.Helper()
	re := regexp.MustCompile(pattern)
	buffer := make([]byte, 4096)
	d.must(d.keyboard.SetReadDeadline(time.Now().Add(demoPatience)))
	for !re.Match(d.unread) {
		n, err := d.keyboard.Read(buffer)
		if err != nil {
			d.t.Fatalf("no match of %q: %v; the output ends with %q", pattern, err, d.unread[max(0, len(d.unread)-2000):])
		}
		d.unread = append(d.unread, buffer[:n]...)
	}
	match := re.FindStringSubmatch(string(d.unread))
	d.unread = d.unread[re.FindIndex(d.unread)[1]:]
	return match
}

// leftovers returns the demo's files and gateway processes.
func (d *terminalDemo) leftovers() []string {
	left, _ := filepath.Glob(d.tmp + "/*") // fails only for a bad pattern
	processes, _ := filepath.Glob("/proc/[0-9]*/cmdline")
	for _, path := range processes {
		if line, _ := os.ReadFile(path); bytes.Contains(line, []byte(d.tmp+"/")) { // the process may have exited
			left = append(left, path)
		}
	}
	return left
}

// checkCleanExit checks that the demo exits with status 0, restores the terminal, and leaves nothing behind.
func (d *terminalDemo) checkCleanExit() {
	d.t.Helper()
	d.expect("their data is deleted")
	d.must(d.cmd.Wait())
	modes, err := unix.IoctlGetTermios(int(d.inner.Fd()), unix.TCGETS)
	d.must(err)
	if modes.Lflag&unix.ECHO == 0 || modes.Lflag&unix.ICANON == 0 {
		d.t.Error("the terminal is still in raw mode")
	}
	if left := d.leftovers(); len(left) > 0 {
		d.t.Errorf("left behind: %v", left)
	}
}

// ask runs a command at the demo's first gateway, and returns its output, also if the command fails.
func (d *terminalDemo) ask(args ...string) string {
	d.t.Helper()
	sockets, _ := filepath.Glob(d.tmp + "/*/gw1/s") // fails only for a bad pattern
	if len(sockets) != 1 {
		d.t.Fatalf("the sockets of gw1 are %q, want one", sockets)
	}
	out, _ := exec.Command("gatemesh", append([]string{"--socket", sockets[0]}, args...)...).CombinedOutput()
	return string(out)
}

// checkCompany checks that the company's devices reach its servers, and that no trace leads out of the machine.
func (d *terminalDemo) checkCompany() {
	d.t.Helper()
	for _, c := range []struct{ device, target, want string }{
		{"anna-laptop", "wiki.corp.example:443", `(?m)^ok +probe`},
		{"scanner-01", "wiki.corp.example:443", `(?m)^fail +rule`},
		{"anna-laptop", "192.0.2.1:443", `(?m)^fail +rule`},
		{"anna-laptop", "example.org:443", `(?m)^fail +dns .*100\.64\.0\.1`},
		{"warehouse", "example.org:443", `(?m)^fail +dns .*100\.64\.0\.1`},
	} {
		if out := d.ask("device", "trace", c.device, c.target); !regexp.MustCompile(c.want).MatchString(out) {
			d.t.Errorf("device trace %s %s prints\n%s\nwant a match of %q", c.device, c.target, out, c.want)
		}
	}
	download := regexp.MustCompile(`10\.[23]0\.0\.1\d:\d+/tcp .* kB`)
	for began := time.Now(); ; time.Sleep(200 * time.Millisecond) { // the gateways write their logs once a second
		out := d.ask("history", "flows")
		if download.MatchString(out) {
			return
		}
		if time.Since(began) > demoPatience {
			d.t.Fatalf("history flows prints\n%s\nwant a download from a server", out)
		}
	}
}

// The test is not parallel: the demo's pings take most of two cores, and with the race detector all.
//
// Any gateway may be killed: if two gateways have paused, all devices are at the third, even if that gateway serves the page.
func TestDemoInTerminal(t *testing.T) {
	d := startDemo(t)
	d.press("k") // before the demo's own countdown begins
	const linkLine = `(https://127\.0\.0\.1:\d+)/#/login/(\S+)\r`
	d.expect(linkLine)
	killed := d.expect(`Killed (gw\d), which served ([1-9]\d*) device`)
	d.expect(killed[2] + " of " + killed[2] + " devices? served again")
	d.expect(killed[1] + ` killed +0 \r`)
	d.press("s")
	d.expect("Started " + killed[1] + " again")
	d.expect(`will rebalance their devices in \d+ s`)
	if testenv.Long() {
		d.expect(`Devices rebalanced: .*` + killed[1] + ` serves (19|2\d)`)
	}

	d.checkCompany()

	d.ask("device", "disable", "--force", "ben-laptop") // a device that cannot be served again must not fail the demo
	d.press("k")
	killed = d.expect(`Killed (gw\d), which served ([1-9]\d*) device`)
	d.expect(killed[2] + " of " + killed[2] + " devices? served again")

	d.press("l") // the first link may have died with its gateway
	link := d.expect(linkLine)
	browser := http.Client{Transport: &http.Transport{TLSClientConfig: &tls.Config{InsecureSkipVerify: true}, DisableKeepAlives: true}}
	resp, err := browser.Post(link[1]+"/api/v1/login/code", "application/json", strings.NewReader(`{"code":"`+link[2]+`"}`))
	d.must(err)
	defer resp.Body.Close()
	if body, _ := io.ReadAll(resp.Body); !regexp.MustCompile(`"role": ?"admin"`).Match(body) {
		t.Errorf("the link does not log in: %s %s", resp.Status, body)
	}

	d.press("q")
	d.checkCleanExit()
}

func TestDemoLeavesNothingBehind(t *testing.T) {
	t.Parallel()
	signals := []syscall.Signal{syscall.SIGKILL, syscall.SIGHUP, syscall.SIGINT, syscall.SIGTERM}
	for _, sig := range signals[:testenv.Size(1, len(signals))] {
		t.Run(sig.String(), func(t *testing.T) {
			if sig == syscall.SIGHUP && signal.Ignored(sig) {
				t.Skip("under nohup the demo ignores SIGHUP, too")
			}
			d := startDemo(t)
			d.press("k")
			d.expect("Killed gw")
			d.must(d.cmd.Process.Signal(sig))
			if sig != syscall.SIGKILL {
				d.checkCleanExit()
				return
			}
			_ = d.cmd.Wait() // reports the signal
			for began := time.Now(); len(d.leftovers()) > 0; time.Sleep(50 * time.Millisecond) {
				if time.Since(began) > demoPatience {
					t.Fatalf("left behind: %v", d.leftovers())
				}
			}
		})
	}
}
