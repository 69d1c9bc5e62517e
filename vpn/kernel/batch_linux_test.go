package kernel

import (
	"errors"
	"flag"
	"fmt"
	"net/netip"
	"os"
	"os/exec"
	"runtime"
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
	"golang.org/x/sys/unix"

	"gatemesh/internal/testenv"
)

var update = flag.Bool("update", false, "write the rules in testdata/gatemesh.nft")

// enterNamespace moves the test, and the programs that it starts, into an empty network namespace.
func enterNamespace(t *testing.T) {
	t.Helper()
	testenv.NeedKernel(t)
	testenv.NeedPrograms(t, "nft")
	t.Parallel()
	runtime.LockOSThread() // for ever: the thread ends with the test
	if err := unix.Unshare(unix.CLONE_NEWNET); err != nil {
		t.Fatal(err)
	}
}

func runNft(t *testing.T, script string) string {
	t.Helper()
	cmd := exec.Command("nft", "-f", "-")
	cmd.Stdin = strings.NewReader(script + "\n")
	out, err := cmd.CombinedOutput()
	if err != nil {
		t.Fatalf("nft: %v: %.2000s", err, out)
	}
	return string(out)
}

// goldenTable returns testdata/gatemesh.nft: the declaration of the table, and the rules of everyRule.
func goldenTable(t *testing.T) (declaration, rules string) {
	t.Helper()
	text, err := os.ReadFile("testdata/gatemesh.nft")
	declaration, rules, ok := strings.Cut(string(text), "\n}\n")
	if !ok {
		t.Fatalf("testdata/gatemesh.nft declares no table: %v", err)
	}
	return declaration + "\n}\n", rules
}

func (l ruleList) script() string {
	var b strings.Builder
	for _, r := range l {
		fmt.Fprintf(&b, "add rule inet gatemesh0 %s %s comment %q\n", r.chain, r.text, r.comment)
	}
	return b.String()
}

// everyRule returns the rules for a host that needs every kind.
func everyRule() ruleList {
	c := Config{
		Name: "gatemesh0", Addresses: mustPrefixes("100.64.0.1/10 fd00:1::1/64"), Masquerade: mustPrefixes("100.64.0.0/10 fd00:1::/64"),
		Outside: mustPrefixes("100.100.0.0/17"), Port: 51820,
		Networks: Networks{
			Branches: mustPrefixes("10.20.0.0/24 10.20.1.0/24 10.30.0.0/23 fd00:20::/48"), Kept: mustPrefixes("10.30.1.0/24"),
			ByDevice: [][]netip.Prefix{mustPrefixes("10.20.0.0/24 10.20.1.0/24"), mustPrefixes("10.30.0.0/23 fd00:20::/48")},
			Routed:   mustPrefixes("192.0.2.0/24 2001:db8::/64"),
			NATAddresses: []NATAddress{
				{netip.MustParseAddr("10.99.0.250"), mustPrefixes("10.99.0.0/24 fd99::/64")},
				{netip.MustParseAddr("fd99::250"), mustPrefixes("10.99.0.0/24 fd99::/64")},
			},
		},
	}
	links := hostLinks{
		bridges:   []string{"docker0", "virbr0", `odd"name`},
		guests:    []guest{{"docker0", "ipv4"}, {"virbr0", "ipv4"}, {"virbr0", "ipv6"}},
		addresses: map[string][]netip.Addr{"eth0": {netip.MustParseAddr("192.0.2.1")}},
	}
	changes := []sysctlChange{
		{"net/ipv4/ip_forward", "0", "1"}, {"net/ipv4/conf/eth1/forwarding", "1", "1"}, {"net/ipv6/conf/all/forwarding", "0", "1"},
	}
	return slices.Concat(replyRules(), transitRules(ForwardAuto, changes, links, "boot"), guestRules(links), otherExitRules(c.Networks, links),
		tunnelRules(c), flowRules(c, flowLimits{8192, 32768}))
}

func TestGoldenTable(t *testing.T) {
	declaration, want := goldenTable(t)
	got := everyRule().script()
	if *update {
		if err := os.WriteFile("testdata/gatemesh.nft", []byte(declaration+got), 0o644); err != nil {
			t.Fatal(err)
		}
	} else if diff := cmp.Diff(want, got); diff != "" {
		t.Errorf("the rules differ from testdata/gatemesh.nft; if that is intended, run the test with -update:\n%s", diff)
	}
}

// scattered returns n prefixes of each family, of which no two touch.
func scattered(n int) (prefixes []netip.Prefix) {
	for i := range n {
		high, low := byte(i>>8), byte(i)
		prefixes = append(prefixes,
			netip.PrefixFrom(netip.AddrFrom4([4]byte{10, high, low, 0}), 25), netip.PrefixFrom(netip.AddrFrom16([16]byte{0xfd, high, low}), 64))
	}
	return prefixes
}

// The kernel has the same table from our messages as from the program nft and the texts of the rules.
func TestTableEqualsItsText(t *testing.T) {
	var edges ruleList
	for _, prefixes := range []string{
		"0.0.0.0/0 ::/0", "10.0.0.1/32 fd00::1/128", "10.1.2.3/9 fd00::1/7", "0.0.0.0/0 10.0.0.0/8 ::/0 fd00::/8",
		"0.0.0.0/8 255.0.0.0/8 ::/16 ffff::/16", "10.0.0.0/8 10.1.0.0/16 11.0.0.0/8 12.0.0.0/8 10.0.0.0/8", "10.0.0.1/32 10.0.0.3/32",
	} {
		for _, f := range ipFamilies {
			edges.add("inner", "edge", f.in(saddr, mustPrefixes(prefixes)), f.notIn(daddr, mustPrefixes(prefixes)), drop)
		}
	}
	branches := Config{Name: "gatemesh0", Networks: Networks{ByDevice: slices.Collect(slices.Chunk(scattered(512), 4))}}
	for name, rules := range map[string]ruleList{
		"every rule":    everyRule(),
		"edges":         edges,
		"many elements": tunnelRules(Config{Name: "gatemesh0", Networks: Networks{Routed: scattered(2500)}}),
		"many rules":    flowRules(branches, flowLimits{8192, 32768}),
	} {
		t.Run(name, func(t *testing.T) {
			enterNamespace(t)
			declaration, _ := goldenTable(t)
			runNft(t, declaration+rules.script())
			want := runNft(t, "list ruleset")
			runNft(t, "flush ruleset")
			n := newNAT("gatemesh0")
			if err := n.install(rules); err != nil {
				t.Fatal(err)
			}
			if diff := cmp.Diff(want, runNft(t, "list ruleset")); diff != "" {
				t.Errorf("-nft +netlink:\n%.4000s", diff)
			}
			if !n.holds(rules) {
				t.Error("the table is not recognized when it is read back")
			}
		})
	}
}

func TestRefusedTableChangesNothing(t *testing.T) {
	enterNamespace(t)
	n := newNAT("gatemesh0")
	if err := n.install(everyRule()); err != nil {
		t.Fatal(err)
	}
	before := runNft(t, "list ruleset")
	one := func(chain string, terms ...term) (l ruleList) { l.add(chain, "bad", terms...); return l }
	invalid := []netip.Prefix{netip.PrefixFrom(netip.IPv4Unspecified(), 33)}
	for name, rules := range map[string]ruleList{
		"first rule":            slices.Concat(one("inner", jump("missing")), everyRule()),
		"last rule":             slices.Concat(everyRule(), one("missing", drop)),
		"more errors than fit":  slices.Repeat(one("missing", drop), 5000),
		"only the whole is bad": slices.Concat(everyRule(), one("inner", masquerade)), // NAT in a chain that a filter jumps to
		"invalid prefix":        one("inner", ipFamilies[0].in(saddr, invalid), accept),
	} {
		err := n.install(rules)
		if err == nil || strings.Contains(err.Error(), "\n") || errors.Is(err, ErrUnsupported) {
			t.Errorf("%s: error %q, want one line that is not ErrUnsupported", name, err)
		}
		if name == "more errors than fit" && !errors.Is(err, unix.ENOENT) {
			t.Errorf("%s: error %q, want the first error, ENOENT", name, err)
		}
		if runNft(t, "list ruleset") != before {
			t.Fatalf("%s: the table has changed", name)
		}
	}
	if err := errors.Join(checkNftables(), n.checkFlowRules()); err != nil || runNft(t, "list ruleset") != before {
		t.Errorf("the checks fail or change the ruleset: %v", err)
	}
	if n.replacement(one("missing", drop)).check() == nil {
		t.Error("a bad rule passes the check")
	}
}

// The kernel answers a missing chain as it answers a missing module, with ENOENT.
func TestCheckReportsUnsupported(t *testing.T) {
	enterNamespace(t)
	for want, r := range map[unix.Errno]term{unix.ENOENT: jump("missing"), unix.EOPNOTSUPP: jump("output")} {
		var rules ruleList
		rules.add("inner", "bad", r)
		if err := checkRules(rules); !errors.Is(err, ErrUnsupported) || !errors.Is(err, want) {
			t.Errorf("%s: error %v, want ErrUnsupported and %v", r.text, err, want)
		}
	}
}

func TestEnsureAdoptsTable(t *testing.T) {
	enterNamespace(t)
	rules, n := everyRule(), newNAT("gatemesh0")
	if err := newNAT("gatemesh0").install(rules); err != nil {
		t.Fatal(err)
	}
	for _, rules := range []ruleList{rules, rules[1:]} {
		if damaged, err := n.ensure(Config{}, rules); damaged || err != nil || len(n.written) != len(rules) {
			t.Errorf("damaged %v, error %v, %d of %d rules are known", damaged, err, len(n.written), len(rules))
		}
	}
}

func TestDescribeTable(t *testing.T) {
	enterNamespace(t)
	if err := newNAT("gatemesh0").install(everyRule()); err != nil {
		t.Fatal(err)
	}
	runNft(t, `flush chain inet gatemesh0 output; add rule inet gatemesh0 output ip saddr 10.77.7.7 drop comment "theirs"`)
	runNft(t, `add chain inet gatemesh0 added { type filter hook forward priority 0; policy drop; }
		add table inet other; add chain inet other elsewhere`)
	lines, err := describeTable(Status{Interface: "gatemesh0", RuleTexts: everyRule().texts()})
	got := strings.Join(lines, "\n")
	for _, want := range []string{
		"oifname != gatemesh0 masquerade # NAT", ", 0 packets", "chain inner\n", "chain added, policy drop",
		"output, policy accept\n\ta rule that this gateway has not written\nchain",
	} {
		if err != nil || !strings.Contains(got, want) {
			t.Errorf("no %q: %v\n%s", want, err, got)
		}
	}
	if strings.Contains(got, "elsewhere") {
		t.Errorf("a chain of another table is listed:\n%s", got)
	}
}
