package cluster

import (
	"errors"
	"net/netip"
	"reflect"
	"slices"
	"testing"

	"gatemesh/cluster/crdt"
	"gatemesh/internal/gateway"
)

var selectorTexts = map[string]string{ // what is written, and how it is shown; "": refused
	"anna": "anna", "device:anna:icmp": "anna:icmp", "device:any": "device:any", "device:tag:tcp": "device:tag:tcp",
	"device:10.0.0.1": "device:10.0.0.1", "tag:tcp": "tag:tcp", "gateways:tcp/8443": "gateways:tcp/8443",
	"network:servers:udp/53,tcp/3389,443,443,icmp": "network:servers:icmp,tcp/443,3389,udp/53",
	"any:tcp,tcp/8000-8100":                        "any:tcp,tcp/8000-8100",
	"group:ldap/cn=a b,dc=c:tcp/22":                "group:ldap/cn=a%20b,dc=c:tcp/22", "user:anna@example.org": "user:anna@example.org",
	"10.0.0.5/32:tcp/1": "10.0.0.5:tcp/1", "fd00::5:443": "fd00::5:443", "[fd00::/64]": "fd00::/64", "[fd00::5]:udp/53": "[fd00::5]:udp/53",

	"": "", "anna:": "", "anna:443": "", "anna:tcp/0": "", "anna:tcp/65536": "", "anna:tcp/2-1": "", "anna:icmp/8": "", "anna:icmp,80": "",
	"tag:": "", "tag:Big": "", "team:x:tcp": "", "group:": "", "user:ldap/": "", "user:%zz": "", "10.0.0.5/24": "", "10.0.0.0/33": "", "fd00::5:tcp/443": "", "[fd00::5": "", "[anna]": "",
	"fe80::1%eth0": "", "::ffff:10.0.0.1": "", "anna@1": "", "an na": "",
}

func TestParseSelector(t *testing.T) {
	for text, want := range selectorTexts {
		if s, err := ParseSelector(text); (err != nil) != (want == "") || (err == nil && s.String() != want) {
			t.Errorf("%q is read as %q, %v; want %q", text, s, err, want)
		}
	}
}

// A selector is stored as its text, which must mean the same when it is read again.
func FuzzParseSelector(f *testing.F) {
	for text := range selectorTexts {
		f.Add(text)
	}
	f.Fuzz(func(t *testing.T, text string) {
		s, err := ParseSelector(text)
		if err != nil {
			return
		}
		if again, err := ParseSelector(s.String()); err != nil || !reflect.DeepEqual(again, s) {
			t.Errorf("%q is %#v, but its text %q is %#v, %v", text, s, s, again, err)
		}
	})
}

func allowAll(from string) Rule {
	return must(NewRule(must(ParseSelector(from)), Selector{Kind: SelectAny}, "", ""))
}

func TestRuleIDStaysWithItsDevice(t *testing.T) {
	s, ctx := withPool(t, openReplica(t, 0), "10.0.0.0/24"), t.Context()
	id := add(t, s, "anna", testKey(0)).RuleIDOrNew()
	check(t, s.ChangeRules(ctx, RuleChange{Put: []Rule{allowAll("anna@" + id)}, Named: []Key{testKey(0)}}))
	check(t, s.RenameDevice(ctx, testKey(0), "berta"))
	must(s.RekeyDevice(ctx, testKey(0), testKey(1)))
	check(t, s.RestoreDevices(ctx, must(s.TakeDevices(ctx, []Key{testKey(1)}))))
	if d := must(s.Device(testKey(1))); d.RuleID != id {
		t.Errorf("the device has the ID %q, want %q", d.RuleID, id)
	}
	if d := add(t, s, "anna", testKey(0)); d.RuleID != "" {
		t.Errorf("who takes its old name and key has the ID %q", d.RuleID)
	}
	sound(t, s)
}

// In each round the less strict side writes last.
func TestPartitionEndsStrict(t *testing.T) {
	a, b, ctx, keys := withPool(t, openReplica(t, 0), "10.0.0.0/24"), openReplica(t, 1), t.Context(), []Key{testKey(0)}
	add(t, a, "anna", keys[0])
	check(t, a.ChangeTags(ctx, keys, []string{"admin", "staff"}, nil))
	converge(t, a, b)
	check(t, a.ChangeTags(ctx, keys, nil, []string{"admin"}))
	check(t, a.ChangeRules(ctx, RuleChange{Put: []Rule{allowAll("tag:staff")}, Defaults: Defaults{Devices: Deny}}))
	for _, tag := range []string{"x", "y", "z"} {
		check(t, b.ChangeTags(ctx, keys, []string{tag}, nil))
	}
	check(t, b.ChangeRules(ctx, RuleChange{Put: []Rule{allowAll("tag:staff")}, Defaults: Defaults{Networks: Deny}}))
	converge(t, a, b)
	for _, s := range []*Store{a, b} {
		book, tags := must(s.Rulebook()), must(s.Device(keys[0])).Tags
		if tags != "staff,x,y,z" || book.Defaults != (Defaults{Deny, Deny}) || len(book.Rules) != 1 || len(must(s.Conflicts())) > 0 {
			t.Errorf("tags %q, %+v, conflicts %+v", tags, book, must(s.Conflicts()))
		}
	}
}

func TestDefaultsOfNewAndImportedClusters(t *testing.T) {
	s := openReplica(t, 0)
	set := func(name, value string, want Defaults) {
		t.Helper()
		check(t, s.SetSettings(t.Context(), map[string][]byte{name: []byte(value)}))
		if got := must(s.Rulebook()).Defaults; got != want {
			t.Errorf("after %s = %s: %+v, want %+v", name, value, got, want)
		}
	}
	set(SettingJoins, "on", FirstDefaults)
	set(SettingImport, importBegun, Defaults{})
	set(settingDefaultNetworks, "maybe", Defaults{Allow, Deny})

	s = openReplica(t, 0)
	check(t, s.ChangeRules(t.Context(), RuleChange{Put: []Rule{allowAll("tag:a")}}))
	set(SettingImport, importBegun, FirstDefaults)
}

func TestRulesBesideOtherVersions(t *testing.T) {
	s, ctx, old, narrowed := openReplica(t, 0), t.Context(), allowAll("tag:a"), allowAll("tag:b")
	check(t, s.ChangeRules(ctx, RuleChange{Put: []Rule{old, narrowed}}))
	id := must(gateway.ParseID(narrowed.ID))
	check(t, s.update(ctx, func(t *tx) error { return t.Put(crdt.RefOf(KindRule, id[:]), "until", []byte("noon")) }))
	check(t, s.ChangeRules(ctx, RuleChange{Remove: []string{old.ID}}))
	if b := must(s.Rulebook()); len(b.Rules) != 0 || len(b.Unreadable) != 1 {
		t.Errorf("%+v", b)
	}
}

// Whoever chooses a key chooses the address at which the search for a free one begins.
func TestAddressesThatRulesNameAreNotGivenOut(t *testing.T) {
	cfg := Config{Dir: t.TempDir(), Node: testNode(0)}
	s, stop := start(t, cfg)
	withPool(t, s, "10.0.0.0/28")
	gone := add(t, s, "gone", testKey(0))
	var rules []Rule
	for _, ends := range [][2]string{
		{gone.Addresses[0].String(), "any"}, {"devices", gone.Addresses[1].String()}, {"10.0.0.8/30", "any"}, {"10.0.0.0/28", "10.0.0.0/8"},
	} {
		from, err1 := ParseSelector(ends[0])
		to, err2 := ParseSelector(ends[1])
		r, err3 := NewRule(from, to, "", "")
		check(t, errors.Join(err1, err2, err3))
		rules = append(rules, r)
	}
	check(t, s.ChangeRules(t.Context(), RuleChange{Put: rules}))
	check(t, s.RemoveDevice(t.Context(), gone.Key))

	named := func(a netip.Addr) bool { return slices.Contains(gone.Addresses, a) || rules[2].From.Prefix.Contains(a) }
	batch := []DesiredDevice{{Name: "batch", Key: gone.Key}}
	if check(t, s.ChooseAddresses(batch)); slices.ContainsFunc(batch[0].Addresses, named) {
		t.Errorf("a batch gets %v", batch[0].Addresses)
	}
	stop()
	s = open(t, cfg)
	if d := add(t, s, "again", gone.Key); slices.ContainsFunc(d.Addresses, named) {
		t.Errorf("the same key gets %v", d.Addresses)
	}
	for a := range fillPool(t, s, 1) {
		if named(addr(a)) {
			t.Errorf("%s is given out", a)
		}
	}
	check(t, s.ChangeRules(t.Context(), RuleChange{Remove: []string{rules[0].ID, rules[2].ID}}))
	if given := fillPool(t, s, 100); !given[gone.Addresses[0].String()] || !given["10.0.0.8"] {
		t.Errorf("without the rules only %v are given out", given)
	}
}

func TestAllocationBesideLargeNamedPrefixes(t *testing.T) {
	s := open(t, Config{Dir: t.TempDir(), Node: testNode(0)})
	withPool(t, s, "10.0.0.0/16")
	pool, err := s.Pool()
	check(t, err)
	name := func(p netip.Prefix) {
		r, err := NewRule(Selector{Kind: SelectPrefix, Prefix: p}, Selector{Kind: SelectAny}, "", "")
		check(t, err)
		check(t, s.ChangeRules(t.Context(), RuleChange{Put: []Rule{r}}))
	}
	// choose returns how many different addresses 40 keys would get, each as if at a gateway of its own.
	choose := func(within netip.Prefix) int {
		seen := map[netip.Addr]bool{}
		for i := range 40 {
			batch := []DesiredDevice{{Name: "new", Key: testKey(i)}}
			check(t, s.ChooseAddresses(batch))
			got := batch[0].Addresses
			if len(got) != 2 || !within.Contains(got[0]) || got[1].As16()[8] < 0x80 {
				t.Fatalf("key %d gets %v", i, got)
			}
			seen[got[0]], seen[got[1]] = true, true
		}
		return len(seen)
	}
	name(netip.MustParsePrefix("10.0.0.0/17"))
	name(netip.PrefixFrom(pool.ULA.Addr(), 65))
	if n := choose(netip.MustParsePrefix("10.0.128.0/17")); n != 80 {
		t.Errorf("%d different addresses, want 80", n)
	}

	// Only the last address of a /64 is left, so the search must jump.
	named, last := new(namedPrefixes), lastAddress(pool.ULA)
	for a, bits := pool.ULA.Addr(), 65; bits <= 128; bits++ {
		p := netip.PrefixFrom(a, bits)
		named.prefixes.Insert(p, p)
		a = lastAddress(p).Next()
	}
	if a := allocate6(pool.ULA, testKey(0), named, func(netip.Addr) bool { return false }); a != last {
		t.Errorf("got %v, want %v", a, last)
	}
	if a := allocate6(pool.ULA, testKey(0), named, func(netip.Addr) bool { return true }); a.IsValid() {
		t.Errorf("got %v from a full prefix", a)
	}
}
