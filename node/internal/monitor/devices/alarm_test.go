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

// Three refused initiations mean a locked-out device only if they look like a live device's retries: 5 s apart, both on
// arrival and by their timestamps. Replayed initiations must raise no alarm.
func TestRefusals(t *testing.T) {
	for name, tt := range map[string]struct {
		gap      int64 // seconds between arrivals
		clockGap int64 // seconds between the initiations' timestamps
		want     bool
	}{
		"retries":                       {gap: 5, clockGap: 5, want: true},
		"one recording":                 {gap: 5},
		"one recording each second":     {gap: 1},
		"recorded rekeys":               {gap: 5, clockGap: 120},
		"recorded rekeys at their pace": {gap: 120, clockGap: 120},
		"recorded retries at once":      {clockGap: 5},
	} {
		t.Run(name, func(t *testing.T) {
			var r refusals
			for i := range int64(5) {
				got := r.observe(time.Unix(i*tt.clockGap, 0), time.Unix(1e9+i*tt.gap, 0))
				if want := tt.want && i >= 2; got != want {
					t.Errorf("observe at refusal %d = %v, want %v", i+1, got, want)
				}
			}
		})
	}
}

// Two machines with one key take turns at the first two of three gateways.
func TestOnlyServingGatewaysTrackAlternation(t *testing.T) {
	ids := []gateway.ID{{1}, {2}, {3}}
	endpoints := [2]netip.AddrPort{netip.MustParseAddrPort("192.0.2.1:1"), netip.MustParseAddrPort("198.51.100.1:1")}
	var gateways []*symptoms
	for range ids {
		gateways = append(gateways, &NewAlarmMonitor(AlarmConfig{}).symptoms)
	}
	now := time.Unix(0, 0)
	var index uint32
	var reports [][2]netip.AddrPort
	confirm := func(machine int, after time.Duration) {
		now = now.Add(after)
		index++
		row := placement.Session{Gateway: ids[machine], Endpoint: endpoints[machine], Index: index}
		for i, s := range gateways {
			if addresses, twice := s.noteConfirmed(row, ids[i], now); twice {
				reports = append(reports, addresses)
			}
			s.expire(now)
		}
	}
	wantTracked := func(when string, want ...int) {
		t.Helper()
		for i, s := range gateways {
			if got := s.alternation.Len(); got != want[i] {
				t.Errorf("%s: gateway %d tracks %d devices, want %d", when, i+1, got, want[i])
			}
		}
	}

	for turn := range 5 {
		confirm(turn%2, 15*time.Second)
	}
	if len(reports) == 0 {
		t.Fatal("noteConfirmed reports nothing after four changes, want two machines")
	}
	if reports[0] != endpoints {
		t.Errorf("noteConfirmed reports the addresses %v, want %v", reports[0], endpoints)
	}
	wantTracked("while the machines take turns", 1, 1, 0)

	confirm(0, 2*time.Minute)
	confirm(0, 2*time.Minute)
	wantTracked("after two rekeys of the first machine alone", 1, 0, 0)
}

// One key is in use on two machines if its handshakes alternate quickly between two endpoints.
func TestAlternation(t *testing.T) {
	const (
		home      = "192.0.2.1:1"
		homePort2 = "192.0.2.1:2"
		homePort3 = "192.0.2.1:3"
		homePort4 = "192.0.2.1:4"
		office    = "198.51.100.1:1"
	)
	for name, tt := range map[string]struct {
		endpoints   []string      // of the device, in the successive rows of the session table
		gap         time.Duration // between the rows
		twoGateways bool          // every second row has another serving gateway
		sameKeys    bool          // the rows come from one handshake
		want        bool
	}{
		"two machines":        {endpoints: []string{home, office, home, office}, gap: 15 * time.Second, want: true},
		"at two gateways":     {endpoints: []string{home, office, home, office}, gap: 15 * time.Second, twoGateways: true, want: true},
		"behind one NAT":      {endpoints: []string{home, homePort2, home, homePort2}, gap: 15 * time.Second, want: true},
		"there and back":      {endpoints: []string{home, office, home, home}, gap: 15 * time.Second},
		"slowly":              {endpoints: []string{home, office, home, office, home}, gap: 31 * time.Second},
		"roaming":             {endpoints: []string{home, office, home, office}, gap: time.Second, sameKeys: true},
		"always another port": {endpoints: []string{home, homePort2, homePort3, homePort4}, gap: time.Second},
		"symmetric NAT":       {endpoints: []string{home, homePort2, home, homePort2}, gap: time.Second, twoGateways: true},
	} {
		t.Run(name, func(t *testing.T) {
			var seen alternation
			got := false
			for i, endpoint := range tt.endpoints {
				row := placement.Session{Gateway: gateway.ID{1}, Endpoint: netip.MustParseAddrPort(endpoint), Index: 1}
				if tt.twoGateways && i%2 == 1 {
					row.Gateway = gateway.ID{2}
				}
				if !tt.sameKeys {
					row.Index += uint32(i)
				}
				if seen.observe(row, time.Unix(0, 0).Add(time.Duration(i)*tt.gap)) {
					got = true
				}
			}
			if got != tt.want {
				t.Errorf("observe reports two machines: %v, want %v", got, tt.want)
			}
		})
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
