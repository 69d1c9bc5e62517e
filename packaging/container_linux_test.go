//go:build lab

package packaging_test

import (
	"fmt"
	"net/netip"
	"strconv"
	"strings"
	"testing"
	"time"

	"gatemesh/node/lab/labtest"
)

// containerCommands holds the commands of the pages that start containers on one host.
type containerCommands struct{ single, tun, three, replace, compose string }

// hostWithImage returns a host that has built the image. Its working directory stands for a checkout.
func hostWithImage(t *testing.T) (*podmanHost, containerCommands) {
	t.Helper()
	h := newPodmanHost(t, podmanLab(t), 1)
	h.writeCheckout()
	h.run(sectionBlocks(t, "Get the image", 2)[1])
	single, three := sectionBlocks(t, "In a container", 2), sectionBlocks(t, "With addresses on a LAN", 2)
	return h, containerCommands{single[0], single[1], three[0], three[1], sectionBlocks(t, "With Compose", 1)[0]}
}

// serveStockClient starts a client with a device's file, and waits until TCP passes to the LAN.
func (h *podmanHost) serveStockClient(file string) (*labtest.Client, netip.AddrPort) {
	h.t.Helper()
	server := h.lab.Host("server")
	echo := netip.AddrPortFrom(server.LAN, 7777)
	server.Echo(echo)
	client := h.lab.Client("laptop", h.deviceFile(file))
	client.Up()
	h.awaitEcho(client, echo)
	return client, echo
}

func (h *podmanHost) awaitEcho(client *labtest.Client, echo netip.AddrPort) {
	h.t.Helper()
	h.lab.Eventually(time.Minute, "TCP through the tunnel", func() bool {
		_, err := client.Ask(echo, 2*time.Second)
		return err == nil
	})
}

// mustServe checks the container gw: its data plane, its health check, and TCP and ping of a device.
func (h *podmanHost) mustServe(dataplane, file string) {
	h.t.Helper()
	client, echo := h.serveStockClient(file)
	_, err := client.PingOnce(echo.Addr(), 10*time.Second)
	h.lab.Must(err == nil, "a ping passes: %v", err)
	var status labtest.StatusInfo
	err = h.ask("gw", "status", &status)
	h.lab.Must(status.Dataplane == dataplane, "the data plane is %s: %q, %v", dataplane, status.Dataplane, err)
	h.run("podman healthcheck run gw")
}

// mustBeReachable checks a container's gateway from another machine: links lead to its web page at the given URL, and a
// client enrols. The host needs a checkout.
func (h *podmanHost) mustBeReachable(container, page string) {
	h.t.Helper()
	gatemesh := "podman exec " + container + " gatemesh "
	for _, command := range []string{"user setup-link", "device invite guest"} {
		if link, _, _ := strings.Cut(h.run(gatemesh+command), "#"); link != page+"/" {
			h.t.Errorf("%s: the link leads to %s, want %s/", command, link, page)
		}
	}
	h.write("gatemesh.crt", h.run(gatemesh+"cluster certificate"))
	h.write("enrol.key", h.run(gatemesh+"enrol-key create"))
	outside := h.lab.Node("outside", labtest.Internet, 60)
	script := func(text string) []string {
		return []string{"unshare", "--mount", "sh", "-ec", `cd "$0"; mount --bind hosts /etc/hosts; PATH=$PWD/stage/out:$PATH; ` + text, h.dir}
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
func (h *podmanHost) mustHaveNoWarning(container string) {
	h.t.Helper()
	out := h.run("podman exec " + container + " gatemesh doctor")
	if strings.Contains("\n"+out, "\nwarn ") {
		h.t.Errorf("doctor warns in %s on %s:\n%s", container, h.Name, out)
	}
}

func TestContainerUnprivileged(t *testing.T) {
	h, page := hostWithImage(t)
	size, _ := strconv.Atoi(h.run("podman image inspect --format '{{.Size}}' gatemesh"))
	h.lab.Must(size > 0 && size < 70e6, "the image has %.1f MB, less than 70", float64(size)/1e6)
	h.run(page.single)
	h.mustServe("userspace", h.read("laptop.conf"))
	h.mustBeReachable("gw", "https://vpn.example.org:7443")
	h.mustHaveNoWarning("gw")
	process := h.run(`grep -E '^(Uid|CapEff)' /proc/$(podman inspect --format '{{.State.Pid}}' gw)/status`)
	h.lab.Must(strings.Contains(process, "Uid:\t65532") && strings.HasSuffix(process, "\t0000000000000000"), "no root, no capability: %q", process)
}

func TestContainerTUN(t *testing.T) {
	h, page := hostWithImage(t)
	h.run(page.tun)
	h.awaitServing("gw")
	h.mustServe("tun", h.run("podman exec gw gatemesh device add laptop"))
	h.mustBeReachable("gw", "https://vpn.example.org:7443")
	rules := h.run(`nsenter --net --target $(podman inspect --format '{{.State.Pid}}' gw) nft list ruleset`)
	for _, want := range []string{"masquerade", "not a router", "ct count"} {
		h.lab.Must(strings.Contains(rules, want), "the container's table has %q", want)
	}
	h.run("podman exec gw gatemesh doctor")
	code := h.run("podman stop -t 30 gw >/dev/null; podman inspect --format '{{.State.ExitCode}}' gw")
	h.lab.Must(code == "0", "the gateway stops with status 0: %s", code)
}

// TestContainerPool replaces each of three containers by an empty one, ten times, while stock clients ping.
func TestContainerPool(t *testing.T) {
	t.Run("ephemeral", func(t *testing.T) { replaceContainers(t, " --ephemeral") })
	t.Run("stopped gateways stay members", func(t *testing.T) { replaceContainers(t, "") })
}

func replaceContainers(t *testing.T, ephemeral string) {
	const rounds, interval = 10, 50 * time.Millisecond
	h, page := hostWithImage(t)
	h.run(strings.Replace(page.three, " --ephemeral", ephemeral, 1))
	h.awaitServing("gw1", "gw2", "gw3")
	h.run("podman exec gw1 gatemesh cluster set max-instances 3")
	server := h.lab.Node("server", labtest.Internet, 40)
	var pingers []*labtest.Pinger
	for i := range 6 {
		name := fmt.Sprint("device", i)
		device := h.lab.Device(name, h.deviceFile(h.run(fmt.Sprintf("podman exec gw%d gatemesh device add %s", i%3+1, name))))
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
	begin, seen := time.Now(), map[string]bool{}
	for range rounds {
		h.run(page.replace)
		h.awaitServing("gw1", "gw2", "gw3")
		awaitAnswers()
		for _, name := range []string{"gw1", "gw2", "gw3"} {
			var status labtest.StatusInfo
			if err := h.ask(name, "status", &status); err != nil || status.Devices != len(pingers) {
				t.Fatalf("%s has %d devices: %v", name, status.Devices, err)
			}
			seen[status.Gateway] = true
		}
	}
	end := time.Now()
	h.lab.Must(len(seen) == 3*rounds, "%d new gateways have served, in %v", len(seen), end.Sub(begin).Round(time.Second))
	for i, p := range pingers {
		log := p.Stop()
		gap, _ := log.Gap(begin, end)
		// A client that has lost its session makes a new one about 15 s after the last answer.
		h.lab.Must(gap < 10*time.Second, "device%d stays connected: its longest gap is %v", i, gap.Round(time.Millisecond))
		h.lab.Must(log.LostSince(begin) == 0, "device%d loses no ping: %d lost, %d answered", i, log.LostSince(begin), len(log.Replies))
	}
}

func TestContainerCompose(t *testing.T) {
	h, page := hostWithImage(t)
	h.serveSocket()
	out := h.run("{\n" + page.compose + "\n} 2>&1")
	h.awaitServing("gatemesh-gw1-1", "gatemesh-gw2-1", "gatemesh-gw3-1")
	out += h.run("podman inspect $(podman ps -q); for c in $(podman ps -q); do podman logs $c 2>&1; done")
	key := strings.TrimSpace(h.read("gatemesh-secret/cluster.key"))
	h.lab.Must(key != "" && !strings.Contains(out, key), "the key is in no output, log or setting of a container")
	h.mustHaveNoWarning("gatemesh-gw1-1")
	h.mustBeReachable("gatemesh-gw1-1", "https://vpn.example.org:7441")
	client, echo := h.serveStockClient(h.run("podman exec gatemesh-gw1-1 gatemesh device add laptop"))
	h.run("podman stop gatemesh-gw1-1")
	h.awaitEcho(client, echo)
}

// TestContainerOnEachHost forms a cluster of three hosts, and replaces each container while a stock client pings.
// The first host has the TUN data plane.
func TestContainerOnEachHost(t *testing.T) {
	blocks := sectionBlocks(t, "One gateway on each host", 5)
	prepare, tun, start, check, update := blocks[0], blocks[1], blocks[2], blocks[3], blocks[4]
	first, _ := hostWithImage(t)
	first.run("cd packaging/compose\n" + prepare + "\ncd ~; podman save -q -o image.tar gatemesh")
	hosts := []*podmanHost{first, newPodmanHost(t, first.lab, 2), newPodmanHost(t, first.lab, 3)}
	for _, h := range hosts[1:] {
		h.run(fmt.Sprintf("cp -a %[1]s/gatemesh .; podman load -q -i %[1]s/image.tar", first.dir))
	}
	first.run(tun)
	for _, h := range hosts {
		h.serveSocket()
		h.run(start)
	}
	for i, h := range hosts {
		h.awaitGateways("gatemesh", len(hosts))
		var status labtest.StatusInfo
		err := h.ask("gatemesh", "status", &status)
		h.lab.Must(err == nil && (status.Dataplane == "tun") == (i == 0), "%s has the data plane %q: %v", h.Name, status.Dataplane, err)
		h.mustHaveNoWarning("gatemesh")
	}
	first.run(check)
	first.mustBeReachable("gatemesh", "https://gw1.example.org:7443")

	client, echo := first.serveStockClient(first.run("podman exec gatemesh gatemesh device add laptop"))
	ping := client.Ping(echo.Addr(), 50*time.Millisecond)
	for _, h := range hosts {
		const id = "podman inspect --format '{{.Id}}' gatemesh"
		before := h.run(id)
		h.run("cd gatemesh\n" + update)
		h.lab.Must(h.run(id) != before, "%s has a new container", h.Name)
	}
	first.awaitGateways("gatemesh", len(hosts))
	first.awaitEcho(client, echo)
	log := ping.Stop()
	first.lab.Must(len(log.Lost) == 0 && len(log.Replies) > 0, "the updates lose no ping: %d lost, %d answered", len(log.Lost), len(log.Replies))
}

// TestContainerBadInput expects the gateway to end with one line that names the cause, and a hint.
func TestContainerBadInput(t *testing.T) {
	h, page := hostWithImage(t)
	h.run(page.single + "\npodman stop -t 30 gw")
	h.run("podman run -d --name first --network host gatemesh")
	h.awaitServing("first")
	for _, test := range []struct{ name, arguments, want string }{
		{"a read-only empty volume", "-v empty:/data:ro gatemesh", "read-only file system"},
		{"a read-only volume with data", "-v gatemesh:/data:ro gatemesh", "read-only file system"},
		{"no volume", "--read-only --image-volume ignore gatemesh", "read-only file system"},
		{"a missing directory", "-e GATEMESH_DATA=/missing/data gatemesh", "/missing"},
		{"a directory of root", "-v /run/networks:/data gatemesh", "permission denied"},
		{"a port in use", "--network host gatemesh", "51820"},
		{"TUN without the device", "--user 0 --cap-add NET_ADMIN gatemesh up --dataplane tun", "/dev/net/tun"},
		{"TUN without NET_ADMIN", "--user 0 --device /dev/net/tun gatemesh up --dataplane tun", "--cap-add NET_ADMIN"},
		{"TUN without forwarding", "--user 0 --cap-add NET_ADMIN --device /dev/net/tun --sysctl net.ipv4.ip_forward=0 gatemesh up --dataplane tun", "--sysctl"},
	} {
		out := h.run("podman run --rm --no-healthcheck --timeout 60 " + test.arguments + " 2>&1 || echo status $?")
		lines := strings.Split(out, "\n")
		h.lab.Must(len(lines) == 3 && strings.Contains(out, test.want) && lines[2] == "status 1", "%s:\n%s", test.name, out)
	}
}
