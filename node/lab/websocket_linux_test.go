//go:build lab

package lab_test

import (
	"encoding/json"
	"errors"
	"fmt"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"gatemesh/internal/testenv"
	"gatemesh/node/lab/labtest"
)

const (
	dropUDP = `table inet noudp {
	chain out { type filter hook output priority 0; oifname != "gmconnect0" meta l4proto udp drop; }
}`
	// onlyProxy leaves a device nothing but the ports of Squid and tinyproxy, as in an office.
	onlyProxy = `table inet office {
	chain out { type filter hook output priority 0; oifname != "gmconnect0" tcp dport != { 3128, 8888 } drop; }
}`
)

// roadLaptop is a device that runs `gatemesh connect` as root.
type roadLaptop struct {
	*labtest.Home

	lab            *labtest.Lab
	program, state string
	server         *labtest.Host
	client         *labtest.Process
}

func (l *roadLaptop) status() (s struct{ State, Gateway, Transport string }) {
	out, _ := l.Try("", l.program, "connect", "status", "--json", "--state", l.state) // it fails while not connected
	_ = json.Unmarshal([]byte(out), &s)
	return s
}

// restart starts the client again, and waits until it reaches the server by that transport.
func (l *roadLaptop) restart(what, transport string, env []string, args ...string) {
	if l.client != nil {
		l.client.Stop()
	}
	l.client = l.Start("connect", env, append([]string{l.program, "connect", "--state", l.state}, args...)...)
	took := l.lab.Eventually(recoverLimit, what+": the laptop reaches the server", func() bool {
		_, err := l.PingOnce(l.server.LAN, time.Second)
		return err == nil
	})
	s := l.status()
	l.lab.Must(s.Transport == transport, "%s: the transport is %s: %+v", what, transport, s)
	l.lab.Measure(took <= 2*time.Second, "%s: connected after %v (target 2 s)", what, labtest.Round(took))
}

// throughput returns bits per second, up and down.
func (l *roadLaptop) throughput() (bits [2]float64) {
	for i, flags := range [][]string{nil, {"-R"}} {
		s, err := l.Stream(l.server, 3*time.Second, flags...)
		l.lab.Must(err == nil, "a stream ends without an error: %v", err)
		l.lab.Must(s.Bytes > 0, "a stream carries data: %d bytes", s.Bytes)
		bits[i] = s.Bits
	}
	return bits
}

// killGateway kills the laptop's gateway, and starts it again when the laptop has another.
func (l *roadLaptop) killGateway(what string, gws []*labtest.Gateway) {
	l.lab.Observe(4 * time.Second) // the successor gets the keys
	serving := l.status().Gateway
	killed := gws[slices.IndexFunc(gws, func(g *labtest.Gateway) bool { return g.Name == serving })]
	ping := l.Ping(l.server.LAN, 10*time.Millisecond)
	l.lab.Observe(time.Second)
	at := killed.Kill()
	l.lab.Observe(4 * time.Second)
	gap, back := ping.Stop().Gap(at, time.Now())
	l.lab.Must(back, "%s: the laptop comes back after a kill", what)
	l.lab.Measure(gap <= time.Second, "%s: a kill costs %v (target 1 s)", what, labtest.Round(gap))
	killed.Start("--name", killed.Name, "--public", killed.Public().String())
	killed.WaitReady()
	waitOneCluster(l.lab, gws)
}

// startSquid starts a proxy at port 3128 for the user "kiosk" with the password "lab-only". It returns a function that counts the
// refused passwords.
func startSquid(t *testing.T, lab *labtest.Lab, n *labtest.Node, resolver netip.Addr) (squid *labtest.Process, refusals func() int) {
	dir := t.TempDir()
	config := strings.Join([]string{
		"http_port 3128", "visible_hostname proxy", "pid_filename none", "pinger_enable off", "netdb_filename none", "cache deny all",
		"cache_log /dev/null", "access_log stdio:" + dir + "/access.log", "dns_nameservers " + resolver.String(),
		"auth_param basic program /usr/lib/squid/basic_ncsa_auth " + dir + "/users",
		"acl users proxy_auth REQUIRED", "http_access allow users", "http_access deny all", "",
	}, "\n")
	if err := errors.Join(
		os.Chmod(dir, 0o777), os.Chmod(filepath.Dir(dir), 0o755), // Squid gives up root
		os.WriteFile(dir+"/users", []byte("kiosk:$apr1$labonly0$AlAlZw0FLDSn5AK6u7XyC/\n"), 0o644),
		os.WriteFile(dir+"/squid.conf", []byte(config), 0o644),
	); err != nil {
		t.Fatal(err)
	}
	squid = n.Start("squid", nil, "unshare", "--mount", "sh", "-ec", `mount -n -t tmpfs none /dev/shm; exec squid -N -d1 -f "$0"`, dir+"/squid.conf")
	lab.Eventually(recoverLimit, "Squid listens", func() bool { return strings.Contains(squid.Log(), "Accepting HTTP") })
	return squid, func() int {
		log, _ := os.ReadFile(dir + "/access.log")
		return strings.Count(string(log), "/407 ")
	}
}

// TestLabWebSocket blocks a client's UDP, and then also all TCP but that to an HTTP proxy. At last UDP works again.
func TestLabWebSocket(t *testing.T) {
	lab := newLab(t)
	testenv.NeedPrograms(t, "squid", "tinyproxy")
	gws := threeGateways(t, lab)
	dir := t.TempDir()
	laptop := &roadLaptop{
		Home:    lab.Home("laptop", labtest.PortKept),
		lab:     lab,
		program: gws[0].Program(),
		state:   filepath.Join(dir, "state"),
		server:  lab.Host("server"),
	}
	write := func(name, text string) string {
		path := filepath.Join(dir, name)
		if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
		return path
	}
	file := write("laptop.conf", gws[0].CLI("device", "add", "laptop", "--allowed-ips", "0.0.0.0/0"))
	waitEnrolled(lab, gws)
	proxy := lab.Home("proxy", labtest.Firewall).Outside
	proxy.Run("nft", "flush", "ruleset")
	tinyproxy := proxy.Start("tinyproxy", nil, "tinyproxy", "-d", "-c", write("tinyproxy.conf", "Port 8888\nTimeout 600\nBasicAuth laptop lab-only\n"))
	tinyproxy.MayEnd()
	squid, _ := startSquid(t, lab, proxy, proxy.Addr)

	laptop.restart("UDP", "udp", nil, file)
	overUDP := laptop.throughput()
	viaProxy := func(user string, port int) []string {
		return []string{fmt.Sprintf("HTTPS_PROXY=http://%s:lab-only@%v:%d", user, proxy.Addr, port), "NO_PROXY=", "no_proxy="}
	}
	for _, c := range []struct {
		what, rules string
		env         []string
	}{
		{what: "UDP blocked", rules: dropUDP},
		{what: "Squid", rules: onlyProxy, env: viaProxy("kiosk", 3128)},
		{what: "tinyproxy", rules: onlyProxy, env: viaProxy("laptop", 8888)},
	} {
		laptop.Run("nft", "-f", write("rules.nft", c.rules))
		laptop.restart(c.what, "websocket", c.env)
		for i, bits := range laptop.throughput() {
			figure := fmt.Sprintf("%s: %.0f Mb/s %s, %.2f times UDP", c.what, bits/1e6, []string{"up", "down"}[i], bits/overUDP[i])
			if c.what == "tinyproxy" { // no target: this proxy takes as much CPU time as the client
				t.Log(figure)
				continue
			}
			lab.Report(bits >= overUDP[i]/2, "%s (target 0.5)", figure)
		}
		t.Logf("%s: CPU time of the client %v, of tinyproxy %v, of Squid %v",
			c.what, laptop.client.Usage().CPU, tinyproxy.Usage().CPU, squid.Usage().CPU)
		laptop.killGateway(c.what, gws)
	}
	lab.Must(!strings.Contains(laptop.client.Log(), "lab-only"), "the client's log lacks the proxy's password")

	laptop.Run("nft", "delete", "table", "inet", "noudp")
	ping := laptop.Ping(laptop.server.LAN, 10*time.Millisecond)
	began := time.Now()
	took := lab.Eventually(2*time.Minute, "the laptop returns to UDP", func() bool { return laptop.status().Transport == "udp" })
	lab.Observe(time.Second)
	lost := ping.Stop().LostSince(began)
	lab.Must(lost == 0, "back on UDP after %v, %d pings lost (target 0)", labtest.Round(took), lost)
}
