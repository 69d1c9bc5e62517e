//go:build lab

package lab_test

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"gatemesh/internal/testenv"
	"gatemesh/node/lab/labtest"
)

// The block device of one of three gateways hangs. A device that is disabled at another gateway is out within 10 s, and
// the other devices, connected or connecting, pause for at most 2 s. The gateway says so, and returns by itself.
func TestLabDiskHangs(t *testing.T) {
	lab := newLab(t)
	gws := []*labtest.Gateway{lab.Gateway("gw1"), lab.Gateway("gw2"), lab.Gateway("gw3")}
	g, other := gws[0], gws[1]
	disk := mountBlockDevice(t, g)
	g.Start("--health", healthAddr.String())
	g.WaitReady()
	for _, next := range gws[1:] {
		next.Start("--key", g.Key(), "--join", g.Addr.String())
		next.WaitReady()
	}
	waitOneCluster(lab, gws)
	all := addClients(t, lab, g, 9)
	clients, late := all[:6], all[6:]
	connect(t, lab, clients)
	pings := startPings(lab, clients)
	_, serving := servingGateways(t, gws, clients)
	disabled := slices.IndexFunc(clients, func(c *labtest.Client) bool { return serving[c] == 0 })
	lab.Must(disabled >= 0, "%s serves a device", g.Name)

	thaw := freezeFileSystem(t, disk.storage)
	began := time.Now()
	other.CLI("device", "disable", clients[disabled].Name)
	for _, c := range late {
		up := time.Now()
		connect(t, lab, []*labtest.Client{c})
		lab.Measure(time.Since(up) <= 2*time.Second, "%s connects within 2 s: %v", c.Name, labtest.Round(time.Since(up)))
	}
	waitFailing(lab, g, "/readyz", "/healthz")
	handedOver := time.Now()
	lab.Observe(10 * time.Second)
	wantDiskFault(lab, g, "has not answered")
	lab.Must(!g.Status().Ready, "status says that the gateway is not ready")
	for i, c := range clients {
		lab.Must(i == disabled || c.Endpoint() != g.Public(), "%s does not use the gateway whose disk hangs", c.Name)
	}
	thaw()
	waitHealthy(lab, g)
	waitOneCluster(lab, gws)
	lab.Observe(2 * time.Second)

	ended := time.Now()
	for i, log := range pings.stop() {
		if i == disabled {
			out := log.Replies[len(log.Replies)-1].At.Sub(began)
			_, back := log.FirstAfter(handedOver.Add(5 * time.Second))
			lab.Must(!back, "the disabled device stays out")
			lab.Measure(out <= 10*time.Second, "the disabled device is out within 10 s: %v", labtest.Round(out))
			continue
		}
		gap, back := log.Gap(began, ended)
		lab.Must(back, "%s is served", clients[i].Name)
		lab.Measure(gap <= 2*time.Second, "%s pauses for at most 2 s: %v", clients[i].Name, labtest.Round(gap))
	}
	g.AddDevice("afterwards")
}

// A lone gateway goes on forwarding, and takes new devices, while its disk hangs, is frozen or has failed. Its log is on
// that disk, too.
func TestLabDiskFaultAlone(t *testing.T) {
	for _, c := range []struct {
		name, says string
		fault      func(*testing.T, blockDevice) (end func()) // end is nil if the fault is for good
	}{
		{"hangs", "has not answered", func(t *testing.T, d blockDevice) func() {
			return freezeFileSystem(t, d.storage)
		}},
		{"frozen", "has not answered", func(t *testing.T, d blockDevice) func() {
			return freezeFileSystem(t, d.mount)
		}},
		{"fails", "input/output error", func(t *testing.T, d blockDevice) func() {
			shutDownFileSystem(t, d.mount)
			return nil
		}},
	} {
		t.Run(c.name, func(t *testing.T) {
			patient(t)
			lab := newLab(t)
			g := lab.Gateway("gw1")
			disk := mountBlockDevice(t, g)
			// Collections are frequent, because a collection waits for a thread that hangs in a page fault.
			g.Wrap("sh", "-c", `GOGC=1 exec "$@" 2>>"$0"`, filepath.Join(g.Data, "log"))
			start := func() {
				g.Start("--health", healthAddr.String())
				lab.Eventually(labtest.ReadyLimit, "the gateway is ready", func() bool { return oneCluster([]*labtest.Gateway{g}) })
			}
			start()
			clients := addClients(t, lab, g, 2)
			connect(t, lab, clients[:1])
			pings := startPings(lab, clients[:1])
			lab.Observe(4 * time.Second) // the store reserves its ballast

			end := c.fault(t, disk)
			began := time.Now()
			_, err := g.TryCLI("device", "add", "refused")
			lab.Must(err != nil && strings.Contains(err.Error(), c.says), "a change is refused: %v", err)
			connect(t, lab, clients[1:])
			waitFailing(lab, g, "/healthz")
			for range 10 {
				wantDiskFault(lab, g, c.says)
				lab.Observe(time.Second)
			}
			pings.waitBack(time.Now(), everyClient)
			gap, _ := pings.stop()[0].Gap(began, time.Now())
			lab.Measure(gap <= 2*time.Second, "the device pauses for at most 2 s: %v", labtest.Round(gap))
			if end == nil {
				return
			}
			end()
			waitHealthy(lab, g)
			g.AddDevice("afterwards")
			g.Kill()
			start()
			lab.Must(len(g.Devices()) == 3, "only the 3 acknowledged devices exist: %d", len(g.Devices()))
		})
	}
}

var healthAddr = netip.MustParseAddrPort("127.0.0.1:9100")

// waitHealthy waits until no health endpoint fails.
func waitHealthy(lab *labtest.Lab, g *labtest.Gateway) { waitFailing(lab, g) }

// waitFailing waits until exactly the given health endpoints fail. /livez must never fail.
func waitFailing(lab *labtest.Lab, g *labtest.Gateway, want ...string) {
	dial := func(context.Context, string, string) (net.Conn, error) { return g.Dial(healthAddr, time.Second) }
	client := http.Client{Transport: &http.Transport{DialContext: dial, DisableKeepAlives: true}, Timeout: recoverLimit}
	lab.Eventually(recoverLimit, fmt.Sprintf("the failing endpoints are %q", want), func() bool {
		var failing []string
		for _, path := range []string{"/livez", "/readyz", "/healthz"} {
			answer, err := client.Get("http://gateway" + path)
			if err != nil {
				lab.Must(false, "%s answers: %v", path, err)
				return false
			}
			answer.Body.Close()
			if answer.StatusCode != http.StatusOK {
				failing = append(failing, path)
			}
		}
		if slices.Contains(failing, "/livez") {
			lab.Must(false, "/livez does not fail for a disk")
		}
		return slices.Equal(failing, want)
	})
}

// wantDiskFault checks that the commands that report on a gateway answer, and that status names the fault.
func wantDiskFault(lab *labtest.Lab, g *labtest.Gateway, says string) {
	g.CLI("gateway", "metrics")
	g.CLI("device", "list")
	if out := g.CLI("status"); !strings.Contains(out, "[disk-fault]") || !strings.Contains(out, says) {
		lab.Must(false, "status names the fault:\n%s", out)
	}
}

// blockDevice is a loop device with an ext4 file system. Its image lies on a second such file system, the storage.
// Freezing the storage makes the block device hang, as when a SAN does not answer.
type blockDevice struct{ mount, storage string }

// mountBlockDevice puts the data of a gateway on a block device of its own.
func mountBlockDevice(t *testing.T, g *labtest.Gateway) blockDevice {
	t.Helper()
	testenv.NeedPrograms(t, "mkfs.ext4", "mount", "fsfreeze")
	if _, err := os.Stat("/dev/loop-control"); err != nil {
		testenv.MissingOptional(t, "this test needs loop devices: %v", err)
	}
	d := blockDevice{mount: g.Data, storage: t.TempDir()}
	mountImage(t, filepath.Join(t.TempDir(), "storage"), d.storage, "4G")
	mountImage(t, filepath.Join(d.storage, "disk"), d.mount, "2G")
	if err := os.Chmod(g.Data, 0o700); err != nil {
		t.Fatal(err)
	}
	return d
}

func mountImage(t *testing.T, image, dir, size string) {
	t.Helper()
	const script = `truncate -s $2 "$0" && mkfs.ext4 -qF -E lazy_journal_init=1,nodiscard "$0" &&
		mount -o loop,noinit_itable "$0" "$1" && rmdir "$1/lost+found"`
	if out, err := exec.Command("sh", "-c", script, image, dir, size).CombinedOutput(); err != nil {
		t.Fatalf("mount a block device: %v: %s", err, out)
	}
	t.Cleanup(func() {
		if err := unix.Unmount(dir, unix.MNT_DETACH); err != nil {
			t.Errorf("unmount: %v", err)
		}
	})
}

// freezeFileSystem freezes a file system that the test has mounted. A process of its own thaws the file system, so that
// this also happens if the test is killed.
func freezeFileSystem(t *testing.T, dir string) (thaw func()) {
	t.Helper()
	cmd := exec.Command("sh", "-c", `fsfreeze -f "$0" && echo frozen && { read -r _; fsfreeze -u "$0"; }`, dir)
	cmd.SysProcAttr = &unix.SysProcAttr{Setsid: true}
	hold, err := cmd.StdinPipe()
	if err != nil {
		t.Fatal(err)
	}
	out, err := cmd.StdoutPipe()
	if err != nil {
		t.Fatal(err)
	}
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	thaw = sync.OnceFunc(func() {
		if err := errors.Join(hold.Close(), cmd.Wait()); err != nil {
			t.Errorf("thaw %s: %v", dir, err)
		}
	})
	t.Cleanup(thaw)
	if _, err := fmt.Fscanln(out, new(string)); err != nil {
		t.Fatalf("freeze %s: %v", dir, err)
	}
	return thaw
}

// shutDownFileSystem makes an ext4 file system that the test has mounted fail all writes, as after the loss of its disk.
func shutDownFileSystem(t *testing.T, dir string) {
	t.Helper()
	const shutdown, noLogFlush = 0x8004587d, 2 // EXT4_IOC_SHUTDOWN, EXT4_GOING_FLAGS_NOLOGFLUSH
	f, err := os.Open(dir)
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()
	if err := unix.IoctlSetPointerInt(int(f.Fd()), shutdown, noLogFlush); err != nil {
		t.Fatalf("shut down %s: %v", dir, err)
	}
}
