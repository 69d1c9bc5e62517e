//go:build lab

package packaging_test

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"filippo.io/age"

	"gatemesh/internal/testenv"
	"gatemesh/node/lab/labtest"
)

// sectionBlocks is pageBlocks for a test that runs all n blocks of a section.
func sectionBlocks(t *testing.T, heading string, n int) []string {
	t.Helper()
	blocks := pageBlocks(t, heading)
	if len(blocks) != n {
		t.Fatalf("the page has %d code blocks under %q, and the test runs %d", len(blocks), heading, n)
	}
	return blocks
}

// programOf is the pattern of the program in the directory of a release.
const programOf = "gatemesh_linux_amd64*/gatemesh"

// shareKey runs the script that writes cluster.key on the first host, and copies the file to the others.
func shareKey(hosts []*debianHost, script string) {
	hosts[0].admin(script)
	for _, h := range hosts[1:] {
		h.receive(hosts[0].home(), "cluster.key")
	}
}

// updateInTurn updates one host after the other while a client pings through them. Each gateway must then run the new version.
func updateInTurn(t *testing.T, lab *labtest.Lab, hosts []*debianHost, update func(*debianHost)) {
	t.Helper()
	server := lab.Host("server")
	ping := stockClientAt(t, lab, hosts[0], server).Ping(server.LAN, 20*time.Millisecond)
	for _, h := range hosts {
		update(h)
		awaitServing(lab, hosts)
		lab.Must(strings.Contains(h.root("gatemesh status --json"), `"version": "v`+newVersion+`"`), "%s runs the new version", h.Name)
	}
	updated := time.Now()
	lab.Eventually(debianLimit, "a ping is answered after the updates", func() bool {
		_, answered := ping.Log().FirstAfter(updated)
		return answered
	})
	lab.Observe(time.Second)
	log := ping.Stop()
	lab.Must(len(log.Lost) == 0, "the updates lose no ping: %d lost, %d answered", len(log.Lost), len(log.Replies))
}

// updatePackage installs the package in the directory dist with a script, and waits until the gateway accepts devices.
func updatePackage(lab *labtest.Lab, h *debianHost, dist, install string) {
	h.receive(dist, "gatemesh_*.deb", "checksums.txt")
	h.admin(install)
	lab.Eventually(debianLimit, h.Name+" passes the health check", func() bool {
		_, err := h.try("admin", "sudo gatemesh gateway healthcheck")
		return err == nil
	})
}

func mustBeAsBefore(lab *labtest.Lab, h *debianHost, before string) {
	h.t.Helper()
	changed := differences(before, h.state())
	lab.Must(len(changed) == 0, "%s is as before, in %d lines of files, units and network: %s", h.Name, strings.Count(before, "\n"), changed)
}

func TestDebianPackage(t *testing.T) {
	lab := debianLab(t)
	blocks := sectionBlocks(t, "From a package", 4)
	install, makeKey, start, remove := blocks[0], blocks[1], blocks[2], blocks[3]
	old, next := releaseOf(t, oldVersion), releaseOf(t, newVersion)
	hosts := threeDebians(t, lab)
	var before []string
	for _, h := range hosts {
		before = append(before, h.state())
		h.receive(old, "gatemesh_*.deb", "checksums.txt")
		h.admin(install)
		state := h.root("systemctl show --value --property=ActiveState,UnitFileState gatemesh; test ! -e /var/lib/gatemesh")
		lab.Must(state == "inactive\ndisabled\n", "the package starts nothing: %q", state)
	}
	completed := hosts[0].admin(`. /usr/share/bash-completion/completions/gatemesh
		COMP_WORDS=(gatemesh service ins) COMP_CWORD=2; _gatemesh; echo "${COMPREPLY[@]}"`)
	lab.Must(completed == "install\n", "bash completes `gatemesh service ins`: %q", completed)
	hosts[0].admin("zgrep --count 'gatemesh device add' /usr/share/man/man1/gatemesh.1.gz")

	shareKey(hosts, makeKey)
	onAllDebians(t, hosts, start)
	awaitServing(lab, hosts)
	lab.Must(strings.Contains(hosts[0].root("ls /sys/class/net"), "gatemesh0"), "the gateway has its TUN interface")
	updateInTurn(t, lab, hosts, func(h *debianHost) { updatePackage(lab, h, next, install) })

	t.Log(hosts[0].root(`grep VmHWM /proc/$(systemctl show --value --property=MainPID gatemesh)/status; du -sh /usr/bin/gatemesh /var/lib/gatemesh`))

	hosts[2].admin(remove)
	awaitServing(lab, hosts[:2])
	hosts[1].admin("sudo apt-get remove gatemesh; sudo test -s /etc/default/gatemesh -a -d /var/lib/gatemesh/store; sudo apt-get purge gatemesh")
	hosts[0].admin("sudo apt-get purge gatemesh") // while the gateway runs
	for i, h := range hosts {
		mustBeAsBefore(lab, h, before[i])
	}
}

// The units, settings and data that the last release has installed are not those that this build would install.
func TestDebianUpdateFromLastRelease(t *testing.T) {
	lab := debianLab(t)
	blocks := sectionBlocks(t, "From a package", 4)
	install, makeKey, start := blocks[0], blocks[1], blocks[2]
	old, next := lastRelease(t), releaseOf(t, newVersion)
	hosts := threeDebians(t, lab)
	for _, h := range hosts {
		h.receive(old, "gatemesh_*.deb", "checksums.txt")
		h.admin(install)
	}
	shareKey(hosts, makeKey)
	onAllDebians(t, hosts, start)
	awaitServing(lab, hosts)

	added := []string{"laptop"} // by updateInTurn
	updateInTurn(t, lab, hosts, func(h *debianHost) {
		before, after := "before-"+h.Name, "after-"+h.Name
		h.root("gatemesh device add $1", before)
		updatePackage(lab, h, next, install)
		h.root("gatemesh device add $1", after)
		added = append(added, before, after)
	})
	for _, h := range hosts {
		for _, name := range added {
			lab.Eventually(debianLimit, h.Name+" has the device "+name, func() bool {
				_, err := h.try("root", "gatemesh device show $1", name)
				return err == nil
			})
		}
	}
}

func TestDebianBackupTimer(t *testing.T) {
	lab := debianLab(t)
	h := bootDebian(t, lab, "gw1", labtest.Internet|labtest.LAN, 1)
	h.receive(releaseOf(t, oldVersion), "gatemesh_*.deb")
	key, err := age.GenerateHybridIdentity()
	if err != nil {
		t.Fatal(err)
	}
	h.root("dpkg --install gatemesh_*.deb; gatemesh service install; gatemesh device add till; echo $1 >backup.key", key.String())
	backUp := func(recipient string) (files []string, err error) {
		_, err = h.try("root", "echo RECIPIENT=$1 >/etc/default/gatemesh-backup; systemctl start gatemesh-backup.service", recipient)
		return strings.Fields(h.root("ls /var/lib/gatemesh-backup")), err
	}
	h.root("install -d -o gatemesh -g gatemesh /var/lib/gatemesh-backup; touch -d '100 days ago' /var/lib/gatemesh-backup/gatemesh-old.age")
	files, err := backUp("mistyped")
	lab.Must(err != nil && len(files) == 1, "a failed backup deletes no old backup: %v", files)
	files, err = backUp(key.Recipient().String())
	lab.Must(err == nil && len(files) == 1 && files[0] != "gatemesh-old.age", "a new backup replaces the old backup: %v, %v", files, err)
	listed := h.root("gatemesh device remove till; gatemesh restore --list --identity file:backup.key /var/lib/gatemesh-backup/*.age")
	lab.Must(strings.Contains(listed, "device:till"), "the backup has the device: %s", listed)
	h.root(`systemctl enable --now gatemesh-backup.timer; systemctl list-timers | grep gatemesh-backup.service
		dpkg --purge gatemesh; test -z "$(systemctl list-timers --all | grep gatemesh)"; ls /var/lib/gatemesh-backup/*.age`)

	// A new host restores the backup, as in docs/recovery.md#back-up-and-restore.
	h.root("cp /var/lib/gatemesh-backup/*.age cluster.age")
	next := bootDebian(t, lab, "gw2", labtest.Internet|labtest.LAN, 2)
	next.receive(h.home(), "gatemesh_*.deb", "cluster.age", "backup.key")
	listed = next.admin(`sudo dpkg --install gatemesh_*.deb
		chmod 600 cluster.age backup.key; sudo chown gatemesh cluster.age backup.key
		sudo install -d -m 700 -o gatemesh -g gatemesh /var/lib/gatemesh
		sudo -u gatemesh gatemesh restore --data /var/lib/gatemesh --identity file:backup.key --as gw1 cluster.age
		sudo gatemesh service install
		sudo gatemesh device list`)
	lab.Must(strings.Contains(listed, "till"), "the restored service has the device: %s", listed)
}

// Programs that run without a package use the same directories as the packages.
func TestDebianPurge(t *testing.T) {
	lab := debianLab(t)
	dist := releaseOf(t, oldVersion)
	h := bootDebian(t, lab, "gw1", labtest.Internet|labtest.LAN, 1)
	h.receive(dist, "*.deb", programOf)
	await := func(script string) {
		lab.Eventually(debianLimit, script, func() bool { _, err := h.try("root", script); return err == nil })
	}
	purge := func(name, when string, wantKept bool) {
		data := "/var/lib/" + name
		said := strings.Contains(h.root(`dpkg --purge "$1" 2>&1`, name), "keeping "+data+",")
		kept := h.root(`ls "$1" || true`, data) != ""
		lab.Must(kept == wantKept, "a purge of %s %s keeps the data: %v, want %v", name, when, kept, wantKept)
		lab.Must(said == wantKept, "a purge of %s %s says that it keeps the data: %v, want %v", name, when, said, wantKept)
	}

	h.root("dpkg --install *.deb; gatemesh service install; dpkg --remove gatemesh gatemesh-connect; chown -R root: /var/lib/gatemesh")
	h.root("systemd-run --unit=own-gateway ./gatemesh up")
	await("./gatemesh enrol-key create >enrol.key")
	h.root("systemd-run --unit=own-client ./gatemesh connect --proxy 1080 file:/home/admin/enrol.key")
	await("ls /var/lib/gatemesh-connect | grep -v client.lock") // written under the lock
	purge("gatemesh", "while a gateway runs", true)
	purge("gatemesh-connect", "while a client runs", true)

	h.root("systemctl stop own-client own-gateway; dpkg --install *.deb")
	purge("gatemesh-connect", "beside the package gatemesh", true)
	h.root("dpkg --install gatemesh-connect_*.deb; install gatemesh /usr/local/bin")
	purge("gatemesh", "beside /usr/local/bin/gatemesh", true)
	purge("gatemesh-connect", "beside /usr/local/bin/gatemesh", true)

	h.root("rm /usr/local/bin/gatemesh; dpkg --install *.deb")
	h.root("gatemesh service install") // with the old settings
	h.root("gatemesh service install --site paris; gatemesh status --verbose | grep paris")
	h.root("cp /usr/lib/systemd/system/gatemesh*.service /etc/systemd/system") // as `systemctl edit --full` does
	purge("gatemesh", "with an edited unit", false)
	purge("gatemesh-connect", "with an edited unit", false)

	_, err := h.try("root", "dpkg --install gatemesh-connect_*.deb")
	lab.Must(err != nil && strings.Contains(err.Error(), "would hide"), "the client's package is refused over a unit in /etc: %v", err)
}

func TestDebianRestartPolicy(t *testing.T) {
	lab := debianLab(t)
	dist := releaseOf(t, oldVersion)
	h := bootDebian(t, lab, "gw1", labtest.Internet|labtest.LAN, 1)
	h.receive(dist, "gatemesh_*.deb")
	const pid = "systemctl show --value --property=MainPID gatemesh"
	h.root("dpkg --install *.deb; gatemesh service install")
	before := h.root(pid)
	h.root("/var/lib/dpkg/info/gatemesh.postinst abort-upgrade")
	lab.Must(h.root(pid) == before, "an aborted update restarts nothing")
	h.root(`printf '#!/bin/sh\nexit 101\n' >/usr/sbin/policy-rc.d; chmod +x /usr/sbin/policy-rc.d; dpkg --install *.deb`)
	lab.Must(h.root(pid) == before, "policy-rc.d forbids the restart")
}

// rpm passes other arguments to the package's scripts than dpkg, and runs the scripts in another order.
func TestDebianRPM(t *testing.T) {
	lab := debianLab(t)
	old, next := releaseOf(t, oldVersion), releaseOf(t, newVersion)
	h := bootDebian(t, lab, "gw1", labtest.Internet|labtest.LAN, 1)
	const install = "rpm --upgrade --nodeps gatemesh_*.rpm" // rpm does not know that Debian has /bin/sh
	h.receive(old, "gatemesh_*.rpm")
	h.root(install + "; test ! -e /var/lib/gatemesh; gatemesh service install")
	h.receive(next, "gatemesh_*.rpm")
	h.root(install + "; systemctl is-enabled gatemesh")
	lab.Must(strings.Contains(h.root("gatemesh status --json"), `"version": "v`+newVersion+`"`), "the gateway runs the new version")

	device := bootDebian(t, lab, "device", labtest.Internet, 50)
	device.receive(next, "gatemesh-connect_*.rpm")
	device.root(`rpm --upgrade --nodeps *.rpm; echo "GATEMESH_ENROL_KEY=$1" >/etc/default/gatemesh-connect; systemctl enable --now gatemesh-connect`,
		strings.TrimSpace(h.root("gatemesh enrol-key create")))
	awaitTCP(lab, device.Node, lab.Host("server"))

	device.root("rpm --erase gatemesh-connect")
	h.root("rpm --erase gatemesh; test -d /var/lib/gatemesh/store")
	for _, h := range []*debianHost{h, device} {
		left := h.root("systemctl list-units --all --no-legend 'gatemesh*'; find /etc/systemd /usr -name 'gatemesh*' ! -type d")
		lab.Must(left == "", "no unit and no file is left on %s: %q", h.Name, left)
	}
}

func TestDebianClientPackage(t *testing.T) {
	lab := debianLab(t)
	blocks := sectionBlocks(t, "The client as a package", 2)
	old, next := releaseOf(t, oldVersion), releaseOf(t, newVersion)
	gateway := bootDebian(t, lab, "gw1", labtest.Internet|labtest.LAN, 1)
	server := lab.Host("server")
	gateway.receive(old, programOf)
	gateway.admin("sudo ./gatemesh service install; sudo gatemesh enrol-key create >enrol.key")
	server.ServeDNS(server.LAN, labtest.NoSuchName) // a full tunnel works only with a resolver
	gateway.root("gatemesh dns set --resolvers $1", server.LAN.String())

	device := bootDebian(t, lab, "device", labtest.Internet, 50)
	before := device.state()
	device.receive(gateway.home(), "enrol.key")
	device.receive(old, "gatemesh-connect_*.deb")
	device.admin(blocks[0])
	awaitTCP(lab, device.Node, server)

	device.receive(next, "gatemesh-connect_*.deb")
	device.admin("sudo apt-get install ./gatemesh-connect_*.deb")
	awaitTCP(lab, device.Node, server)
	device.root(`cmp /usr/bin/gatemesh-connect /proc/$(systemctl show --value --property=MainPID gatemesh-connect)/exe`)

	device.admin(blocks[1])
	mustBeAsBefore(lab, device, before)
}

func TestDebianService(t *testing.T) {
	lab := debianLab(t)
	blocks := sectionBlocks(t, "As a service", 3)
	makeKey, start, update := blocks[0], blocks[1], blocks[2]
	old, next := releaseOf(t, oldVersion), releaseOf(t, newVersion)
	hosts := threeDebians(t, lab)
	for _, h := range hosts {
		h.receive(old, programOf)
	}
	shareKey(hosts, makeKey)
	onAllDebians(t, hosts, start)
	awaitServing(lab, hosts)
	updateInTurn(t, lab, hosts, func(h *debianHost) {
		h.receive(next, programOf)
		h.admin(update)
	})

	// The package is refused until the service that the program has installed is removed.
	h := hosts[0]
	h.receive(next, "gatemesh_*.deb")
	before := h.root("ls /usr/bin /usr/lib/systemd/system; systemctl show --property=MainPID gatemesh")
	_, err := h.try("admin", "sudo apt-get install ./gatemesh_*.deb")
	lab.Must(err != nil && strings.Contains(err.Error(), "hint: run `gatemesh service uninstall`"), "the package is refused: %v", err)
	lab.Must(h.root("ls /usr/bin /usr/lib/systemd/system; systemctl show --property=MainPID gatemesh") == before, "the refusal changes nothing")
	h.root("gatemesh service uninstall; rm /usr/local/bin/gatemesh; hash -r; apt-get install ./gatemesh_*.deb; gatemesh service install")
	awaitServing(lab, hosts)
}

func TestDebianAutoscalingGroup(t *testing.T) {
	lab := debianLab(t)
	up := sectionBlocks(t, "Start an autoscaling group", 1)[0]
	dist := releaseOf(t, oldVersion)
	hosts := threeDebians(t, lab)
	for _, h := range hosts {
		h.receive(dist, programOf)
	}
	shareKey(hosts, "./gatemesh key generate >cluster.key")
	for _, h := range hosts {
		h.root(`install gatemesh /usr/local/bin; install -D -m 600 cluster.key /etc/gatemesh/cluster.key
			printf '192.0.2.%d gateways.example.org\n' 1 2 3 >>/etc/hosts`)
		h.Start("gatemesh", nil, h.command("root", up)...)
	}
	awaitServing(lab, hosts)
	stockClientAt(t, lab, hosts[2], lab.Host("server"))
}

// nginxServer is the configuration around the page's location. Any certificate will do for example.com.
const nginxServer = `server {
	listen 443 ssl;
	ssl_certificate /etc/nginx/example.pem;
	ssl_certificate_key /etc/nginx/example.key;
	%s
}`

func TestDebianReverseProxy(t *testing.T) {
	lab := debianLab(t)
	blocks := sectionBlocks(t, "The web page behind a reverse proxy", 2)
	up, export, _ := strings.Cut(blocks[0], "\n")
	dist := releaseOf(t, oldVersion)
	testenv.NeedPrograms(t, "openssl")
	h := bootDebian(t, lab, "gw1", labtest.Internet|labtest.LAN, 1)
	h.receive(dist, programOf)
	h.root("install gatemesh /usr/local/bin")
	h.Start("gatemesh", nil, h.command("root", up)...)
	awaitServing(lab, []*debianHost{h})
	h.root(export)
	bashIn(t, h.home(), `openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -noenc -subj /CN=example.com \
		-addext subjectAltName=DNS:example.com -keyout example.key -out example.pem`)
	h.root(`cp example.* /etc/nginx; echo "$1" >/etc/nginx/sites-enabled/default; echo "$2 example.com" >>/etc/hosts; nginx`,
		fmt.Sprintf(nginxServer, blocks[1]), h.Addr.String())

	const curl = "curl --silent --show-error --fail --cacert example.pem "
	link := strings.Fields(h.root("gatemesh user setup-link"))[0]
	lab.Must(strings.HasPrefix(link, "https://example.com/vpn/"), "the setup link leads to the proxy")
	lab.Must(strings.Contains(h.admin(curl+`"$1"`, link), "<script"), "the page arrives through nginx")
	h.root(`GATEMESH_API_TOKEN=$(gatemesh api-token create test --role admin)
		export GATEMESH_API_TOKEN SSL_CERT_FILE=example.pem
		gatemesh --server https://example.com/vpn device add phone`)
	source := h.root(`gatemesh audit export | grep --only-matching 'api token from [^"]*'`)
	lab.Must(source == "api token from "+h.Addr.String()+"\n", "the audit log has the client's address, not that of the proxy: %s", source)
}
