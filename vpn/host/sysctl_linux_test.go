package host

import (
	"errors"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
)

func enable(family string, current map[string]string) sysctlPlan {
	return State{Sysctls: current}.planSysctls(Plan{Sysctls: map[string]string{ForwardingKey(family): "1"}})
}

func TestPlanSysctls(t *testing.T) {
	const (
		global4 = "net/ipv4/ip_forward"
		global6 = "net/ipv6/conf/all/forwarding"
		lan4    = "net/ipv4/conf/lan/forwarding"
		lan6    = "net/ipv6/conf/lan/forwarding"
		newRA   = "net/ipv6/conf/new/accept_ra"
	)
	type values = map[string]string
	enabled := func(key string) Change { return Change{Key: key, Old: "0", New: "1"} }
	keptRA := Change{Key: newRA, Old: "1", New: "2"}
	routedBefore := Change{Key: lan6, Old: "1", New: "0"}
	for _, c := range []struct {
		name             string
		current, planned values
		held, shared     []Change
		lasting          []string
		want             sysctlPlan
	}{
		{
			name:    "one link",
			current: values{lan4: "0"},
			planned: values{lan4: "1"},
			want:    sysctlPlan{set: []Change{enabled(lan4)}, hold: []Change{enabled(lan4)}},
		},
		{
			name:    "the same plan again",
			current: values{lan4: "1"},
			held:    []Change{enabled(lan4)},
			planned: values{lan4: "1"},
			want:    sysctlPlan{hold: []Change{enabled(lan4)}},
		},
		{
			name:    "no longer needed",
			current: values{lan4: "1"},
			held:    []Change{enabled(lan4)},
			want:    sysctlPlan{revert: []Change{enabled(lan4)}},
		},
		{
			name:    "a router by now",
			current: values{global4: "1", lan4: "1"},
			held:    []Change{enabled(lan4)},
			planned: values{lan4: "1"},
		},
		{
			name:    "an IPv6 router",
			current: values{global6: "1", "net/ipv6/conf/wan/forwarding": "1", "net/ipv6/conf/wan/accept_ra": "1"},
			planned: values{global6: "1"},
		},
		{name: "no IPv6", planned: values{global6: "1"}},
		{
			name:    "new link",
			current: values{global6: "1", "net/ipv6/conf/new/forwarding": "1", newRA: "1"},
			held:    []Change{enabled(global6)},
			planned: values{global6: "1"},
			want:    sysctlPlan{set: []Change{keptRA}, hold: []Change{enabled(global6), keptRA}},
		},
		{
			name:    "a link that routed before",
			current: values{global6: "1", lan6: "1", "net/ipv6/conf/lan/accept_ra": "1"},
			held:    []Change{enabled(global6), routedBefore},
			planned: values{global6: "1"},
			want:    sysctlPlan{hold: []Change{enabled(global6), routedBefore}},
		},
		{
			name:    "shared with another process",
			current: values{global6: "1"},
			held:    []Change{enabled(global6)},
			shared:  []Change{enabled(global6)},
			want:    sysctlPlan{hold: []Change{enabled(global6)}},
		},
		{
			name:    "lasting",
			current: values{global4: "1", global6: "1"},
			held:    []Change{enabled(global4), enabled(global6)},
			lasting: []string{"ipv6"},
			want:    sysctlPlan{revert: []Change{enabled(global4)}, hold: []Change{enabled(global6)}},
		},
	} {
		t.Run(c.name, func(t *testing.T) {
			s := State{Sysctls: c.current, changes: c.held, shared: c.shared}
			got := s.planSysctls(Plan{Sysctls: c.planned, Lasting: Lasting{Forwarding: c.lasting}})
			if diff := cmp.Diff(c.want, got, cmp.AllowUnexported(got)); diff != "" {
				t.Errorf("planSysctls (-want +got):\n%s", diff)
			}
		})
	}
}

// parseSaved keeps only well-formed changes of IP settings from this boot.
func TestParseSaved(t *testing.T) {
	comments := []string{"", bootID(), "boot-earlier net/ipv4/ip_forward=0,1", bootID() + " net/ipv6/conf/all/forwarding=0,1 0a1b2c3d"}
	for bad := range strings.FieldsSeq("../../x=0,1 net/ipv4/../x=0,1 net/ipv4/x=0 net/ipv4/x=,1 net/ipv4/x=0,a kernel/panic=0,1") {
		comments = append(comments, bootID()+" "+bad)
	}
	if diff := cmp.Diff([]Change{{ForwardingKey("ipv6"), "0", "1"}}, parseSaved(comments)); diff != "" {
		t.Errorf("parseSaved (-want +got):\n%s", diff)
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
			t.Errorf("the plan that enables forwarding (-want +got):\n%s", diff)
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
			t.Errorf("the plan that enables forwarding (-want +got):\n%s", diff)
		}
	})
}

func TestMergeChanges(t *testing.T) {
	a := []Change{{"net/ipv4/a", "0", "1"}, {"net/ipv4/b", "0", "1"}}
	b := []Change{{"net/ipv4/b", "7", "8"}, {"net/ipv4/c", "0", "1"}, {"net/ipv4/c", "2", "3"}}
	want := []Change{{"net/ipv4/a", "0", "1"}, {"net/ipv4/b", "0", "1"}, {"net/ipv4/c", "0", "1"}}
	if diff := cmp.Diff(want, mergeChanges(a, b)); diff != "" {
		t.Errorf("mergeChanges (-want +got):\n%s", diff)
	}
	if got := mergeChanges(nil, nil); len(got) != 0 {
		t.Errorf("mergeChanges(nil, nil) = %v, want none", got)
	}
}

func TestRecord(t *testing.T) {
	dir := t.TempDir()
	path := filepath.Join(dir, "record")
	if r, err := readRecord(path); r.Interface != "" || err != nil {
		t.Fatalf("readRecord without a file = %v, %v; want the zero record", r, err)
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
		t.Errorf("readRecord (-written +read):\n%s", diff)
	}
	for range 2 {
		if err := removeRecord(path); err != nil {
			t.Error(err)
		}
	}
	if files, _ := os.ReadDir(dir); len(files) != 0 {
		t.Errorf("after removeRecord, the directory has %v, want nothing", files)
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
		t.Errorf("readRecord of an oversized file = %v, want an error about its size", err)
	}
	if err := want.write(filepath.Join(dir, "absent", "record")); !errors.Is(err, os.ErrNotExist) {
		t.Errorf("write to an absent directory = %v, want ErrNotExist", err)
	}
	if err := want.write(""); err != nil {
		t.Errorf("write without a path = %v, want nil", err)
	}
}

func TestRecordCannotNameRulesOfTheHost(t *testing.T) {
	for _, rule := range []string{`"priority":32766,"table":254`, `"table":255`, `"table":51820`} {
		if _, err := decodeRecord([]byte(`{"interface":"a","rules":[{"family":2,` + rule + `}]}`)); err == nil {
			t.Errorf("decodeRecord accepts the rule %s, want an error", rule)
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
		if strings.ContainsAny(r.Interface, "/%\" \n") || slices.Contains([]string{"", ".."}, r.Interface) {
			t.Errorf("decodeRecord accepts the unsafe interface name %q", r.Interface)
		}
		for _, c := range r.Changes {
			if !strings.HasPrefix(c.Key, "net/ipv") || (strings.Contains(c.Key, "..") && filepath.Clean(c.Key) != c.Key) {
				t.Errorf("decodeRecord accepts the key %q, which is no IP setting", c.Key)
			}
			text, _ := c.MarshalText()
			var again Change
			if err := again.UnmarshalText(text); err != nil || again != c {
				t.Errorf("UnmarshalText(%q) = %v, %v; want %v", text, again, err, c)
			}
		}
	})
}
