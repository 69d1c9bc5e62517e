package host

import (
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
)

func enable(family string, current map[string]string) sysctlPlan {
	return State{Sysctls: current}.planSysctls(Plan{Sysctls: map[string]string{ForwardingKey(family): "1"}})
}

func TestPlanSysctls(t *testing.T) {
	expand := strings.NewReplacer("4/", "net/ipv4/conf/", "6/", "net/ipv6/conf/", "forward4", ForwardingKey("ipv4"))
	values := func(text string) map[string]string {
		all := map[string]string{}
		for f := range strings.FieldsSeq(expand.Replace(text)) {
			key, value, _ := strings.Cut(f, "=")
			all[key] = value
		}
		return all
	}
	changes := func(text string) (all []Change) {
		for f := range strings.FieldsSeq(expand.Replace(text)) {
			all = append(all, parseSaved([]string{bootID() + " " + f})[0])
		}
		return all
	}
	const on6 = "6/all/forwarding=0,1"
	for _, c := range []struct{ name, current, held, shared, want, lasting, revert, set, hold string }{
		{name: "one link", current: "4/lan/forwarding=0", want: "4/lan/forwarding=1", set: "4/lan/forwarding=0,1", hold: "4/lan/forwarding=0,1"},
		{name: "again", current: "4/lan/forwarding=1", held: "4/lan/forwarding=0,1", want: "4/lan/forwarding=1", hold: "4/lan/forwarding=0,1"},
		{name: "no longer", current: "4/lan/forwarding=1", held: "4/lan/forwarding=0,1", revert: "4/lan/forwarding=0,1"},
		{name: "a router by now", current: "forward4=1 4/lan/forwarding=1", held: "4/lan/forwarding=0,1", want: "4/lan/forwarding=1"},
		{name: "an IPv6 router", current: "6/all/forwarding=1 6/wan/forwarding=1 6/wan/accept_ra=1", want: "6/all/forwarding=1"},
		{name: "no IPv6", want: "6/all/forwarding=1"},
		{
			name: "new link", current: "6/all/forwarding=1 6/new/forwarding=1 6/new/accept_ra=1", held: on6, want: "6/all/forwarding=1",
			set: "6/new/accept_ra=1,2", hold: on6 + " 6/new/accept_ra=1,2",
		},
		{
			name: "a link that routed before", current: "6/all/forwarding=1 6/lan/forwarding=1 6/lan/accept_ra=1",
			held: on6 + " 6/lan/forwarding=1,0", want: "6/all/forwarding=1", hold: on6 + " 6/lan/forwarding=1,0",
		},
		{name: "of another owner", current: "6/all/forwarding=1", held: on6, shared: on6, hold: on6},
		{name: "lasting", current: "forward4=1 6/all/forwarding=1", held: "forward4=0,1 " + on6, lasting: "ipv6", revert: "forward4=0,1", hold: on6},
	} {
		s := State{Sysctls: values(c.current), changes: changes(c.held), shared: changes(c.shared)}
		got := s.planSysctls(Plan{Sysctls: values(c.want), Lasting: Lasting{Forwarding: strings.Fields(c.lasting)}})
		if diff := cmp.Diff(sysctlPlan{changes(c.revert), changes(c.set), changes(c.hold)}, got, cmp.AllowUnexported(got)); diff != "" {
			t.Errorf("%s: %s", c.name, diff)
		}
	}
}

func TestParseSaved(t *testing.T) {
	comments := []string{"", bootID(), "boot-earlier net/ipv4/ip_forward=0,1", bootID() + " net/ipv6/conf/all/forwarding=0,1 0a1b2c3d"}
	for bad := range strings.FieldsSeq("../../x=0,1 net/ipv4/../x=0,1 net/ipv4/x=0 net/ipv4/x=,1 net/ipv4/x=0,a kernel/panic=0,1") {
		comments = append(comments, bootID()+" "+bad)
	}
	if diff := cmp.Diff([]Change{{ForwardingKey("ipv6"), "0", "1"}}, parseSaved(comments)); diff != "" {
		t.Error(diff)
	}
}

func TestForwardingPlan(t *testing.T) {
	t.Run("IPv4", func(t *testing.T) {
		got := enable("ipv4", map[string]string{
			"net/ipv4/ip_forward":                    "0",
			"net/ipv4/conf/all/forwarding":           "0",
			"net/ipv4/conf/all/accept_redirects":     "0",
			"net/ipv4/conf/default/forwarding":       "0",
			"net/ipv4/conf/default/accept_redirects": "0",
			"net/ipv4/conf/eth0/forwarding":          "1",
			"net/ipv4/conf/eth0/accept_redirects":    "0",
			"net/ipv4/conf/eth1/forwarding":          "0",
		})
		want := sysctlPlan{
			set: []Change{{"net/ipv4/ip_forward", "0", "1"}},
			hold: []Change{
				{"net/ipv4/ip_forward", "0", "1"},
				{"net/ipv4/conf/all/accept_redirects", "0", "1"},
				{"net/ipv4/conf/eth0/forwarding", "1", "0"},
			},
		}
		if diff := cmp.Diff(want, got, cmp.AllowUnexported(sysctlPlan{})); diff != "" {
			t.Error(diff)
		}
	})
	t.Run("IPv6", func(t *testing.T) {
		got := enable("ipv6", map[string]string{
			"net/ipv6/conf/all/forwarding":        "0",
			"net/ipv6/conf/all/accept_ra":         "1",
			"net/ipv6/conf/all/accept_redirects":  "0",
			"net/ipv6/conf/default/forwarding":    "0",
			"net/ipv6/conf/default/accept_ra":     "1",
			"net/ipv6/conf/eth0/forwarding":       "0",
			"net/ipv6/conf/eth0/accept_ra":        "1",
			"net/ipv6/conf/managed/forwarding":    "0",
			"net/ipv6/conf/managed/accept_ra":     "0",
			"net/ipv6/conf/overruled/forwarding":  "0",
			"net/ipv6/conf/overruled/accept_ra":   "2",
			"net/ipv6/conf/routed/forwarding":     "1",
			"net/ipv6/conf/routed/accept_ra":      "1",
			"net/ipv6/conf/lo/forwarding":         "0",
			"net/ipv6/conf/lo/accept_ra":          "1",
			"net/ipv6/conf/vlan0.7/forwarding":    "0",
			"net/ipv6/conf/vlan0.7/accept_ra":     "1",
			"net/ipv6/conf/vlan0.7/accept_source": "1",
		})
		changed := []Change{
			{"net/ipv6/conf/default/accept_ra", "1", "2"},
			{"net/ipv6/conf/eth0/accept_ra", "1", "2"},
			{"net/ipv6/conf/vlan0.7/accept_ra", "1", "2"},
		}
		want := sysctlPlan{
			set: append(changed[:3:3], Change{"net/ipv6/conf/all/forwarding", "0", "1"}),
			hold: append([]Change{
				{"net/ipv6/conf/all/forwarding", "0", "1"},
				{"net/ipv6/conf/routed/forwarding", "1", "0"},
			}, changed...),
		}
		if diff := cmp.Diff(want, got, cmp.AllowUnexported(sysctlPlan{})); diff != "" {
			t.Error(diff)
		}
	})
}

func TestMergeChanges(t *testing.T) {
	a := []Change{{"net/ipv4/a", "0", "1"}, {"net/ipv4/b", "0", "1"}}
	b := []Change{{"net/ipv4/b", "7", "8"}, {"net/ipv4/c", "0", "1"}, {"net/ipv4/c", "2", "3"}}
	want := []Change{{"net/ipv4/a", "0", "1"}, {"net/ipv4/b", "0", "1"}, {"net/ipv4/c", "0", "1"}}
	if diff := cmp.Diff(want, mergeChanges(a, b)); diff != "" {
		t.Error(diff)
	}
	if got := mergeChanges(nil, nil); len(got) != 0 {
		t.Errorf("merge of nothing: %v", got)
	}
}

func TestRecord(t *testing.T) {
	dir := t.TempDir()
	path := filepath.Join(dir, "record")
	if r, err := readRecord(path); r.Interface != "" || err != nil {
		t.Fatalf("read from an empty directory: %v, %v", r, err)
	}
	rules := []PolicyRule{{Table: 0x676d63}, {Table: 0x676dca6c}, {Table: 254, UDPSource: 51820}}
	want := record{Namespace: "b-1", Rules: rules, Interface: "gatemesh0", Changes: []Change{{"net/ipv4/ip_forward", "0", "1"}}}
	for range 2 {
		if err := want.write(path); err != nil {
			t.Fatal(err)
		}
	}
	got, err := readRecord(path)
	if err != nil {
		t.Fatal(err)
	}
	if diff := cmp.Diff(want, got); diff != "" {
		t.Error(diff)
	}
	for range 2 {
		if err := removeRecord(path); err != nil {
			t.Error(err)
		}
	}
	if files, _ := os.ReadDir(dir); len(files) != 0 {
		t.Errorf("left behind: %v", files)
	}

	if err := os.WriteFile(path, []byte("{"), 0o600); err != nil {
		t.Fatal(err)
	}
	if _, err := readRecord(path); err == nil {
		t.Error("a torn record is read without error")
	}
	if err := os.Truncate(path, recordLimit+1); err != nil {
		t.Fatal(err)
	}
	if _, err := readRecord(path); err == nil || !strings.Contains(err.Error(), "larger") {
		t.Errorf("a record beyond all measure: %v", err)
	}
	if err := want.write(filepath.Join(dir, "absent", "record")); !errors.Is(err, os.ErrNotExist) {
		t.Errorf("write to an absent directory: %v", err)
	}
	if err := want.write(""); err != nil {
		t.Error("write to nowhere:", err)
	}
}

func TestRecordCannotNameRulesOfTheHost(t *testing.T) {
	for _, rule := range []string{`"priority":32766,"table":254`, `"table":255`, `"table":51820`} {
		if _, err := decodeRecord([]byte(`{"interface":"a","rules":[{"family":2,` + rule + `}]}`)); err == nil {
			t.Errorf("%s is accepted", rule)
		}
	}
}

func FuzzRecord(f *testing.F) {
	f.Add([]byte(`{"boot":"b","namespace":"cookie 1","interface":"gatemesh0","changes":["net/ipv4/ip_forward=0,1"]}`))
	f.Add([]byte(`{"interface":"..","changes":["net/ipv4/../../x=0,1"]}`))
	f.Add([]byte(`{"interface":"a b"}`))
	f.Add([]byte(`{"interface":"gatemesh%d"}`))
	f.Add([]byte(`{"interface":"a","changes":[null],"rules":[{"table":255}]}`))
	f.Add([]byte(`{`))
	f.Fuzz(func(t *testing.T, b []byte) {
		r, err := decodeRecord(b)
		if err != nil {
			return
		}
		if strings.ContainsAny(r.Interface, "/%\" \n") || r.Interface == "" || r.Interface == ".." {
			t.Errorf("interface %q", r.Interface)
		}
		for _, c := range r.Changes {
			if !strings.HasPrefix(c.Key, "net/ipv") || (strings.Contains(c.Key, "..") && filepath.Clean(c.Key) != c.Key) {
				t.Errorf("key %q", c.Key)
			}
			text, _ := c.MarshalText()
			var again Change
			if err := again.UnmarshalText(text); err != nil || again != c {
				t.Errorf("%q read again: %v, %v", text, again, err)
			}
		}
	})
}
