//go:build lab

package lab_test

import (
	"errors"
	"fmt"
	"net/netip"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"gatemesh/internal/testenv"
	"gatemesh/node/lab/labtest"
	"gatemesh/vpn/client"
)

// diskless is a machine whose root file system forgets everything. All have the same host name and machine-id.
type diskless struct {
	t       *testing.T
	home    *labtest.Home // the network, which several machines use in turn
	program string
	image   string // has enrol.key and etc; it is mounted read-only
	dir     string // has the TPM's state, and run, which is emptied at each boot
	uuid    string
	hasTPM  bool
	clock   string // in the syntax of libfaketime; "": right

	client, tpm *labtest.Process
	booted      time.Time
}

// emulated returns the beginning of a command line that runs a Go program with a wrong clock. Go reads the clock without the C library,
// but qemu-user reads it for the program with the C library.
func emulated(t *testing.T, clock string) []string {
	qemu := map[string]string{"amd64": "qemu-x86_64", "arm64": "qemu-aarch64"}[runtime.GOARCH]
	testenv.NeedPrograms(t, qemu)
	libraries, _ := filepath.Glob("/usr/lib/*/faketime/libfaketimeMT.so.1")
	if len(libraries) == 0 {
		testenv.Missing(t, "this test needs libfaketime")
	}
	return []string{"env", "LD_PRELOAD=" + libraries[0], "FAKETIME=" + clock, "DONT_FAKE_MONOTONIC=1", qemu}
}

// in1970 is the clock of a machine without a battery.
func in1970() string { return fmt.Sprint("-", time.Now().Unix()-60) }

func (m *diskless) state() string { return filepath.Join(m.dir, "run") }

// boot starts the machine without any state.
func (m *diskless) boot() {
	if err := os.RemoveAll(m.state()); err != nil {
		m.t.Fatal(err)
	}
	m.start()
}

func (m *diskless) start() {
	const script = `hostname kiosk; mount -n --bind -o ro "$0" "$0"; mount -n --bind -o ro "$0/etc" /etc; mount -n -t tmpfs none /sys/class
		mount -n -t tmpfs none /run; echo nameserver 192.168.1.1 >/run/resolv.conf
		mkdir -p /sys/class/dmi/id; echo "$1" >/sys/class/dmi/id/product_uuid; shift; exec "$@"`
	args := []string{m.program, "connect", "--state", m.state(), "--tpm", "none"}
	if socket := filepath.Join(m.dir, "tpm"); m.hasTPM {
		m.tpm = m.home.Start("swtpm", nil, "swtpm", "socket", "--tpm2", "--tpmstate", "dir="+m.dir, "--server", "type=unixio,path="+socket,
			"--flags", "not-need-init,startup-clear")
		args[len(args)-1] = socket
	}
	if m.clock != "" { // qemu-user lacks some of netlink
		args = slices.Concat(emulated(m.t, m.clock), args, []string{"--proxy", "1080"})
	}
	m.booted = time.Now()
	m.client = m.home.Start("connect", nil,
		slices.Concat([]string{"unshare", "--mount", "--uts", "sh", "-ec", script, m.image, m.uuid}, args, []string{"file:" + m.image + "/enrol.key"})...)
}

// cutPower kills the client and the TPM.
func (m *diskless) cutPower() {
	m.client.Kill()
	if m.hasTPM {
		m.tpm.Kill()
		_ = os.Remove(filepath.Join(m.dir, "tpm"))
	}
}

func (m *diskless) status() client.Status {
	s, err := client.ReadStatus(m.t.Context(), m.state()) // fails until the client runs
	if err != nil && m.clock != "" {                      // the emulator takes seconds to start the program
		m.booted = time.Now()
	}
	return s
}

// newImage returns the directory of an image with an enrol key.
func newImage(t *testing.T, enrolKey string) string {
	dir := t.TempDir()
	etc := filepath.Join(dir, "etc")
	if err := errors.Join(os.WriteFile(filepath.Join(dir, "enrol.key"), []byte(enrolKey), 0o600), os.Mkdir(etc, 0o755),
		os.Symlink("/run/resolv.conf", filepath.Join(etc, "resolv.conf")),
		os.WriteFile(filepath.Join(etc, "machine-id"), []byte("0123456789abcdef0123456789abcdef\n"), 0o644)); err != nil {
		t.Fatal(err)
	}
	return dir
}

// bootTogether boots machines at once, and returns the status that each reaches, and the time that this has taken. The server must
// answer exactly the machines that are connected.
func bootTogether(lab *labtest.Lab, machines []*diskless, server *labtest.Host) (all []client.Status, took labtest.Durations) {
	for _, m := range machines {
		m.boot()
	}
	all = make([]client.Status, len(machines))
	took = make(labtest.Durations, len(machines))
	lab.Eventually(recoverLimit, "each machine is connected or disabled", func() bool {
		for i, m := range machines {
			if took[i] != 0 {
				continue
			}
			all[i] = m.status()
			if all[i].State == client.Connected || strings.Contains(all[i].Reason, "is disabled") {
				took[i] = time.Since(m.booted)
			}
		}
		return !slices.Contains(took, 0)
	})
	for i, m := range machines {
		if m.clock == "" { // the others have no interface
			_, err := m.home.PingOnce(server.LAN, 2*time.Second)
			if (err == nil) != (all[i].State == client.Connected) {
				m.t.Errorf("%s is %s, but a ping to the office gives: %v", all[i].Device, all[i].State, err)
			}
		}
		m.cutPower()
	}
	return all, took
}

// TestLabThinClientBoots boots 5 machines 4 times (-lab.full: 40 machines 10 times) from one read-only image, five at a time. Half
// have a TPM, and some have their clock in 1970.
func TestLabThinClientBoots(t *testing.T) {
	const together = 5
	lab := newLab(t)
	n := size(5, 40)
	boots := size(4, 10)
	testenv.NeedPrograms(t, "swtpm", "dnsmasq")
	gws := threeGateways(t, lab)
	server := lab.Host("office")
	startDnsmasq(server.Node, officeName, server.LAN)
	admin := gws[1]
	admin.CLI("cluster", "set", "device-allowed-ips=100.64.0.0/10,"+netip.PrefixFrom(server.LAN, 24).Masked().String(), "device-dns="+server.LAN.String())
	image := newImage(t, admin.CLI("enrol-key", "create", "--stateless", "--uses", strconv.Itoa(n), "--expires", "65s"))
	expiry := time.Now().Add(65 * time.Second)
	var machines []*diskless
	for i := range n {
		m := &diskless{
			t:       t,
			program: admin.Program(),
			image:   image,
			dir:     t.TempDir(),
			uuid:    fmt.Sprintf("4c4c4544-0000-1000-8000-%012d", i),
			hasTPM:  i%2 == 1,
		}
		if i < together {
			m.home = lab.Home(fmt.Sprint("shop", i), labtest.PortKept)
		} else {
			m.home = machines[i%together].home
		}
		if i == 3 || i == 12 || i == 21 {
			m.clock = in1970()
		}
		machines = append(machines, m)
	}
	addresses := func() map[string][]string {
		all := map[string][]string{}
		for _, d := range admin.Devices() {
			all[d.Name] = d.Addresses
		}
		return all
	}
	var names []string
	var want map[string][]string
	var times labtest.Durations
	for boot := range boots {
		var statuses []client.Status
		for some := range slices.Chunk(machines, together) {
			s, took := bootTogether(lab, some, server)
			statuses = append(statuses, s...)
			times = append(times, took...)
		}
		for i, s := range statuses {
			if boot == 0 {
				names = append(names, s.Device)
				continue
			}
			if s.Device != names[i] {
				t.Errorf("boot %d: machine %d is the device %q, want %q", boot, i, s.Device, names[i])
			}
			if enabled := i > 1; (s.State == client.Connected) != enabled {
				t.Errorf("boot %d: %s is %s (%s), want connected: %v", boot, names[i], s.State, s.Reason, enabled)
			}
		}
		// Between boots: two devices are disabled and the enrol key expires, the keys rotate, and a gateway is replaced.
		switch boot {
		case 0:
			want = addresses()
			admin.CLI("device", "disable", names[0])
			admin.CLI("device", "disable", names[1])
			lab.Observe(time.Until(expiry) + time.Second)
			lab.Must(strings.Contains(admin.CLI("enrol-key", "list"), "expired"), "the enrol key has expired")
		case 1:
			admin.CLI("key", "rotate", "all", "--yes")
			lab.Observe(3 * time.Second) // all gateways get the new keys
			admin.CLI("key", "retire", "wireguard", "--force")
		case 2:
			gws[0].Kill()
			lab.Eventually(recoverLimit, "gw1 is removed", func() bool {
				_, err := admin.TryCLI("gateway", "remove", "gw1", "--yes")
				return err == nil
			})
			gws[0] = addGateway(lab, "gw4", admin)
		}
		waitOneCluster(lab, gws)
	}
	got := addresses()
	lab.Must(len(got) == n, "there are %d devices: %d", n, len(got))
	if diff := cmp.Diff(want, got); diff != "" {
		t.Errorf("the devices' addresses (-after the first boot +after the last):\n%s", diff)
	}
	lab.Measure(slices.Max(times) <= 5*time.Second, "%d boots, from the start of the program to the result: %v; target 5 s", len(times), times)
}

// TestLabThinClientClock starts a device that keeps its state, each time with an earlier clock.
func TestLabThinClientClock(t *testing.T) {
	lab := newLab(t)
	gws := threeGateways(t, lab)
	m := &diskless{
		t:       t,
		home:    lab.Home("shop", labtest.PortKept),
		program: gws[0].Program(),
		dir:     t.TempDir(),
		image:   newImage(t, gws[0].CLI("enrol-key", "create")),
	}
	for _, m.clock = range []string{"+0", "-1h", in1970()} {
		m.start()
		lab.Eventually(recoverLimit, "the device connects", func() bool { return m.status().State == client.Connected })
		took := time.Since(m.booted)
		lab.Measure(took <= 5*time.Second, "clock %s: connected after %v under emulation; target 5 s", m.clock, labtest.Round(took))
		m.cutPower()
	}
}

// TestLabThinClientFileInMemory starts a device from a file, with its state on tmpfs. The device follows a new key, but will forget it.
func TestLabThinClientFileInMemory(t *testing.T) {
	lab := newLab(t)
	g := lab.Gateway("gw1")
	home := lab.Home("shop", labtest.PortKept)
	g.Start("--name", "gw1", "--public", g.Public().String())
	g.WaitReady()
	file := filepath.Join(t.TempDir(), "till.conf")
	state := t.TempDir()
	boot := func(conf string) *labtest.Process {
		if err := os.WriteFile(file, []byte(conf), 0o600); err != nil {
			t.Fatal(err)
		}
		return home.Start("connect", nil, "unshare", "--mount", "sh", "-ec", `mount -n -t tmpfs none "$0"; exec "$@"`, state,
			g.Program(), "connect", "--proxy", "1080", "--state", state+"/s", file)
	}
	client := boot(g.CLI("device", "add", "till"))
	lab.Eventually(recoverLimit, "the client connects", func() bool { return strings.Contains(client.Log(), "msg=connected") })
	g.CLI("key", "rotate", "wireguard", "--yes")
	lab.Eventually(recoverLimit, "the client follows", func() bool { return strings.Contains(client.Log(), "new key") })
	lab.Observe(6 * time.Second) // the gateway records the key in use
	_, err := g.TryCLI("key", "retire", "wireguard")
	lab.Must(err != nil && strings.Contains(err.Error(), "till"), "the old key is not retired: %v", err)

	client.Kill()
	g.CLI("device", "file", "till", "--update", file)
	_, err = g.TryCLI("key", "retire", "wireguard")
	lab.Must(err != nil && strings.Contains(err.Error(), "till"), "a new file alone does not free the old key: %v", err)
	renewed, err := os.ReadFile(file)
	if err != nil {
		t.Fatal(err)
	}
	boot(string(renewed))
	lab.Eventually(recoverLimit, "the old key is retired", func() bool {
		_, err := g.TryCLI("key", "retire", "wireguard")
		return err == nil
	})
}
