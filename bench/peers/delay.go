package main

import (
	"fmt"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"golang.org/x/sync/errgroup"
)

// evenly holds iperf3 flags that space the packets evenly, instead of sending one burst per millisecond.
const evenly = "-u -l 1300 -b 100M --pacing-timer 20"

var pingTime = regexp.MustCompile(`time=([0-9.]+) ms`)

// delays measures ping times through the tunnel in three cases: spaced pings, back-to-back pings, and spaced pings
// during a UDP stream whose packets a gateway may batch.
func (l *lab) delays(g *gateway, add func(string, float64)) error {
	for _, d := range []struct{ metric, interval, beside string }{
		{"ping µs", "0.007", ""},
		{"ping back to back µs", "0", ""},
		{"ping beside even udp µs", "0.007", evenly},
	} {
		var stream errgroup.Group
		if d.beside != "" {
			stream.Go(func() error { return l.flow(g, flow{"udp", d.beside}, 1, func(string, float64) {}) })
		}
		out, err := l.in(clientNS, "", "ping", "-n", "-w", "1", "-i", d.interval, g.inner.String())
		if err := stream.Wait(); err != nil {
			return fmt.Errorf("%s: %w", d.metric, err)
		}
		var times []float64
		for _, m := range pingTime.FindAllStringSubmatch(out, -1) {
			ms, _ := strconv.ParseFloat(m[1], 64)
			times = append(times, 1000*ms)
		}
		if err != nil || len(times) == 0 {
			return fmt.Errorf("%s: no answer (%v): %s", d.metric, err, strings.TrimSpace(out))
		}
		slices.Sort(times)
		add(d.metric, times[len(times)/2])
	}
	return nil
}
