//go:build lab

package packaging_test

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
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
	"hosts": podmanHosts,
	"init.sh": `for dir in /run /dev/shm /var/lib; do mount -t tmpfs none $dir; done # podman makes /var/lib/containers/cache
! mountpoint -q /sys/fs/cgroup/unified || umount /sys/fs/cgroup/unified # crun refuses hybrid cgroups
mount --bind hosts /etc/hosts # containers get a copy
mount -t tmpfs none /etc/sysctl.d
hostname -F hostname
touch ready
exec catatonit -P
`,
}

// podmanLab returns a lab for hosts with podman.
func podmanLab(t *testing.T) *labtest.Lab {
	t.Helper()
	testenv.SkipUnlessLong(t, "containers start in real time")
	testenv.NeedRoot(t)
	testenv.NeedPrograms(t, "podman", "crun", "catatonit", "iptables", "curl")
	return labtest.New(t)
}

// podmanHosts is /etc/hosts of all machines and their containers. vpn.example.org is the first host.
const podmanHosts = `127.0.0.1 localhost
192.0.2.1 gw1 gw1.example.org vpn.example.org
192.0.2.2 gw2 gw2.example.org
192.0.2.3 gw3 gw3.example.org
`

// newPodmanHost returns the host gwN, with the n-th address of both networks.
func newPodmanHost(t *testing.T, lab *labtest.Lab, n int) *podmanHost {
	t.Helper()
	h := &podmanHost{t: t, dir: t.TempDir(), lab: lab}
	h.Node = lab.Node(fmt.Sprint("gw", n), labtest.Internet|labtest.LAN, n)
	for name, text := range podmanFiles {
		h.write(name, text)
	}
	h.write("hostname", h.Name)
	h.Start("podman", nil, "sh", "-ec", `cd "$0"; echo $$ >pid; exec unshare --uts --mount --pid --mount-proc --fork --kill-child sh -e init.sh`, h.dir)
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

// writeBuildStage writes the files of the Containerfile's first stage to the directory "stage" in dir.
func writeBuildStage(t *testing.T, dir string) {
	t.Helper()
	bashIn(t, "..", `CGO_ENABLED=0 go build -trimpath -ldflags='-s -w' -o "$1/out/gatemesh" .
		mkdir -m 700 "$1/out/data"
		install -D -m 644 -t "$1/out/doc" LICENSE
		install -D -m 644 -t "$1/etc/ssl/certs" /etc/ssl/certs/ca-certificates.crt`, filepath.Join(dir, "stage"))
}

// writeCheckout writes what the page's commands read. There may be no registry, so in the Containerfile a stage that
// copies a program and certificates from this machine takes the place of the stage that compiles.
func (h *podmanHost) writeCheckout() {
	h.t.Helper()
	writeBuildStage(h.t, h.dir)
	containerfile, err := os.ReadFile("../Containerfile")
	if err := errors.Join(err, os.CopyFS(filepath.Join(h.dir, "packaging/compose"), os.DirFS("compose"))); err != nil {
		h.t.Fatal(err)
	}
	_, final, ok := strings.Cut(string(containerfile), "\nFROM scratch\n")
	if !ok {
		h.t.Fatal("the Containerfile has no stage FROM scratch")
	}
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
	cmd := h.Command(ctx, "nsenter", "--uts=/proc/"+h.pid+"/ns/uts", "--mount=/proc/"+h.pid+"/ns/mnt", "--pid=/proc/"+h.pid+"/ns/pid_for_children",
		"bash", "-ec", "cd ~; [ ! -f shell ] || . ./shell\n"+script+"\n{ export -p; declare -f; } >~/shell")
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

// serveSocket opens the socket that docker-compose uses.
func (h *podmanHost) serveSocket() {
	h.t.Helper()
	testenv.NeedPrograms(h.t, "docker-compose")
	h.run(`mkdir -p /run/podman; podman system service --time 0 unix:///run/podman/podman.sock >service.log 2>&1 &
		until [ -S /run/podman/podman.sock ]; do sleep 0.1; done`)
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
		h.awaitGateways(name, len(containers))
	}
}

// awaitGateways waits until a container knows of n serving gateways.
func (h *podmanHost) awaitGateways(container string, n int) {
	h.t.Helper()
	h.lab.Eventually(2*time.Minute, fmt.Sprintf("%s on %s knows of %d serving gateways", container, h.Name, n), func() bool {
		var gateways []labtest.GatewayInfo
		err, serving := h.ask(container, "gateway list", &gateways), 0
		for _, g := range gateways {
			if g.Serving {
				serving++
			}
		}
		return err == nil && serving == n
	})
}

// deviceFile parses the file of a device, in which the pages' names for the hosts become their addresses.
func (h *podmanHost) deviceFile(text string) labtest.Config {
	h.t.Helper()
	addresses := strings.NewReplacer("vpn.example.org", "192.0.2.1",
		"gw1.example.org", "192.0.2.1", "gw2.example.org", "192.0.2.2", "gw3.example.org", "192.0.2.3")
	conf, err := labtest.ParseConfig(addresses.Replace(text))
	if err != nil {
		h.t.Fatal(err)
	}
	return conf
}
