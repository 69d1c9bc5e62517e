package health

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"gatemesh/internal/testenv"
)

// notifySocket listens as systemd does. It returns what has arrived since the last call, without waiting.
func notifySocket(t *testing.T) func() []string {
	name := fmt.Sprint("@gatemesh-test-", os.Getpid())
	c, err := net.ListenUnixgram("unixgram", &net.UnixAddr{Name: name})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { c.Close() })
	t.Setenv("NOTIFY_SOCKET", name)
	t.Setenv("WATCHDOG_USEC", "30000000")
	raw, _ := c.SyscallConn()
	return func() (lines []string) {
		_ = raw.Control(func(fd uintptr) {
			for b := make([]byte, 4096); ; {
				n, err := syscall.Read(int(fd), b)
				if err != nil {
					return
				}
				lines = append(lines, strings.Split(string(b[:n]), "\n")...)
			}
		})
		return lines
	}
}

// The watchdog is fed only while the gateway's loops run. A gateway that keeps starting is reported as ready in the end.
func TestSystemd(t *testing.T) {
	const dog = "WATCHDOG=1"
	received := notifySocket(t)
	run := func(test func(s *Systemd, after func(time.Duration, ...string))) {
		synctest.Test(t, func(t *testing.T) {
			s := NewSystemd(noLog)
			ctx, stop := context.WithCancel(t.Context())
			go s.Run(ctx)
			after := func(d time.Duration, want ...string) {
				t.Helper()
				time.Sleep(d)
				synctest.Wait()
				if got := received(); !slices.Equal(got, want) {
					t.Errorf("systemd got %q, want %q", got, want)
				}
			}
			after(0, "STATUS=starting: opening the data directory", dog)
			test(s, after)
			stop()
			after(0, "STOPPING=1", "STATUS=stopping: its devices move to other gateways", "EXTEND_TIMEOUT_USEC=60000000")
		})
	}
	run(func(s *Systemd, after func(time.Duration, ...string)) {
		s.Follow(gateway{})
		after(0, "STATUS=active", "READY=1", dog)
		after(20*time.Second, dog, dog)
		s.Follow(gateway{role: "starting", reason: "after a reset"})
		after(0, "STATUS=starting: after a reset", dog)
		s.Follow(gateway{stuck: true})
		after(time.Minute, "STATUS="+stuck)
	})
	run(func(s *Systemd, after func(time.Duration, ...string)) {
		s.Follow(gateway{role: "starting", reason: "no cluster"})
		after(readyAnyway-time.Second, "STATUS=starting: no cluster", dog, dog, dog)
		after(time.Second, "READY=1", dog)
	})
}

func TestUnit(t *testing.T) {
	testenv.NeedPrograms(t, "systemd-analyze")
	unit, err := os.ReadFile("../../../../packaging/systemd/gatemesh.service")
	path := filepath.Join(t.TempDir(), "gatemesh.service")
	unit = []byte(strings.ReplaceAll(string(unit), "/usr/bin/gatemesh", "/bin/true")) // it must exist
	if err := errors.Join(err, os.WriteFile(path, unit, 0o644)); err != nil {
		t.Fatal(err)
	}
	out, err := exec.Command("systemd-analyze", "verify", path).CombinedOutput()
	if err != nil || strings.Contains(string(out), "gatemesh.service") { // an unknown key is only a warning
		t.Errorf("systemd-analyze verify: %v, want no word about the unit: %s", err, out)
	}
}
