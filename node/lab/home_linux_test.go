//go:build lab

package lab_test

import (
	"cmp"
	"encoding/json"
	"fmt"
	"math"
	"testing"
	"time"

	"gatemesh/node/api"
	"gatemesh/node/lab/labtest"
)

// fileKind says which file a device has, and which build serves it.
type fileKind string

const (
	fileNew  fileKind = "new"
	fileOld  fileKind = "old"        // without backup peers
	fileLast fileKind = "last build" // the same, in a cluster of -lab.last
)

// filesByBuild returns the files that this build is tested with and, if -lab.last names one, those of the last build.
func filesByBuild() [][]fileKind {
	if *lastRelease == "" {
		return [][]fileKind{{fileNew, fileOld}}
	}
	return [][]fileKind{{fileNew, fileOld}, {fileLast}}
}

// add enrols a device at g.
func (f fileKind) add(g *labtest.Gateway, name string, flags ...string) labtest.Config {
	if f == fileOld {
		flags = append(flags, "--no-backup-gateways")
	}
	return g.AddDevice(name, flags...)
}

// gatewaysFor starts three gateways of the build that serves f. The first gateway gets the flags in first, and the others those in rest.
func gatewaysFor(lab *labtest.Lab, f fileKind, first, rest []string) (gws []*labtest.Gateway) {
	for i, flags := range [][]string{first, rest, rest} {
		g := lab.Gateway(fmt.Sprintf("gw%d", i+1))
		if f == fileLast {
			g.Use(*lastRelease)
		}
		args := []string{"--name", g.Name, "--public", g.Public().String()}
		if i > 0 {
			args = append(args, "--key", gws[0].Key(), "--join", gws[0].Addr.String())
		}
		g.Start(append(args, flags...)...)
		g.WaitReady()
		gws = append(gws, g)
	}
	waitOneCluster(lab, gws)
	return gws
}

// lopsidedGateways starts three gateways of which the first is far more loaded, so that it steers new devices away.
func lopsidedGateways(t *testing.T, lab *labtest.Lab, f fileKind, flags ...string) []*labtest.Gateway {
	t.Helper()
	gws := gatewaysFor(lab, f, append([]string{"--capacity", "100"}, flags...), append([]string{"--capacity", "100000"}, flags...))
	gws[1].CLI("drain")
	gws[2].CLI("drain")
	home := lab.Home("ballast", labtest.NoRouter)
	for i := range 4 {
		r := newResident(gws[0], fmt.Sprintf("ballast%d", i), home, f)
		r.boot(t)
		r.waitReply(lab, r.Started)
	}
	gws[1].CLI("drain", "--undo")
	gws[2].CLI("drain", "--undo")
	waitOneCluster(lab, gws)
	return gws
}

// waitEnrolled waits until all gateways know all devices.
func waitEnrolled(lab *labtest.Lab, gws []*labtest.Gateway) {
	lab.Eventually(recoverLimit, "all gateways know all devices", func() bool {
		counts := make(map[int]bool)
		for _, g := range gws {
			counts[g.Status().Devices] = true
		}
		return len(counts) == 1
	})
}

// servingNames returns the name of each device's serving gateway as g lists it. A client's endpoint may be that of a
// proxy.
func servingNames(g *labtest.Gateway) map[string]string {
	serving := make(map[string]string)
	for _, d := range g.Devices() {
		serving[d.Name] = d.Gateway
	}
	return serving
}

// drainAsFarAsPossible drains g. The command fails if devices depend on g, which is no fault here.
func drainAsFarAsPossible(t *testing.T, g *labtest.Gateway) {
	t.Helper()
	var result struct{ Moved, Left int }
	out, err := g.TryCLI("drain", "--json")
	if json.Unmarshal([]byte(out), &result) != nil || (err != nil && result.Left == 0) {
		t.Fatalf("drain %s: %v: %s", g.Name, err, out)
	}
	t.Logf("drained %s: %+v", g.Name, result)
}

// forecasts returns what `device show` at g says would happen to each device if victim died; "" if it does not use it.
func forecasts(g, victim *labtest.Gateway) map[string]string {
	var devices []api.Device
	g.JSON(&devices, "device", "list")
	outcome := make(map[string]string)
	for _, d := range devices {
		if d.Reach == nil {
			continue
		}
		for _, f := range d.Reach.Failures {
			if f.Gateway == victim.Name {
				outcome[d.Name] = f.Outcome
			}
		}
	}
	return outcome
}

// forecastCounts counts devices by what was forecast and what happened.
type forecastCounts map[string]int

func (v forecastCounts) add(forecast string, back bool) {
	happened := "cut off"
	if back {
		happened = "back"
	}
	v[cmp.Or(forecast, "unaffected")+" → "+happened]++
}

func (v forecastCounts) check(lab *labtest.Lab) {
	wrong := v["unaffected → cut off"] + v[api.Survives+" → cut off"] + v[api.CutOff+" → back"]
	lab.Must(len(v) > 0 && wrong == 0, "device show said beforehand what would happen: %v", v)
}

// A resident is a stock client in a home. It pings from its start.
type resident struct {
	*labtest.Device
	name  string
	home  *labtest.Home
	file  fileKind
	entry *labtest.Gateway // the one that it is configured for
	ping  *labtest.Pinger
}

func newResident(entry *labtest.Gateway, name string, home *labtest.Home, f fileKind) *resident {
	return &resident{Device: home.Device(f.add(entry, name)), name: name, home: home, file: f, entry: entry}
}

func (r *resident) String() string {
	return fmt.Sprintf("%s (%s, %s file, for %s)", r.name, r.home.Router, r.file, r.entry.Name)
}

func (r *resident) boot(t *testing.T) {
	t.Helper()
	if err := r.Up(); err != nil {
		t.Fatal(err)
	}
	r.ping = r.Ping(inner, pingEvery)
}

// waitReply waits for the answer to a ping that was sent after since.
func (r *resident) waitReply(lab *labtest.Lab, since time.Time) {
	lab.Eventually(recoverLimit, r.String()+" has an answer", func() bool { return r.ping.Answered(since) > 0 })
}

// dependsOn reports whether g is the only gateway that the device's router lets in.
func (r *resident) dependsOn(g *labtest.Gateway) bool {
	return r.file != fileNew && r.entry == g && r.home.Router != labtest.NoRouter && r.home.Router != labtest.FullCone
}

// noReply is the time to a reply that did not come.
const noReply = time.Duration(math.MaxInt64)

// outages are what the same event did to several devices.
type outages struct {
	took labtest.Durations // until the first reply after the event and all that it lost
	lost int               // pings, by the device that lost most
}

// with returns o with the outage that an event has caused for one more device.
func (o outages) with(p *labtest.Pinger, event time.Time) outages {
	log := p.Log()
	took := noReply
	since := event
	if log.LostSince(event) > 0 { // a ping may slip through before a signal or a command takes effect
		since = log.Lost[len(log.Lost)-1]
	}
	if at, ok := log.FirstAfter(since); ok {
		took = at.Sub(event)
	}
	return outages{append(o.took, took), max(o.lost, log.LostSince(event.Add(-pingEvery)))}
}

const outagesLegend = "median/worst ms to the first reply, most pings lost by one device (number of devices); a ping every 50 ms"

func (o outages) String() string {
	ms := func(q float64) string { return fmt.Sprintf("%.1f", o.took.P(q).Seconds()*1000) }
	switch {
	case len(o.took) == 0:
		return "-"
	case o.took.P(.5) == noReply:
		return fmt.Sprintf("no reply (%d)", len(o.took))
	case o.took.P(1) == noReply:
		return fmt.Sprintf("%s/no reply (%d)", ms(.5), len(o.took))
	}
	return fmt.Sprintf("%s/%s, %d (%d)", ms(.5), ms(1), o.lost, len(o.took))
}
