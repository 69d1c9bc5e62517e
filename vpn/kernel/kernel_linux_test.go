package kernel

import (
	"fmt"
	"net/netip"
	"os"
	"path/filepath"
	"regexp"
	"runtime"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"github.com/vishvananda/netlink"
	"github.com/vishvananda/netns"
	"go.uber.org/goleak"
	"golang.org/x/sys/unix"

	"gatemesh/internal/testenv"
)

var (
	lan4 = netip.AddrPortFrom(netip.MustParseAddr("192.0.2.2"), reportPort)
	lan6 = netip.AddrPortFrom(netip.MustParseAddr("2001:db8::2"), reportPort)
)

// openRequest returns the request that opens the i-th gateway; each has a pool of its own.
func openRequest(t *testing.T, i int) helperRequest {
	return helperRequest{
		Do: "open",
		ID: fmt.Sprint(i),
		Config: Config{
			Addresses: []netip.Prefix{
				netip.MustParsePrefix(fmt.Sprintf("10.%d.0.1/16", 100+i)),
				netip.MustParsePrefix(fmt.Sprintf("fd00:%d::1/64", i)),
			},
			Masquerade: []netip.Prefix{
				netip.MustParsePrefix(fmt.Sprintf("10.%d.0.0/16", 100+i)),
				netip.MustParsePrefix(fmt.Sprintf("fd00:%d::/64", i)),
			},
			StateDir: t.TempDir(),
		},
		Device: []netip.Addr{
			netip.MustParseAddr(fmt.Sprintf("10.%d.7.9", 100+i)),
			netip.MustParseAddr(fmt.Sprintf("fd00:%d::9", i)),
		},
	}
}

// expectReachesLAN checks that gateway id's device gets through to the LAN under the host's address.
func (h *helperProcess) expectReachesLAN(id string) {
	h.t.Helper()
	for to, from := range map[netip.AddrPort]string{lan4: "192.0.2.1", lan6: "2001:db8::1"} {
		if got, want := h.must(helperRequest{Do: "dial", ID: id, To: to}).Text, "from "+from+" "; !strings.HasPrefix(got, want) {
			h.t.Errorf("gateway %s: server at %s saw %q, want %q", id, to, got, want)
		}
	}
}

func (n *testNet) expectForwarding(when, v4, v6 string) {
	n.t.Helper()
	if got4, got6 := n.forwarding(); got4 != v4 || got6 != v6 {
		n.t.Errorf("%s: forwarding is %s for IPv4 and %s for IPv6, want %s and %s", when, got4, got6, v4, v6)
	}
}

func (n *testNet) expectState(when, want string) {
	n.t.Helper()
	if diff := cmp.Diff(strings.Split(want, "\n"), strings.Split(n.state(), "\n")); diff != "" {
		n.t.Errorf("%s: the host has changed (-before +now):\n%s", when, diff)
	}
}

func expectNoRecord(t *testing.T, o helperRequest) {
	t.Helper()
	if files, err := os.ReadDir(o.Config.StateDir); err != nil || len(files) != 0 {
		t.Errorf("the state directory has %v, %v; want it empty", files, err)
	}
}

func TestTUNForwards(t *testing.T) {
	n := newTestNet(t)
	n.set("net.ipv4.conf.all.accept_redirects", "0") // a hardened host must keep this setting
	n.set("net.ipv6.conf.g0.forwarding", "1")
	before := n.state()
	lan := startHelper(t, n.lan)
	gw := startHelper(t, n.gw)
	lan.must(helperRequest{Do: "serve"})
	o := openRequest(t, 1)
	if name := gw.must(o).Text; name != "gatemesh0" {
		t.Errorf("interface %q, want gatemesh0", name)
	}
	for _, test := range []struct {
		to       netip.AddrPort
		from     string
		segments int // of a tunnel with MTU 1420
	}{{lan4, "192.0.2.1", 1380}, {lan6, "2001:db8::1", 1360}} {
		a := gw.must(helperRequest{Do: "dial", ID: "1", To: test.to})
		var from string
		var segments int
		if _, err := fmt.Sscanf(a.Text, "from %s segments %d", &from, &segments); err != nil {
			t.Fatalf("parse the server's report %q: %v", a.Text, err)
		}
		if from != test.from {
			t.Errorf("server at %s saw %s, want %s", test.to, from, test.from)
		}
		if segments > test.segments || segments < test.segments-40 { // less TCP options
			t.Errorf("server at %s may send segments of %d bytes, want at most %d", test.to, segments, test.segments)
		}
		if int(a.MSS) != test.segments {
			t.Errorf("device may send segments of %d bytes to %s, want %d", a.MSS, test.to, test.segments)
		}
	}
	gw.must(helperRequest{Do: "close", ID: "1"})
	n.expectState("after Close", before)
	expectNoRecord(t, o)
}

// The whole way: a stock device, the Engine, the kernel with its offloads, the LAN.
func TestTUNBehindGateway(t *testing.T) {
	n := newTestNet(t)
	before := n.state()
	lan := startHelper(t, n.lan)
	gw := startHelper(t, n.gw)
	lan.must(helperRequest{Do: "serve"})
	o := openRequest(t, 1)
	o.Stock = true
	gw.must(o)
	gw.expectReachesLAN("1")
	for _, to := range []netip.AddrPort{lan4, lan6} {
		gw.must(helperRequest{Do: "dial", ID: "1", To: netip.AddrPortFrom(to.Addr(), echoPort)})
	}
	gw.must(helperRequest{Do: "close", ID: "1"})
	n.expectState("after the Engine's Close", before)
	expectNoRecord(t, o)
}

// Without masquerade a device keeps its address, and the LAN needs a route back.
func TestTUNRoutes(t *testing.T) {
	n := newTestNet(t)
	n.run("ip", "-n", n.lan, "route", "add", "10.101.0.0/16", "via", "192.0.2.1")
	lan := startHelper(t, n.lan)
	gw := startHelper(t, n.gw)
	lan.must(helperRequest{Do: "serve"})
	o := openRequest(t, 1)
	o.Config.Masquerade = nil
	o.Config.Name = "wg.7"
	gw.must(o)
	if got := gw.must(helperRequest{Do: "dial", ID: "1", To: lan4}).Text; !strings.HasPrefix(got, "from 10.101.7.9 ") {
		t.Errorf("server saw %q, want the device's own address", got)
	}
	if got := n.in("nft", "list", "tables"); got != "table inet gatemesh-wg.7" {
		t.Errorf("the tables are %q, want only gatemesh-wg.7", got)
	}
}

func TestTUNSetPrefixes(t *testing.T) {
	n := newTestNet(t)
	before := n.state()
	lan := startHelper(t, n.lan)
	gw := startHelper(t, n.gw)
	lan.must(helperRequest{Do: "serve"})

	// The gateway starts with an IPv4 pool, and gets two other pools, in which its device lies.
	next := openRequest(t, 2)
	o := openRequest(t, 1)
	o.Config.Addresses = o.Config.Addresses[:1]
	o.Config.Masquerade = o.Config.Masquerade[:1]
	o.Device = next.Device
	next.Do = "prefixes"
	next.ID = o.ID
	gw.must(o)
	gw.must(next)
	gw.expectReachesLAN("1")
	if state := n.state(); strings.Contains(state, "10.101.") {
		t.Errorf("the former prefix is left:\n%s", state)
	}
	handles := n.in("nft", "-at", "list", "ruleset")
	gw.must(next)
	if n.in("nft", "-at", "list", "ruleset") != handles {
		t.Error("the table was written again though nothing differed")
	}
	gw.must(helperRequest{Do: "close", ID: "1"})
	if gw.do(next).Error == "" {
		t.Error("SetPrefixes after Close: no error")
	}
	n.expectState("after Close", before)
}

func TestTUNForwardingWasOn(t *testing.T) {
	n := newTestNet(t)
	n.set("net.ipv4.ip_forward", "1")
	n.set("net.ipv6.conf.all.forwarding", "1")
	before := n.state()
	gw := startHelper(t, n.gw)
	gw.must(openRequest(t, 1))
	gw.must(helperRequest{Do: "close", ID: "1"})
	n.expectState("after Close", before)
	n.expectForwarding("after Close", "1", "1")
}

func TestTUNKilled(t *testing.T) {
	n := newTestNet(t)
	before := n.state()
	lan := startHelper(t, n.lan)
	gw := startHelper(t, n.gw)
	lan.must(helperRequest{Do: "serve"})
	o := openRequest(t, 1)
	gw.must(o)
	gw.kill()
	n.expectForwarding("after kill -9", "1", "1")
	if n.in("nft", "list", "tables") == "" {
		t.Error("after kill -9: no table left, so there is nothing to test")
	}

	// The gateway comes back with only IPv4, and under another name. Open must undo the rest.
	onlyIPv4 := o
	onlyIPv4.Config.Addresses = o.Config.Addresses[:1]
	onlyIPv4.Config.Masquerade = o.Config.Masquerade[:1]
	onlyIPv4.Config.Name = "gm"
	gw = startHelper(t, n.gw)
	gw.must(onlyIPv4)
	n.expectForwarding("opened for IPv4 only after kill -9", "1", "0")
	if got := n.in("nft", "list", "tables"); got != "table inet gatemesh-gm" {
		t.Errorf("after kill -9 and Open, the tables are %q, want only gatemesh-gm", got)
	}
	gw.expectSource("over IPv4", lan4, "192.0.2.1")
	gw.must(helperRequest{Do: "close", ID: "1"})
	n.expectState("after Close", before)
	expectNoRecord(t, o)
}

// A record of another boot or namespace changes nothing here.
func TestTUNForeignRecord(t *testing.T) {
	n := newTestNet(t)
	n.set("net.ipv4.ip_forward", "1")
	gw := startHelper(t, n.gw)
	for name, record := range map[string]string{
		"boot":      `{"namespace":"boot-x-1","table":"gatemesh0","interface":"gatemesh0","changes":["net/ipv4/ip_forward=0,1"]}`,
		"torn":      `{"namespace":`,
		"malicious": `{"namespace":"x","interface":"../x","changes":["kernel/panic=0,1"]}`,
	} {
		o := openRequest(t, 1)
		if err := os.WriteFile(filepath.Join(o.Config.StateDir, recordName), []byte(record), 0o600); err != nil {
			t.Fatal(err)
		}
		gw.must(o)
		gw.must(helperRequest{Do: "close", ID: "1"})
		if v4, _ := n.forwarding(); v4 != "1" {
			t.Errorf("with the %s record, forwarding was switched off", name)
		}
		expectNoRecord(t, o)
	}
	if !strings.Contains(gw.stderr.String(), "unreadable") {
		t.Error("nothing was logged of a torn record")
	}
}

// One namespace, several gateways: forwarding stays on until the last is gone,
// whichever that is, and also after others were killed.
func TestTUNNeighbours(t *testing.T) {
	tests := []struct {
		name  string
		steps string // each is an action and the number of a gateway
	}{
		{"first leaves first", "open 1, open 2, close 1, close 2"},
		{"last leaves first", "open 1, open 2, close 2, close 1"},
		{"first is killed and comes back", "open 1, open 2, kill 1, open 1, close 1, close 2"},
		{"first is killed and comes back last", "open 1, open 2, kill 1, open 1, close 2, close 1"},
		{"first is killed for good", "open 1, open 2, kill 1, close 2"},
		{"second came after a kill", "open 1, kill 1, open 2, open 1, close 1, close 2"},
		{"third came after a kill", "open 1, kill 1, open 2, open 1, open 3, close 1, close 3, close 2"},
		{"killed one took the other's name", "open 1, kill 1, open 2, open 1, close 2, close 1"},
	}
	for _, test := range testenv.Size(tests[len(tests)-1:], tests) {
		t.Run(test.name, func(t *testing.T) {
			n := newTestNet(t)
			n.set("net.ipv4.conf.all.accept_redirects", "0")
			before := n.state()
			lan := startHelper(t, n.lan)
			lan.must(helperRequest{Do: "serve"})
			requests := map[string]helperRequest{"1": openRequest(t, 1), "2": openRequest(t, 2), "3": openRequest(t, 3)}
			running := make(map[string]*helperProcess)
			for step := range strings.SplitSeq(test.steps, ", ") {
				action, id, _ := strings.Cut(step, " ")
				switch action {
				case "open":
					running[id] = startHelper(t, n.gw)
					running[id].must(requests[id])
				case "close":
					running[id].must(helperRequest{Do: "close", ID: id})
					expectNoRecord(t, requests[id])
					delete(running, id)
				case "kill":
					running[id].kill()
					delete(running, id)
				}
				for id, h := range running {
					h.expectReachesLAN(id)
				}
			}
			// A killed gateway's own table waits for its next start.
			if test.name == "first is killed for good" {
				n.in("nft", "delete", "table", "inet", "gatemesh0")
			}
			n.expectState("after the last is gone", before)
		})
	}
}

// Changes that other programs make while the gateway runs do not fail Close, and Close does not undo them.
func TestTUNMeddling(t *testing.T) {
	n := newTestNet(t)
	gw := startHelper(t, n.gw)
	o := openRequest(t, 1)
	gw.must(o)
	n.in("nft", "flush", "ruleset")
	n.in("nft", "add", "table", "inet", "theirs")
	n.set("net.ipv4.ip_forward", "0")
	n.set("net.ipv4.conf.g0.forwarding", "1")
	gw.must(helperRequest{Do: "close", ID: "1"})
	if got := n.in("nft", "list", "tables"); got != "table inet theirs" {
		t.Errorf("after Close, the tables are %q, want only theirs", got)
	}
	if got := n.in("cat", "/proc/sys/net/ipv4/conf/g0/forwarding"); got != "1" {
		t.Errorf("after Close, forwarding of g0 is %s, want the 1 that another program has set", got)
	}
	n.expectForwarding("after Close", "0", "0")
	expectNoRecord(t, o)
}

// Another gateway that is frozen with the lock does not keep Close from undoing what this one did.
func TestTUNClosesWithoutTheLock(t *testing.T) {
	n := newTestNet(t)
	before := n.state()
	gw := startHelper(t, n.gw)
	o := openRequest(t, 1)
	o.Limit = time.Millisecond
	gw.must(o)
	if a := gw.do(helperRequest{Do: "close locked", ID: "1"}); !strings.Contains(a.Error, "another process holds it") {
		t.Errorf("Close = %q, want an error that says that another process holds the lock", a.Error)
	}
	n.expectState("after Close without the lock", before)
	expectNoRecord(t, o)
}

// A user without privileges can lock the file of the namespace, but that is not the gateways' lock.
func TestLocalUserCannotTakeTheLock(t *testing.T) {
	testenv.NeedPrograms(t, "unshare", "setpriv", "mount", "flock")
	n := newTestNet(t)
	user := []string{"flock", "--no-fork", "/proc/self/ns/net", "setpriv", "--reuid=65534"}
	if a := startHelper(t, n.gw, slices.Concat([]string{"unshare", "-m"}, openToAll, user)...).do(helperRequest{Do: "lock"}); a.Error == "" {
		t.Error("a user without privileges has taken the lock")
	}
	startHelper(t, n.gw).must(openRequest(t, 1))
}

// Some kernels refuse the user also without an owner, so the test looks at the owner too.
func TestLocalUserCannotAttachQueue(t *testing.T) {
	testenv.NeedPrograms(t, "unshare", "setpriv", "mount")
	n := newTestNet(t)
	gw := startHelper(t, n.gw)
	gw.must(openRequest(t, 1))
	link := n.in("ip", "-d", "link", "show", "gatemesh0")
	for _, want := range []string{"multi_queue", " user root "} {
		if !strings.Contains(link, want) {
			t.Errorf("the interface is %q, want %q in it", link, want)
		}
	}
	user := startHelper(t, n.gw, slices.Concat([]string{"unshare", "-m"}, openToAll, []string{"setpriv", "--reuid=65534"})...)
	if a := user.do(helperRequest{Do: "attach"}); a.Error != unix.EPERM.Error() {
		t.Errorf("a user without privileges attaches a queue with the error %q, want EPERM", a.Error)
	}
}

// A host that has its IPv6 route from router advertisements keeps it, and hears the next.
func TestTUNKeepsRouterAdvertisements(t *testing.T) {
	n := newTestNet(t)
	n.set("net.ipv6.conf.g0.accept_ra", "1")
	lan := startHelper(t, n.lan)
	gw := startHelper(t, n.gw)
	route := func() string { return n.in("ip", "-6", "route", "show", "default") }
	advertise := func(when string) {
		t.Helper()
		var a helperReply
		for range 100 {
			a = lan.do(helperRequest{Do: "advertise"}) // fails until the cable is up
			if strings.Contains(route(), "via fe80::2 dev g0 proto ra") {
				return
			}
		}
		t.Errorf("%s: router advertisements add no route (last error of the sender: %q)", when, a.Error)
	}
	advertise("before")
	before := n.state()
	gw.must(openRequest(t, 1))
	if !strings.Contains(route(), "via fe80::2 dev g0 proto ra") {
		t.Errorf("after Open, the default route is %q, want the advertised route", route())
	}
	n.in("ip", "-6", "route", "del", "default")
	advertise("while forwarding")
	gw.must(helperRequest{Do: "close", ID: "1"})
	expiry := regexp.MustCompile(`expires \d+sec`)
	if diff := cmp.Diff(expiry.ReplaceAllString(before, ""), expiry.ReplaceAllString(n.state(), "")); diff != "" {
		t.Errorf("after Close: host differs from before:\n%s", diff)
	}
}

func TestTUNWithoutIPv6(t *testing.T) {
	n := newTestNet(t)
	n.set("net.ipv6.conf.all.disable_ipv6", "1")
	n.set("net.ipv6.conf.default.disable_ipv6", "1")
	before := n.state()
	lan := startHelper(t, n.lan)
	gw := startHelper(t, n.gw)
	lan.must(helperRequest{Do: "serve"})
	gw.must(openRequest(t, 1))
	n.expectForwarding("IPv6 disabled", "1", "0")
	gw.expectSource("over IPv4", lan4, "192.0.2.1")
	if !strings.Contains(gw.stderr.String(), "IPv6 is disabled") {
		t.Error("no warning that devices get no IPv6")
	}
	gw.must(helperRequest{Do: "close", ID: "1"})
	n.expectState("after Close", before)
}

// nobody runs a helper without root, but with the capability that Open needs.
var nobody = []string{"setpriv", "--reuid=65534", "--inh-caps=+net_admin", "--ambient-caps=+net_admin"}

// inShell runs shell commands before a helper.
func inShell(before string) []string { return []string{"sh", "-c", before + ` && exec "$0" "$@"`} }

// openToAll makes /dev/net/tun as udev does, open to every user. Some machines keep it to root.
var openToAll = inShell("mount -t tmpfs none /dev/net && mknod -m 666 /dev/net/tun c 10 200")

// If Open fails, it returns the reason and leaves the host unchanged.
func TestTUNErrors(t *testing.T) {
	testenv.NeedPrograms(t, "unshare", "setpriv", "mount")
	n := newTestNet(t)
	n.in("ip", "tuntap", "add", "taken", "mode", "tap")
	before := n.state()
	for _, test := range []struct {
		name         string
		prefix       []string
		change       func(*Config)
		want         string
		noPermission bool
	}{
		{
			name:         "no capability",
			prefix:       []string{"setpriv", "--inh-caps=-net_admin", "--bounding-set=-net_admin"},
			want:         "CAP_NET_ADMIN",
			noPermission: true,
		},
		{
			name:         "no device",
			prefix:       inShell("mount -t tmpfs none /dev/net"),
			want:         "/dev/net/tun",
			noPermission: true,
		},
		{
			name:         "device closed to us",
			prefix:       append(inShell("mount -t tmpfs none /dev/net && mknod -m 600 /dev/net/tun c 10 200"), nobody...),
			want:         "/dev/net/tun",
			noPermission: true,
		},
		{
			name:         "read-only settings",
			prefix:       inShell("mount --bind /proc/sys /proc/sys && mount -o remount,bind,ro /proc/sys"),
			want:         "or set net.ipv4.ip_forward and",
			noPermission: true,
		},
		{
			name:   "state directory closed to us",
			prefix: slices.Concat(openToAll, nobody),
			change: func(c *Config) { c.StateDir = "/root" },
			want:   "record changes to the host",
		},
		{
			name:   "name taken",
			change: func(c *Config) { c.Name = "taken" },
			want:   "create interface taken",
		},
		{
			name:   "no state directory",
			change: func(c *Config) { c.StateDir = "/nowhere" },
			want:   "record changes to the host",
		},
		{
			name:   "address given twice",
			change: func(c *Config) { c.Addresses = slices.Concat(c.Addresses, c.Addresses[:1]) },
			want:   "add address 10.101.0.1/16 to gatemesh0",
		},
		{
			name:   "config",
			change: func(c *Config) { c.MTU = 100 },
			want:   "MTU 100",
		},
	} {
		t.Run(test.name, func(t *testing.T) {
			prefix := test.prefix
			if prefix != nil { // a /tmp and mounts of its own
				prefix = append([]string{"unshare", "-m"}, prefix...)
			}
			h := startHelper(t, n.gw, prefix...)
			o := openRequest(t, 1)
			if test.change != nil {
				test.change(&o.Config)
			}
			a := h.do(o)
			if !strings.Contains(a.Error, test.want) {
				t.Errorf("Open = %q, want an error that contains %q", a.Error, test.want)
			}
			if a.NoPermission != test.noPermission {
				t.Errorf("Open = %q, which wraps ErrNoPermission: %t, want %t", a.Error, a.NoPermission, test.noPermission)
			}
			if a.Unsupported {
				t.Errorf("Open = %q, want an error that does not wrap ErrUnsupported", a.Error)
			}
			if strings.Contains(a.Error, "\n") {
				t.Errorf("Open = %q, want an error of one line", a.Error)
			}
			n.expectState("after the error", before)
			if test.change == nil {
				expectNoRecord(t, o)
			}
		})
	}
}

func TestTUNNeedsNoPrograms(t *testing.T) {
	n := newTestNet(t)
	before := n.state()
	startHelper(t, n.lan).must(helperRequest{Do: "serve"})
	gw := startHelper(t, n.gw, "env", "PATH=/nowhere")
	gw.must(openRequest(t, 1))
	gw.expectReachesLAN("1")
	gw.must(helperRequest{Do: "close", ID: "1"})
	n.expectState("after Close", before)
}

// No root but CAP_NET_ADMIN, as a service manager gives it, is enough.
func TestTUNWithoutRoot(t *testing.T) {
	testenv.NeedPrograms(t, "unshare", "setpriv", "mount")
	n := newTestNet(t)
	before := n.state()
	o := openRequest(t, 1)
	dir, err := os.MkdirTemp("", "gatemesh")
	if err != nil {
		t.Fatal(err)
	}
	defer os.RemoveAll(dir)
	if err := os.Chown(dir, 65534, -1); err != nil {
		t.Fatal(err)
	}
	o.Config.StateDir = dir
	lan := startHelper(t, n.lan)
	gw := startHelper(t, n.gw, slices.Concat([]string{"unshare", "-m"}, openToAll, nobody)...)
	lan.must(helperRequest{Do: "serve"})
	gw.must(o)
	gw.expectReachesLAN("1")
	gw.must(helperRequest{Do: "close", ID: "1"})
	n.expectState("after Close", before)
	expectNoRecord(t, o)
}

// Open works in the thread's namespace; Close ends its goroutines although
// nobody takes events.
func TestTUNLeavesNothing(t *testing.T) {
	testenv.NeedKernel(t)
	ignore := goleak.IgnoreCurrent()
	runtime.LockOSThread() // for ever: the thread ends with the test
	ns, err := netns.New()
	if err != nil {
		t.Fatal(err)
	}
	defer ns.Close()
	tun, err := Open(openRequest(t, 1).Config)
	if err != nil {
		t.Fatal(err)
	}
	link, err := netlink.LinkByName("gatemesh0")
	if err != nil {
		t.Fatal(err)
	}
	for i := range 20 { // each is an event
		if err := netlink.LinkSetMTU(link, 1400+i); err != nil {
			t.Fatal(err)
		}
	}
	if err := tun.Close(); err != nil {
		t.Error(err)
	}
	for range tun.Events() { // is closed
	}
	if _, err := tun.Read([][]byte{make([]byte, 1<<16)}, []int{0}, 0); err == nil {
		t.Error("Read after Close: no error")
	}
	if err := goleak.Find(ignore); err != nil {
		t.Error(err)
	}
}

func TestOverlappingRoutes(t *testing.T) {
	n := newTestNet(t)
	for _, route := range []string{
		"default via 192.0.2.2",
		"0.0.0.0/1 via 192.0.2.2",
		"100.100.0.0/16 via 192.0.2.2",
		"100.64.7.0/24 via 192.0.2.2 table 52",
		"blackhole 100.65.0.0/16",
		"198.51.100.0/24 via 192.0.2.2",
		"10.0.0.0/8 via 192.0.2.2",
		"default via 2001:db8::2",
		"fd00:1::/64 via 2001:db8::2",
	} {
		n.in("ip", append([]string{"route", "add"}, strings.Fields(route)...)...)
	}
	n.in("ip", "address", "add", "100.70.0.1/32", "dev", "lo")
	gw := startHelper(t, n.gw)
	for prefix, want := range map[string][]string{
		"100.64.0.0/10":   {"100.64.7.0/24 via 192.0.2.2 dev g0 table 52", "100.65.0.0/16 type 6", "100.100.0.0/16 via 192.0.2.2 dev g0", "own address 100.70.0.1 dev lo"},
		"10.9.0.0/16":     {"10.0.0.0/8 via 192.0.2.2 dev g0"},
		"192.0.2.0/25":    {"192.0.2.0/24 dev g0", "own address 192.0.2.1 dev g0"},
		"172.16.0.0/12":   nil,
		"fd00:1::/48":     {"fd00:1::/64 via 2001:db8::2 dev g0"},
		"fd00:2::/48":     nil,
		"2001:db8::/32":   {"2001:db8::/64 dev g0"},
		"203.0.113.0/24":  nil,
		"255.255.255.0/8": {},
	} {
		p := netip.MustParsePrefix(prefix)
		got := gw.must(helperRequest{Do: "overlap", Prefix: p}).Routes
		slices.Sort(got)
		slices.Sort(want)
		if !slices.Equal(got, want) {
			t.Errorf("OverlappingRoutes(%s) = %q, want %q", prefix, got, want)
		}
	}
}
