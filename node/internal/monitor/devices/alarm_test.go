package devices

import (
	"net/netip"
	"strings"
	"testing"
	"time"

	"github.com/fxamacker/cbor/v2"

	"gatemesh/cluster/placement"
	"gatemesh/internal/gateway"
	"gatemesh/mesh"
	"gatemesh/node/api"
)

func TestRefusals(t *testing.T) {
	for name, tt := range map[string]struct {
		gap, clockGap int64 // seconds
		want          bool
	}{
		"retries":                       {5, 5, true},
		"one recording":                 {5, 0, false},
		"one recording each second":     {1, 0, false},
		"recorded rekeys":               {5, 120, false},
		"recorded rekeys at their pace": {120, 120, false},
		"recorded retries at once":      {0, 5, false},
	} {
		var r refusals
		for i := range int64(5) {
			if got := r.observe(time.Unix(i*tt.clockGap, 0), time.Unix(1e9+i*tt.gap, 0)); got != (tt.want && i >= 2) {
				t.Errorf("%s: %v at refusal %d", name, got, i+1)
			}
		}
	}
}

func TestAlternation(t *testing.T) {
	for name, tt := range map[string]struct {
		rows string // each: gateway, host, port, keys
		gap  int64  // seconds
		want bool
	}{
		"two machines":        {"ax11 ay12 ax13 ay14", 15, true},
		"at two gateways":     {"ax11 by12 ax13 by14", 15, true},
		"behind one NAT":      {"ax11 ax22 ax13 ax24", 15, true},
		"there and back":      {"ax11 ay12 ax13 ax14", 15, false},
		"slowly":              {"ax11 ay12 ax13 ay14 ax15", 31, false},
		"roaming":             {"ax11 ay11 ax11 ay11", 1, false},
		"always another port": {"ax11 ax22 ax33 ax44", 1, false},
		"symmetric NAT":       {"ax11 bx22 ax13 bx24", 1, false},
	} {
		var seen alternation
		got := false
		for i, r := range strings.Fields(tt.rows) {
			at := netip.AddrPortFrom(netip.AddrFrom4([4]byte{r[1]}), uint16(r[2]))
			row := placement.Session{Owner: gateway.ID{r[0]}, Endpoint: at, Index: uint32(r[3])}
			got = seen.observe(row, time.Unix(int64(i)*tt.gap, 0)) || got
		}
		if got != tt.want {
			t.Errorf("%s: %v", name, got)
		}
	}
}

func FuzzDecodeAlarm(f *testing.F) {
	b, _ := cbor.Marshal(Alarm{Problem: api.UsedTwice, Addresses: [2]netip.AddrPort{netip.MustParseAddrPort("[fe80::1%\n]:1")}})
	f.Add(b)
	f.Fuzz(func(t *testing.T, b []byte) {
		if a, _ := mesh.Decode[Alarm](b); strings.Contains(a.Name+a.Problem+a.Addresses[0].String()+a.Addresses[1].String(), "\n") {
			t.Errorf("%+v is not one line", a)
		}
	})
}
