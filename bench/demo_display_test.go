package bench

import (
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"github.com/jedib0t/go-pretty/v6/text"

	"gatemesh/node/api"
)

func withoutColours(lines []string) []string {
	return strings.Split(text.StripEscape(strings.Join(lines, "\n")), "\n")
}

// The cluster notices a kill later than the demo, and lists devices that a visitor has added.
func TestPanelShowsWhatTheDevicesObserve(t *testing.T) {
	gateways := []api.Gateway{{Name: "gw1", State: api.Alive}, {Name: "gw2", State: api.Alive}}
	p := newPanel(gateways, map[string]string{"laptop": "gw1", "phone": "gw2", "scanner": "gw2"}, false)
	p.states["gw2"] = stateKilled
	p.update(gateways, []api.Device{{ID: "phone", Gateway: "gw1"}, {ID: "visitor", Gateway: "gw1"}})
	now := time.Now()
	p.next = step{at: now.Add(2500 * time.Millisecond), key: KeyStart}
	seen := replies{pings: 7, interval: 40 * time.Millisecond, silent: map[string]bool{"scanner": true}}
	got := withoutColours(p.lines(seen, now))
	want := []string{
		"",
		"  gw1 alive     2 ●●",
		"  gw2 killed    1 ○",
		"",
		"  2 of 3 devices get replies. Each pings every 40 ms; 7 pings answered.",
		"  The gateway will be started again in 3 s.",
	}
	if diff := cmp.Diff(want, got); diff != "" {
		t.Errorf("panel.lines (-want +got):\n%s", diff)
	}
}

func TestOutageLinesCountOnlyAnsweredDevices(t *testing.T) {
	o := outage{
		gateway: "gw2",
		moved:   3,
		gaps:    Distribution{Count: 2, Max: 49},
		others:  Distribution{Count: 1, Max: 21},
	}
	before := map[string]string{"laptop": "gw1", "phone": "gw2", "router": "gw2", "scanner": "gw2"}
	after := map[string]string{"laptop": "gw3", "phone": "gw1", "router": "gw3", "scanner": ""}
	want := []string{
		"2 of 3 devices served again: 1 by gw1, 1 by gw3.",
		"Longest gap between replies: 49 ms; 21 ms for the other devices.",
	}
	if diff := cmp.Diff(want, withoutColours(outageLines(o, before, after))); diff != "" {
		t.Errorf("outageLines (-want +got):\n%s", diff)
	}
}

func TestTakeoverLineRoundsLikeThePage(t *testing.T) {
	for gap, want := range map[float64]string{4.26: " 4.3 ms ", 49.6: " 50 ms ", 1234: " 1.2 s "} {
		if got := takeoverLine(api.Migration{From: "gw2", Gap: &gap}); !strings.Contains(got, want) {
			t.Errorf("takeoverLine for %v ms = %q, want it to contain %q", gap, got, want)
		}
	}
}

func TestBalanceLine(t *testing.T) {
	for _, tt := range []struct {
		name     string
		gateways string // of each device; "-": not connected
		want     bool
	}{
		{"equal shares", "gw1 gw1 gw2 gw2", true},
		{"one device short", "gw1 gw1 gw1 gw2", true},
		{"two devices short", "gw1 gw1 gw1 gw1", false},
		{"a device at a killed gateway", "gw1 gw1 gw2 gw3", false},
		{"a disabled device", "gw1 gw1 gw2 -", true},
		{"no answer from the cluster", "", false},
	} {
		serving := map[string]string{}
		for i, gateway := range strings.Fields(tt.gateways) {
			serving[string(rune('a'+i))] = strings.TrimPrefix(gateway, "-")
		}
		if _, even := balanceLine([]string{"gw1", "gw2"}, serving); even != tt.want {
			t.Errorf("%s: balanceLine reports even = %v, want %v", tt.name, even, tt.want)
		}
	}
}

// Each server that a device of the demo uses must be behind a simulated router, or its packets would leave the machine.
func TestCompanyUsesOnlyItsOwnServers(t *testing.T) {
	for _, d := range companyDevices() {
		for _, server := range d.servers {
			if !officeLAN.Contains(server.Addr()) && !warehouseLAN.Contains(server.Addr()) {
				t.Errorf("%s uses the server %v, want one in %v or %v", d.name, server, officeLAN, warehouseLAN)
			}
		}
	}
}
