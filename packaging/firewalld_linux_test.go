//go:build lab

package packaging_test

import (
	"net/netip"
	"regexp"
	"strings"
	"testing"
	"time"

	"gatemesh/node/lab/labtest"
)

var hintedCommand = regexp.MustCompile("hint: run `(.*firewall-cmd[^`]*)`")

// runFirewalldHint runs the command for firewalld that an output advises.
func runFirewalldHint(h *debianHost, output string) {
	h.t.Helper()
	command := hintedCommand.FindStringSubmatch(output)
	if command == nil {
		h.t.Fatalf("no hint has a command for firewalld:\n%s", output)
	}
	h.t.Log(command[1])
	h.admin(command[1])
}

// followFirewallHint is runFirewalldHint, but also waits until the service's problem has ended.
func followFirewallHint(lab *labtest.Lab, h *debianHost, output string) {
	h.t.Helper()
	runFirewalldHint(h, output)
	lab.Eventually(debianLimit, "the firewall no longer blocks", func() bool {
		lab.Observe(time.Second) // each question starts several processes
		return !strings.Contains(h.root("gatemesh status"), "firewall")
	})
}

// installBehindFirewalld boots gw1 with firewalld's default settings, installs the service, and follows its hint.
func installBehindFirewalld(t *testing.T, lab *labtest.Lab, flags string) *debianHost {
	t.Helper()
	h := bootDebian13(t, lab, 1)
	h.root("systemctl start firewalld; firewall-cmd --reload") // the reload waits for the rules
	writeBuildStage(t, h.home())
	followFirewallHint(lab, h, h.admin("sudo stage/out/gatemesh service install "+flags))
	return h
}

// TestFirewalld changes the firewall only by the commands that gatemesh prints.
func TestFirewalld(t *testing.T) {
	lab := debianLab(t)
	server := lab.Host("server")
	h := installBehindFirewalld(t, lab, "--public 192.0.2.1:4500 --listen :4500")
	client := stockClientAt(t, lab, h, server)
	doctor := h.root("gatemesh doctor")
	lab.Must(!strings.Contains("\n"+doctor, "\nwarn "), "doctor has no warning:\n%s", doctor)
	for _, port := range []string{"7443", "7946"} {
		server.Run("bash", "-c", ": </dev/tcp/"+h.LAN.String()+"/"+port)
	}

	h.root("systemctl restart firewalld; firewall-cmd --reload")
	awaitTCP(lab, client.Node, server)

	h.root(`gatemesh network add servers "$1" --via gw1 --routed`,
		netip.PrefixFrom(server.LAN, 24).Masked().String())
	server.Run("ip", "route", "add", "100.64.0.0/12", "via", h.LAN.String())
	var status string
	lab.Eventually(debianLimit, "the firewall blocks the routed network", func() bool {
		status = h.root("gatemesh status")
		return strings.Contains(status, "firewall-blocks")
	})
	followFirewallHint(lab, h, status)
	awaitTCP(lab, client.Node, server)
}

// The gateway cannot change firewalld's table, but the hint works also if the gateway keeps trying.
func TestFirewalldWithOpenFirewall(t *testing.T) {
	lab := debianLab(t)
	h := installBehindFirewalld(t, lab, "--public 192.0.2.1:51820 --open-firewall")
	stockClientAt(t, lab, h, lab.Host("server"))
}

// With Docker and firewalld, two chains drop the traffic of devices.
func TestFirewalldWithDocker(t *testing.T) {
	page := readContainersPage(t)
	h := hostWithImage(t, docker)
	h.run("systemctl start firewalld; firewall-cmd --reload; systemctl restart docker")
	h.run("cd packaging/compose\n" + page.prepare)
	h.run(page.tun)
	h.run("echo GATEMESH_OPEN_FIREWALL=true >gatemesh/gatemesh.env")
	h.run(mustReplace(t, page.start, "--wait", "--detach"))
	h.awaitServing("gatemesh")
	runFirewalldHint(h.debianHost, h.run("! docker exec gatemesh gatemesh gateway healthcheck 2>&1"))
	h.run(page.addDevice)
	h.mustServe("tun", h.read("laptop.conf"))
}
