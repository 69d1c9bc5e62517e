//go:build lab

package packaging_test

import (
	"encoding/json"
	"fmt"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"gatemesh/internal/testenv"
	"gatemesh/node/lab/labtest"
)

const wineLimit = 3 * time.Minute

func writeFile(t *testing.T, path, content string) string {
	t.Helper()
	if err := os.WriteFile(path, []byte(content), 0o755); err != nil {
		t.Fatal(err)
	}
	return path
}

// buildForWine builds gatemesh.exe, gatemesh-connect.exe and private.test.exe into a directory. Wine 8.0 lacks the socket option
// SIO_UDP_NETRESET, without which Go opens no UDP socket, so these builds set another option twice. It also lacks the call by
// which os.RemoveAll deletes, so they use Go's fallback for old file systems.
func buildForWine(t *testing.T, dir string) {
	env := append(os.Environ(), "GOOS=windows", "GOARCH=amd64", "CGO_ENABLED=0")
	goTool := func(args ...string) string {
		cmd := exec.CommandContext(t.Context(), "go", args...)
		cmd.Dir = ".."
		cmd.Env = env
		out, err := cmd.CombinedOutput()
		if err != nil {
			t.Fatalf("go %s: %v\n%s", args, err, out)
		}
		return strings.TrimSpace(string(out))
	}
	// A downloaded toolchain is in the module cache, and an overlay cannot name a path there.
	goroot := filepath.Join(t.TempDir(), "go")
	if err := os.Symlink(goTool("env", "GOROOT"), goroot); err != nil {
		t.Fatal(err)
	}
	env = append(env, "GOROOT="+goroot)
	original := filepath.Join(goroot, "src/net/fd_windows.go")
	source, err := os.ReadFile(original)
	if err != nil {
		t.Fatal(err)
	}
	changed := strings.Replace(string(source), "windows.SIO_UDP_NETRESET", "syscall.SIO_UDP_CONNRESET", 1)
	const fallback = "\nimport _ \"unsafe\"\n//go:linkname fallback internal/syscall/windows.TestDeleteatFallback\n" +
		"var fallback bool\nfunc init() { fallback = true }\n"
	overlay := writeFile(t, filepath.Join(dir, "overlay.json"), fmt.Sprintf(`{"Replace": {%q: %q, "wine.go": %q, "internal/private/wine_test.go": %q}}`,
		original, writeFile(t, filepath.Join(dir, "net.go"), changed),
		writeFile(t, filepath.Join(dir, "main.go"), "package main"+fallback),
		writeFile(t, filepath.Join(dir, "private.go"), "package private"+fallback)))
	flags := []string{"-trimpath", "-ldflags=-s -w -checklinkname=0", "-overlay", overlay, "-o", dir}
	goTool(slices.Concat([]string{"build"}, flags, []string{".", "./vpn/client/gatemesh-connect"})...)
	goTool(slices.Concat([]string{"test", "-c", "-vet=off"}, flags, []string{"./internal/private"})...)
}

// wine is a Windows host.
type wine struct {
	*labtest.Node
	t   *testing.T
	dir string // has the programs, a script of the same name in bin for each, and the Wine prefix
}

func startWine(t *testing.T, node *labtest.Node) *wine {
	w := &wine{node, t, t.TempDir()}
	buildForWine(t, w.dir)
	prefix, bin := filepath.Join(w.dir, "prefix"), filepath.Join(w.dir, "bin")
	// Wine derives the access list of a file from its mode.
	env := fmt.Sprintf("#!/bin/sh\numask 077\nexport HOME=%s WINEPREFIX=%s WINEDEBUG=-all WINEDLLOVERRIDES=mscoree,mshtml=\n", w.dir, prefix)
	w.Run("mkdir", prefix, bin)
	for _, program := range []string{"gatemesh.exe", "gatemesh-connect.exe", "private.test.exe"} {
		writeFile(t, filepath.Join(bin, program), env+`exec wine `+filepath.Join(w.dir, program)+` "$@"`)
	}
	wineserver := writeFile(t, filepath.Join(bin, "server"), env+`exec wineserver "$@"`)
	// Go needs ProcessPrng, which Wine 8.0 has under another name.
	writeFile(t, filepath.Join(w.dir, "prng.def"), "LIBRARY bcryptprimitives.dll\nEXPORTS\nProcessPrng = advapi32.SystemFunction036\n")
	w.shell(env + "wine wineboot -i; x86_64-w64-mingw32-ld --shared -e 0 -o prefix/drive_c/windows/system32/bcryptprimitives.dll prng.def")
	w.shell("server --wait") // services do not start during the first boot
	node.Start("wineserver", nil, wineserver, "--foreground", "--persistent").MayEnd()
	t.Cleanup(func() { _, _ = node.Try("", wineserver, "--kill") }) // services are not in the server's process group
	w.shell(env + "sleep 1; wine wineboot")
	return w
}

// shell runs a script in w.dir, with the Windows programs in its path. The output goes to a file, since the processes that
// Wine starts would keep a pipe open.
func (w *wine) shell(script string) string {
	w.t.Helper()
	log := filepath.Join(w.t.TempDir(), "log")
	cmd := w.Command(w.t.Context(), "sh", "-ec", "PATH=$PWD/bin:$PATH; exec >"+log+" 2>&1\n"+script)
	cmd.Dir = w.dir
	err := cmd.Run()
	out, _ := os.ReadFile(log) // missing only after an error
	if err != nil {
		w.t.Fatalf("%s: %v\n%s", script, err, out)
	}
	return string(out)
}

// TestWindows runs the Windows programs under Wine, with a Linux gateway and a stock client.
func TestWindows(t *testing.T) {
	testenv.SkipUnlessLong(t, "it builds for Windows and starts Wine")
	testenv.NeedPrograms(t, "wine", "wineserver", "x86_64-w64-mingw32-ld")
	lab := labtest.New(t)
	linux, windows, server := lab.Gateway("gw1"), lab.Gateway("gw2"), lab.Host("server")
	w := startWine(t, windows.Node)
	if out := w.shell("private.test.exe -test.v"); strings.Contains(out, "SKIP") {
		t.Errorf("tests of internal/private were skipped:\n%s", out)
	}
	linux.Start("--name", linux.Name, "--public", linux.Public().String())
	linux.WaitReady()
	writeFile(t, filepath.Join(w.dir, "cluster.key"), linux.Key())

	checkWindowsRefusals(t, w)
	checkWindowsService(t, lab, w, linux)
	checkWindowsClient(t, lab, w, linux, server)

	windows.Use(filepath.Join(w.dir, "bin", "gatemesh.exe"))
	windows.Start("--name", windows.Name, "--public", windows.Public().String(),
		"--key", "file:"+filepath.Join(w.dir, "cluster.key"), "--join", linux.Addr.String())
	lab.Eventually(wineLimit, "the Windows gateway has joined", func() bool { return serving(linux) == 2 })
	checkFailover(t, lab, linux, windows, server)
}

// checkWindowsRefusals: a linked data directory is refused, and an installation whose gateway cannot start leaves no service and no settings.
func checkWindowsRefusals(t *testing.T, w *wine) {
	if out := w.shell("mkdir target; ln -s target link; timeout 60 gatemesh.exe up --data link || true"); !strings.Contains(out, "is a link") {
		t.Errorf("gatemesh up with a link as the data directory does not refuse the link: %s", out)
	}
	taken := w.ListenUDP(netip.MustParseAddrPort("0.0.0.0:51820"))
	defer taken.Close()
	if out := w.shell("if gatemesh.exe service install; then exit 1; fi"); !strings.Contains(out, "start") || strings.Contains(out, "not be undone") {
		t.Errorf("service install with a port in use says %q, want a failed start that was undone", out)
	}
	out := w.shell("gatemesh.exe service status || true; find prefix/drive_c/Program* -name gatemesh.toml; rm -rf prefix/drive_c/ProgramData/gatemesh")
	if !strings.Contains(out, "not installed") {
		t.Errorf("a failed installation leaves the service: %s", out)
	}
	if strings.Contains(out, "/gatemesh.toml") {
		t.Errorf("a failed installation leaves its settings: %s", out)
	}
}

// checkWindowsService runs the commands of the page.
func checkWindowsService(t *testing.T, lab *labtest.Lab, w *wine, linux *labtest.Gateway) {
	page := pageBlocks(t, "On Windows")
	t.Log(w.shell(strings.ReplaceAll(page[0], "--join gw1", "--join "+linux.Addr.String())))
	lab.Eventually(wineLimit, "the service has joined", func() bool { return serving(linux) == 2 })
	w.shell("test -s prefix/drive_c/ProgramData/gatemesh/state.json; gatemesh.exe device add by-pipe")
	if audit := w.shell("gatemesh.exe audit list --json"); !strings.Contains(audit, "control socket, process ") {
		t.Errorf("the audit log does not name the process at the pipe:\n%s", audit)
	}
	if disk := w.shell("gatemesh.exe doctor --verbose | grep disk"); !strings.Contains(disk, "free") {
		t.Errorf("doctor does not know the free space: %s", disk)
	}
	w.shell(page[1])
	lab.Eventually(wineLimit, "the service has stopped", func() bool { return serving(linux) == 1 })
	for _, g := range linux.Gateways() {
		if g.State == "failed" {
			t.Errorf("the service has ended without a goodbye: %+v", g)
		}
		if g.Name != linux.Name {
			linux.CLI("gateway", "remove", g.Name, "--yes")
		}
	}
}

// checkWindowsClient enrols gatemesh-connect.exe, and reaches a server through one of its port forwards.
func checkWindowsClient(t *testing.T, lab *labtest.Lab, w *wine, linux *labtest.Gateway, server *labtest.Host) {
	key := writeFile(t, filepath.Join(w.dir, "enrol.key"), linux.CLI("enrol-key", "create"))
	local, echo := netip.MustParseAddrPort("127.0.0.1:7000"), netip.AddrPortFrom(server.LAN, labtest.EchoPort)
	client := w.Start("connect", nil, filepath.Join(w.dir, "bin", "gatemesh-connect.exe"), "--forward", fmt.Sprint(local, ":", echo), "file:"+key)
	defer client.Kill()
	lab.Eventually(wineLimit, "gatemesh-connect.exe forwards a connection", func() bool {
		_, err := w.Ask(local, 2*time.Second)
		return err == nil
	})
	var status struct{ Gateway string }
	if out := w.shell("gatemesh-connect.exe status --json"); json.Unmarshal([]byte(out), &status) != nil || status.Gateway != linux.Name {
		t.Errorf("the client's status is %s, want JSON with the gateway %s", out, linux.Name)
	}
}

// checkFailover kills the gateway of a stock client twice, so each of two gateways takes over and serves TCP, UDP and ping.
func checkFailover(t *testing.T, lab *labtest.Lab, a, b *labtest.Gateway, server *labtest.Host) {
	client := lab.Client("laptop", a.AddDevice("laptop"))
	udpEcho := server.EchoUDP()
	if err := b.Sysctl("net/ipv4/ping_group_range", "0 0"); err != nil {
		t.Fatal(err)
	}
	client.Up()
	serves := func() bool {
		_, pingErr := client.PingOnce(server.LAN, 2*time.Second)
		_, tcpErr := client.Ask(netip.AddrPortFrom(server.LAN, labtest.EchoPort), 2*time.Second)
		return pingErr == nil && tcpErr == nil
	}
	lab.Eventually(wineLimit, "the client reaches the server", serves)
	if client.Endpoint() != a.Public() {
		a, b = b, a
	}
	for range 2 {
		if client.Endpoint() != a.Public() {
			t.Fatalf("the client sends to %v, not to %s", client.Endpoint(), a.Name)
		}
		udp := client.PingUDP(udpEcho, 20*time.Millisecond)
		lab.Observe(3 * time.Second) // the successor gets its copy of the session
		killed := a.Kill()
		lab.Eventually(wineLimit, b.Name+" serves TCP, UDP and ping", func() bool { return serves() && udp.Answered(killed.Add(time.Second)) > 0 })
		gap, _ := udp.Stop().Gap(killed, time.Now())
		t.Logf("%s took over from %s; longest gap %v", b.Name, a.Name, labtest.Round(gap))
		a.Start()
		lab.Eventually(wineLimit, a.Name+" is back", func() bool { return serving(a) == 2 && serving(b) == 2 })
		a, b = b, a
	}
}
