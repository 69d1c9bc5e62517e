//go:build lab

package lab_test

import (
	"crypto/rand"
	"fmt"
	"io"
	"net"
	"net/netip"
	"os"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"gatemesh/internal/testenv"
	"gatemesh/node/lab/labtest"
)

// hostFlow is a TCP connection and a UDP datagram through a gateway's host. "device" stands for the device's address.
type hostFlow struct {
	from string // the name of a machine, or "NAME as ADDRESS"
	to   string // an address, with a port unless that is 7
	seen string // the source address at the destination, or lost
}

const lost = "nothing"

// sharedHost is a gateway's host with the machines around it. Each machine listens at the ports 7 and 8.
type sharedHost struct {
	t        *testing.T
	lab      *labtest.Lab
	gateway  *labtest.Gateway
	machines map[string]*labtest.Node
	device   string   // the device's address
	arrived  sync.Map // the source address of each datagram, by its payload
}

// TestLabSharedHost runs other programs on a gateway's host. Their flows pass or are lost alike without a gateway, and with
// a gateway that starts before or after the program, stops, and starts again.
func TestLabSharedHost(t *testing.T) {
	patient(t)
	for _, p := range hostPrograms {
		t.Run(p.name+"/no gateway", func(t *testing.T) {
			h := newSharedHost(t, p.boot)
			p.start(h)
			h.expect("without a gateway", p.foreign, p.transit)
		})
		t.Run(p.name+"/gateway first", func(t *testing.T) {
			h := newSharedHost(t, p.boot)
			h.startGateway(p)
			p.start(h)
			var dropped []hostFlow
			for _, f := range p.transit {
				dropped = append(dropped, hostFlow{from: f.from, to: f.to, seen: lost})
			}
			h.expectThroughRestart(p, dropped)
		})
		t.Run(p.name+"/gateway last", func(t *testing.T) {
			h := newSharedHost(t, p.boot)
			p.start(h)
			h.startGateway(p)
			h.expectThroughRestart(p, p.transit)
		})
	}
}

// TestLabSharedHostReportsDrops starts a second VPN after the gateway, which drops its packets and says so.
func TestLabSharedHostReportsDrops(t *testing.T) {
	h := newSharedHost(t, nil)
	h.startGateway(hostProgram{})
	h.expect("probes", []hostFlow{{from: "neighbour", to: serverLAN, seen: lost}})
	h.expectNoDropsReported()

	h.addGuest("host", "tun0", "client", "10.8.0.2/24", "10.8.0.1")
	h.sh("host", "ip address add 10.8.0.1/24 dev tun0; sysctl -qw net.ipv4.ip_forward=1")
	h.expect("with the default", []hostFlow{{from: "client", to: serverLAN, seen: lost}})
	waitPrints(t, h.lab, h.gateway, "status", "drops packets from tun0 to eth1")
	waitPrints(t, h.lab, h.gateway, "status", "--forwarding all")
	var rules []struct {
		Name    string
		Enabled bool
	}
	h.gateway.JSON(&rules, "alert", "rule", "list")
	for _, r := range rules {
		h.lab.Must(r.Name != "transit-dropped" || !r.Enabled, "the alert for %s is off", r.Name)
	}

	h.gateway.Stop()
	h.gateway.Start("--forwarding", "all")
	h.gateway.WaitReady()
	h.expect("after the hint", []hostFlow{{from: "client", to: serverLAN, seen: "10.8.0.2"}})
	h.expectNoDropsReported()
}

// TestLabSharedHostNamesLimitedDevice opens more flows than the host tracks for one device.
func TestLabSharedHostNamesLimitedDevice(t *testing.T) {
	h := newSharedHost(t, nil)
	h.startGateway(hostProgram{})
	socket := h.machines["device"].ListenUDP(netip.AddrPortFrom(netip.IPv4Unspecified(), 0))
	port := uint16(1024)
	h.lab.Eventually(recoverLimit, "status names the device", func() bool {
		for range 500 { // few enough for the queues on the way
			port++
			_, _ = socket.WriteToUDPAddrPort(nil, netip.AddrPortFrom(netip.MustParseAddr(serverLAN), port))
		}
		status, _ := h.gateway.TryCLI("status")
		return strings.Contains(status, "device1 ("+h.device+")")
	})
}

// TestLabSharedHostSmallMTU shows the problem in status, without a run of doctor, and follows the hint.
func TestLabSharedHostSmallMTU(t *testing.T) {
	h := newSharedHost(t, func(h *sharedHost) { h.sh("host", "ip link set eth0 mtu 1450; ip link set eth1 mtu 1450") })
	h.startGateway(hostProgram{})
	waitPrints(t, h.lab, h.gateway, "status", "gatemesh cluster set device-mtu 1390")
	h.gateway.CLI("cluster", "set", "device-mtu", "1390")
	h.lab.Eventually(recoverLimit, "the problem ends", func() bool {
		return !strings.Contains(h.gateway.CLI("status"), "interface-mtu")
	})
}

// newSharedHost makes the host, and a neighbour and a server that use the host as their router. boot may be nil.
func newSharedHost(t *testing.T, boot func(*sharedHost)) *sharedHost {
	patient(t)
	lab := newLab(t)
	testenv.NeedPrograms(t, "iptables", "bridge")
	if _, err := os.Stat("/proc/sys/net/bridge/bridge-nf-call-iptables"); err != nil {
		testenv.MissingOptional(t, "this test needs the module br_netfilter")
	}
	h := &sharedHost{t: t, lab: lab, gateway: lab.Gateway("gw1")}
	h.machines = map[string]*labtest.Node{"host": h.gateway.Node}
	h.serve("neighbour", lab.Node("neighbour", labtest.Internet, 40))
	h.serve("server", lab.Node("server", labtest.LAN, 40))
	h.sh("neighbour", "ip route replace default via "+hostPublic)
	h.sh("server", "ip route replace default via "+hostLAN)
	h.sh("host", "sysctl -qw net.bridge.bridge-nf-call-iptables=1 net.ipv4.conf.all.rp_filter=0 net.ipv4.conf.default.rp_filter=0")
	if boot != nil {
		boot(h)
	}
	return h
}

func (h *sharedHost) sh(machine, script string) {
	h.t.Helper()
	h.machines[machine].Run("sh", "-ec", script)
}

// addMachine makes a machine without interfaces.
func (h *sharedHost) addMachine(name string) *labtest.Node {
	h.serve(name, h.lab.Node(name, 0, 0))
	return h.machines[name]
}

// addGuest makes a machine at a new interface of its parent.
func (h *sharedHost) addGuest(parent, link, name, address, router string) {
	h.machines[parent].Cable(link, h.addMachine(name), "eth0")
	h.sh(name, "ip address add "+address+" dev eth0; ip route add default via "+router)
}

// bridge makes a bridge at SUBNET.1 on the host, with guests from SUBNET.2 on.
func (h *sharedHost) bridge(name, subnet string, guests ...string) {
	h.sh("host", fmt.Sprintf("ip link add %s address 02:00:00:00:01:%02x up type bridge; ip address add %s.1/24 dev %[1]s",
		name, len(h.machines), subnet))
	for i, guest := range guests {
		h.addGuest("host", "veth"+guest, guest, fmt.Sprintf("%s.%d/24", subnet, i+2), subnet+".1")
		h.sh("host", "ip link set veth"+guest+" master "+name)
	}
}

// serve makes a machine answer each connection with its source address, and note the source of each datagram.
func (h *sharedHost) serve(name string, n *labtest.Node) {
	h.machines[name] = n
	var wg sync.WaitGroup
	h.t.Cleanup(wg.Wait)
	for _, port := range []uint16{7, 8} {
		at := netip.AddrPortFrom(netip.IPv4Unspecified(), port)
		listener, err := n.Listen(at)
		if err != nil {
			h.t.Fatal(err)
		}
		socket := n.ListenUDP(at)
		h.t.Cleanup(func() {
			listener.Close()
			socket.Close()
		})
		wg.Go(func() {
			for c, err := listener.Accept(); err == nil; c, err = listener.Accept() {
				fmt.Fprint(c, c.RemoteAddr().(*net.TCPAddr).IP)
				c.Close()
			}
		})
		wg.Go(func() {
			b := make([]byte, 100)
			for size, from, err := socket.ReadFromUDP(b); err == nil; size, from, err = socket.ReadFromUDP(b) {
				h.arrived.Store(string(b[:size]), from.IP.String())
			}
		})
	}
}

func (h *sharedHost) startGateway(p hostProgram) {
	c := gatewayWithClient(h.t, h.lab, h.gateway, p.flags...)
	h.serve("device", c.Node)
	h.device = c.Config.Addresses[0].Addr().String()
	if p.routed != "" {
		h.gateway.CLI("network", "add", "routed", p.routed, "--via", h.gateway.Name, "--routed")
	}
}

func (h *sharedHost) expectThroughRestart(p hostProgram, transit []hostFlow) {
	h.expect("while the gateway runs", p.foreign, transit, p.devices)
	h.expectNoDropsReported()
	h.expectTraces(p.devices)
	h.gateway.Stop()
	h.expect("after the gateway has stopped", p.foreign, transit)
	h.gateway.Start(p.flags...)
	h.gateway.WaitReady()
	h.expect("after a restart", p.foreign, transit, p.devices)
}

// expectTraces checks that `device trace` finds no fault with the device's flows that arrive.
func (h *sharedHost) expectTraces(flows []hostFlow) {
	h.t.Helper()
	for _, f := range flows {
		if f.from != "device" || f.seen == lost {
			continue
		}
		if out, err := h.gateway.TryCLI("device", "trace", "device1", h.destination(f).String()); err != nil {
			h.t.Errorf("device trace to %s: %v, want success:\n%s", f.to, err, out)
		}
	}
}

func (h *sharedHost) expectNoDropsReported() {
	h.t.Helper()
	if out, _ := h.gateway.TryCLI("doctor"); strings.Contains(out, "--forwarding all") {
		h.t.Errorf("doctor reports dropped packets, want none:\n%s", out)
	}
}

// expect checks what the destinations of flows see. It first waits for the flows that must arrive, because the gateway takes a moment to
// notice a new interface. A flow that must be lost has one try.
func (h *sharedHost) expect(when string, lists ...[]hostFlow) {
	h.t.Helper()
	for _, arriving := range []bool{true, false} {
		var wg sync.WaitGroup
		for _, f := range slices.Concat(lists...) {
			if (f.seen != lost) != arriving {
				continue
			}
			want := strings.Replace(f.seen, "device", h.device, 1)
			for protocol, try := range map[string]func(hostFlow) string{"TCP": h.connect, "UDP": h.send} {
				wg.Go(func() {
					got := try(f)
					for end := time.Now().Add(recoverLimit / 2); arriving && got != want && time.Now().Before(end); got = try(f) {
						time.Sleep(100 * time.Millisecond) // a refused try ends at once
					}
					if got != want {
						h.t.Errorf("%s: %s from %s to %s: the destination sees %s, want %s", when, protocol, f.from, f.to, got, want)
					}
				})
			}
		}
		wg.Wait()
	}
}

// flowLimit is the time after which a try counts as lost.
const flowLimit = 700 * time.Millisecond

func (h *sharedHost) dial(network string, f hostFlow) (net.Conn, error) {
	name, source, _ := strings.Cut(f.from, " as ")
	dialer := &net.Dialer{
		Timeout: flowLimit,
		Control: func(_, _ string, c syscall.RawConn) error { // allows any source address
			return c.Control(func(fd uintptr) { _ = syscall.SetsockoptInt(int(fd), syscall.SOL_IP, syscall.IP_TRANSPARENT, 1) })
		},
	}
	dialer.LocalAddr = &net.TCPAddr{IP: net.ParseIP(source)}
	if network == "udp" {
		dialer.LocalAddr = &net.UDPAddr{IP: net.ParseIP(source)}
	}
	return h.machines[name].DialWith(dialer, network, h.destination(f))
}

func (h *sharedHost) destination(f hostFlow) netip.AddrPort {
	to := strings.Replace(f.to, "device", h.device, 1)
	if !strings.Contains(to, ":") {
		to += ":7"
	}
	return netip.MustParseAddrPort(to)
}

// connect returns the source address that the destination of a TCP connection sees, or lost.
func (h *sharedHost) connect(f hostFlow) string {
	c, err := h.dial("tcp", f)
	if err != nil {
		return lost
	}
	defer c.Close()
	_ = c.SetDeadline(time.Now().Add(flowLimit)) // the connection is open
	seen, err := io.ReadAll(c)
	if err != nil {
		return lost
	}
	return string(seen)
}

// send is like connect, for a datagram. It needs no answer, and so also shows whether a forged source passes.
func (h *sharedHost) send(f hostFlow) string {
	c, err := h.dial("udp", f)
	if err != nil {
		return err.Error()
	}
	defer c.Close()
	payload := rand.Text()
	if _, err := io.WriteString(c, payload); err != nil {
		return err.Error()
	}
	// A dropped flow shows only by not arriving, so the receiver's record is polled.
	for end := time.Now().Add(flowLimit); time.Now().Before(end); time.Sleep(10 * time.Millisecond) {
		if seen, ok := h.arrived.Load(payload); ok {
			return seen.(string)
		}
	}
	return lost
}
