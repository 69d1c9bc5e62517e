package host

import (
	"fmt"
	"maps"
	"net"
	"net/netip"
	"runtime"
	"slices"
	"strings"
	"testing"

	"github.com/google/nftables"
	"github.com/vishvananda/netlink"
	"go4.org/netipx"
	"golang.org/x/sys/unix"

	"gatemesh/internal/netmon"
	"gatemesh/internal/testenv"
	"gatemesh/vpn/host/nft"
)

// inNamespace moves the test into an empty network namespace.
func inNamespace(t *testing.T) {
	testenv.NeedKernel(t)
	t.Parallel()
	runtime.LockOSThread() // for good: the thread ends with the test
	must(t, unix.Unshare(unix.CLONE_NEWNET))
}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// testHost is a Host and its interface.
type testHost struct {
	*Host
	t *testing.T
}

func openTestHost(t *testing.T, name string, p Plan) testHost {
	t.Helper()
	must(t, netlink.LinkAdd(&netlink.Tuntap{LinkAttrs: netlink.LinkAttrs{Name: name}, Mode: netlink.TUNTAP_MODE_TUN}))
	h, err := Open(Config{Interface: name, Table: "test-" + name, Shared: "test-"}, func(State) Plan { return p })
	must(t, err)
	t.Cleanup(h.unsubscribe)
	return testHost{h, t}
}

// crash does what the kernel does for a killed process.
func (o testHost) crash() { must(o.t, netlink.LinkDel(o.link())) }

func (o testHost) close() {
	must(o.t, o.Close())
	o.crash()
}

// expectHost checks for which IP versions the host forwards, and which nft tables it has. Both are lists with spaces.
func expectHost(t *testing.T, when, forwarding, tables string) {
	t.Helper()
	values := ReadSysctls()
	for _, family := range []string{"ipv4", "ipv6"} {
		want := "0"
		if strings.Contains(forwarding, family) {
			want = "1"
		}
		if got := values[ForwardingKey(family)]; got != want {
			t.Errorf("%s: %s = %q, want %q", when, ForwardingKey(family), got, want)
		}
	}
	saved, err := readSaved("")
	must(t, err)
	if got := strings.Join(slices.Sorted(maps.Keys(saved)), " "); got != tables {
		t.Errorf("%s: the tables are %q, want %q", when, got, tables)
	}
}

// Plan.Lasting.Table exists while no plan is in place, until Clean.
func TestLastingTable(t *testing.T) {
	inNamespace(t)
	p := Plan{Lasting: Lasting{Table: nft.Table{Name: "lasting"}}}
	o := openTestHost(t, "a", p)
	expectHost(t, "after Open", "", "test-a")
	o.close()
	expectHost(t, "after Close", "", "lasting")
	openTestHost(t, "a", p).crash()
	expectHost(t, "after a restart", "", "test-a")

	must(t, netlink.LinkAdd(&netlink.Tuntap{LinkAttrs: netlink.LinkAttrs{Name: "a"}, Mode: netlink.TUNTAP_MODE_TUN}))
	bad := p
	bad.Table.Rules.Add("missing", "bad", nft.Drop)
	if _, err := Open(Config{Interface: "a", Table: "test-a"}, func(State) Plan { return bad }); err == nil {
		t.Fatal("a bad table is accepted")
	}
	expectHost(t, "after a crash and a failed start", "", "lasting")
	must(t, Clean(Config{Shared: "test-"}, func(State) Plan { return p }, func() error { return nil }))
	expectHost(t, "after Clean", "", "")
}

// A setting stays for as long as a process needs it, whichever process has changed it.
func TestHostsShareChanges(t *testing.T) {
	inNamespace(t)
	onlyIPv4 := Plan{Sysctls: map[string]string{ForwardingKey("ipv4"): "1"}}
	both := Plan{Sysctls: map[string]string{ForwardingKey("ipv4"): "1", ForwardingKey("ipv6"): "1"}}
	a := openTestHost(t, "a", both)
	b := openTestHost(t, "b", onlyIPv4)
	b.Check()
	expectHost(t, "with both", "ipv4 ipv6", "test-a test-b")
	a.close()
	expectHost(t, "before the second has noticed", "ipv4 ipv6", "test-b") // no gap
	b.Check()
	expectHost(t, "after the first has left", "ipv4", "test-b")
	openTestHost(t, "c", both).close() // before b has seen its table
	expectHost(t, "after a third has left", "ipv4", "test-b")
	b.close()
	expectHost(t, "after the last has left", "", "")
}

// A process in a container may inherit a change that it neither needs nor can undo.
func TestReadOnlySettings(t *testing.T) {
	inNamespace(t)
	a := openTestHost(t, "a", Plan{Sysctls: map[string]string{ForwardingKey("ipv6"): "1"}})
	b := openTestHost(t, "b", Plan{})
	a.close()
	must(t, unix.Unshare(unix.CLONE_NEWNS))
	must(t, unix.Mount("", "/", "", unix.MS_REC|unix.MS_PRIVATE, ""))
	must(t, unix.Mount(sysctlDir, sysctlDir, "", unix.MS_BIND, ""))
	must(t, unix.Mount("", sysctlDir, "", unix.MS_BIND|unix.MS_REMOUNT|unix.MS_RDONLY, ""))
	must(t, nft.Remove("test-b"))
	for range failureLimit {
		b.Check()
	}
	expectHost(t, "while read-only", "ipv6", "test-b")
	r := b.Result()
	if r.Fault != nil {
		t.Errorf("while read-only, Result().Fault = %v, want nil", r.Fault)
	}
	if !HasKey(r.Changes, ForwardingKey("ipv6")) {
		t.Errorf("while read-only, Result().Changes = %v, want IPv6 forwarding among them", r.Changes)
	}

	must(t, unix.Unmount(sysctlDir, 0))
	b.Check()
	expectHost(t, "when writable again", "", "test-b")
}

func TestGroupOfTheAdministratorStays(t *testing.T) {
	inNamespace(t)
	o := openTestHost(t, "a", Plan{})
	must(t, netlink.LinkSetGroup(o.link(), 7))
	o.Check()
	link, err := netlink.LinkByName("a")
	must(t, err)
	if got := link.Attrs().Group; got != 7 {
		t.Errorf("after Check, the link group is %d, want 7", got)
	}
}

func TestTableInPlaceIsAdopted(t *testing.T) {
	inNamespace(t)
	table := nft.Table{Name: "test", Chains: []nftables.Chain{{Name: "c"}}}
	table.Rules.Add("c", "first", nft.Drop)
	table.Rules.Add("c", "second", nft.Accept)
	must(t, table.Install())
	h := newHost(Config{}, nil)
	for round := range 2 { // the second round has one rule less
		if damaged, err := h.setTable(table, Plan{}); damaged || err != nil {
			t.Errorf("round %d: setTable = %v, %v; want false, nil", round, damaged, err)
		}
		if got, want := len(h.table.Rules), len(table.Rules); got != want {
			t.Errorf("round %d: the Host knows %d rules, want %d", round, got, want)
		}
		table.Rules = table.Rules[1:]
	}
}

// Of a large routing table, the state has only default and watched routes, and changes of the others cause no check.
func TestLargeRoutingTable(t *testing.T) {
	inNamespace(t)
	must(t, netlink.LinkSetUp(&netlink.Device{LinkAttrs: netlink.LinkAttrs{Index: 1}}))
	add := func(dst string, router byte) {
		must(t, netlink.RouteAdd(&netlink.Route{Dst: netipx.PrefixIPNet(netip.MustParsePrefix(dst)), Gw: net.IPv4(127, 0, 0, router)}))
	}
	add("0.0.0.0/0", 2)
	add("172.16.0.0/12", 2)
	for i := range maxRemoteRoutes + 1 {
		add(fmt.Sprintf("10.%d.%d.0/24", i/256, i%256), 3)
	}
	o := openTestHost(t, "a", Plan{})
	expect := func(want string) {
		t.Helper()
		var got []netip.Prefix
		s := o.Result().State
		for _, r := range s.Routes {
			if r.Gw != nil {
				got = append(got, PrefixOf(r.Dst))
			}
		}
		if text := fmt.Sprint(len(got), got[:min(len(got), 3)], s.Routers); text != want {
			t.Errorf("the number of routes, the first routes, and the routers are %s, want %s", text, want)
		}
	}
	expect("1 [0.0.0.0/0] [{127.0.0.2 1} {127.0.0.3 1}]")
	must(t, o.Set(func(State) Plan { return Plan{Watched: []netip.Prefix{netip.MustParsePrefix("172.20.0.0/16")}} }))
	expect("2 [0.0.0.0/0 172.16.0.0/12] [{127.0.0.2 1} {127.0.0.3 1}]")

	o.unsubscribe()
	for e, want := range map[netmon.Event]bool{
		{}: true,
		{Remote: netip.MustParsePrefix("10.9.0.0/24"), Table: unix.RT_TABLE_MAIN}:   false,
		{Remote: netip.MustParsePrefix("10.9.0.0/24"), Table: 0x676d63}:             true,
		{Remote: netip.MustParsePrefix("172.20.1.0/24"), Table: unix.RT_TABLE_MAIN}: true,
		{Remote: netip.MustParsePrefix("2001:db8::/32"), Table: unix.RT_TABLE_MAIN}: true,
	} {
		o.changed = make(chan struct{}, 1)
		o.onEvent(e)
		if got := len(o.changed) > 0; got != want {
			t.Errorf("onEvent(%+v) causes a check: %v, want %v", e, got, want)
		}
	}
}
