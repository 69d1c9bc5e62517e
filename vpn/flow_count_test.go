package vpn

import (
	"net/netip"
	"slices"
	"testing"

	"gatemesh/vpn/filter"
)

// TestEachPacketIsCountedOnce follows a request and its reply along each way through the gateways. Both must be counted once, at the
// same gateway, and for the same device.
func TestEachPacketIsCountedOnce(t *testing.T) {
	low, high, server := netip.MustParseAddr("10.0.0.1"), netip.MustParseAddr("10.0.0.2"), netip.MustParseAddr("192.168.0.1")
	f := &policy{Filter: filter.Compile(filter.Policy{Devices: []netip.Prefix{netip.MustParsePrefix("10.0.0.0/24")}})}
	type step struct {
		gateway int
		from    origin
		to      hopKind
	}
	for name, way := range map[string]struct {
		other       netip.Addr
		there, back []step
	}{
		"own exit":    {server, []step{{1, ofDevice, toTUN}}, []step{{1, ofHost, toPeer}}},
		"other exit":  {server, []step{{1, ofDevice, toTrunk}, {2, ofTrunk, toTUN}}, []step{{2, ofHost, toTrunk}, {1, ofTrunk, toPeer}}},
		"one gateway": {high, []step{{1, ofDevice, toPeer}}, []step{{1, ofDevice, toPeer}}},
		"hairpin":     {high, []step{{1, ofDevice, toTUN}, {1, ofHost, toPeer}}, []step{{1, ofDevice, toTUN}, {1, ofHost, toPeer}}},
		"two gateways": {
			high, []step{{1, ofDevice, toTrunk}, {2, ofTrunk, toPeer}}, []step{{2, ofDevice, toTrunk}, {3, ofTrunk, toTrunk}, {1, ofTrunk, toPeer}},
		},
		"two hairpins": {
			high,
			[]step{{1, ofDevice, toTUN}, {1, ofHost, toTrunk}, {2, ofTrunk, toPeer}},
			[]step{{2, ofDevice, toTUN}, {2, ofHost, toTrunk}, {1, ofTrunk, toPeer}},
		},
	} {
		countedAt := func(steps []step, src, dst netip.Addr, want filter.Direction) (gateways []int) {
			for _, s := range steps {
				if d, ok := f.counted(s.from, &filter.Packet{Src: src, Dst: dst}, s.to); ok && d == want {
					gateways = append(gateways, s.gateway)
				} else if ok {
					t.Errorf("%s: %+v counts in direction %d, want %d", name, s, d, want)
				}
			}
			return gateways
		}
		there := countedAt(way.there, low, way.other, filter.FromDevice)
		back := countedAt(way.back, way.other, low, filter.ToDevice)
		if len(there) != 1 || !slices.Equal(there, back) {
			t.Errorf("%s: the request is counted at the gateways %v and the reply at %v, want one and the same", name, there, back)
		}
	}
	if _, ok := f.counted(ofDevice, &filter.Packet{Src: low, Dst: high}, denied); ok {
		t.Error("a denied packet is counted")
	}
}
