package membership

import "testing"

// An administrator's change wins unless a flag differs from the last start.
func TestMergeThreeWay(t *testing.T) {
	var stored Advertised
	var last lastApplied
	// start merges as a gateway does whose name defaults to "host", and whose public address to the given one.
	start := func(flags Advertised, public string) {
		own := flags
		own.Name = "host"
		own.Public = public
		stored, last = mergeThreeWay(flags, own, stored, last)
	}

	start(Advertised{Capacity: 10}, "192.0.2.1:1")
	if want := (Advertised{Name: "host", Public: "192.0.2.1:1", Capacity: 10}); stored != want {
		t.Fatalf("the first start stores %+v, want %+v", stored, want)
	}
	start(Advertised{Capacity: 10}, "192.0.2.2:1")
	if want := "192.0.2.2:1"; stored.Public != want {
		t.Fatalf("a start at another address stores %q, want %q", stored.Public, want)
	}

	// An administrator's changes outlast restarts, even at another address.
	want := Advertised{Name: "berlin", Public: "vpn.example.org:1", Capacity: 5, Standby: true}
	stored = want
	for range 3 {
		start(Advertised{Capacity: 10}, "192.0.2.3:1")
		if stored != want {
			t.Fatalf("a restart stores %+v, want the administrator's %+v", stored, want)
		}
	}

	// A changed flag wins, but only for its own setting.
	for _, capacity := range []int{20, 20, 10} {
		want.Capacity = capacity
		start(Advertised{Capacity: capacity}, "192.0.2.3:1")
		if stored != want {
			t.Fatalf("a start with --capacity %d stores %+v, want %+v", capacity, stored, want)
		}
	}

	// An administrator overrides --public, and later sets the flag's value again.
	flags := Advertised{Public: "flag:1", Capacity: 10}
	start(flags, flags.Public)
	for _, public := range []string{"admin:1", "flag:1"} {
		stored.Public = public
		start(flags, flags.Public)
		if stored.Public != public {
			t.Fatalf("a restart with the same --public stores %q, want the administrator's %q", stored.Public, public)
		}
	}
}
