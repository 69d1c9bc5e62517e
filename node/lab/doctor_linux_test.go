//go:build lab

package lab_test

import (
	"encoding/json"
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"gatemesh/node/api"
	"gatemesh/node/lab/labtest"
)

// hostFault is a way to break a gateway's host or one of its links.
type hostFault struct {
	name        string
	begin, end  string                // shell commands at the gateway; an empty end deletes the table of nftRule
	sees        func(*doctorLab) bool // is false for the client during the fault; nil stands for reachesLAN
	says        string                // what doctor must print while the device is cut off
	servesAgain bool                  // the client is served again without a repair
}

// nftRule returns a command that adds a chain with one rule to a table of another program.
func nftRule(hook, text string) string {
	return fmt.Sprintf("nft 'table inet other { chain %[1]s { type filter hook %[1]s priority -150; %s; }; }';", hook, text)
}

// hostFaults may use $LAN, the gateway's address on the LAN.
var hostFaults = []hostFault{
	{
		name:  "another overlay drops the pool on input",
		begin: nftRule("input", `iifname != "other0" ip saddr 100.64.0.0/10 drop`),
		sees:  (*doctorLab).reachesGateway,
		says:  "drops it on input or output",
	},
	{
		name:        "a policy routing table ahead of main",
		begin:       "ip route add 100.64.0.0/10 dev eth0 table 52; ip rule add pref 100 lookup 52",
		end:         "ip rule del pref 100; ip route flush table 52",
		says:        "routed to eth0 by table 52",
		servesAgain: true,
	},
	{
		name:        "forwarding off on one interface",
		begin:       "sysctl net.ipv4.conf.eth1.forwarding=0",
		end:         "sysctl net.ipv4.conf.eth1.forwarding=1",
		says:        "forwarding is off on eth1",
		servesAgain: true,
	},
	{
		name: "links between gateways drop frames above 1400 bytes",
		begin: nftRule("input", "ip saddr 192.0.2.1-192.0.2.3 udp length > 1366 drop") +
			nftRule("output", "ip daddr 192.0.2.1-192.0.2.3 udp length > 1366 drop"),
		sees:        (*doctorLab).reachesOtherDevice,
		says:        "packets of 1312 bytes pass",
		servesAgain: true,
	},
	{
		name:        "a forward chain drops all",
		begin:       nftRule("forward", "policy drop"),
		says:        "chain inet other forward",
		servesAgain: true,
	},
	{
		name:  "a forward chain drops the LAN's replies",
		begin: nftRule("forward", `iifname "eth1" drop`),
		says:  "drops forwarded packets",
	},
	{
		name:  "an output chain drops the pool",
		begin: nftRule("output", "ip daddr 100.64.0.0/10 drop"),
		sees:  (*doctorLab).reachesGateway,
		says:  "drops it on input or output",
	},
	{
		name:  "no new flow is admitted, as by a full conntrack table",
		begin: nftRule("prerouting", `iifname "gatemesh0" ct state new drop`),
		says:  "drops forwarded packets",
	},
	{
		name:  "another NAT rule takes a wrong address",
		begin: `nft 'table inet other { chain nat { type nat hook postrouting priority 50; iifname "gatemesh0" snat ip to 203.0.113.9; }; }'`,
		says:  "drops forwarded packets",
	},
	{
		name:        "a routing rule prohibits the tunnel",
		begin:       "ip rule add pref 100 iif gatemesh0 prohibit",
		end:         "ip rule del pref 100",
		says:        "have no route",
		servesAgain: true,
	},
	{
		name:        "the LAN interface is down",
		begin:       "ip link set eth1 down",
		end:         "ip link set eth1 up",
		says:        "eth1 is down",
		servesAgain: true,
	},
	{
		name:        "the LAN address is removed",
		begin:       "ip address del $LAN/24 dev eth1",
		end:         "ip address add $LAN/24 dev eth1",
		says:        "are routed to eth0",
		servesAgain: true,
	},
	{
		name:        "a blackhole route covers the LAN",
		begin:       "ip route add blackhole 198.51.100.0/25; ip route add blackhole 198.51.100.128/25",
		end:         "ip route flush type blackhole",
		says:        "have no route",
		servesAgain: true,
	},
	{
		name: "strict rp_filter with an asymmetric route",
		begin: "sysctl net.ipv4.conf.gatemesh0.rp_filter=1; ip route add 100.64.0.0/10 dev eth0 table 52; " +
			"ip rule add pref 100 from 198.51.100.0/24 lookup 52",
		end:         "sysctl net.ipv4.conf.gatemesh0.rp_filter=0; ip rule del pref 100; ip route flush table 52",
		says:        "rp_filter",
		servesAgain: true,
	},
	{
		name:  "the LAN falls silent",
		begin: nftRule("prerouting", `iifname "eth1" drop`),
		says:  "has stopped answering",
	},
	{
		name:  "the WireGuard port is blocked on input",
		begin: nftRule("input", "udp dport 51820 drop"),
		says:  "no answer from the WireGuard port",
	},
	{
		name:  "the WireGuard port is blocked on output",
		begin: nftRule("output", "udp sport 51820 drop"),
		says:  "no answer from the WireGuard port",
	},
	{
		name:  "the uplink's MTU is lowered",
		begin: "ip link set eth0 mtu 1300",
		end:   "ip link set eth0 mtu 1500",
		sees:  (*doctorLab).reachesLANAtFullSize,
		says:  "eth0 has an MTU of 1300;",
	},
}

// doctorLab is three gateways with a client each, and a server behind them.
type doctorLab struct {
	*labtest.Lab
	t       *testing.T
	gws     []*labtest.Gateway
	clients []*labtest.Client // the first is the one that sees the outages
	server  *labtest.Host
	other   *labtest.Client // at another gateway than the first
}

func newDoctorLab(t *testing.T) *doctorLab {
	d := &doctorLab{Lab: newLab(t), t: t}
	d.server = d.Host("server")
	d.gws = threeGateways(t, d.Lab)
	d.gws[0].CLI("rule", "default", "--devices", "allow")
	d.clients = addClients(t, d.Lab, d.gws[0], 3)
	connect(t, d.Lab, d.clients)
	return d
}

func (d *doctorLab) reachesLAN() bool {
	_, err := d.clients[0].Ask(netip.AddrPortFrom(d.server.LAN, labtest.EchoPort), 400*time.Millisecond)
	return err == nil
}

func (d *doctorLab) pings(to netip.Addr, size int) bool {
	_, err := d.clients[0].Try("", "ping", "-c1", "-W0.4", "-s", fmt.Sprint(size-28), to.String())
	return err == nil
}

func (d *doctorLab) reachesGateway() bool       { return d.pings(inner, 84) }
func (d *doctorLab) reachesLANAtFullSize() bool { return d.pings(d.server.LAN, 1420) }
func (d *doctorLab) reachesOtherDevice() bool {
	return d.pings(d.other.Config.Addresses[0].Addr(), 1420)
}

func (d *doctorLab) doctor(g *labtest.Gateway) (checks []api.Check) {
	out, err := g.TryCLI("doctor", "--json") // the exit status is 1 if a check fails
	if json.Unmarshal([]byte(out), &checks) != nil {
		d.t.Fatalf("doctor --json at %s prints no list of checks: %v: %s", g.Name, err, out)
	}
	return checks
}

// problems returns the checks of doctor that are not ok, one in each line.
func (d *doctorLab) problems(g *labtest.Gateway) string { return problemLines(d.doctor(g)) }

// isWell reports whether doctor finds no problem, and has seen packets pass to the LAN.
func (d *doctorLab) isWell(g *labtest.Gateway) bool {
	checks := d.doctor(g)
	problems := problemLines(checks)
	if problems != "" {
		d.t.Logf("waiting for %s:\n%s", g.Name, problems)
	}
	return problems == "" && slices.ContainsFunc(checks, func(c api.Check) bool { return strings.Contains(c.Text, " on eth1") })
}

func problemLines(checks []api.Check) (text string) {
	for _, c := range checks {
		if c.Result != api.OK {
			text += fmt.Sprintf("%s %s: %s\n", c.Result, c.Name, c.Text)
		}
	}
	return text
}

// victim returns the gateway of the first client, once that client is served and doctor finds no problem there.
func (d *doctorLab) victim(sees func(*doctorLab) bool) (g *labtest.Gateway) {
	d.Eventually(recoverLimit, "the client is served, and doctor finds no problem", func() bool {
		at := map[string]string{}
		for _, device := range d.gws[0].Devices() {
			at[device.Name] = device.Gateway
		}
		i := slices.IndexFunc(d.gws, func(g *labtest.Gateway) bool { return g.Name == at[d.clients[0].Name] })
		j := slices.IndexFunc(d.clients, func(c *labtest.Client) bool { return at[c.Name] != at[d.clients[0].Name] })
		d.other = d.clients[max(j, 1)]
		if i < 0 || !sees(d) {
			return false
		}
		g = d.gws[i]
		return d.isWell(g)
	})
	return g
}

// watchClient returns a function that tells when the client was first served again; zero: not yet.
func (d *doctorLab) watchClient(sees func(*doctorLab) bool) (served func() time.Time, stop func()) {
	var at time.Time
	var watching sync.WaitGroup
	back, end := make(chan struct{}), make(chan struct{})
	watching.Go(func() {
		for !sees(d) {
			select {
			case <-end:
				return
			case <-time.After(100 * time.Millisecond):
			}
		}
		at = time.Now()
		close(back)
	})
	served = func() time.Time {
		select {
		case <-back:
			return at
		default:
			return time.Time{}
		}
	}
	return served, sync.OnceFunc(func() {
		close(end)
		watching.Wait()
	})
}

// try breaks and repairs the first client's gateway. It returns the gateway, and the times after which doctor named the fault and the
// client was served again; 0: that did not happen.
func (d *doctorLab) try(o hostFault, asksDoctor bool) (g *labtest.Gateway, named, back time.Duration) {
	if o.sees == nil {
		o.sees = (*doctorLab).reachesLAN
	}
	if o.end == "" {
		o.end = "nft delete table inet other"
	}
	g = d.victim(o.sees)
	shell := func(command string) { g.Run("env", "LAN="+g.LAN.String(), "sh", "-ec", command) }
	began := time.Now()
	shell(o.begin)
	d.Must(!o.sees(d), "%s: the client sees an outage", o.name)
	served, stop := d.watchClient(o.sees)
	defer stop()
	for asksDoctor && named == 0 && time.Since(began) < hostLimit {
		problems := d.problems(g)
		d.Must(problems != "" || !served().IsZero(), "%s: doctor finds a problem during the outage", o.name)
		d.t.Logf("%s:\n%s", o.name, problems)
		if strings.Contains(problems, o.says) {
			named = time.Since(began)
		}
	}
	d.Must(named > 0 || !asksDoctor, "%s: doctor says %q", o.name, o.says)
	if o.servesAgain {
		d.Eventually(recoverLimit, o.name+": the client is served again", func() bool { return !served().IsZero() })
	}
	if at := served(); !at.IsZero() {
		back = at.Sub(began)
	}
	stop()
	shell(o.end)
	return g, named, back
}

// TestLabDoctor breaks hosts and links under a stock client. Doctor always finds a problem during an outage, and names each fault.
func TestLabDoctor(t *testing.T) {
	d := newDoctorLab(t)
	var table labtest.Table
	table.Row("fault", "doctor names it", "served again")
	row := func(name string, named, back time.Duration) {
		cells := []any{name, "-", "-"}
		for i, took := range []time.Duration{named, back} {
			if took > 0 {
				cells[1+i] = labtest.Round(took)
			}
		}
		table.Row(cells...)
		inTime := func(took time.Duration) bool { return took > 0 && took <= 10*time.Second }
		d.Measure(inTime(named) || inTime(back), "%s: named or served within 10 s", name)
	}
	defer func() { t.Log("\n", &table) }()
	for _, o := range slices.Concat(hostFaults[3:4], hostFaults[:3], hostFaults[4:]) { // the trunk first: the clients are still apart
		g, named, back := d.try(o, true)
		row(o.name, named, back)
		if !g.Status().Ready { // a restart spares the wait, which doubles each time
			g.Stop()
			g.Start()
			g.WaitReady()
			waitOneCluster(d.Lab, d.gws)
		}
	}
	g, _, back := d.try(hostFaults[2], false)
	row(hostFaults[2].name+", and nobody asks doctor", 0, back)
	t.Logf("%s takes devices again %v after the repair", g.Name, labtest.Round(waitOneCluster(d.Lab, d.gws)))
}

// TestLabDoctorAllBroken gives all gateways the same fault. None may leave, and each must name the fault.
func TestLabDoctorAllBroken(t *testing.T) {
	d := newDoctorLab(t)
	for _, g := range d.gws {
		d.Eventually(recoverLimit, "doctor finds no problem", func() bool { return d.isWell(g) })
	}
	for _, g := range d.gws {
		g.Run("sysctl", "net.ipv4.conf.eth1.forwarding=0")
	}
	for _, g := range d.gws {
		waitPrints(t, d.Lab, g, "status", "forwarding is off on eth1")
	}
	d.Observe(8 * time.Second)
	d.Must(oneCluster(d.gws), "all gateways take devices")
	d.Must(d.reachesGateway(), "the client reaches what is left")
}

// TestLabDoctorHealthy asks the gateways of a healthy cluster for problems while clients send. -lab.steady=1h runs it for an hour.
func TestLabDoctorHealthy(t *testing.T) {
	d := newDoctorLab(t)
	for _, g := range d.gws {
		d.Eventually(recoverLimit, "doctor finds no problem", func() bool { return d.isWell(g) })
	}
	length := max(labtest.Steady(), 20*time.Second)
	var load sync.WaitGroup
	defer load.Wait()
	for i, c := range d.clients {
		next := d.clients[(i+1)%len(d.clients)]
		behindTrunk := netip.AddrPortFrom(next.Config.Addresses[0].Addr(), labtest.EchoPort)
		next.Echo(behindTrunk)
		for _, to := range []netip.AddrPort{netip.AddrPortFrom(d.server.LAN, labtest.EchoPort), behindTrunk} {
			load.Go(func() {
				var total uint64
				for end := time.Now().Add(length); time.Now().Before(end); time.Sleep(pingEvery) {
					back, err := c.SendToEcho(to, time.Until(end), 250_000)
					total += back
					if err != nil { // a busy machine may stall it
						t.Logf("%s to %s: %v", c.Name, to, err)
					}
				}
				d.Must(total > 0, "%s has sent to %s: %d MB", c.Name, to, total/1e6)
			})
		}
	}
	asked := 0
	for end := time.Now().Add(length); time.Now().Before(end); asked++ {
		g := d.gws[asked%len(d.gws)]
		var status api.Status
		g.JSON(&status, "status")
		problems := problemLines(status.Problems)
		if asked%5 == 0 {
			problems += d.problems(g)
		}
		if problems != "" {
			d.Must(false, "%s has no problem: %s", g.Name, problems)
		}
		d.Observe(time.Second)
	}
	for _, g := range d.gws {
		for _, text := range []string{"does not forward the packets", "MTU of the trunk lowered", "devices move to other gateways"} {
			d.Must(!strings.Contains(g.Process.Log(), text), "%s has not logged %q", g.Name, text)
		}
	}
	t.Logf("%v, %d times status and %d times doctor; the last:\n%s", length, asked, (asked+4)/5, d.gws[0].CLI("doctor"))
}
