//go:build lab

package packaging_test

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"gatemesh/internal/testenv"
	"gatemesh/node/lab/labtest"
)

// podmanHost is a machine of a lab with a podman of its own. Its images, containers and volumes are in memory, and in
// namespaces that end with the test.
type podmanHost struct {
	*labtest.Node
	t   *testing.T
	lab *labtest.Lab
	dir string // the working and home directory of scripts
	pid string // of a process that has the namespaces
}

// podmanFiles configure a podman that needs neither systemd nor cgroups.
var podmanFiles = map[string]string{
	"containers.conf": `[containers]
cgroups = "disabled"
default_ulimits = []
log_driver = "k8s-file"
[engine]
cgroup_manager = "cgroupfs"
events_logger = "file"
runtime = "crun"
[network]
network_backend = "netavark"
network_config_dir = "/run/networks"
`,
	"storage.conf": `[storage]
driver = "overlay"
runroot = "/run/containers"
graphroot = "/run/storage"
`,
	"init.sh": `for dir in /run /dev/shm /var/lib; do mount -t tmpfs none $dir; done # podman makes /var/lib/containers/cache
! mountpoint -q /sys/fs/cgroup/unified || umount /sys/fs/cgroup/unified # crun refuses hybrid cgroups
touch ready
exec catatonit -P
`,
}

// newPodmanHost returns a host on both networks, whose working directory stands for a checkout.
func newPodmanHost(t *testing.T) *podmanHost {
	t.Helper()
	testenv.SkipUnlessLong(t, "containers start in real time")
	testenv.NeedRoot(t)
	testenv.NeedPrograms(t, "podman", "crun", "catatonit", "iptables")
	h := &podmanHost{t: t, dir: t.TempDir(), lab: labtest.New(t)}
	h.Node = h.lab.Node("host", labtest.Internet|labtest.LAN, 1)
	for name, text := range podmanFiles {
		h.write(name, text)
	}
	h.writeCheckout()
	h.Start("podman", nil, "sh", "-ec", `cd "$0"; echo $$ >pid; exec unshare --mount --pid --mount-proc --fork --kill-child sh -e init.sh`, h.dir)
	h.lab.Eventually(time.Minute, "the namespaces for podman", func() bool {
		_, err := os.Stat(filepath.Join(h.dir, "ready"))
		return err == nil
	})
	h.pid = strings.TrimSpace(h.read("pid"))
	t.Cleanup(func() {
		if t.Failed() {
			logs, _ := h.try(`for c in $(podman ps -a --format '{{.Names}}'); do echo "== $c"; podman logs --tail 40 $c 2>&1; done`)
			t.Log(logs)
		}
	})
	return h
}

// writeCheckout writes what the page's commands read. There may be no registry, so in the Containerfile a stage that
// copies a program and certificates from this machine takes the place of the stage that compiles.
func (h *podmanHost) writeCheckout() {
	h.t.Helper()
	build := exec.Command("go", "build", "-trimpath", "-ldflags=-s -w", "-o", filepath.Join(h.dir, "stage/out/gatemesh"), "..")
	build.Env = append(os.Environ(), "CGO_ENABLED=0")
	if out, err := build.CombinedOutput(); err != nil {
		h.t.Fatalf("build the program: %v\n%s", err, out)
	}
	const certificates = "/etc/ssl/certs/ca-certificates.crt"
	containerfile, err1 := os.ReadFile("../Containerfile")
	roots, err2 := os.ReadFile(certificates)
	if err := errors.Join(err1, err2, os.Mkdir(filepath.Join(h.dir, "stage/out/data"), 0o700),
		os.CopyFS(filepath.Join(h.dir, "packaging/compose"), os.DirFS("compose"))); err != nil {
		h.t.Fatal(err)
	}
	_, final, ok := strings.Cut(string(containerfile), "\nFROM scratch\n")
	if !ok {
		h.t.Fatal("the Containerfile has no stage FROM scratch")
	}
	h.write("stage"+certificates, string(roots))
	h.write("Containerfile", "FROM scratch AS build\nCOPY stage/ /\nFROM scratch\n"+final)
}

func (h *podmanHost) write(name, text string) {
	h.t.Helper()
	path := filepath.Join(h.dir, name)
	if err := errors.Join(os.MkdirAll(filepath.Dir(path), 0o755), os.WriteFile(path, []byte(text), 0o644)); err != nil {
		h.t.Fatal(err)
	}
}

func (h *podmanHost) read(name string) string {
	h.t.Helper()
	text, err := os.ReadFile(filepath.Join(h.dir, name))
	if err != nil {
		h.t.Fatal(err)
	}
	return string(text)
}

// try runs a script, and returns its output. As in one shell, the script has the exported variables and the functions
// of those before it.
func (h *podmanHost) try(script string) (string, error) {
	const limit = 5 * time.Minute
	ctx, cancel := context.WithTimeout(context.Background(), limit)
	defer cancel()
	cmd := h.Command(ctx, "nsenter", "--mount=/proc/"+h.pid+"/ns/mnt", "--pid=/proc/"+h.pid+"/ns/pid_for_children",
		"bash", "-ec", "cd ~; [ ! -f shell ] || . ./shell\n"+script+"\n{ export -p; declare -f; } >shell")
	cmd.Env = append(cmd.Env, "HOME="+h.dir, "TMPDIR=/run", // for builds, instead of /var/tmp
		"CONTAINERS_CONF="+h.dir+"/containers.conf", "CONTAINERS_STORAGE_CONF="+h.dir+"/storage.conf")
	var stderr strings.Builder
	cmd.Stderr = &stderr
	out, err := cmd.Output()
	if err != nil {
		err = fmt.Errorf("%s: %w\n%s%s", script, err, out, &stderr)
	}
	return strings.TrimSpace(string(out)), err
}

// run is try, but ends the test if the script fails.
func (h *podmanHost) run(script string) string {
	h.t.Helper()
	out, err := h.try(script)
	if err != nil {
		h.t.Fatal(err)
	}
	return out
}

// ask decodes the answer of a container's gateway to a command.
func (h *podmanHost) ask(container, command string, answer any) error {
	out, err := h.try("podman exec " + container + " gatemesh " + command + " --json")
	if err != nil {
		return err
	}
	return json.Unmarshal([]byte(out), answer)
}

// awaitServing waits until each container knows of as many serving gateways as there are containers.
func (h *podmanHost) awaitServing(containers ...string) {
	h.t.Helper()
	for _, name := range containers {
		h.lab.Eventually(2*time.Minute, fmt.Sprintf("%s knows of %d serving gateways", name, len(containers)), func() bool {
			var gateways []labtest.GatewayInfo
			err, serving := h.ask(name, "gateway list", &gateways), 0
			for _, g := range gateways {
				if g.Serving {
					serving++
				}
			}
			return err == nil && serving == len(containers)
		})
	}
}

// deviceFile parses the file of a device, in which the page's name for the host becomes its address.
func (h *podmanHost) deviceFile(text string) labtest.Config {
	h.t.Helper()
	conf, err := labtest.ParseConfig(strings.ReplaceAll(text, "vpn.example.org", h.Addr.String()))
	if err != nil {
		h.t.Fatal(err)
	}
	return conf
}
