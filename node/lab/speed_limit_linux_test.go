//go:build lab

package lab_test

import (
	"fmt"
	"testing"
	"time"

	"gatemesh/node/lab/labtest"
)

// TestLabSpeedLimit has a stock client fill its limits with TCP, while it pings. The limits are first its own, then those of a tag.
// Then its gateway is killed.
func TestLabSpeedLimit(t *testing.T) {
	lab := newLab(t)
	gws := threeGateways(t, lab)
	server := lab.Host("server")
	clients := addClients(t, lab, gws[0], 1)
	connect(t, lab, clients)
	c := clients[0]
	var table labtest.Table
	table.Row("limits", "direction", "TCP", "Mb/s", "TCP gets", "retransmitted", "ping gains p50", "p95", "max", "pings lost")
	measure := func(when, congestion string, down, up float64) {
		limitedStream(t, lab, &table, c, server, when, "download", congestion, down)
		limitedStream(t, lab, &table, c, server, when, "upload", congestion, up)
	}

	gws[1].CLI("device", "set", c.Name, "--download-limit", "20M", "--upload-limit", "2M")
	lab.Observe(time.Second) // the serving gateway gets the change
	measure("own", "cubic", 20, 2)

	gws[1].CLI("device", "set", c.Name, "--download-limit", "none", "--upload-limit", "none", "--tag", "guest")
	gws[1].CLI("cluster", "set", "download-limits", "guest=2M")
	gws[1].CLI("cluster", "set", "upload-limits", "guest=20M")
	lab.Observe(time.Second) // the serving gateway gets the change
	measure("tag", "cubic", 2, 20)

	_, serving := servingGateways(t, gws, clients)
	p := startPings(lab, clients)
	p.waitBack(gws[serving[c]].Kill(), everyClient)
	p.stop()
	measure("after a failover", "cubic", 2, 20)
	measure("after a failover", "", 2, 20)
	t.Log(&table)
}

// limitedStream checks one direction against a limit in Mb/s. If congestion is "", TCP uses the host's congestion control.
func limitedStream(t *testing.T, lab *labtest.Lab, table *labtest.Table, c *labtest.Client, server *labtest.Host, when, direction, congestion string, limit float64) {
	roundTrips := func(during func()) (all labtest.Durations, lost int) {
		ping := c.Ping(server.LAN, pingEvery)
		during()
		log := ping.Stop()
		for _, r := range log.Replies {
			all = append(all, r.RTT)
		}
		return all, len(log.Lost)
	}
	flags := []string{"-l", "8K"} // iperf3 counts whole blocks
	if congestion != "" {
		flags = append(flags, "-C", congestion)
	}
	if direction == "download" {
		flags = append(flags, "-R")
	}
	idle, _ := roundTrips(func() { lab.Observe(time.Second) })
	var s labtest.Stream
	var err error
	loaded, lost := roundTrips(func() { s, err = c.Stream(server, size(6*time.Second, 20*time.Second), flags...) })
	if err != nil {
		t.Fatal(err)
	}
	share := s.Bits / 1e6 / limit
	gain := func(q float64) time.Duration { return loaded.P(q) - idle.P(.5) }
	table.Row(when, direction, congestion, limit, fmt.Sprintf("%.1f %%", 100*share), s.Retransmits, gain(.5), gain(.95), gain(1), lost)
	what := fmt.Sprintf("%s, %s at %v Mb/s", when, direction, limit)
	lab.Must(share <= 1.05, "%s: TCP gets at most 105 %%: %.1f", what, 100*share)
	lab.Report(share >= 0.85, "%s: TCP gets at least 85 %%: %.1f", what, 100*share)
	lab.Measure(lost == 0, "%s: no ping is lost: %d", what, lost)
	lab.Measure(gain(.95) <= 30*time.Millisecond, "%s: a ping gains at most 30 ms, p95: %v", what, gain(.95))
}
