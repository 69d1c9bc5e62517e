package kernel

import (
	"bufio"
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/netip"
	"os"
	"os/exec"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/vishvananda/netlink"
	"github.com/vishvananda/netlink/nl"
	"golang.org/x/net/icmp"
	"golang.org/x/net/ipv6"
	"golang.org/x/sys/unix"
	"gvisor.dev/gvisor/pkg/tcpip"
	"gvisor.dev/gvisor/pkg/tcpip/adapters/gonet"
	"gvisor.dev/gvisor/pkg/tcpip/header"

	"gatemesh/internal/testenv"
	"gatemesh/vpn/host"
	"gatemesh/vpn/tun/tuntest"
)

// The tests call Open in helper processes, each in a network namespace, because goroutines do not stay in a namespace:
//
//	test ─ stdin, stdout: a JSON request, a JSON reply ─► helper in "gw": Open, a device's stack at the TUN
//	                                                  ─► helper in "lan": a server that tells what it sees

const helperVariable = "GATEMESH_TUN_HELPER"

// helperRequest is a request to a helper. The comments name the values of Do that use a field.
type helperRequest struct {
	Do      string // see handle
	ID      string // of the TUN
	Config  Config
	Device  []netip.Addr   // open: addresses of the device
	Stock   bool           // open: the device is a stock one behind an Engine, else it is at the TUN itself
	Relay   bool           // open: the device is a namespace, whose TUN is the helper's file 3
	To      netip.AddrPort // dial
	Limit   time.Duration  // dial: only connect, and give up after this; 0: no. open: how long to wait for the lock
	Packets [][]byte       // send: from the device
	Flows   int            // limit
	Prefix  netip.Prefix   // blocking, overlap
}

type helperReply struct {
	Text         string   // the result, such as the interface's name, or the server's report after a dial
	MSS          int32    // dial: what the SYN-ACK offered the device
	Routes       []string // overlap
	Error        string
	NoPermission bool
	Unsupported  bool
}

// TestTUNHelper is not a test. It is the main function of a helper process.
func TestTUNHelper(t *testing.T) {
	if os.Getenv(helperVariable) == "" {
		t.Skip("runs only inside other tests")
	}
	h := tunHelper{t: t, tuns: make(map[string]*helperTUN)}
	requests := json.NewDecoder(os.Stdin)
	answers := json.NewEncoder(os.Stdout)
	for {
		var o helperRequest
		if err := requests.Decode(&o); err != nil {
			return // the test has closed stdin
		}
		a, err := h.handle(o)
		if err != nil {
			a.Error = err.Error()
			a.NoPermission = errors.Is(err, ErrNoPermission)
			a.Unsupported = errors.Is(err, ErrUnsupported)
		}
		if err := answers.Encode(a); err != nil {
			return
		}
	}
}

type tunHelper struct {
	t    *testing.T
	tuns map[string]*helperTUN
}

type helperTUN struct {
	*Dataplane
	device *tuntest.Device      // nil if stock or relay is set
	stock  *tuntest.StockDevice // nil unless helperRequest.Stock was set
	relay  *os.File             // the TUN of a device in a namespace; nil if there is no such device
	mss    atomic.Int32
}

func (h *tunHelper) handle(o helperRequest) (a helperReply, err error) {
	switch o.Do {
	case "open":
		o.Config.Log = slog.New(slog.NewTextHandler(os.Stderr, nil))
		o.Config.lockWait = o.Limit
		x := new(helperTUN)
		if x.Dataplane, err = Open(o.Config); err != nil {
			return a, err
		}
		if o.Stock {
			x.stock = tuntest.NewStockDevice(h.t, x.Dataplane, o.Device...)
		} else if o.Relay {
			x.relay = os.NewFile(3, "device")
			x.startRelay()
		} else { // an MTU above the tunnel's, so that the MSS must be clamped
			x.device = tuntest.NewDevice(h.t, x.Dataplane, 1500, x.capture, o.Device...)
		}
		h.tuns[o.ID] = x
		a.Text, err = x.Name()
		return a, err
	case "attach": // a queue of gatemesh0
		fd, err := unix.Open("/dev/net/tun", unix.O_RDWR|unix.O_CLOEXEC, 0)
		if err != nil {
			return a, err
		}
		request, _ := unix.NewIfreq("gatemesh0")
		request.SetUint16(unix.IFF_TUN | unix.IFF_NO_PI | unix.IFF_VNET_HDR | unix.IFF_MULTI_QUEUE)
		return a, unix.IoctlIfreq(fd, unix.TUNSETIFF, request)
	case "listen": // at the device
		protocol, _ := tuntest.NetworkOf(o.To.Addr())
		l, err := gonet.ListenTCP(h.tuns[o.ID].device.Stack, tcpip.FullAddress{Port: o.To.Port()}, protocol)
		if err == nil {
			go serveAll(l, serveEcho)
		}
		return a, err
	case "connect": // from the host
		c, err := net.DialTimeout("tcp", o.To.String(), 30*time.Second)
		if err != nil {
			return a, err
		}
		defer c.Close()
		return a, echo(c)
	case "lock":
		unlock, err := host.Lock(0)
		if err == nil {
			unlock()
		}
		return a, err
	case "limit": // rewrites the table with a small limit of flows
		x := h.tuns[o.ID]
		limits := flowLimits{o.Flows, 4 * o.Flows}
		rules := slices.Concat(firstRules(x.want, hostLinks{}), tunnelRules(x.want, hostLinks{}), flowRules(x.want, limits))
		return a, newTable(x.want.Name, rules).Install()
	case "dropped":
		return helperReply{Text: fmt.Sprint(DroppedFlows("gatemesh0"))}, nil
	case "limited":
		return helperReply{Text: fmt.Sprint(LimitedSources("gatemesh0"))}, nil
	case "transit":
		return helperReply{Text: fmt.Sprint(h.tuns[o.ID].Status().DroppedTransit())}, nil
	case "check": // what Watch does after a change of the host
		x := h.tuns[o.ID]
		x.host.Check()
		x.updateStatus()
		fault := x.Status().Fault
		if fault == nil {
			fault = x.Status().BypassErr
		}
		return helperReply{Text: fmt.Sprint(fault)}, nil
	case "shared on":
		x := h.tuns[o.ID]
		x.host.Check()
		x.updateStatus()
		return helperReply{Text: x.Status().SharedOn}, nil
	case "send":
		for _, p := range o.Packets {
			if _, err := h.tuns[o.ID].Write([][]byte{append(make([]byte, 16), p...)}, 16); err != nil {
				return a, err
			}
		}
		return a, nil
	case "prefixes":
		return a, h.tuns[o.ID].SetPrefixes(o.Config.Addresses, o.Config.Masquerade)
	case "networks":
		return a, h.tuns[o.ID].SetNetworks(o.Config.Networks)
	case "use":
		use, err := ReadHostUse("")
		return helperReply{Text: fmt.Sprint(use.Local, "\n", use.Remote)}, err
	case "close":
		x := h.tuns[o.ID]
		if x.stock != nil {
			return a, x.stock.Stop()
		}
		if x.relay != nil {
			return a, errors.Join(x.relay.Close(), x.Close())
		}
		err := x.Close()
		x.device.Stop()
		if again := x.Close(); !errors.Is(again, err) {
			err = errors.Join(err, fmt.Errorf("second Close: %w", again))
		}
		return a, err
	case "close locked": // as if a frozen gateway held the lock
		unlock, err := host.Lock(time.Second)
		if err != nil {
			return a, err
		}
		defer unlock()
		x := h.tuns[o.ID]
		err = x.Close()
		x.device.Stop()
		return a, err
	case "dial":
		x := h.tuns[o.ID]
		if o.Limit > 0 {
			_, err := x.device.DialWithin(o.To, o.Limit)
			return a, err
		}
		c, err := x.dial(o.To)
		if err != nil {
			return a, err
		}
		port := uint16(c.LocalAddr().(*net.TCPAddr).Port)
		if o.To.Port() == echoPort {
			return a, errors.Join(echo(c), c.Close(), awaitClosed(port))
		}
		text, err := io.ReadAll(c)
		return helperReply{Text: string(text), MSS: x.mss.Load()}, errors.Join(err, c.Close(), awaitClosed(port))
	case "clean":
		return a, Clean(o.Config.StateDir, slog.New(slog.NewTextHandler(os.Stderr, nil)))
	case "serve":
		for port, serve := range map[int]func(net.Conn){reportPort: serveReport, echoPort: serveEcho} {
			l, err := net.Listen("tcp", fmt.Sprint(":", port))
			if err != nil {
				return a, err
			}
			go serveAll(l, serve)
		}
		return a, nil
	case "advertise":
		return a, advertiseRouter("l0")
	case "blocking":
		chains, err := BlockingChains("gatemesh0", []netip.Prefix{o.Prefix})
		return helperReply{Text: strings.Join(chains, ", ")}, err
	case "overlap":
		uses, err := OverlappingRoutes(o.Prefix, "")
		for _, u := range uses {
			a.Routes = append(a.Routes, u.Text)
		}
		return a, err
	}
	return a, fmt.Errorf("unknown request %q", o.Do)
}

// capture notes the segment size that a SYN-ACK towards the device offers.
func (x *helperTUN) capture(toDevice bool, packet []byte) {
	if !toDevice {
		return
	}
	var segment header.TCP
	if ip := header.IPv4(packet); packet[0]>>4 == 4 && ip.Protocol() == uint8(header.TCPProtocolNumber) {
		segment = ip.Payload()
	} else if ip := header.IPv6(packet); packet[0]>>4 == 6 && ip.NextHeader() == uint8(header.TCPProtocolNumber) {
		segment = ip.Payload()
	}
	if len(segment) >= header.TCPMinimumSize && segment.Flags().Contains(header.TCPFlagSyn|header.TCPFlagAck) {
		x.mss.Store(int32(header.ParseSynOptions(segment.Options(), true).MSS))
	}
}

func (x *helperTUN) dial(to netip.AddrPort) (*gonet.TCPConn, error) {
	if x.stock != nil {
		return x.stock.Dial(to)
	}
	return x.device.Dial(to)
}

// awaitClosed waits until the kernel has seen both FINs of the connection from a device's port. Until then, Close would leave a table
// for the connection.
func awaitClosed(port uint16) error {
	isOpen := func(f *netlink.ConntrackFlow) bool {
		tcp, ok := f.ProtoInfo.(*netlink.ProtoInfoTCP)
		return ok && f.Forward.SrcPort == port && tcp.State >= nl.TCP_CONNTRACK_ESTABLISHED && tcp.State <= nl.TCP_CONNTRACK_CLOSE_WAIT
	}
	for deadline := time.Now().Add(30 * time.Second); time.Now().Before(deadline); time.Sleep(5 * time.Millisecond) {
		if flows, err := netlink.ConntrackTableList(netlink.ConntrackTable, unix.AF_UNSPEC); err == nil && !slices.ContainsFunc(flows, isOpen) {
			return nil
		}
	}
	return fmt.Errorf("the connection from port %d stays open", port)
}

// startRelay carries packets between the Dataplane and the device's TUN, until they are closed.
func (x *helperTUN) startRelay() {
	const offset = 16
	go func() {
		for b := make([]byte, 1<<16); ; {
			n, err := x.relay.Read(b[offset:])
			if err != nil {
				return
			}
			_, _ = x.Write([][]byte{b[:offset+n]}, offset) // an error shows as a loss
		}
	}()
	go func() {
		packets, sizes := make([][]byte, x.BatchSize()), make([]int, x.BatchSize())
		for i := range packets {
			packets[i] = make([]byte, 2048)
		}
		for {
			n, err := x.Read(packets, sizes, offset)
			if err != nil {
				return
			}
			for i := range n {
				_, _ = x.relay.Write(packets[i][offset:][:sizes[i]])
			}
		}
	}()
}

// echo checks that everything sent comes back.
func echo(c net.Conn) error {
	data := tuntest.RandomBytes(2 << 20)
	sent := make(chan error, 1)
	go func() {
		_, err := c.Write(data)
		sent <- errors.Join(err, c.(interface{ CloseWrite() error }).CloseWrite())
	}()
	got, err := io.ReadAll(c)
	if err == nil && !bytes.Equal(got, data) {
		err = fmt.Errorf("the %d bytes that came back differ from the %d sent", len(got), len(data))
	}
	return errors.Join(err, <-sent)
}

const (
	reportPort = 7
	echoPort   = 8
)

func serveAll(l net.Listener, serve func(net.Conn)) {
	for {
		c, err := l.Accept()
		if err != nil {
			return
		}
		go serve(c)
	}
}

func serveEcho(c net.Conn) {
	defer c.Close()
	_, _ = io.Copy(c, c) // the client notices missing data
}

// serveReport tells a connection its source and the segment size it may send.
func serveReport(c net.Conn) {
	defer c.Close()
	raw, err := c.(*net.TCPConn).SyscallConn()
	if err != nil {
		return
	}
	mss := 0
	_ = raw.Control(func(fd uintptr) { mss, _ = unix.GetsockoptInt(int(fd), unix.IPPROTO_TCP, unix.TCP_MAXSEG) })
	remote := c.RemoteAddr().(*net.TCPAddr).AddrPort().Addr().Unmap()
	fmt.Fprintf(c, "from %s segments %d", remote, mss)
}

// advertiseRouter sends one router advertisement (RFC 4861 section 4.2), without prefixes.
func advertiseRouter(name string) error {
	link, err := net.InterfaceByName(name)
	if err != nil {
		return err
	}
	c, err := icmp.ListenPacket("ip6:ipv6-icmp", "fe80::2%"+name)
	if err != nil {
		return err
	}
	defer c.Close()
	m := icmp.Message{Type: ipv6.ICMPTypeRouterAdvertisement, Body: &icmp.RawBody{Data: []byte{
		64, 0, 0x07, 0x08, // hop limit, flags, router lifetime 1800 s
		0, 0, 0, 0,
		0, 0, 0, 0,
	}}}
	b, err := m.Marshal(nil) // the kernel fills in the checksum
	if err != nil {
		return err
	}
	_, err = c.IPv6PacketConn().WriteTo(b, &ipv6.ControlMessage{HopLimit: 255, IfIndex: link.Index}, &net.IPAddr{IP: net.IPv6linklocalallnodes, Zone: name})
	return err
}

// helperProcess is a running TestTUNHelper.
type helperProcess struct {
	t       *testing.T
	cmd     *exec.Cmd
	in      io.WriteCloser
	out     *json.Decoder
	stderr  *tuntest.Log
	stopped bool
}

// startHelper runs a helper in namespace ns. prefix is an optional command that starts the helper, such as setpriv.
func startHelper(t *testing.T, ns string, prefix ...string) *helperProcess {
	t.Helper()
	return startHelperWithFiles(t, ns, nil, prefix...)
}

// startHelperWithFiles is like startHelper. The helper inherits the files, from number 3 on.
func startHelperWithFiles(t *testing.T, ns string, files []*os.File, prefix ...string) *helperProcess {
	t.Helper()
	self, err := os.Executable()
	if err != nil {
		t.Fatal(err)
	}
	args := append([]string{"netns", "exec", ns}, prefix...)
	args = append(args, self, "-test.run=^TestTUNHelper$", "-test.timeout=120s")
	h := &helperProcess{t: t, cmd: exec.Command("ip", args...), stderr: new(tuntest.Log)}
	h.cmd.Env = append(os.Environ(), helperVariable+"=1")
	h.cmd.Stderr = h.stderr
	h.cmd.ExtraFiles = files
	if h.in, err = h.cmd.StdinPipe(); err != nil {
		t.Fatal(err)
	}
	out, err := h.cmd.StdoutPipe()
	if err != nil {
		t.Fatal(err)
	}
	h.out = json.NewDecoder(bufio.NewReader(out))
	if err := h.cmd.Start(); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(h.kill)
	return h
}

// kill ends the helper with SIGKILL, and waits for it. It may be called more than once.
func (h *helperProcess) kill() {
	if !h.stopped {
		h.stopped = true
		_ = h.cmd.Process.Kill() // fails only if the helper has ended
		_ = h.cmd.Wait()         // reports the signal
	}
}

func (h *helperProcess) do(o helperRequest) helperReply {
	h.t.Helper()
	if err := json.NewEncoder(h.in).Encode(o); err != nil {
		h.t.Fatalf("send %q to the helper: %v\n%s", o.Do, err, h.stderr)
	}
	var a helperReply
	if err := h.out.Decode(&a); err != nil {
		h.t.Fatalf("read the helper's answer to %q: %v\n%s", o.Do, err, h.stderr)
	}
	return a
}

// must is like do, but ends the test if the helper reports an error.
func (h *helperProcess) must(o helperRequest) helperReply {
	h.t.Helper()
	a := h.do(o)
	if a.Error != "" {
		h.t.Fatalf("%q for gateway %q failed: %s\n%s", o.Do, o.ID, a.Error, h.stderr)
	}
	return a
}

// testNet is two namespaces joined by a cable:
//
//	gw: g0 192.0.2.1/24, 2001:db8::1/64 ─── l0 192.0.2.2/24, 2001:db8::2/64: lan
type testNet struct {
	t       *testing.T
	gw, lan string
}

var testNets atomic.Int32

// newTestNet also makes the test parallel, because these tests mostly wait for the kernel.
func newTestNet(t *testing.T) *testNet {
	t.Helper()
	testenv.NeedKernel(t)
	testenv.NeedPrograms(t, "ip", "nft", "sysctl")
	t.Parallel()
	id := fmt.Sprintf("vpn%d-%d", os.Getpid(), testNets.Add(1))
	n := &testNet{t: t, gw: id + "-gw", lan: id + "-lan"}
	if out, err := exec.Command("ip", "netns", "add", n.gw).CombinedOutput(); err != nil {
		testenv.Missing(t, "this test needs named network namespaces: %v: %s", err, out)
	}
	t.Cleanup(func() { n.ip([]string{"-force"}, "netns del "+n.gw, "netns del "+n.lan) })
	n.run("ip", "netns", "add", n.lan)
	// Ends with the same index would come up a second later (net/core/link_watch.c).
	n.run("ip", "-n", n.gw, "link", "add", "g0", "index", "100", "type", "veth", "peer", "name", "l0", "netns", n.lan)
	ends := []struct{ ns, dev, host string }{{n.gw, "g0", "1"}, {n.lan, "l0", "2"}}
	for _, end := range ends {
		n.ip([]string{"-n", end.ns},
			"link set lo up",
			"link set "+end.dev+" addrgenmode none",
			"address add 192.0.2."+end.host+"/24 dev "+end.dev,
			"address add 2001:db8::"+end.host+"/64 dev "+end.dev+" nodad",
			"address add fe80::"+end.host+"/64 dev "+end.dev+" nodad",
			"link set "+end.dev+" up")
	}
	for _, end := range ends { // the link and the IPv6 addresses are usable a little later
		for deadline := time.Now().Add(30 * time.Second); ; time.Sleep(10 * time.Millisecond) {
			out := n.ip([]string{"-n", end.ns, "-br"}, "link show "+end.dev, "route show table all type local")
			if strings.Contains(out, " UP ") && strings.Contains(out, "2001:db8::"+end.host+" ") && strings.Contains(out, "fe80::"+end.host+" ") {
				break
			}
			if time.Now().After(deadline) {
				t.Fatalf("%s does not become ready:\n%s", end.dev, out)
			}
		}
	}
	return n
}

// ip runs several commands in one process of ip, and returns their output.
func (n *testNet) ip(options []string, commands ...string) string {
	n.t.Helper()
	cmd := exec.Command("ip", append(options, "-batch", "-")...)
	cmd.Stdin = strings.NewReader(strings.Join(commands, "\n") + "\n")
	out, err := cmd.CombinedOutput()
	if err != nil {
		n.t.Fatalf("ip %q, %q: %v\n%s", options, commands, err, out)
	}
	return string(out)
}

// run returns a command's output.
func (n *testNet) run(name string, args ...string) string {
	n.t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), 30*time.Second)
	defer cancel()
	out, err := exec.CommandContext(ctx, name, args...).CombinedOutput()
	if err != nil {
		n.t.Fatalf("run %s %s: %v\n%s", name, strings.Join(args, " "), err, out)
	}
	return strings.TrimSpace(string(out))
}

// in returns the output of a command in namespace gw.
func (n *testNet) in(name string, args ...string) string {
	n.t.Helper()
	return n.run("ip", append([]string{"netns", "exec", n.gw, name}, args...)...)
}

// set sets a sysctl in namespace gw.
func (n *testNet) set(key, value string) {
	n.t.Helper()
	n.in("sysctl", "-qw", strings.ReplaceAll(key, ".", "/")+"="+value)
}

// state returns everything Open may change in gw: settings, tables, interfaces.
func (n *testNet) state() string {
	n.t.Helper()
	return n.in("sh", "-ec", `cd /proc/sys/net
		grep -H . ipv4/ip_forward ipv?/conf/*/forwarding ipv?/conf/*/accept_redirects ipv6/conf/*/accept_ra
		nft list ruleset; ip -br address; ip rule; ip route; ip -6 route`)
}

func (n *testNet) forwarding() (v4, v6 string) {
	n.t.Helper()
	v4, v6, _ = strings.Cut(n.in("cat", "/proc/sys/net/ipv4/ip_forward", "/proc/sys/net/ipv6/conf/all/forwarding"), "\n")
	return v4, v6
}
