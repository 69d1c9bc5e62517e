//go:build lab

package lab_test

import (
	"math"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	"gatemesh/node/api"
	"gatemesh/node/lab/labtest"
)

// TestLabHistory kills and drains the busiest gateway under pinging devices. Then it compares the history with what the
// clients have counted.
func TestLabHistory(t *testing.T) {
	patient(t)
	lab := newLab(t)
	gws := threeGateways(t, lab)
	c := newCrowd(lab, gws[0], size(6, 12))
	c.up(t, time.Second, size(10*time.Millisecond, 5*time.Millisecond))
	kills, drains := size(1, 10), size(1, 5)
	for i := range kills + drains {
		// A kill loses the gateway's last fraction of a second, so the error in percent depends on the time between kills.
		lab.Observe(12*time.Second + rand.N(time.Second))
		_, counts := c.servingGateways(t, gws)
		g := gws[largest(counts)]
		if i%3 == 1 {
			g.CLI("drain")
			g.CLI("drain", "--undo")
		} else {
			g.Kill()
			c.waitAnswers(time.Now())
			g.Start()
			g.WaitReady()
		}
		waitOneCluster(lab, gws)
	}
	c.stop()
	lab.Observe(4 * time.Second)
	var table labtest.Table
	table.Row("asked", "upload", "% off", "download", "% off", "worst device, %")
	for _, g := range gws {
		var sent, received, rx, tx, worst float64
		for _, d := range c.devices {
			var h api.History
			g.JSON(&h, "history", d.Name)
			s, r := d.Counted()
			sent += float64(s)
			received += float64(r)
			rx += float64(h.Rx)
			tx += float64(h.Tx)
			worst = max(worst, math.Abs(float64(h.Rx+h.Tx)/float64(s+r)-1))
		}
		table.Row(g.Name, int(rx), 100*(rx/sent-1), int(tx), 100*(tx/received-1), 100*worst)
		off := max(math.Abs(rx/sent-1), math.Abs(tx/received-1))
		lab.Must(off <= 0.01, "traffic at %s within 1 %% of what clients counted: %.2f %%", g.Name, 100*off)
		var h api.History
		g.JSON(&h, "history")
		for kind, want := range map[string]int{api.MoveFailover: kills, api.EventRecovered: kills, api.MoveDrain: drains} {
			got := slices.DeleteFunc(slices.Clone(h.Events), func(e api.HistoryEvent) bool { return e.Kind != kind })
			if atLeast := min(want, 1+want/2); len(got) < atLeast {
				t.Errorf("the history at %s has %d events %q, want at least %d of %d", g.Name, len(got), kind, atLeast, want)
			}
		}
	}
	story := gws[0].CLI("history", "--since", "1h")
	t.Log("\n", story, &table)
	if !strings.Contains(story, "its process crashed or was killed") {
		t.Error("the history does not tell of a kill")
	}
}
