package prefixmap

import (
	"maps"
	"net/netip"
	"testing"
)

var (
	wide   = netip.MustParsePrefix("10.0.0.0/8")
	narrow = netip.MustParsePrefix("10.1.0.0/16")
	inside = netip.MustParseAddr("10.1.2.3")
)

func TestMap(t *testing.T) {
	m := New[int]()
	if v, ok := m.Lookup(inside); v != 0 || ok {
		t.Errorf("Lookup in an empty map = %d, %v", v, ok)
	}
	m.Insert(wide, 8)
	m.Insert(narrow, 16)
	if v, ok := m.Lookup(inside); v != 16 || !ok {
		t.Errorf("Lookup = %d, %v, want 16", v, ok)
	}
	between := netip.MustParsePrefix("10.0.0.0/12")
	if v, ok := m.LookupPrefix(between); v != 8 || !ok {
		t.Errorf("LookupPrefix = %d, %v, want 8", v, ok)
	}
	if v, ok := m.Get(between); ok {
		t.Errorf("Get of an absent prefix = %d", v)
	}
	if got, want := maps.Collect(m.Subnets(between)), (map[netip.Prefix]int{narrow: 16}); !maps.Equal(got, want) {
		t.Errorf("Subnets = %v, want %v", got, want)
	}
}

func TestAtomic(t *testing.T) {
	var m Atomic
	expect := func(after string, want any) {
		t.Helper()
		if got := m.Lookup(inside); got != want {
			t.Errorf("Lookup after %s = %v, want %v", after, got, want)
		}
	}
	expect("nothing", nil)
	m.Set(narrow, 16)
	expect("Set", 16)
	content := New[any]()
	content.Insert(wide, 8)
	m.Replace(content)
	expect("Replace", 8)
	m.Set(wide, nil)
	expect("removal", nil)
}
