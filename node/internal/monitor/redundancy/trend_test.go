package redundancy

import (
	"strings"
	"testing"

	"gatemesh/cluster/model"
	"gatemesh/internal/gateway"
	"gatemesh/node/api"
	"gatemesh/node/internal/peers"
	"gatemesh/node/internal/problem"
	"gatemesh/node/internal/session"
)

// sampleOf returns a cluster whose assessment is yes (y), unknown (u), or no because a member is absent (a). For any other
// letter, devices lack their backup peers.
func sampleOf(letter rune, run uint64) Cluster {
	c := Cluster{
		Living: []session.Gateway{
			{Node: gateway.ID{1}, Host: 1, Takes: true, Capacity: 100},
			{Node: gateway.ID{2}, Host: 2, Takes: true, Capacity: 100, Run: run},
		},
		GatewayName: gateway.ID.String,
		ProblemsOf:  func(gateway.ID) []api.Check { return nil },
	}
	switch letter {
	case 'y':
	case 'u':
		c.ProblemsOf = func(id gateway.ID) []api.Check {
			return []api.Check{problem.GatewayUnknown.About(id.String(), "unknown", "")}
		}
	case 'a':
		c.Absent = []peers.Gateway{{Name: "c"}}
	default:
		c.Devices = []Dependency{{Gateway: gateway.ID{1}, Devices: make([]model.Key, 10), Uncertain: true}}
	}
	return c
}

// A problem needs six samples in a row that say no. A restart begins the count again, but not for ever.
func TestTrend(t *testing.T) {
	for _, c := range []struct {
		name    string
		samples string // see sampleOf; r: a gateway has restarted
		firing  bool
		want    string // P: a problem after that sample
	}{
		{"stays no", "ynnnnnnny", false, "......PP."},
		{"reconnect bursts", "ynnynnynnynn", false, "............"},
		{"rolling update", "ynnrnnrnnrnny", false, "............."},
		{"an update breaks the failover", "yrnnnnn", false, "......P"},
		{"endless restarts", strings.Repeat("nr", 31), false, strings.Repeat(".", 60) + "PP"},
		{"absent member", "yaaaaaaan", false, "........."},
		{"unknown", "yuuuuuuun", false, "........."},
		{"only yes ends an alert", "naruy", true, "PPPP."},
	} {
		var trend Trend
		var firing []string
		if c.firing {
			firing = []string{"devices"}
		}
		if reported := len(trend.Check(firing)) > 0; reported != c.firing {
			t.Errorf("%s: Check reports a problem before the first sample: %v, want %v", c.name, reported, c.firing)
		}
		var run uint64
		var got []byte
		for _, letter := range c.samples {
			if letter == 'r' {
				run++
			}
			trend = trend.Next(sampleOf(letter, run))
			got = append(got, ".P"[len(trend.Check(firing))])
		}
		if string(got) != c.want {
			t.Errorf("%s: the samples %s give the problems %s, want %s", c.name, c.samples, got, c.want)
		}
	}
}
