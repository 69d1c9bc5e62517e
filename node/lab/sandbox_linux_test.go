//go:build lab

package lab_test

import (
	"fmt"
	"net/http"
	"net/netip"
	"regexp"
	"strings"
	"testing"
	"time"

	"gatemesh/internal/testenv"
	"gatemesh/node/lab/labtest"
)

// sandboxAddress is the address that `runsc do` gives to the network namespace of its sandbox.
const sandboxAddress = "192.168.10.2"

// upAndAddDevice is a script that gets the program and its public address. The sandbox shares no files, so the script
// prints the device's file.
const upAndAddDevice = `export HOME=$(mktemp -d)
"$0" up --public "$1" &
until "$0" gateway healthcheck 2>/dev/null; do sleep 1; done
echo "BEGIN$("$0" device add laptop)END"
wait`

// TestLabSandbox runs `gatemesh up` in gVisor, and lets a stock client fetch a page from the LAN. The sandbox uses
// the kernel's network stack; .ci/hosts runs gateways on gVisor's own.
func TestLabSandbox(t *testing.T) {
	for _, uid := range []string{"0", "65534"} {
		t.Run("user "+uid, func(t *testing.T) { fetchThroughSandbox(t, uid) })
	}
}

func fetchThroughSandbox(t *testing.T, uid string) {
	lab := newLab(t)
	testenv.NeedPrograms(t, "runsc", "iptables", "curl")
	g := lab.Gateway("a")
	server := lab.Host("server")
	page := strings.Repeat("a line of the page\n", 50_000)
	listener, err := server.Listen(netip.AddrPortFrom(server.LAN, 80))
	if err != nil {
		t.Fatal(err)
	}
	defer listener.Close()
	go http.Serve(listener, http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { fmt.Fprint(w, page) }))

	// runsc masquerades the sandbox at the interface of the default route
	g.Run("ip", "route", "replace", "default", "via", server.LAN.String())
	g.Run("iptables", "-t", "nat", "-A", "PREROUTING", "-d", g.Addr.String(), "-j", "DNAT", "--to", sandboxAddress)
	// With its own /run and processes, runsc leaves nothing behind when it is killed.
	sandbox := g.Node.Start("runsc", []string{"TMPDIR=/run"}, "unshare", "--pid", "--kill-child", "--mount-proc",
		"sh", "-c", `mount -t tmpfs run /run && cp "$0" /run/program && "$@" 2>&1 | cat`, g.Program(),
		"runsc", "--network=host", "--ignore-cgroups", "do", "--cwd", "/",
		"setpriv", "--reuid", uid, "env", "TMPDIR=/tmp", "sh", "-c", upAndAddDevice, "/run/program", g.Addr.String()+":51820")
	defer sandbox.Kill()
	file := regexp.MustCompile(`(?s)BEGIN(.*)END`)
	lab.Eventually(2*time.Minute, "the gateway adds a device", func() bool { return file.MatchString(sandbox.Log()) })
	conf, err := labtest.ParseConfig(file.FindStringSubmatch(sandbox.Log())[1])
	if err != nil {
		t.Fatal(err)
	}

	client := lab.Client("laptop", conf)
	client.Up()
	got := client.Run("curl", "--silent", "--show-error", "http://"+server.LAN.String())
	lab.Must(got == page, "the client has fetched %d of %d bytes", len(got), len(page))
}
