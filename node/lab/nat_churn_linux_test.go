//go:build lab

package lab_test

import (
	"flag"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"gatemesh/node/lab/labtest"
)

var churnTime = flag.Duration("lab.churn", 0, "let TestLabNATChurn run so long, such as 30m")

// How long a fault may cost a device pings.
const (
	failoverWindow  = time.Second
	handshakeWindow = 21 * time.Second // a client without answers initiates after 15 s, and then every 5 s
	keepaliveWindow = 26 * time.Second // backup peers open a router again within 25 s
)

// churnAlike is the number of devices with the same kind of router and file.
const churnAlike = 3

// calmTime is long enough for all devices to make new keys, and for routers to forget what is not kept open.
const calmTime = 135 * time.Second

// TestLabNATChurn keeps devices pinging behind all routers while gateways are killed, restarted and drained, routers
// forget, and devices roam and reboot. With -lab.churn, rounds of that alternate with calm times.
func TestLabNATChurn(t *testing.T) {
	lab := newLab(t)
	patient(t)
	c := startHomeChurn(t, lab)
	end := time.Now().Add(*churnTime)
	if *churnTime == 0 {
		c.round(time.Second, func(turn int) *labtest.Gateway { return c.gws[turn] }) // the entry lives: nobody waits 15 s
	}
	for time.Now().Before(end) {
		for i := 0; i < 3 && time.Now().Before(end); i++ {
			c.round(5*time.Second, func(int) *labtest.Gateway { return c.anyServingGateway() })
		}
		c.calm(min(calmTime, time.Until(end)))
	}
	now := time.Now()
	for _, d := range c.all {
		d.waitReply(lab, now)
	}
	c.report()
}

type homeChurn struct {
	t      *testing.T
	lab    *labtest.Lab
	gws    []*labtest.Gateway
	all    []*churnDevice
	events int
}

type churnDevice struct {
	*resident
	faults  []labtest.Period  // in which the device may lose pings
	stale   time.Time         // until when the gateways may have outdated paths to it
	earlier []labtest.PingLog // of before its reboots
	rekeys  int               // in calm times
}

// excuse lets the device lose pings from a fault until window from now, counted from when its paths are open again.
func (d *churnDevice) excuse(fault time.Time, window time.Duration) {
	until := time.Now().Add(max(0, time.Until(d.stale)) + window)
	d.faults = append(d.faults, labtest.Period{From: fault.Add(-pingEvery), Until: until})
}

func startHomeChurn(t *testing.T, lab *labtest.Lab) *homeChurn {
	c := &homeChurn{t: t, lab: lab, gws: threeGateways(t, lab)}
	for _, kind := range labtest.Routers {
		for _, f := range []fileKind{fileNew, fileOld} {
			for range churnAlike {
				name := fmt.Sprint("device", len(c.all))
				c.all = append(c.all, &churnDevice{resident: newResident(c.gws[0], name, lab.Home(name, kind), f)})
			}
		}
	}
	waitEnrolled(lab, c.gws)
	for i, d := range c.all {
		d.Delay = natDelays[i%len(natDelays)]
		d.boot(t)
		d.waitReply(lab, d.Started)
	}
	lab.Observe(2 * time.Second) // successors get the keys
	return c
}

// anyServingGateway draws a gateway that serves devices.
func (c *homeChurn) anyServingGateway() *labtest.Gateway {
	serving := slices.Collect(maps.Values(servingNames(c.gws[0])))
	busy := slices.DeleteFunc(slices.Clone(c.gws), func(g *labtest.Gateway) bool { return !slices.Contains(serving, g.Name) })
	return busy[rand.N(len(busy))]
}

// round does everything once: to the gateways that victim chooses in three turns, and to devices drawn at random.
func (c *homeChurn) round(pause time.Duration, victim func(turn int) *labtest.Gateway) {
	step := func(what string, target any, do func()) {
		c.t.Logf("%s %s %v", time.Now().Format(time.StampMilli), what, target)
		c.events++
		do()
		done := time.Now()
		for _, d := range c.all {
			d.waitReply(c.lab, done)
		}
		c.lab.Observe(pause)
	}
	g := victim(0)
	step("drain", g.Name, func() { c.drain(g) })
	g = victim(1)
	step("kill", g.Name, func() { c.restart(g, true) })
	c.reboot(step)
	g = victim(2)
	step("stop", g.Name, func() { c.restart(g, false) })
	d := c.all[rand.N(len(c.all))]
	step("restart the router of", d, func() { d.losePaths(d.home.RestartRouter) })
	d = c.all[rand.N(len(c.all))]
	step("change the port of", d, func() {
		d.losePaths(func() {
			if err := d.Roam(); err != nil {
				c.t.Fatal(err)
			}
		})
	})
}

// reboot restarts a fifth of the devices. That is no fault: their first pings wait for the handshake.
func (c *homeChurn) reboot(step func(string, any, func())) {
	drawn := rand.Perm(len(c.all))[:len(c.all)/5]
	step("reboot devices", drawn, func() {
		for _, i := range drawn {
			d := c.all[i]
			d.earlier = append(d.earlier, d.ping.Stop())
			d.Down()
			d.boot(c.t)
		}
	})
}

func (d *churnDevice) losePaths(how func()) {
	at := time.Now()
	how()
	d.excuse(at, failoverWindow)
	d.stale = at.Add(keepaliveWindow)
}

// restart ends a gateway and starts it again. A kill is a fault for the devices that use the gateway, a stop only for
// those that have no other path.
func (c *homeChurn) restart(g *labtest.Gateway, kill bool) {
	serving := servingNames(g)
	at := time.Now()
	for _, d := range c.all {
		if uses := serving[d.name] == g.Name || d.Endpoint() == g.Public(); uses && (kill || at.Before(d.stale)) {
			d.excuse(at, failoverWindow)
		}
	}
	if kill {
		g.Kill()
	} else {
		g.Stop()
	}
	c.lab.Observe(2 * failoverWindow)
	g.Start()
	g.WaitReady()
	waitOneCluster(c.lab, c.gws)
	for _, d := range c.all {
		if d.dependsOn(g) {
			d.excuse(at, handshakeWindow)
		}
	}
}

// drain is a fault only for devices whose paths are outdated.
func (c *homeChurn) drain(g *labtest.Gateway) {
	for _, d := range c.all {
		if now := time.Now(); now.Before(d.stale) {
			d.excuse(now, failoverWindow)
		}
	}
	drainAsFarAsPossible(c.t, g)
	g.CLI("drain", "--undo")
}

func (c *homeChurn) calm(length time.Duration) {
	begin := time.Now()
	c.t.Logf("%s calm", begin.Format(time.StampMilli))
	c.lab.Observe(length)
	for _, d := range c.all {
		if d.LastHandshake().After(begin) {
			d.rekeys++
		}
	}
}

func (c *homeChurn) report() {
	var table labtest.Table
	table.Row("router", "file", "answered", "lost in faults", "lost outside", "rekeys in calm times")
	total := 0
	for alike := range slices.Chunk(c.all, churnAlike) {
		var answered, inside, outside, rekeys int
		for _, d := range alike {
			for _, log := range append(d.earlier, d.ping.Log()) {
				lost := slices.DeleteFunc(slices.Clone(log.Lost), d.excused)
				if len(lost) > 0 {
					c.t.Logf("%v lost %d pings from %s to %s", d, len(lost), lost[0].Format(time.StampMilli), lost[len(lost)-1].Format(time.StampMilli))
				}
				answered += len(log.Replies)
				inside += len(log.Lost) - len(lost)
				outside += len(lost)
			}
			rekeys += d.rekeys
		}
		table.Row(alike[0].home.Router, alike[0].file, answered, inside, outside, rekeys)
		total += outside
	}
	c.t.Logf("%d devices, %d events:%v", len(c.all), c.events, &table)
	c.lab.Must(total == 0, "no ping is lost outside faults: %d", total)
}

func (d *churnDevice) excused(sent time.Time) bool {
	return slices.ContainsFunc(d.faults, func(f labtest.Period) bool { return sent.After(f.From) && sent.Before(f.Until) })
}
