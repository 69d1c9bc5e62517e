//go:build lab

package lab_test

import (
	"net/netip"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"gatemesh/internal/testenv"
	"gatemesh/node/api"
	"gatemesh/node/lab/labtest"
)

// hostService is a program of Debian that stands between a gateway and its LAN. Firewalls have their default settings, and the ports
// of docs/start.md are open.
type hostService struct {
	program string
	script  string // sets the service up
	allow   string // the command that makes the firewall forward the traffic of devices; "": it is no firewall
}

// enableUFW leaves out ufw's kernel settings, because some of them belong to the whole machine.
const enableUFW = `sed -i 's/^IPT_SYSCTL=.*/IPT_SYSCTL=/' /etc/default/ufw; ufw logging off; ufw --force enable`

var hostServices = []hostService{
	{
		program: "ufw",
		script:  enableUFW + "; for port in 51820 7946 7443/tcp 5353/udp; do ufw allow $port; done",
		allow:   "ufw route allow in on gatemesh0",
	},
	{
		program: "firewalld",
		script: `mkdir /run/dbus; dbus-daemon --system --nofork --nopidfile --nosyslog &
			until [ -S /run/dbus/system_bus_socket ]; do sleep 0.1; done
			firewall-offline-cmd --add-port=51820/udp --add-port=7946/udp --add-port=7946/tcp --add-port=7443/tcp --add-port=5353/udp
			firewalld --nofork --nopid --log-target console &
			until firewall-cmd --state -q; do sleep 0.5; done`,
		allow: "firewall-cmd --zone=trusted --add-interface=gatemesh0",
	},
	{
		program: "avahi-daemon",
		script: `sed -i 's/^#*enable-dbus=.*/enable-dbus=no/' /etc/avahi/avahi-daemon.conf
			avahi-daemon --no-drop-root --no-chroot --no-rlimits 2>/run/avahi.log &
			until grep -q 'startup complete' /run/avahi.log; do sleep 0.1; done`,
	},
}

// start runs the service on g's host, with a /run and an /etc of its own. It returns a function that runs a command there.
func (s hostService) start(lab *labtest.Lab, g *labtest.Gateway) (run func(command string)) {
	p := g.Node.Start(s.program, nil, "unshare", "--mount", "--propagation=slave", "sh", "-ec", `mount -n -t tmpfs none /run
		mkdir /run/upper /run/work
		mount -n -t overlay none -o lowerdir=/etc,upperdir=/run/upper,workdir=/run/work /etc
		`+s.script+`
		echo "running as $$"; exec sleep infinity`)
	lab.Eventually(recoverLimit, s.program+" runs", func() bool { return strings.Contains(p.Log(), "running as ") })
	_, pid, _ := strings.Cut(p.Log(), "running as ")
	return func(command string) {
		g.Run("nsenter", "--mount", "--target", strings.Fields(pid)[0], "sh", "-ec", command)
	}
}

// TestLabHostFirewall runs the join command of a cluster on a host with a firewall, or with another responder for multicast DNS.
// The gateway joins. While its firewall forwards no connections, it takes none of the working devices.
func TestLabHostFirewall(t *testing.T) {
	for _, s := range hostServices {
		t.Run(s.program, func(t *testing.T) {
			patient(t)
			lab := newLab(t)
			testenv.NeedPrograms(t, s.program)
			first, second := lab.Gateway("gw1"), lab.Gateway("gw2")
			server := lab.Host("server")
			run := s.start(lab, second)
			first.Start("--name", first.Name, "--public", first.Public().String())
			first.WaitReady()
			clients := addClients(t, lab, first, 4)
			connect(t, lab, clients)
			lab.Observe(5 * time.Second) // a new member announces itself unasked for 3 s

			second.Start("--name", second.Name, "--public", second.Public().String(), "--key", first.Key())
			took := second.WaitReady()
			lab.Must(second.Status().Cluster == first.Status().Cluster, "the gateways are in one cluster")
			lab.Measure(took <= 5*time.Second, "joined within 5 s: %v", labtest.Round(took))
			if s.allow != "" {
				keepDevices(lab, first, clients, server)
				waitPrints(t, lab, second, "status", "leaves its devices to other gateways")
				run(s.allow)
			}
			waitOneCluster(lab, []*labtest.Gateway{first, second})
			lab.Must(multicastIsOK(t, second), "doctor has seen multicast pass")
			first.Stop()
			for _, c := range clients {
				waitEcho(lab, c, server.LAN, "through "+second.Name)
			}
		})
	}
}

// keepDevices checks that the clients stay at g, and can open connections, for longer than rebalancing takes to begin.
func keepDevices(lab *labtest.Lab, g *labtest.Gateway, clients []*labtest.Client, server *labtest.Host) {
	moved, failed := 0, 0
	for end := time.Now().Add(45 * time.Second); time.Now().Before(end); lab.Observe(500 * time.Millisecond) {
		serving := servingNames(g)
		for _, c := range clients {
			if serving[c.Name] != g.Name {
				moved++
			}
			if _, err := c.Ask(netip.AddrPortFrom(server.LAN, labtest.EchoPort), 3*time.Second); err != nil {
				failed++
			}
		}
	}
	lab.Must(moved == 0, "no device leaves %s: seen elsewhere %d times", g.Name, moved)
	lab.Must(failed == 0, "no connection fails: %d", failed)
}

func multicastIsOK(t *testing.T, g *labtest.Gateway) bool {
	return slices.ContainsFunc((&doctorLab{t: t}).doctor(g), func(c api.Check) bool { return c.Name == "multicast" && c.Result == api.OK })
}

// TestLabHostFirewallDropsMulticast runs the join command of a cluster where no multicast DNS arrives from other hosts. The gateway creates no cluster,
// and names the remedy.
func TestLabHostFirewallDropsMulticast(t *testing.T) {
	patient(t)
	lab := newLab(t)
	first, second := lab.Gateway("gw1"), lab.Gateway("gw2")
	second.Run("sh", "-ec", nftRule("input", "udp sport 5353 fib saddr type != local drop"))
	first.Start("--name", first.Name)
	first.WaitReady()
	second.Start("--name", second.Name, "--key", first.Key())
	lab.Eventually(recoverLimit, "the log names --join", func() bool { return strings.Contains(second.Process.Log(), "add --join ADDRESS") })
	lab.Observe(10 * time.Second)
	t.Log(second.Process.Log())
	lab.Must(!second.Ready(), "the gateway has created no cluster")

	second.Stop()
	second.Start("--key", first.Key(), "--join", first.Addr.String())
	waitOneCluster(lab, []*labtest.Gateway{first, second})
	lab.Must(!multicastIsOK(t, second), "doctor does not claim that multicast passes")
}

// TestLabHostFirewallHintForUFW opens a ufw with its default settings only by the command in the gateway's hint.
func TestLabHostFirewallHintForUFW(t *testing.T) {
	patient(t)
	lab := newLab(t)
	testenv.NeedPrograms(t, "ufw")
	g := lab.Gateway("gw1")
	server := lab.Host("server")
	run := hostService{program: "ufw", script: enableUFW}.start(lab, g)
	g.Start("--name", g.Name, "--public", g.Public().String())
	g.WaitReady()
	status := g.CLI("status")
	command := regexp.MustCompile("sudo ufw [^`]*").FindString(status)
	lab.Must(command != "", "status has a command for ufw:\n%s", status)
	run(strings.ReplaceAll(command, "sudo ", ""))
	clients := addClients(t, lab, g, 1)
	connect(t, lab, clients)
	waitEcho(lab, clients[0], server.LAN, "after the hint")
}
