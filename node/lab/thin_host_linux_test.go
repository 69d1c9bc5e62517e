//go:build lab

package lab_test

import (
	"encoding/json"
	"errors"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"gatemesh/internal/testenv"
	"gatemesh/node/lab/labtest"
	"gatemesh/vpn/agent"
)

// Names that only one name server knows.
const (
	officeName = "wiki.corp.example"
	portalName = "login.hotel.example"
)

// officeLab is a gateway with an office behind it, and a device in a home. The office's server and the home's router run dnsmasq.
type officeLab struct {
	*labtest.Lab
	t       *testing.T
	gateway *labtest.Gateway
	server  *labtest.Host
	names   *labtest.Process // the office's name server
	web     *labtest.Node    // on the internet
	device  *labtest.Home
	client  *labtest.Process

	etc, run, state string // the device's /etc, /run and state directory
}

// newOfficeLab returns a lab whose device has these routes. The client is not started.
func newOfficeLab(t *testing.T, routes string) *officeLab {
	t.Helper()
	l := &officeLab{Lab: newLab(t), t: t, etc: t.TempDir(), run: t.TempDir()}
	testenv.NeedPrograms(t, "dnsmasq")
	l.state = filepath.Join(l.run, "state")
	l.gateway, l.server, l.web = l.Gateway("gw1"), l.Host("server"), l.Node("web", labtest.Internet, 40)
	l.device = l.Home("kiosk", labtest.PortKept)
	l.gateway.Start("--name", "gw1", "--public", l.gateway.Public().String())
	l.names = startDnsmasq(l.server.Node, officeName, l.server.LAN)
	startDnsmasq(l.device.Outside, portalName, l.web.Addr)
	l.gateway.WaitReady()
	l.gateway.CLI("network", "add", "office", l.office().String(), "--via", "gw1")
	l.gateway.CLI("cluster", "set", "device-dns="+l.server.LAN.String(), "device-allowed-ips="+routes)
	l.write("device.conf", l.gateway.CLI("device", "add", "kiosk"))
	l.write("resolv.conf", "nameserver 192.168.1.1\n")
	if err := errors.Join(os.Chmod(l.etc, 0o755), os.Chmod(l.run, 0o755)); err != nil {
		t.Fatal(err)
	}
	return l
}

func startDnsmasq(n *labtest.Node, name string, a netip.Addr) *labtest.Process {
	return n.Start("dnsmasq", nil, "dnsmasq", "-d", "-C", "/dev/null", "-R", "-h", "--local=/#/", "--host-record="+name+","+a.String())
}

func (l *officeLab) office() netip.Prefix { return netip.PrefixFrom(l.server.LAN, 24).Masked() }

// write creates a file in the device's /etc.
func (l *officeLab) write(name, content string) {
	l.t.Helper()
	path := filepath.Join(l.etc, name)
	if err := errors.Join(os.MkdirAll(filepath.Dir(path), 0o755), os.WriteFile(path, []byte(content), 0o644)); err != nil {
		l.t.Fatal(err)
	}
}

// onDevice returns a command line that runs a program with the device's /etc and /run. /sys is read-only, as in a container, so that
// systemd's programs do not wait for udev.
func (l *officeLab) onDevice(args ...string) []string {
	const script = `mount -n --bind "$0" /etc; mount -n --rbind "$1" /run; mount -n -t sysfs -o ro none /sys; shift; exec "$@"`
	return slices.Concat([]string{"unshare", "--mount", "sh", "-ec", script, l.etc, l.run}, args)
}

// connect returns the command line of `gatemesh connect`.
func (l *officeLab) connect(args ...string) []string {
	return l.onDevice(slices.Concat([]string{l.gateway.Program(), "connect", "--state", "/run/state"}, args)...)
}

func (l *officeLab) start(flags ...string) {
	l.client = l.device.Start("connect", nil, l.connect(append(flags, "/etc/device.conf")...)...)
}

func (l *officeLab) status() (s agent.Status) {
	out, _ := l.device.Try("", l.connect("status", "--json")...) // fails unless the state is "connected"
	_ = json.Unmarshal([]byte(out), &s)
	return s
}

// awaitState waits until the status has a state, and a reason that contains the text.
func (l *officeLab) awaitState(state, reason string) {
	l.t.Helper()
	var s agent.Status
	if !l.Within(recoverLimit, func() bool { s = l.status(); return s.State == state && strings.Contains(s.Reason, reason) }) {
		l.t.Fatalf("the status is %q (%s), want %q (%s)", s.State, s.Reason, state, reason)
	}
	l.t.Logf("the status is %q %s", s.State, s.Reason)
}

func (l *officeLab) resolves(name string) bool {
	_, err := l.device.Try("", l.onDevice("timeout", "2", "getent", "ahostsv4", name)...)
	return err == nil
}

func (l *officeLab) reaches(a netip.Addr) bool {
	_, err := l.device.PingOnce(a, time.Second)
	return err == nil
}

// awaitOffice waits until the office answers by name and by address, and the status says so.
func (l *officeLab) awaitOffice(when string) {
	l.t.Helper()
	l.Eventually(recoverLimit, when+": the office answers", func() bool { return l.reaches(l.server.LAN) && l.resolves(officeName) })
	l.awaitState(agent.Connected, "")
}

// nft runs commands of nft(8) on a node.
func (l *officeLab) nft(n *labtest.Node, commands string) {
	l.t.Helper()
	if _, err := n.Try(commands+"\n", "nft", "-f", "-"); err != nil {
		l.t.Fatal(err)
	}
}

// setPortal makes the home's router keep the device from the gateway, as a captive portal does.
func (l *officeLab) setPortal(closed bool) {
	l.t.Helper()
	commands := "delete table inet portal"
	if closed {
		commands = "table inet portal { chain f { type filter hook forward priority 0; ip daddr " + l.gateway.Addr.String() + " drop; }; }"
	}
	l.nft(l.device.Outside, commands)
}

// countAtRouter counts the packets from the device that match, and returns a function that reads the counter.
func (l *officeLab) countAtRouter(matches ...string) func() string {
	l.t.Helper()
	commands := "table inet seen { counter c {}; chain p { type filter hook prerouting priority -400; iifname != home accept; "
	for _, match := range matches {
		commands += match + "; "
	}
	l.nft(l.device.Outside, commands+"}; }")
	return func() string {
		_, count, _ := strings.Cut(l.device.Outside.Run("nft", "list", "counter", "inet", "seen", "c"), "packets ")
		return strings.Fields(count)[0]
	}
}

// TestLabThinClientDeadTunnel takes a device with a default route behind a captive portal, and later removes the device.
func TestLabThinClientDeadTunnel(t *testing.T) {
	l := newOfficeLab(t, "0.0.0.0/0,::/0")
	l.start()
	l.awaitOffice("at the start")
	l.Eventually(recoverLimit, "the client has the cluster's networks", func() bool {
		return strings.Contains(l.device.Run("ip", "route", "show", "table", "all"), l.office().String())
	})
	inClear := l.countAtRouter("ip daddr " + l.office().String() + " counter name c")
	ping := l.device.Ping(l.server.LAN, 20*time.Millisecond)

	l.setPortal(true)
	l.Must(!l.resolves(portalName), "the tunnel still has DNS")
	took := l.Eventually(recoverLimit, "the portal opens", func() bool { return l.resolves(portalName) && l.reaches(l.web.Addr) })
	l.Measure(took <= 15*time.Second, "the portal opens after %v; target 15 s", labtest.Round(took))
	l.awaitState(agent.NotConnected, "")
	l.setPortal(false)
	l.awaitOffice("after the portal")
	ping.Stop()
	l.Must(inClear() == "0", "%s packets for the office have left unencrypted", inClear())

	l.gateway.CLI("enrol-key", "create") // keeps the device port open
	l.gateway.CLI("device", "remove", "kiosk", "--yes")
	l.Eventually(recoverLimit, "a removed device has its own DNS and routes", func() bool {
		return l.resolves(portalName) && strings.Contains(l.device.Run("ip", "route", "get", l.server.LAN.String()), "dev eth0")
	})
}
