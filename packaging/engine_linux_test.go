//go:build lab

package packaging_test

import (
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"gatemesh/node/lab/labtest"
)

// An engine runs containers.
type engine string

const (
	docker engine = "docker"
	podman engine = "podman"
)

// withEachEngine runs a subtest for Docker, and a subtest for podman.
func withEachEngine(t *testing.T, test func(*testing.T, engine)) {
	for _, e := range []engine{docker, podman} {
		t.Run(string(e), func(t *testing.T) { test(t, e) })
	}
}

// containerHost is a Debian 13 on which the command `docker` is one of the engines.
type containerHost struct {
	*debianHost
	lab *labtest.Lab
	dir string // the working and home directory of scripts, as the test sees it
}

// exampleHosts is /etc/hosts of all machines. vpn.example.org is the first host.
const exampleHosts = `127.0.0.1 localhost
192.0.2.1 gw1 gw1.example.org vpn.example.org
192.0.2.2 gw2 gw2.example.org
192.0.2.3 gw3 gw3.example.org
`

// nestedPodman keeps podman from setting limits, which a machine in namespaces may be unable to set. The lab
// has no name server, and `podman compose` does not copy the host's /etc/hosts, so that file is mounted.
const nestedPodman = `[containers]
default_ulimits = []
pids_limit = 0
volumes = ["/etc/hosts:/etc/hosts:ro"]
`

// newContainerHost returns the host gwN, with the n-th address of both networks.
func newContainerHost(t *testing.T, lab *labtest.Lab, e engine, n int) *containerHost {
	t.Helper()
	h := &containerHost{debianHost: bootDebian13(t, lab, n), lab: lab}
	h.dir = "/proc/" + h.pid + "/root/root"
	h.root(`printf %s "$1" >/etc/hosts
		mount --make-rshared /
		for dir in /var/lib/{docker,containerd,containers} /var/tmp; do
			mount --mkdir -t tmpfs none $dir # an overlay cannot write to another overlay
		done`, exampleHosts)
	if e == podman {
		h.root(`ln -s /usr/bin/podman /usr/local/bin/docker
			printf %s "$1" >/etc/containers/containers.conf`, nestedPodman)
		h.run(sectionBlocks(t, "With podman", 1)[0])
	} else {
		h.root("systemctl start docker")
	}
	t.Cleanup(func() {
		if t.Failed() {
			logs, _ := h.shell(`for c in $(docker ps -aq); do echo "== $c"; docker logs --tail 40 $c 2>&1; done`)
			t.Log(logs)
		}
	})
	return h
}

// writeBuildStage writes the files of the Dockerfile's first stage to the directory "stage" in dir.
func writeBuildStage(t *testing.T, dir string) {
	t.Helper()
	bashIn(t, "..", `CGO_ENABLED=0 go build -trimpath -ldflags='-s -w' -o "$1/out/gatemesh" .
		mkdir -m 700 "$1/out/data"
		install -D -m 644 -t "$1/out/doc" LICENSE
		install -D -m 644 -t "$1/etc/ssl/certs" /etc/ssl/certs/ca-certificates.crt`, filepath.Join(dir, "stage"))
}

// writeCheckout writes what the page's commands read. There may be no registry, so in the Dockerfile a stage that
// copies a program and certificates from this machine takes the place of the stage that compiles.
func (h *containerHost) writeCheckout() {
	h.t.Helper()
	writeBuildStage(h.t, h.dir)
	dockerfile, err := os.ReadFile("../Dockerfile")
	if err := errors.Join(err, os.CopyFS(filepath.Join(h.dir, "packaging/compose"), os.DirFS("compose"))); err != nil {
		h.t.Fatal(err)
	}
	_, final, ok := strings.Cut(string(dockerfile), "\nFROM scratch\n")
	if !ok {
		h.t.Fatal("the Dockerfile has no stage FROM scratch")
	}
	h.write("Dockerfile", "FROM scratch AS build\nCOPY stage/ /\nFROM scratch\n"+final)
}

func (h *containerHost) write(name, text string) {
	h.t.Helper()
	path := filepath.Join(h.dir, name)
	if err := errors.Join(os.MkdirAll(filepath.Dir(path), 0o755), os.WriteFile(path, []byte(text), 0o644)); err != nil {
		h.t.Fatal(err)
	}
}

func (h *containerHost) read(name string) string {
	h.t.Helper()
	text, err := os.ReadFile(filepath.Join(h.dir, name))
	if err != nil {
		h.t.Fatal(err)
	}
	return string(text)
}

// shell runs a script as root, and returns its output. As in one shell, the script has the exported variables and the
// functions of the scripts before it.
func (h *containerHost) shell(script string) (string, error) {
	out, err := h.try("root", "cd ~; [ ! -f shell ] || . ./shell\n"+script+"\n{ export -p; declare -f; } >~/shell")
	return strings.TrimSpace(out), err
}

// run is shell, but ends the test if the script fails.
func (h *containerHost) run(script string) string {
	h.t.Helper()
	return h.must(h.shell(script))
}

// ask decodes the answer of a container's gateway to a command.
func (h *containerHost) ask(container, command string, answer any) error {
	out, err := h.shell("docker exec " + container + " gatemesh " + command + " --json")
	if err != nil {
		return err
	}
	return json.Unmarshal([]byte(out), answer)
}

// awaitServing waits until each container knows of as many serving gateways as there are containers.
func (h *containerHost) awaitServing(containers ...string) {
	h.t.Helper()
	for _, name := range containers {
		h.awaitGateways(name, len(containers))
	}
}

// awaitGateways waits until a container knows of n serving gateways.
func (h *containerHost) awaitGateways(container string, n int) {
	h.t.Helper()
	what := fmt.Sprintf("%s on %s knows of %d serving gateways", container, h.Name, n)
	h.lab.Eventually(2*time.Minute, what, func() bool {
		var gateways []labtest.GatewayInfo
		err := h.ask(container, "gateway list", &gateways)
		serving := 0
		for _, g := range gateways {
			if g.Serving {
				serving++
			}
		}
		return err == nil && serving == n
	})
}

// deviceFile parses the file of a device, in which the pages' names for the hosts become their addresses.
func (h *containerHost) deviceFile(text string) labtest.Config {
	h.t.Helper()
	addresses := strings.NewReplacer("vpn.example.org", "192.0.2.1",
		"gw1.example.org", "192.0.2.1", "gw2.example.org", "192.0.2.2", "gw3.example.org", "192.0.2.3")
	conf, err := labtest.ParseConfig(addresses.Replace(text))
	if err != nil {
		h.t.Fatal(err)
	}
	return conf
}

// mustReplace replaces the first occurrence of old in a page's example. It ends the test if the page no longer has old.
func mustReplace(t *testing.T, example, old, replacement string) string {
	t.Helper()
	if !strings.Contains(example, old) {
		t.Fatalf("the page's example lacks %q:\n%s", old, example)
	}
	return strings.Replace(example, old, replacement, 1)
}
