package membership

import "testing"

// An administrator's change wins unless a flag differs from the last start.
func TestMergeThreeWay(t *testing.T) {
	asked := func(capacity int) Advertised { return Advertised{Capacity: capacity} }
	own := func(o Advertised, public string) Advertised { o.Name, o.Public = "host", public; return o }
	// first start
	is, mem := mergeThreeWay(asked(10), own(asked(10), "192.0.2.1:1"), Advertised{}, lastApplied{})
	want := Advertised{Name: "host", Public: "192.0.2.1:1", Capacity: 10}
	if is != want {
		t.Fatalf("first start: %+v", is)
	}
	// at another address
	if is, mem = mergeThreeWay(asked(10), own(asked(10), "192.0.2.2:1"), is, mem); is.Public != "192.0.2.2:1" {
		t.Fatalf("another address: %+v", is)
	}
	// an administrator changes all; three restarts, at another address
	admin := Advertised{Name: "berlin", Public: "vpn.example.org:1", Capacity: 5, Standby: true}
	is = admin
	for range 3 {
		if is, mem = mergeThreeWay(asked(10), own(asked(10), "192.0.2.3:1"), is, mem); is != admin {
			t.Fatalf("the administrator's word is lost: %+v", is)
		}
	}
	// told another capacity, then the same again, then the first one
	for _, capacity := range []int{20, 20, 10} {
		is, mem = mergeThreeWay(asked(capacity), own(asked(capacity), "192.0.2.3:1"), is, mem)
		if is.Capacity != capacity || is.Name != "berlin" || !is.Standby {
			t.Fatalf("told %d: %+v", capacity, is)
		}
	}
	// told a public address, which the administrator replaces, and then takes back what was told
	flag := Advertised{Public: "flag:1", Capacity: 10}
	is, mem = mergeThreeWay(flag, own(flag, "flag:1"), is, mem)
	is.Public = "admin:1"
	is, mem = mergeThreeWay(flag, own(flag, "flag:1"), is, mem)
	if is.Public != "admin:1" {
		t.Fatalf("%+v", is)
	}
	is.Public = "flag:1"
	if is, _ = mergeThreeWay(flag, own(flag, "flag:1"), is, mem); is.Public != "flag:1" {
		t.Fatalf("%+v", is)
	}
}
