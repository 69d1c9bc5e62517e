package e2e

import (
	"bytes"
	"crypto/tls"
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

	"gatemesh/internal/testenv"
)

// terminalDemo is `gatemesh demo` in a pseudo-terminal.
type terminalDemo struct {
	*terminal
	tmp string
}

func startDemo(t *testing.T) *terminalDemo {
	d := &terminalDemo{terminal: newTerminal(t, "demo")}
	var err error
	d.tmp, err = os.MkdirTemp("", "gm") // a unix socket's path is short
	d.must(err)
	t.Cleanup(func() { _ = os.RemoveAll(d.tmp) })
	d.cmd.Env = append(d.cmd.Env, "TMPDIR="+d.tmp)
	d.start()
	return d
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
	d.checkRestored()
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
		if time.Since(began) > terminalPatience {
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
				if time.Since(began) > terminalPatience {
					t.Fatalf("left behind: %v", d.leftovers())
				}
			}
		})
	}
}
