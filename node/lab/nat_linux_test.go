//go:build lab

package lab_test

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"gatemesh/node/lab/labtest"
)

// Columns of TestLabNAT. The entry is the gateway that a device is configured for.
const (
	natUnsteered      = "connect"
	natSteered        = "connect, steered"
	natKept           = "connect, not moved" // it should have been steered, but its entry serves it
	natEntryKilled    = "killed"
	natServingKilled  = "killed, steered"
	natEntryDrained   = "drained"
	natServingDrained = "drained, steered"
	natBooted         = "booted, entry dead"
)

var (
	natEvents = []string{natUnsteered, natSteered, natKept, natEntryKilled, natServingKilled, natEntryDrained, natServingDrained, natBooted}
	natDelays = []time.Duration{0, 20 * time.Millisecond}
)

type natCell struct {
	delay  time.Duration
	router labtest.Router
	file   fileKind
	event  string
}

type natResults map[natCell]outages

// TestLabNAT connects devices with each file behind each router, and kills or drains the gateway that serves them.
func TestLabNAT(t *testing.T) {
	lab := newLab(t)
	results := make(natResults)
	for range size(1, 10) {
		for _, files := range filesByBuild() {
			t.Run("kill", func(t *testing.T) { startNATRun(t, files, results).kill() })
			t.Run("drain", func(t *testing.T) { startNATRun(t, files, results).drain(false) })
		}
	}
	if labtest.Full() {
		t.Run("drain, any address", func(t *testing.T) { startNATRun(t, filesByBuild()[0], results).drain(true) })
	} else {
		t.Run("connect", func(t *testing.T) { newNATRun(t, []fileKind{fileNew}, results).connect(8) }) // for medians of ten
	}
	for _, delay := range natDelays {
		t.Logf("round trip %v; %s:%v", delay, outagesLegend, results.table(delay))
		results.check(lab, delay)
	}
}

// A natRun is a cluster in which gateway 2 serves the devices: half are configured for it, half were steered to it by
// gateway 1.
type natRun struct {
	t       *testing.T
	lab     *labtest.Lab
	gws     []*labtest.Gateway
	homes   []*labtest.Home
	files   []fileKind
	results natResults
	served  []*resident // by gateway 2
}

func newNATRun(t *testing.T, files []fileKind, results natResults) *natRun {
	lab := labtest.New(t)
	n := &natRun{t: t, lab: lab, gws: lopsidedGateways(t, lab, files[0]), files: files, results: results}
	for i, kind := range labtest.Routers {
		n.homes = append(n.homes, lab.Home(fmt.Sprintf("home%d", i), kind))
	}
	return n
}

// connect only times connections: one device after the other, for each row and for the given number of rounds.
func (n *natRun) connect(rounds int) {
	var all []*resident
	for i := range rounds {
		all = slices.Concat(all, n.enrol(fmt.Sprintf("steered%d-", i), n.gws[0]), n.enrol(fmt.Sprintf("direct%d-", i), n.gws[1]))
	}
	n.gws[2].CLI("drain")
	n.lab.Observe(300 * time.Millisecond) // the other gateways learn of the change
	for _, r := range all {
		r.boot(n.t)
		r.waitReply(n.lab, r.Started)
		r.ping.Stop()
		r.Down()
	}
	n.noteConnects(all)
}

// noteConnects enters the times in which the devices have connected.
func (n *natRun) noteConnects(all []*resident) {
	serving := servingNames(n.gws[1])
	for _, r := range all {
		if serving[r.name] == n.gws[1].Name {
			n.served = append(n.served, r)
			n.note(r, r.Started, natUnsteered, natSteered)
		} else {
			n.note(r, r.Started, natKept, natKept)
		}
	}
}

// startNATRun returns a run whose devices are connected.
func startNATRun(t *testing.T, files []fileKind, results natResults) *natRun {
	n := newNATRun(t, files, results)
	lab := n.lab
	all := slices.Concat(n.enrol("steered", n.gws[0]), n.enrol("direct", n.gws[1]))
	n.gws[2].CLI("drain")
	lab.Observe(300 * time.Millisecond) // the other gateways learn of the change
	n.boot(all)
	for _, r := range all {
		r.waitReply(lab, r.Started)
	}
	n.gws[2].CLI("drain", "--undo")
	lab.Observe(2 * time.Second) // successors get the keys
	n.noteConnects(all)
	for _, f := range files {
		steered := func(r *resident) bool {
			behindNAT := (f == fileNew && r.home.Router == labtest.Symmetric) || r.dependsOn(r.entry)
			return r.file == f && r.entry == n.gws[0] && behindNAT
		}
		if f != fileLast && !slices.ContainsFunc(n.served, steered) {
			t.Errorf("%s file: no device behind a NAT was steered", f)
		}
	}
	return n
}

// enrol makes a device for each row of the tables.
func (n *natRun) enrol(prefix string, entry *labtest.Gateway) (all []*resident) {
	for _, delay := range natDelays {
		for _, home := range n.homes {
			for _, f := range n.files {
				r := newResident(entry, fmt.Sprint(prefix, len(all)), home, f)
				r.Delay = delay
				all = append(all, r)
			}
		}
	}
	waitEnrolled(n.lab, n.gws)
	return all
}

// boot starts the devices so far apart that they do not wait for each other's handshakes, nor ping in step.
func (n *natRun) boot(all []*resident) {
	for _, r := range all {
		r.boot(n.t)
		n.lab.Observe(27 * time.Millisecond)
	}
}

// note enters what an event did to a device, in the column for those configured for gateway 2 or in that for the others.
func (n *natRun) note(r *resident, at time.Time, direct, steered string) {
	cell := natCell{r.Delay, r.home.Router, r.file, steered}
	if r.entry == n.gws[1] {
		cell.event = direct
	}
	n.results[cell] = n.results[cell].with(r.ping, at)
}

func (n *natRun) kill() {
	victim := n.gws[1]
	late := n.enrol("late", victim)
	predicted := forecasts(n.gws[0], victim)
	happened := make(forecastCounts)
	at := victim.Kill()
	dead := time.Now()
	for _, r := range n.served {
		if !r.dependsOn(victim) {
			r.waitReply(n.lab, dead)
		}
	}
	n.lab.Observe(time.Second)
	n.boot(late)
	for _, r := range late {
		if r.file == fileNew {
			r.waitReply(n.lab, r.Started)
		}
	}
	n.lab.Observe(1500 * time.Millisecond)
	// A device that came back stays served.
	now := time.Now()
	for _, r := range slices.Concat(n.served, late) {
		if r.ping.Answered(dead) > 0 {
			r.waitReply(n.lab, now)
		}
	}
	for _, r := range n.served {
		n.note(r, at, natEntryKilled, natServingKilled)
		happened.add(predicted[r.name], r.ping.Answered(dead) > 0)
	}
	if n.files[0] != fileLast {
		happened.check(n.lab)
	}
	for _, r := range late {
		n.note(r, r.Started, natBooted, natBooted)
	}
}

// drain drains gateway 2. Devices with old files leave their entry gateway only if they may learn any address.
func (n *natRun) drain(anyAddress bool) {
	if anyAddress {
		steerToAnyAddress(n.gws[1])
		n.lab.Observe(time.Second) // the other gateways learn of the change
	}
	victim := n.gws[1]
	at := time.Now()
	drainAsFarAsPossible(n.t, victim)
	for _, r := range n.served {
		switch {
		case r.file == fileOld && !anyAddress:
			if at := r.Endpoint(); at != r.entry.Public() {
				n.t.Errorf("%v sends to %v, want it to stay at %v", r, at, r.entry.Public())
			}
		case !r.dependsOn(victim):
			n.lab.Eventually(recoverLimit, r.String()+" has left", func() bool { return r.Endpoint() != victim.Public() })
		}
	}
	done := time.Now()
	n.lab.Observe(2 * time.Second) // new keys are made
	for _, r := range n.served {
		if r.file != fileLast {
			r.waitReply(n.lab, done)
		}
		n.note(r, at, natEntryDrained, natServingDrained)
		if lost := r.ping.Log().Lost; len(lost) > 0 && r.file != fileLast {
			n.t.Logf("%v lost %d pings, the first %v after the command; now at %v", r, len(lost), lost[0].Sub(at), r.Endpoint())
		}
	}
}

func (results natResults) table(delay time.Duration) *labtest.Table {
	var table labtest.Table
	head := []any{"router", "file"}
	for _, event := range natEvents {
		head = append(head, event)
	}
	table.Row(head...)
	for _, router := range labtest.Routers {
		for _, f := range slices.Concat(filesByBuild()...) {
			row := []any{router, f}
			for _, event := range natEvents {
				row = append(row, results[natCell{delay, router, f, event}])
			}
			table.Row(row...)
		}
	}
	return &table
}

// check compares the results with their targets.
func (results natResults) check(lab *labtest.Lab, delay time.Duration) {
	of := func(f fileKind, events ...string) (sum outages) {
		for cell, o := range results {
			if cell.delay == delay && cell.file == f && slices.Contains(events, cell.event) {
				sum = outages{append(sum.took, o.took...), max(sum.lost, o.lost)}
			}
		}
		return sum
	}
	for _, router := range labtest.Routers {
		median := func(event string) float64 {
			return results[natCell{delay, router, fileNew, event}].took.P(.5).Seconds()
		}
		steered, unsteered := median(natSteered), median(natUnsteered)
		lab.Must(steered > 0 && unsteered > 0, "new file, %s: devices connect with and without steering", router)
		ratio := steered / unsteered
		lab.Measure(ratio <= 1.5, "new file, %s: a steered connect takes at most 1.5 times as long: %.2f", router, ratio)
	}
	killed := of(fileNew, natEntryKilled, natServingKilled).took
	lab.Measure(killed.P(.99) <= 300*time.Millisecond, "new file: back within 300 ms of a kill: %v", killed)
	drained := of(fileNew, natEntryDrained, natServingDrained)
	lab.Must(drained.lost == 0, "new file: a drain loses no ping: %d", drained.lost)
	booted := of(fileNew, natBooted).took
	lab.Measure(booted.P(1) <= time.Second, "new file: connected within 1 s while the entry is dead: %v", booted)
	old := of(fileOld, natSteered, natKept).took
	lab.Measure(old.P(1) <= 150*time.Millisecond, "old file: connected within 150 ms: %v", old)
}

// TestLabNATBalance connects sixty devices behind sixty routers, all configured for gateway 1.
func TestLabNATBalance(t *testing.T) {
	lab := newLab(t)
	var table labtest.Table
	table.Row("file", "served by gw1/gw2/gw3", "sending to gw1/gw2/gw3", "connect")
	for _, f := range slices.Concat(filesByBuild()...) {
		t.Run(string(f), func(t *testing.T) {
			served, sending, connect := balanceHomes(t, f)
			table.Row(f, served, sending, connect)
			if f == fileLast {
				return
			}
			lab.Must(slices.Min(served) >= 17 && slices.Max(served) <= 23, "%s file: 20 ± 3 devices at each gateway: %v", f, served)
			if slices.Min(served) == 0 {
				t.Errorf("the gateways serve %v devices, want some at each", served)
			}
			if f == fileNew && slices.Min(sending) == 0 {
				t.Errorf("%v devices send to the gateways, want some to each", sending)
			}
		})
	}
	t.Logf("%s:%v", outagesLegend, &table)
}

func balanceHomes(t *testing.T, f fileKind) (served, sending []int, connect outages) {
	lab := labtest.New(t)
	gws := gatewaysFor(lab, f, nil, nil)
	kinds := []labtest.Router{labtest.PortKept, labtest.Symmetric, labtest.Carrier, labtest.OpenInput}
	all := make([]*resident, 60)
	for i := range all {
		name := fmt.Sprint("device", i)
		all[i] = newResident(gws[0], name, lab.Home(name, kinds[i%len(kinds)]), f)
	}
	waitEnrolled(lab, gws)
	for _, r := range all {
		r.boot(t)
		lab.Observe(20 * time.Millisecond)
	}
	for _, r := range all {
		r.waitReply(lab, r.Started)
	}
	lab.Observe(time.Second)
	served, sending = make([]int, len(gws)), make([]int, len(gws))
	serving := servingNames(gws[0])
	for _, r := range all {
		connect = connect.with(r.ping, r.Started)
		for i, g := range gws {
			if serving[r.name] == g.Name {
				served[i]++
			}
			if r.Endpoint() == g.Public() {
				sending[i]++
			}
		}
	}
	return served, sending, connect
}
