//go:build lab

package lab_test

import (
	"flag"
	"fmt"
	"runtime"
	"slices"
	"strings"
	"testing"
	"time"

	"gatemesh/node/lab/labtest"
)

var (
	manyGateways = flag.Int("lab.many", 30, "number of gateways in TestLabManyGateways")
	manyFor      = flag.Duration("lab.many-for", 5*time.Minute, "how long TestLabManyGateways watches its idle devices")
)

// A manyLab is a cluster that needs most of the machine's CPU time.
type manyLab struct {
	*labtest.Lab
	t   *testing.T
	gws []*labtest.Gateway
}

// TestLabManyGateways starts many gateways at once, gives them 1,000 devices, kills one gateway, and starves the rest of
// CPU time. The machine must be quiet.
func TestLabManyGateways(t *testing.T) {
	if !labtest.Full() {
		t.Skip("runs with -lab.full")
	}
	l := &manyLab{Lab: newLab(t), t: t}
	for i := range *manyGateways {
		g := l.Gateway(fmt.Sprint("gw", i+1))
		g.OwnBootID()
		l.gws = append(l.gws, g)
	}
	l.form()
	l.Observe(20 * time.Second)
	l.watch("without devices", 15*time.Second)
	clients := addClients(t, l.Lab, l.gws[0], 6)
	connect(t, l.Lab, clients)
	l.Node("fleet", labtest.Internet, 250).Start("bench", nil, l.gws[0].Program(), "--socket", l.gws[0].Socket(),
		"bench", "idle", "--running", "--yes", "--devices", "1000", "--duration", "1h")
	l.watch("while the devices are added and connect", 150*time.Second)
	l.watch("with 1,000 devices", *manyFor)
	connected := slices.DeleteFunc(l.gws[0].Devices(), func(d labtest.DeviceInfo) bool { return d.Gateway == "" })
	l.Measure(len(connected) >= 1000, "at least 1,000 devices are connected: %d", len(connected))
	l.kill(clients)
	l.starve(20 * time.Second)
}

// logged counts a message in the logs of all gateways, which costs them nothing.
func (l *manyLab) logged(message string) (n int) {
	for _, g := range l.gws {
		n += strings.Count(g.Process.Log(), `msg="`+message+`"`)
	}
	return n
}

// awaitCluster waits until each gateway has all others up, and then asks the gateways to confirm that.
func (l *manyLab) awaitCluster() {
	n := len(l.gws)
	l.Eventually(3*time.Minute, "one cluster", func() bool {
		l.Observe(time.Second)
		return l.logged("gateway up")-l.logged("gateway down") == n*(n-1) && oneCluster(l.gws)
	})
}

func (l *manyLab) form() {
	first := l.gws[0]
	joinThrough(first)
	key := first.Key()
	began := time.Now()
	for _, g := range l.gws[1:] {
		g.Start("--name", g.Name, "--public", g.Public().String(), "--key", key, "--join", first.Addr.String())
	}
	l.awaitCluster()
	took := time.Since(began).Round(time.Second)
	l.Measure(took <= time.Minute, "%d gateways form a cluster within a minute: %v, with %d false deaths",
		len(l.gws), took, l.logged("gateway down"))
}

// watch reports the costs of a gateway, and expects no false death.
func (l *manyLab) watch(when string, d time.Duration) {
	deaths := l.logged("gateway down")
	was := costOf(l.gws)
	l.Observe(d)
	is := costOf(l.gws)
	seconds := is.at.Sub(was.at).Seconds() * float64(len(l.gws))
	l.t.Logf("%s, each gateway: %.1f kB/s sent and received, %.1f %% of a core",
		when, float64(is.bytes-was.bytes)/seconds/1e3, 100*(is.cpu-was.cpu).Seconds()/seconds)
	deaths = l.logged("gateway down") - deaths
	l.Measure(deaths == 0, "no false death in %v %s: %d", d, when, deaths)
}

// kill kills the gateway of some clients, but not the first gateway, which the benchmark uses.
func (l *manyLab) kill(clients []*labtest.Client) {
	counts, serving := servingGateways(l.t, l.gws, clients)
	victim := 1 + largest(counts[1:])
	p := startPings(l.Lab, clients)
	l.Observe(5 * time.Second)
	at := l.gws[victim].Kill()
	l.gws = slices.Delete(l.gws, victim, victim+1)
	p.waitBack(at, func(c *labtest.Client) bool { return serving[c] == victim })
	l.Observe(10 * time.Second)
	end := time.Now()
	var longest time.Duration
	for _, log := range p.stop() {
		gap, _ := log.Gap(at, end)
		longest = max(longest, gap)
	}
	l.t.Logf("the longest gap after a kill: %v; false deaths so far: %d", longest, l.logged("gateway down")-len(l.gws))
}

// starve runs busy loops with the highest priority.
func (l *manyLab) starve(d time.Duration) {
	deaths := l.logged("gateway down")
	was := costOf(l.gws)
	l.gws[0].Run("nice", "-n", "-20", "sh", "-c", `for i in $(seq $0); do timeout $1 sh -c 'while :; do :; done' & done; wait`,
		fmt.Sprint(4*runtime.NumCPU()), fmt.Sprint(d.Seconds()))
	is := costOf(l.gws)
	l.awaitCluster()
	took := time.Since(is.at).Round(time.Second)
	l.t.Logf("starved for %v, in which all gateways got %v of CPU time: %d suspensions, %d false deaths",
		d, (is.cpu - was.cpu).Round(time.Millisecond), l.logged("process was suspended"), l.logged("gateway down")-deaths)
	l.Measure(took <= time.Minute, "one cluster again within a minute: %v", took)
	l.watch("after the starvation", 30*time.Second)
}
