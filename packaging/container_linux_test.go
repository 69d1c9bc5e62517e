//go:build lab

package packaging_test

import (
	"fmt"
	"net/netip"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"gatemesh/node/lab/labtest"
)

// containersPage holds the code blocks of docs/containers.md.
type containersPage struct {
	load, build       string
	prepare, start    string
	join, check       string
	addDevice         string
	tun, openFirewall string
	update            string
}

func readContainersPage(t *testing.T) containersPage {
	t.Helper()
	image := sectionBlocks(t, "Get the image", 2)
	first := sectionBlocks(t, "Start the first container", 2)
	further := sectionBlocks(t, "Add a host", 2)
	tun := sectionBlocks(t, "Use the TUN data plane", 2)
	return containersPage{
		load:         image[0],
		build:        image[1],
		prepare:      first[0],
		start:        first[1],
		join:         further[0],
		check:        further[1],
		addDevice:    sectionBlocks(t, "Add a device", 1)[0],
		tun:          tun[0],
		openFirewall: tun[1],
		update:       sectionBlocks(t, "Update the containers", 1)[0],
	}
}

// runOnBridge runs the page's command for a container with published ports, with or without the options for TUN.
func (h *containerHost) runOnBridge(dataplane string) {
	h.t.Helper()
	blocks := sectionBlocks(h.t, "With published ports", 2)
	command := blocks[0]
	if dataplane == "tun" {
		command = command[:strings.LastIndex(command, "\n")+1] + blocks[1]
	}
	h.run(command)
	h.awaitServing("gatemesh")
}

// hostWithImage returns a host that has built the image. Its working directory stands for a checkout.
func hostWithImage(t *testing.T, e engine) *containerHost {
	t.Helper()
	h := newContainerHost(t, debianLab(t), e, 1)
	h.writeCheckout()
	h.run(readContainersPage(t).build)
	return h
}

// serveStockClient starts a client with a device's file, and waits until TCP passes to the LAN.
func (h *containerHost) serveStockClient(file string) (*labtest.Client, netip.AddrPort) {
	h.t.Helper()
	server := h.lab.Host("server")
	echo := netip.AddrPortFrom(server.LAN, 7777)
	server.Echo(echo)
	client := h.lab.Client("laptop", h.deviceFile(file))
	client.Up()
	h.awaitEcho(client, echo)
	return client, echo
}

func (h *containerHost) awaitEcho(client *labtest.Client, echo netip.AddrPort) {
	h.t.Helper()
	h.lab.Eventually(time.Minute, "TCP through the tunnel", func() bool {
		_, err := client.Ask(echo, 2*time.Second)
		return err == nil
	})
}

// mustServe checks the container gatemesh: its data plane, its health check, and TCP and ping of a device.
func (h *containerHost) mustServe(dataplane, file string) {
	h.t.Helper()
	client, echo := h.serveStockClient(file)
	_, err := client.PingOnce(echo.Addr(), 10*time.Second)
	h.lab.Must(err == nil, "a ping passes: %v", err)
	h.mustHaveDataplane(dataplane)
	h.lab.Eventually(debianLimit, "the engine finds the container healthy", func() bool {
		h.lab.Observe(time.Second)
		return h.inspect("State.Health.Status") == "healthy"
	})
}

func (h *containerHost) mustHaveDataplane(want string) {
	h.t.Helper()
	var status labtest.StatusInfo
	err := h.ask("gatemesh", "status", &status)
	h.lab.Must(status.Dataplane == want, "the data plane of %s is %s: %q, %v", h.Name, want, status.Dataplane, err)
}

// inspect returns a field of the container gatemesh.
func (h *containerHost) inspect(field string) string {
	h.t.Helper()
	return h.run("docker container inspect --format '{{." + field + "}}' gatemesh")
}

// mustBeReachable checks a container's gateway from another machine: links lead to its web page at the given URL, and a
// client enrols. The host needs a checkout.
func (h *containerHost) mustBeReachable(container, page string) {
	h.t.Helper()
	gatemesh := "docker exec " + container + " gatemesh "
	for _, command := range []string{"user setup-link", "device invite guest"} {
		if link, _, _ := strings.Cut(h.run(gatemesh+command), "#"); link != page+"/" {
			h.t.Errorf("%s: the link leads to %s, want %s/", command, link, page)
		}
	}
	h.write("gatemesh.crt", h.run(gatemesh+"cluster certificate"))
	h.write("enrol.key", h.run(gatemesh+"enrol-key create"))
	h.write("hosts", exampleHosts)
	dir := h.t.TempDir()
	bashIn(h.t, dir, `cp "$1"/{gatemesh.crt,enrol.key,hosts,stage/out/gatemesh} .`, h.dir)
	outside := h.lab.Node("outside", labtest.Internet, 60)
	script := func(text string) []string {
		const prelude = `cd "$0"; mount --bind hosts /etc/hosts; PATH=$PWD:$PATH; `
		return []string{"unshare", "--mount", "sh", "-ec", prelude + text, dir}
	}
	if _, err := outside.Try("", script("curl -fsS --max-time 30 --noproxy '*' --cacert gatemesh.crt "+page)...); err != nil {
		h.t.Errorf("the web page cannot be opened: %v", err)
	}
	client := outside.Start("client", nil, script("exec gatemesh connect --state client --proxy 1080 file:enrol.key")...)
	if !h.lab.Within(time.Minute, func() bool {
		h.lab.Observe(time.Second)
		_, err := outside.Try("", script("gatemesh connect status --state client")...)
		return err == nil
	}) {
		h.t.Errorf("the client does not enrol:\n%s", client.Log())
	}
}

// mustHaveNoWarning checks the output of `gatemesh doctor`.
func (h *containerHost) mustHaveNoWarning(container string) {
	h.t.Helper()
	out := h.run("docker exec " + container + " gatemesh doctor")
	if strings.Contains("\n"+out, "\nwarn ") {
		h.t.Errorf("doctor warns in %s on %s:\n%s", container, h.Name, out)
	}
}

// mustAdmitByToken starts a gateway on another host with a join token of the container.
func (h *containerHost) mustAdmitByToken() {
	h.t.Helper()
	token := regexp.MustCompile(`gmt1-[\w-]+`).FindString(h.run("docker exec gatemesh gatemesh token create"))
	h.write("token", token)
	h.lab.Node("gw3", labtest.Internet|labtest.LAN, 3).Start("gatemesh", nil,
		h.dir+"/stage/out/gatemesh", "up", "--data", h.t.TempDir(), "--join", "file:"+h.dir+"/token")
	h.awaitGateways("gatemesh", 2)
}

func TestContainerUnprivileged(t *testing.T) { withEachEngine(t, testUnprivileged) }

func testUnprivileged(t *testing.T, e engine) {
	h := hostWithImage(t, e)
	size, _ := strconv.Atoi(h.run("docker image inspect --format '{{.Size}}' localhost/gatemesh"))
	h.lab.Must(size > 0 && size < 70e6, "the image has %.1f MB, less than 70", float64(size)/1e6)
	h.runOnBridge("userspace")
	h.mustServe("userspace", h.run("docker exec gatemesh gatemesh device add laptop"))
	h.mustBeReachable("gatemesh", "https://vpn.example.org:7443")
	h.mustHaveNoWarning("gatemesh")
	process := h.run("grep -E '^(Uid|CapEff)' /proc/" + h.inspect("State.Pid") + "/status")
	h.lab.Must(strings.Contains(process, "Uid:\t65532"), "no root: %q", process)
	h.lab.Must(strings.HasSuffix(process, "\t0000000000000000"), "no capability: %q", process)
	h.mustAdmitByToken()
}

func TestContainerTUN(t *testing.T) { withEachEngine(t, testTUN) }

func testTUN(t *testing.T, e engine) {
	h := hostWithImage(t, e)
	h.runOnBridge("tun")
	h.mustServe("tun", h.run("docker exec gatemesh gatemesh device add laptop"))
	h.mustBeReachable("gatemesh", "https://vpn.example.org:7443")
	rules := h.run("nsenter --net --target " + h.inspect("State.Pid") + " nft list ruleset")
	for _, want := range []string{"masquerade", "not a router", "ct count"} {
		h.lab.Must(strings.Contains(rules, want), "the container's table has %q", want)
	}
	h.run("docker exec gatemesh gatemesh doctor")
	h.run("docker stop -t 30 gatemesh")
	code := h.inspect("State.ExitCode")
	h.lab.Must(code == "0", "the gateway stops with status 0: %s", code)
}

// TestContainerForwardPolicy starts a single gateway with the TUN data plane behind Docker's FORWARD policy.
func TestContainerForwardPolicy(t *testing.T) {
	page := readContainersPage(t)
	h := hostWithImage(t, docker)
	h.run("cd packaging/compose\n" + page.prepare)
	h.run(page.tun)
	_, err := h.shell(page.start)
	h.lab.Must(strings.Contains(fmt.Sprint(err), "container gatemesh is unhealthy"), "the start fails: %v", err)
	_, err = h.shell("docker exec gatemesh gatemesh gateway healthcheck")
	h.lab.Must(strings.Contains(fmt.Sprint(err), "the firewall blocks forwarding"), "the check says why: %v", err)

	h.run(page.openFirewall)
	h.run(page.addDevice)
	h.mustServe("tun", h.read("laptop.conf"))
	h.mustAdmitByToken()
}

// TestContainerPool replaces each of three containers by an empty one, ten times, while stock clients ping.
func TestContainerPool(t *testing.T) {
	t.Run("ephemeral", func(t *testing.T) { replaceContainers(t, docker, " --ephemeral") })
	t.Run("stopped gateways stay members", func(t *testing.T) { replaceContainers(t, podman, "") })
}

func replaceContainers(t *testing.T, e engine, ephemeral string) {
	const rounds, interval = 10, 50 * time.Millisecond
	h := hostWithImage(t, e)
	blocks := sectionBlocks(t, "With addresses on a LAN", 2)
	start, replace := blocks[0], blocks[1]
	h.run(mustReplace(t, start, " --ephemeral", ephemeral))
	h.awaitServing("gw1", "gw2", "gw3")
	h.run("docker exec gw1 gatemesh cluster set max-instances 3")
	server := h.lab.Node("server", labtest.Internet, 40)
	var pingers []*labtest.Pinger
	for i := range 6 {
		name := fmt.Sprint("device", i)
		file := h.run(fmt.Sprintf("docker exec gw%d gatemesh device add %s", i%3+1, name))
		device := h.lab.Device(name, h.deviceFile(file))
		if err := device.Up(); err != nil {
			t.Fatal(err)
		}
		pingers = append(pingers, device.Ping(server.Addr, interval))
	}
	awaitAnswers := func() {
		now := time.Now()
		for i, p := range pingers {
			h.lab.Eventually(time.Minute, fmt.Sprintf("device%d has answers", i), func() bool { return p.Answered(now) > 0 })
		}
	}
	awaitAnswers()

	begin := time.Now()
	seen := map[string]bool{}
	for range rounds {
		h.run(replace)
		h.awaitServing("gw1", "gw2", "gw3")
		awaitAnswers()
		for _, name := range []string{"gw1", "gw2", "gw3"} {
			var status labtest.StatusInfo
			if err := h.ask(name, "status", &status); err != nil || status.Devices != len(pingers) {
				t.Fatalf("%s has %d devices, %v; want %d", name, status.Devices, err, len(pingers))
			}
			seen[status.Gateway] = true
		}
	}
	end := time.Now()
	h.lab.Must(len(seen) == 3*rounds, "%d new gateways serve in turn: %d, in %v", 3*rounds, len(seen), end.Sub(begin).Round(time.Second))
	for i, p := range pingers {
		log := p.Stop()
		gap, _ := log.Gap(begin, end)
		// A client that has lost its session makes a new one about 15 s after the last answer.
		h.lab.Must(gap < 10*time.Second, "device%d stays connected: its longest gap is %v", i, gap.Round(time.Millisecond))
		h.lab.Must(log.LostSince(begin) == 0, "device%d loses no ping: %d lost, %d answered", i, log.LostSince(begin), len(log.Replies))
	}
}

func TestContainerCompose(t *testing.T) { withEachEngine(t, testThreeOnOneHost) }

func testThreeOnOneHost(t *testing.T, e engine) {
	h := hostWithImage(t, e)
	out := h.run("{\n" + sectionBlocks(t, "With Compose", 1)[0] + "\n} 2>&1")
	h.awaitServing("gatemesh-gw1-1", "gatemesh-gw2-1", "gatemesh-gw3-1")
	out += h.run("docker inspect $(docker ps -q); for c in $(docker ps -q); do docker logs $c 2>&1; done")
	key := strings.TrimSpace(h.read("gatemesh-secret/cluster.key"))
	h.lab.Must(key != "" && !strings.Contains(out, key), "the key is in no output, log or setting of a container")
	h.mustHaveNoWarning("gatemesh-gw1-1")
	h.mustBeReachable("gatemesh-gw1-1", "https://vpn.example.org:7441")
	client, echo := h.serveStockClient(h.run("docker exec gatemesh-gw1-1 gatemesh device add laptop"))
	h.run("docker stop gatemesh-gw1-1")
	h.awaitEcho(client, echo)
}

// twoContainerHosts starts one gateway, and then adds a host with the TUN data plane.
func twoContainerHosts(t *testing.T, e engine, page containersPage) []*containerHost {
	t.Helper()
	first := hostWithImage(t, e)
	first.run("cd packaging/compose\n" + page.prepare)
	first.run(page.start)
	first.mustHaveDataplane("userspace")

	second := newContainerHost(t, first.lab, e, 2)
	first.run("docker save localhost/gatemesh | gzip -1 >gatemesh-image_0_linux_amd64.tar.gz")
	bashIn(t, ".", `cp -a "$1"/gatemesh* "$2"`, first.dir, second.dir)
	second.run(page.load)
	second.run(page.join)
	second.run(page.tun)
	if e == docker { // see TestContainerForwardPolicy
		setting, _, _ := strings.Cut(page.openFirewall, "docker compose")
		second.run(setting)
	}
	second.run(page.start)
	second.mustHaveDataplane("tun")
	first.run("echo " + second.run("grep JOIN gatemesh/gatemesh.env") + " >>gatemesh/gatemesh.env")
	return []*containerHost{first, second}
}

// awaitCluster waits until each host knows that all hosts serve. `gatemesh status` never says here that a gateway can
// be lost, because the hosts share one kernel.
func awaitCluster(hosts []*containerHost) {
	for _, h := range hosts {
		h.awaitGateways("gatemesh", len(hosts))
	}
}

// hostServingLaptop returns the host whose gateway serves the device laptop.
func hostServingLaptop(t *testing.T, hosts []*containerHost) *containerHost {
	t.Helper()
	var device struct{ Gateway string }
	if err := hosts[0].ask("gatemesh", "device show laptop", &device); err != nil {
		t.Fatal(err)
	}
	i := slices.IndexFunc(hosts, func(h *containerHost) bool { return h.Name == device.Gateway })
	if i < 0 {
		t.Fatalf("the device is at the gateway %q, which is none of the hosts", device.Gateway)
	}
	return hosts[i]
}

// TestContainerOnEachHost forms a cluster of two hosts. While a stock client pings, the test replaces each container,
// and then twice kills the container that serves the client.
func TestContainerOnEachHost(t *testing.T) { withEachEngine(t, testOnEachHost) }

func testOnEachHost(t *testing.T, e engine) {
	const interval = 50 * time.Millisecond
	page := readContainersPage(t)
	hosts := twoContainerHosts(t, e, page)
	first := hosts[0]
	lab := first.lab
	awaitCluster(hosts)
	for _, h := range hosts {
		h.run(page.check)
		h.mustHaveNoWarning("gatemesh")
	}
	first.run(page.addDevice)
	client, echo := first.serveStockClient(first.read("laptop.conf"))

	ping := client.Ping(echo.Addr(), interval)
	for _, h := range hosts {
		awaitCluster(hosts)
		before := h.inspect("Id")
		h.run(page.update)
		lab.Must(h.inspect("Id") != before, "%s has a new container", h.Name)
	}
	log := ping.Stop()
	lab.Must(len(log.Replies) > 0, "%d pings are answered during the updates", len(log.Replies))
	lab.Must(len(log.Lost) == 0, "the updates lose no ping: %d lost", len(log.Lost))

	for range hosts {
		ping := client.Ping(echo.Addr(), interval)
		awaitCluster(hosts)
		lab.Observe(3 * time.Second) // for the copy of the session's keys
		h := hostServingLaptop(t, hosts)
		begin := time.Now()
		h.run("docker kill gatemesh")
		h.awaitEcho(client, echo)
		end := time.Now()
		lab.Observe(time.Second) // for the reply that ends the gap
		gap, _ := ping.Stop().Gap(begin, end)
		lab.Must(h.inspect("State.Running") == "false", "the client is served while %s is dead", h.Name)
		lab.Measure(gap < 5*time.Second, "the kill at %s costs less than 5 s: %v", h.Name, labtest.Round(gap))
		h.run("docker start gatemesh")
	}
	awaitCluster(hosts)
	first.mustBeReachable("gatemesh", "https://gw1.example.org:7443")
}

// TestContainerBadInput expects the gateway to end with one line that names the cause, and a hint.
func TestContainerBadInput(t *testing.T) {
	h := hostWithImage(t, podman) // Docker lacks --timeout and --image-volume
	h.runOnBridge("userspace")
	h.run("docker stop -t 30 gatemesh")
	h.run("docker run -d --name first --network host localhost/gatemesh")
	h.awaitServing("first")
	for _, test := range []struct{ name, arguments, want string }{
		{"a read-only empty volume", "-v empty:/data:ro gatemesh", "read-only file system"},
		{"a read-only volume with data", "-v gatemesh:/data:ro gatemesh", "read-only file system"},
		{"no volume", "--read-only --image-volume ignore gatemesh", "read-only file system"},
		{"a missing directory", "-e GATEMESH_DATA=/missing/data gatemesh", "/missing"},
		{"a directory of root", "-v /srv:/data gatemesh", "permission denied"},
		{"a port in use", "--network host gatemesh", "51820"},
		{"TUN without the device", "--user 0 --cap-add NET_ADMIN gatemesh up --dataplane tun", "/dev/net/tun"},
		{"TUN without NET_ADMIN", "--user 0 --device /dev/net/tun gatemesh up --dataplane tun", "--cap-add NET_ADMIN"},
		{"TUN without forwarding", "--user 0 --cap-add NET_ADMIN --device /dev/net/tun --sysctl net.ipv4.ip_forward=0 gatemesh up --dataplane tun", "--sysctl"},
	} {
		out := h.run("podman run --rm --no-healthcheck --timeout 60 " + test.arguments + " 2>&1 || echo status $?")
		out = regexp.MustCompile(`(?m)^note: .*\n`).ReplaceAllString(out, "") // on the flags saved in the volume
		lines := strings.Split(out, "\n")
		h.lab.Must(len(lines) == 3 && lines[2] == "status 1", "with %s the gateway prints two lines and ends with status 1:\n%s", test.name, out)
		h.lab.Must(strings.Contains(out, test.want), "with %s the gateway says %q", test.name, test.want)
	}
}
