//go:build lab

package packaging_test

import (
	"context"
	"encoding/json"
	"fmt"
	"net/netip"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"gatemesh/cluster"
	"gatemesh/internal/testenv"
	"gatemesh/node/api"
	"gatemesh/node/lab/labtest"
)

const (
	ansiblePackages = "systemd,dbus,sudo,openssh-server,python3-apt,procps"
	ansibleClients  = 30
	playbookLimit   = 15 * time.Minute // ends a run; the machine may be overloaded
)

// impatient shortens the waits of a run that is expected to fail.
var impatient = []string{"-e", "gatemesh_timeout=5", "-e", "gatemesh_settle=15"}

// An ansibleSite is three Debian hosts, and a controller that reaches them by SSH.
type ansibleSite struct {
	t          *testing.T
	lab        *labtest.Lab
	hosts      []*debianHost
	controller *labtest.Node
	dir        string // of the controller
}

func newAnsibleSite(t *testing.T, lab *labtest.Lab) *ansibleSite {
	t.Helper()
	s := &ansibleSite{t: t, lab: lab, controller: lab.Node("controller", labtest.Internet, 40), dir: t.TempDir()}
	key := bashIn(t, s.dir, "ssh-keygen -q -t ed25519 -N '' -f key; cat key.pub")
	inventory := "[gateways]\n"
	for n := 1; n <= 3; n++ {
		image := debianImage(t, debianRelease, ansiblePackages)
		h := bootImage(t, lab, image, fmt.Sprint("gw", n), labtest.Internet|labtest.LAN, n)
		h.admin(`mkdir .ssh; echo "$1" >.ssh/authorized_keys`, key)
		// Gateways with one boot ID conclude that they would fail together.
		h.root(`cp /proc/sys/kernel/random/uuid /run/boot_id; mkdir /etc/systemd/system/gatemesh.service.d; cd "$_"
			printf '[Service]\nBindReadOnlyPaths=/run/boot_id:/proc/sys/kernel/random/boot_id\n' >boot-id.conf`)
		s.hosts = append(s.hosts, h)
		inventory += fmt.Sprintf("%s ansible_host=%v ansible_user=admin\n", h.Name, h.Addr)
	}
	// The SSH connections end with the hosts. Pipelining only saves time.
	bashIn(t, s.dir, `echo "$1" >inventory; cat >ansible.cfg <<-END
		[defaults]
		private_key_file = key
		local_tmp = $PWD/tmp
		[ssh_connection]
		pipelining = true
		control_path = ssh-%%h
		ssh_args = -o ControlMaster=auto -o ControlPersist=60 -o UserKnownHostsFile=known_hosts -o StrictHostKeyChecking=accept-new
	END`, inventory)
	return s
}

// recapLine matches a host's line in the summary of ansible-playbook.
var recapLine = regexp.MustCompile(`(?m)^(\S+) +: ok=\d+ +changed=(\d+) +unreachable=(\d+) +failed=(\d+)`)

// play runs the playbook, asserts what became of the hosts that it reached, such as "gw1 ok, gw2 failed", and returns the output.
func (s *ansibleSite) play(what, want, deb string, flags ...string) string {
	s.t.Helper()
	playbook, err := filepath.Abs("ansible/gatemesh.yml")
	if err != nil {
		s.t.Fatal(err)
	}
	ctx, cancel := context.WithTimeout(s.t.Context(), playbookLimit)
	defer cancel()
	cmd := s.controller.Command(ctx, append([]string{"ansible-playbook", "-i", "inventory", playbook, "-e", "gatemesh_package=" + deb}, flags...)...)
	cmd.Dir = s.dir
	cmd.Env = append(os.Environ(), "LC_ALL=C.UTF-8", "ANSIBLE_CONFIG=ansible.cfg")
	began := time.Now()
	output, err := cmd.CombinedOutput()
	var results []string
	for _, m := range recapLine.FindAllStringSubmatch(string(output), -1) {
		host, changed, unreachable, failed := m[1], m[2], m[3], m[4]
		result := "ok"
		if unreachable != "0" || failed != "0" {
			result = "failed"
		} else if changed != "0" {
			result = "changed"
		}
		results = append(results, host+" "+result)
	}
	got := strings.Join(results, ", ")
	if got != want || (err != nil) != strings.Contains(want, "failed") {
		s.t.Fatalf("%s: the playbook ends with %q (%v), want %q\n%s", what, got, err, want, output)
	}
	s.t.Logf("%s: %s, after %v", what, got, time.Since(began).Round(time.Second))
	return string(output)
}

// processes identifies the process and the package of each host.
func processes(hosts []*debianHost) (all []string) {
	for _, h := range hosts {
		all = append(all, h.root("systemctl show --value --property=InvocationID gatemesh; dpkg-query --show gatemesh"))
	}
	return all
}

// repack returns a copy of a package with another version. The script runs among the package's files.
func repack(t *testing.T, deb, version, script string, args ...string) string {
	t.Helper()
	dir := t.TempDir()
	bashIn(t, dir, `dpkg-deb --raw-extract "$1" files; cd files; rm -f DEBIAN/md5sums
		sed -i "/^$/d; s/^Version:.*/Version: $2/" DEBIAN/control DEBIAN/conffiles; shift 2 # dpkg-deb refuses the empty lines of nfpm
		`+script+`
		dpkg-deb --build -Znone . ../gatemesh.deb; rm -r ../files`, append([]string{deb, version}, args...)...)
	return filepath.Join(dir, "gatemesh.deb")
}

// nextPackage returns a package of the program that simulates the next version. It has the release's flags, to share its build cache.
func nextPackage(t *testing.T, old string) string {
	t.Helper()
	program := filepath.Join(t.TempDir(), "gatemesh")
	bashIn(t, "..", `CGO_ENABLED=0 go build -trimpath -ldflags=-s -tags nextversion -o "$1" .`, program)
	return repack(t, old, newVersion, `cp "$1" usr/bin/gatemesh`, program)
}

// connect adds the devices, and returns their stock clients.
func (s *ansibleSite) connect(server *labtest.Host) (clients []*labtest.Client) {
	s.t.Helper()
	for i := range ansibleClients {
		name := fmt.Sprint("device", i)
		config, err := labtest.ParseConfig(s.hosts[0].root(`gatemesh device add "$1"`, name))
		if err != nil {
			s.t.Fatal(err)
		}
		client := s.lab.Client(name, config)
		client.Up()
		awaitTCP(s.lab, client.Node, server)
		clients = append(clients, client)
	}
	return clients
}

// gateways returns the gateways as the last host lists them.
func (s *ansibleSite) gateways() (all []api.Gateway) {
	s.t.Helper()
	if err := json.Unmarshal([]byte(s.hosts[2].root("gatemesh gateway list --json")), &all); err != nil {
		s.t.Fatal(err)
	}
	return all
}

// awaitEvenLoad waits until each gateway is within one device of its share.
func (s *ansibleSite) awaitEvenLoad() {
	s.t.Helper()
	var loads []int
	took := s.lab.Eventually(debianLimit, "the load is even", func() bool {
		loads = nil
		for _, g := range s.gateways() {
			loads = append(loads, g.Sessions)
		}
		if share := ansibleClients / len(s.hosts); slices.Min(loads) >= share-1 && slices.Max(loads) <= share+1 {
			return true
		}
		s.lab.Observe(time.Second)
		return false
	})
	s.t.Logf("the gateways serve %v devices, after %v", loads, took.Round(time.Second))
}

// mustWork asserts that connections still carry data.
func mustWork(lab *labtest.Lab, when string, connections []*labtest.Connection) {
	var lost []labtest.Outcome
	var stall time.Duration
	for _, o := range labtest.Check(connections, time.Minute) {
		stall = max(stall, o.Stall)
		if o.Lost != "" {
			lost = append(lost, o)
		}
	}
	lab.Must(len(connections) > 0 && len(lost) == 0, "%s: 0 of %d connections are lost (longest pause %v): %v", when, len(connections), stall, lost)
}

// TestAnsible follows docs/install.md: it installs a cluster, updates it under load, and then tries broken
// packages.
func TestAnsible(t *testing.T) {
	lab := debianLab(t)
	testenv.NeedPrograms(t, "ansible-playbook", "ssh", "ssh-keygen", "dpkg-deb")
	old := filepath.Join(releaseOf(t, oldVersion), "gatemesh_"+oldVersion+"_amd64.deb")
	next := nextPackage(t, old)
	s := newAnsibleSite(t, lab)
	const allChanged, allOK = "gw1 changed, gw2 changed, gw3 changed", "gw1 ok, gw2 ok, gw3 ok"

	// The installation.
	const create = "gatemesh_create=true"
	output := s.play("only new hosts", "gw1 failed", old)
	lab.Must(strings.Contains(output, create), "the playbook says how to create a cluster")
	s.hosts[0].root("test ! -e /var/lib/gatemesh/node.key")
	output = s.play("a mistyped flag", "gw1 failed", old, "-e", create, "-e", `{"gatemesh_flags": ["--mistyped"]}`)
	lab.Must(strings.Contains(output, "mistyped"), "the playbook says why the service was not installed")
	output = s.play("install", allChanged, old, "-vvv", "-e", create, "-e", "gatemesh_settle=0")
	awaitServing(lab, s.hosts)
	for _, h := range s.hosts[1:] {
		token := strings.TrimSpace(h.root(`. /etc/default/gatemesh; echo "$GATEMESH_JOIN"`))
		logs := output + s.hosts[0].root("journalctl") + h.root("journalctl")
		lab.Must(token != "" && !strings.Contains(logs, token), "no log has the join token of %s", h.Name)
	}

	// Each device opens two TCP connections.
	server := lab.Host("server")
	clients := s.connect(server)
	far := server.ServeConnections()
	s.awaitEvenLoad()
	var connections []*labtest.Connection
	exits := map[netip.Addr]bool{}
	for i, client := range clients {
		for _, pattern := range []labtest.Pattern{labtest.Busy, []labtest.Pattern{labtest.Idle, labtest.Push}[i%2]} {
			c, err := far.Open(client.Node, server.LAN, pattern, debianLimit)
			if err != nil {
				t.Fatal(err)
			}
			t.Cleanup(c.Close)
			connections = append(connections, c)
			exits[c.Source] = true
		}
	}
	lab.Must(len(exits) == len(s.hosts), "connections leave at every gateway: %v", exits)

	// The update.
	before := processes(s.hosts)
	s.play("dry run", allChanged, next, "--check")
	lab.Must(slices.Equal(processes(s.hosts), before), "a dry run restarts nothing")
	s.play("update", allChanged, next)
	mustWork(lab, "after the update", connections)
	for _, g := range s.gateways() {
		lab.Must(g.Format == cluster.Format+1, "%s runs the next version: format %d", g.Name, g.Format)
	}
	s.awaitEvenLoad()
	before = processes(s.hosts)
	s.play("second run", allOK, next)
	lab.Must(slices.Equal(processes(s.hosts), before), "a second run restarts nothing")

	// Broken packages halt the playbook at the first host. The connections that leave at that gateway end with it: see
	// docs/availability.md#keep-connections-open.
	connections = slices.DeleteFunc(connections, func(c *labtest.Connection) bool { return c.Source == s.hosts[0].LAN })
	mustHalt := func(what, want, reason, deb string, flags ...string) {
		output := s.play(what, want, deb, append(flags, impatient...)...)
		if !regexp.MustCompile(reason).MatchString(output) {
			t.Errorf("%s: the playbook does not say %s:\n%s", what, reason, output)
		}
		lab.Must(slices.Equal(processes(s.hosts[1:]), before[1:]), "%s: the other gateways are untouched", what)
		for _, client := range clients {
			awaitTCP(lab, client.Node, server)
		}
		mustWork(lab, what, connections)
	}
	const unit = " usr/lib/systemd/system/gatemesh.service"
	exitsAtOnce := repack(t, next, "1.0.2", "sed -i '/^ExecStart=/s/$/ --broken/'"+unit)
	mustHalt("a package that does not start", "gw1 failed", `"msg": "dpkg .* failed"`, exitsAtOnce)
	mustHalt("the same package again", "gw1 failed", `"stderr": "the (gateway does not run|package is not configured)`, exitsAtOnce)
	mustHalt("the next host, by force", "gw2 failed", `may not stop: .*gw1`, exitsAtOnce, "--limit", "gw2", "-e", "gatemesh_force=true")

	diesLater := repack(t, next, "1.0.3", `sed -i '/^ExecStart=/a RuntimeMaxSec=10'`+unit)
	const restarts = `"stderr": "the gateway (does not run|has run for less)`
	mustHalt("a package that dies after 10 s", "gw1 failed", restarts, diesLater, "-e", "gatemesh_force=true")
	mustHalt("that package again", "gw1 failed", restarts, diesLater)

	s.play("back to the last good package", "gw1 changed", next, "--limit", "gw1", "-e", "gatemesh_force=true")
	awaitServing(lab, s.hosts)
	s.awaitEvenLoad()
	mustWork(lab, "after the repair", connections)

	s.hosts[0].root("rm /var/lib/gatemesh/gatemesh.sock")
	later := repack(t, next, "1.0.4", "")
	mustHalt("a gateway that does not answer", "gw1 failed", `may not stop: no gateway is running here`, later)
	s.play("that gateway, by force", "gw1 changed", later, "--limit", "gw1", "-e", "gatemesh_force=true", "-e", "gatemesh_settle=0")
	awaitServing(lab, s.hosts)
	mustWork(lab, "after the forced update", connections)
}
