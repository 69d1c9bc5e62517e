package labtest

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strconv"
	"strings"
	"syscall"
	"time"

	"github.com/vishvananda/netlink"
	"github.com/vishvananda/netns"
)

const netnsDir = "/run/netns"

// Names of a node's interfaces to the internet and to the LAN. A node may lack either.
const (
	internetName = "eth0"
	lanName      = "eth1"
)

// runLimit ends a command that hangs.
const runLimit = 30 * time.Second

// A Node is one machine of a lab: a network namespace.
type Node struct {
	Name string
	Addr netip.Addr // address on the internet; zero if not connected to it
	LAN  netip.Addr // address on the LAN; zero if not connected to it

	lab     *Lab
	port    string // name of the switch port that connects the node to the internet
	lanPort string // name of the switch port that connects the node to its LAN
	ns      string // name of the namespace
	fd      netns.NsHandle
	nl      *netlink.Handle
}

// Node makes a machine on the given networks with the n-th address of each.
// [Lab.Gateway], [Lab.Client] and [Lab.Host] choose the address themselves.
func (l *Lab) Node(name string, networks, n int) *Node {
	l.tb.Helper()
	node := l.addNode(name)
	var err error
	if networks&Internet != 0 {
		node.Addr = address(Internet, n).Addr()
		err = errors.Join(err, l.plug(node, Internet, internetName, address(Internet, n)))
		// Programs look at the default route to learn their own address.
		err = errors.Join(err, node.routeVia(address(Internet, router).Addr()))
	}
	if err != nil {
		l.tb.Fatalf("connect node %s: %v", name, err)
	}
	if networks&LAN != 0 {
		node.JoinLAN(n)
	}
	return node
}

// JoinLAN connects the node to the LAN, with the i-th address.
func (n *Node) JoinLAN(i int) {
	n.lab.tb.Helper()
	n.LAN = address(LAN, i).Addr()
	if err := n.lab.plug(n, LAN, lanName, address(LAN, i)); err != nil {
		n.lab.tb.Fatalf("connect node %s: %v", n.Name, err)
	}
}

// addNode makes a namespace with nothing but lo.
func (l *Lab) addNode(name string) *Node {
	l.tb.Helper()
	n := &Node{Name: name, lab: l, ns: l.ns + name, fd: netns.None()}
	// Use ip(8) instead of netns.NewNamed, because ip(8) makes the mounts shared. Otherwise another mount namespace on
	// the machine could keep this network namespace alive.
	if out, err := exec.Command("ip", "netns", "add", n.ns).CombinedOutput(); err != nil {
		l.tb.Fatalf("make namespace: %v: %s", err, out)
	}
	l.tb.Cleanup(n.remove)
	var err error
	if n.fd, err = netns.GetFromName(n.ns); err != nil {
		l.tb.Fatalf("open namespace: %v", err)
	}
	if n.nl, err = netlink.NewHandleAt(n.fd); err != nil {
		l.tb.Fatalf("open netlink: %v", err)
	}
	if err := n.up("lo"); err != nil {
		l.tb.Fatalf("set up lo: %v", err)
	}
	return n
}

func (n *Node) remove() {
	if n.nl != nil {
		n.nl.Close()
	}
	n.fd.Close()
	if err := netns.DeleteNamed(n.ns); err != nil {
		n.lab.tb.Errorf("remove namespace: %v", err)
	}
}

// addSwitch makes the namespace that holds both networks.
func (l *Lab) addSwitch() {
	l.tb.Helper()
	l.sw = l.addNode("switch")
	l.bridges = make(map[int]int)
	snooping := false // multicast goes to everyone, as on a plain switch
	for network, name := range map[int]string{Internet: "internet", LAN: "lan"} {
		bridge := &netlink.Bridge{LinkAttrs: netlink.NewLinkAttrs(), MulticastSnooping: &snooping}
		bridge.Name = name
		// Give the bridge a fixed MAC address. By default a bridge uses the lowest MAC address of its ports. Adding a
		// node could then change the address, and the router would stop responding.
		bridge.HardwareAddr = net.HardwareAddr{0x02, 0, 0, 0, 0, byte(network)}
		err := l.sw.nl.LinkAdd(bridge)
		if err == nil {
			err = l.sw.nl.LinkSetUp(bridge)
		}
		if err != nil {
			l.tb.Fatalf("make bridge: %v", err)
		}
		l.bridges[network] = bridge.Index
	}
	if err := l.sw.AddAddress("internet", address(Internet, router)); err != nil {
		l.tb.Fatalf("make router: %v", err)
	}
}

// plug connects a node to a network.
func (l *Lab) plug(n *Node, network int, name string, addr netip.Prefix) error {
	l.ports++
	veth := netlink.NewVeth(netlink.NewLinkAttrs())
	veth.Name = "port" + strconv.Itoa(l.ports)
	if network == Internet {
		n.port = veth.Name
	} else {
		n.lanPort = veth.Name
	}
	veth.MasterIndex = l.bridges[network]
	veth.PeerName = name
	veth.PeerNamespace = netlink.NsFd(int(n.fd))
	if err := l.sw.nl.LinkAdd(veth); err != nil {
		return fmt.Errorf("make veth: %w", err)
	}
	// Disable IPv6 on the port, because packets that the port itself sends would bypass Loss. The error is ignored,
	// because a kernel without IPv6 lacks the setting.
	_ = l.sw.Sysctl("net/ipv6/conf/"+veth.Name+"/disable_ipv6", "1")
	if err := l.sw.nl.LinkSetUp(veth); err != nil {
		return fmt.Errorf("set up port: %w", err)
	}
	return errors.Join(n.up(name), n.AddAddress(name, addr))
}

// Cable connects the node directly to another node, and sets both new interfaces up.
func (n *Node) Cable(name string, other *Node, otherName string) {
	n.lab.tb.Helper()
	n.Run("ip", "link", "add", name, "up", "type", "veth", "peer", "name", otherName, "netns", other.ns)
	other.Run("ip", "link", "set", otherName, "up")
}

func (n *Node) up(name string) error {
	link, err := n.nl.LinkByName(name)
	if err != nil {
		return fmt.Errorf("find %s: %w", name, err)
	}
	return n.nl.LinkSetUp(link)
}

// AddAddress adds an address to an interface. The address is usable immediately, because duplicate address detection is
// skipped.
func (n *Node) AddAddress(iface string, addr netip.Prefix) error {
	link, err := n.nl.LinkByName(iface)
	if err != nil {
		return fmt.Errorf("find %s: %w", iface, err)
	}
	a := &netlink.Addr{IPNet: ipNet(addr)}
	if addr.Addr().Is6() {
		a.Flags = ifaNoDAD
	}
	if err := n.nl.AddrReplace(link, a); err != nil {
		return fmt.Errorf("add address %v: %w", addr, err)
	}
	return nil
}

// HasAddress reports whether the node's kernel treats an address as local. It may be called from any goroutine.
func (n *Node) HasAddress(a netip.Addr) bool {
	routes, err := n.nl.RouteGet(a.AsSlice())
	return err == nil && len(routes) > 0 && routes[0].Type == syscall.RTN_LOCAL
}

const ifaNoDAD = 0x02 // IFA_F_NODAD: no duplicate address detection

func ipNet(p netip.Prefix) *net.IPNet {
	return &net.IPNet{IP: p.Addr().AsSlice(), Mask: net.CIDRMask(p.Bits(), p.Addr().BitLen())}
}

func (n *Node) routeVia(gateway netip.Addr) error {
	err := n.nl.RouteAdd(&netlink.Route{Gw: gateway.AsSlice()})
	if err != nil {
		return fmt.Errorf("add default route: %w", err)
	}
	return nil
}

// Command returns a command that runs on the node, with only PATH in its environment. The command is killed when the
// test process dies.
func (n *Node) Command(ctx context.Context, args ...string) *exec.Cmd {
	args = append([]string{"--net=" + filepath.Join(netnsDir, n.ns), "--"}, args...)
	cmd := exec.CommandContext(ctx, "nsenter", args...)
	cmd.Env = []string{"PATH=" + os.Getenv("PATH")}
	cmd.SysProcAttr = child()
	cmd.WaitDelay = time.Second
	return cmd
}

// Try runs a command on the node for at most 30 s, and returns its stdout. If the command fails, the error includes its
// stderr. Try may be called from any goroutine.
func (n *Node) Try(stdin string, args ...string) (string, error) {
	ctx, cancel := context.WithTimeout(context.Background(), runLimit)
	defer cancel()
	return output(n.Command(ctx, args...), stdin)
}

// Run is Try, but ends the test when the command fails.
func (n *Node) Run(args ...string) string {
	n.lab.tb.Helper()
	out, err := n.Try("", args...)
	if err != nil {
		n.lab.tb.Fatalf("%s: %v", n.Name, err)
	}
	return out
}

// output runs a command and returns its stdout. If the command fails, the error includes its stderr.
func output(cmd *exec.Cmd, stdin string) (string, error) {
	var stdout, stderr bytes.Buffer
	cmd.Stdin = strings.NewReader(stdin)
	cmd.Stdout = &stdout
	cmd.Stderr = &stderr
	if err := cmd.Run(); err != nil {
		return stdout.String(), fmt.Errorf("run %s: %w: %s", filepath.Base(cmd.Path), err,
			bytes.TrimSpace(stderr.Bytes()))
	}
	return stdout.String(), nil
}

// inside calls fn on a thread that is in the node's namespace. Sockets that fn opens stay in that namespace. Goroutines
// that fn starts run outside it.
func (n *Node) inside(fn func() error) error {
	runtime.LockOSThread()
	home, err := netns.Get()
	if err != nil {
		runtime.UnlockOSThread()
		return fmt.Errorf("open own namespace: %w", err)
	}
	defer home.Close()
	if err := netns.Set(n.fd); err != nil {
		runtime.UnlockOSThread()
		return fmt.Errorf("enter namespace: %w", err)
	}
	err = fn()
	if back := netns.Set(home); back != nil {
		// The thread is stuck in the node's namespace, so panic. Unlocking the thread would let other goroutines run in
		// that namespace. Letting the thread exit would send the parent death signal to the processes that it has
		// started.
		panic("labtest: leave namespace: " + back.Error())
	}
	runtime.UnlockOSThread()
	return err
}

// Listen opens a TCP listener on the node.
func (n *Node) Listen(addr netip.AddrPort) (ln net.Listener, err error) {
	err = n.inside(func() error {
		ln, err = net.Listen("tcp", addr.String())
		return err
	})
	return ln, err
}

// Dial opens a TCP connection from the node. It may be called from any
// goroutine.
func (n *Node) Dial(addr netip.AddrPort, limit time.Duration) (net.Conn, error) {
	return n.DialFrom(netip.Addr{}, addr, limit)
}

// DialFrom is Dial from one of the node's addresses; the zero value leaves the choice to the kernel.
func (n *Node) DialFrom(from netip.Addr, addr netip.AddrPort, limit time.Duration) (net.Conn, error) {
	return n.DialWith(&net.Dialer{Timeout: limit, LocalAddr: &net.TCPAddr{IP: from.AsSlice()}}, "tcp", addr)
}

// DialWith calls a dialer on the node; network is "tcp" or "udp". It may be called from any goroutine.
func (n *Node) DialWith(dialer *net.Dialer, network string, addr netip.AddrPort) (conn net.Conn, err error) {
	err = n.inside(func() error {
		conn, err = dialer.Dial(network, addr.String())
		return err
	})
	return conn, err
}

// Sysctl sets a kernel parameter of the namespace, such as
// "net/ipv4/ip_forward".
func (n *Node) Sysctl(name, value string) error {
	return n.inside(func() error {
		return os.WriteFile("/proc/sys/"+name, []byte(value), 0)
	})
}

// Loss drops the given percentages of the packets to the node and from the node, on both networks. The switch drops the
// packets silently. Loss(100, 100) cuts the node off, and Loss(0, 0) ends the loss.
func (n *Node) Loss(to, from int) {
	n.lab.tb.Helper()
	rules := fmt.Sprintf(`
table bridge %[1]s {}
delete table bridge %[1]s
table bridge %[1]s {
	chain from { type filter hook prerouting priority 0; iifname { %[4]s } %[2]s; }
	chain to   { type filter hook postrouting priority 0; oifname { %[4]s } %[3]s; }
}
`, n.port, dropping(from), dropping(to), ports(n))
	if _, err := n.lab.sw.Try(rules, "nft", "-f", "-"); err != nil {
		n.lab.tb.Fatalf("%s: set loss: %v", n.Name, err)
	}
}

// dropping returns the final part of an nft rule that drops the given percentage of packets.
func dropping(percent int) string {
	switch {
	case percent <= 0:
		return "accept"
	case percent >= 100:
		return "drop"
	default:
		return fmt.Sprintf("numgen random mod 100 < %d drop", percent)
	}
}

// BlockPorts drops the node's incoming and outgoing TCP and UDP packets whose source or destination port is one of the
// given ports. A call without ports removes the block.
func (n *Node) BlockPorts(ports ...uint16) {
	n.lab.tb.Helper()
	rules := "table inet silence {}\ndelete table inet silence\n"
	if len(ports) > 0 {
		text := make([]string, len(ports))
		for i, p := range ports {
			text[i] = strconv.Itoa(int(p))
		}
		set := strings.Join(text, ", ")
		drop := fmt.Sprintf("th dport { %[1]s } drop; th sport { %[1]s } drop;", set)
		rules += fmt.Sprintf(`table inet silence {
	chain in { type filter hook input priority 0; meta l4proto { tcp, udp } jump ports; }
	chain out { type filter hook output priority 0; meta l4proto { tcp, udp } jump ports; }
	chain ports { %s }
}
`, drop)
	}
	if _, err := n.Try(rules, "nft", "-f", "-"); err != nil {
		n.lab.tb.Fatalf("%s: block ports: %v", n.Name, err)
	}
}

// Readdress replaces the node's address on the internet, as when a device moves to another network.
func (n *Node) Readdress(addr netip.Prefix) {
	n.lab.tb.Helper()
	n.Run("ip", "addr", "flush", "dev", internetName, "scope", "global")
	n.Run("ip", "addr", "add", addr.String(), "dev", internetName)
	n.Addr = addr.Addr()
}
