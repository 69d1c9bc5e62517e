//go:build lab

package labtest

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
)

// daemon is a script that stands in for gatemesh. It logs its user, the names in its environment and its arguments, and
// has fixed answers to two commands.
const daemon = `#!/bin/sh
case "$*" in
"up --data "*)
	echo "$(id -u) $(env | cut -d= -f1 | sort | tr '\n' ' ')$*" >&2
	trap 'echo stopped >&2; exit 0' TERM
	sleep 600 &
	echo "level=INFO msg=\"gateway ready\"" >&2
	wait $! ;;
"--socket "*" status --json") echo '{"cluster":"c","ready":true,"gateways":3,"auth_failures":7,"new":1}' ;;
"--socket "*" key show") echo gmk1-x ;;
*) echo "error: unknown command" >&2; exit 1 ;;
esac
`

// TestGateway checks how the lab starts, asks, freezes and ends a gateway, as root and as another user.
func TestGateway(t *testing.T) {
	lab := New(t)
	path := filepath.Join(lab.dir, "daemon")
	if err := os.WriteFile(path, []byte(daemon), 0o755); err != nil {
		t.Fatal(err)
	}
	for _, uid := range []int{0, 65534} {
		name := fmt.Sprintf("gw%d", uid)
		g := lab.Node(name, Internet, 1+uid%2).gatewayOf(path, name, uid)
		g.Start("--key", "k")
		g.WaitReady()
		want := fmt.Sprintf("%d HOME PATH PWD XDG_RUNTIME_DIR up --data %s --key k\n", uid, g.Data)
		if log := g.Process.Log(); !strings.HasPrefix(log, want) {
			t.Errorf("log %q, want it to begin with %q", log, want)
		}
		status := g.Status()
		wantStatus := StatusInfo{Cluster: "c", Ready: true, Gateways: 3, AuthFailures: new(uint64(7))}
		if diff := cmp.Diff(wantStatus, status); diff != "" {
			t.Errorf("%s: Status() (-want +got):\n%s", name, diff)
		}
		if key := g.Key(); key != "gmk1-x" {
			t.Errorf("%s: Key() = %q, want gmk1-x", name, key)
		}
		if _, err := g.TryCLI("nonsense"); err == nil || !strings.Contains(err.Error(), "unknown command") {
			t.Errorf("%s: TryCLI(nonsense) = %v, want an error with the program's message", name, err)
		}

		g.Freeze()
		lab.Eventually(5*time.Second, "frozen", func() bool { return state(t, g) == "T" })
		g.Resume()
		lab.Eventually(5*time.Second, "thawed", func() bool { return state(t, g) != "T" })
		g.Kill()
		if !g.Process.Ended() {
			t.Errorf("%s still runs after Kill", name)
		}

		g.Start()
		g.WaitReady()
		g.Stop()
		if !strings.HasSuffix(g.Process.Log(), "stopped\n") {
			t.Errorf("%s: the log after Stop is %q, want the line of the SIGTERM handler at its end", name, g.Process.Log())
		}
	}
}

// state returns the state of the gateway's process as in proc(5): "T" if it is stopped.
func state(t *testing.T, g *Gateway) string {
	t.Helper()
	f, err := stat(g.Process.cmd.Process.Pid)
	if err != nil {
		t.Fatal(err)
	}
	return f[0]
}
