//go:build lab

package packaging_test

import (
	"fmt"
	"net/netip"
	"strconv"
	"strings"
	"testing"
	"time"

	"gatemesh/internal/testenv"
	"gatemesh/node/lab/labtest"
)

// containerSection holds the commands of the page's section on containers.
type containerSection struct{ single, tun, three, replace, compose string }

// hostWithImage returns a host that has built the image.
func hostWithImage(t *testing.T) (*podmanHost, containerSection) {
	t.Helper()
	blocks := pageBlocks(t, "In a container")
	if len(blocks) != 5 {
		t.Fatalf("the section has %d blocks of code, and the tests run 5", len(blocks))
	}
	build, single, _ := strings.Cut(blocks[0], "\n")
	h := newPodmanHost(t)
	h.run(build)
	return h, containerSection{single, blocks[1], blocks[2], blocks[3], blocks[4]}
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

func TestContainerUnprivileged(t *testing.T) {
	h, page := hostWithImage(t)
	size, _ := strconv.Atoi(h.run("podman image inspect --format '{{.Size}}' gatemesh"))
	h.lab.Must(size > 0 && size < 60e6, "the image has %.1f MB, less than 60", float64(size)/1e6)
	h.run(page.single)
	h.mustServe("userspace", h.read("laptop.conf"))
	process := h.run(`grep -E '^(Uid|CapEff)' /proc/$(podman inspect --format '{{.State.Pid}}' gw)/status`)
	h.lab.Must(strings.Contains(process, "Uid:\t65532") && strings.HasSuffix(process, "\t0000000000000000"), "no root, no capability: %q", process)
}

func TestContainerTUN(t *testing.T) {
	h, page := hostWithImage(t)
	h.run(page.tun)
	h.awaitServing("gw")
	h.mustServe("tun", h.run("podman exec gw gatemesh device add laptop"))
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
	testenv.NeedPrograms(t, "docker-compose")
	h, page := hostWithImage(t)
	h.run(`mkdir -p /run/podman; podman system service --time 0 unix:///run/podman/podman.sock >service.log 2>&1 &
		until [ -S /run/podman/podman.sock ]; do sleep 0.1; done`)
	out := h.run("{\n" + page.compose + "\n} 2>&1")
	h.awaitServing("gatemesh-gw1-1", "gatemesh-gw2-1", "gatemesh-gw3-1")
	out += h.run("podman inspect $(podman ps -q); for c in $(podman ps -q); do podman logs $c 2>&1; done")
	key := strings.TrimSpace(h.read("gatemesh-secret/cluster.key"))
	h.lab.Must(key != "" && !strings.Contains(out, key), "the key is in no output, log or setting of a container")
	client, echo := h.serveStockClient(h.run("podman exec gatemesh-gw1-1 gatemesh device add laptop"))
	h.run("podman stop gatemesh-gw1-1")
	h.awaitEcho(client, echo)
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
