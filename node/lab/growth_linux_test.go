//go:build lab

package lab_test

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"gatemesh/cluster/model"
	"gatemesh/node/api"
	"gatemesh/node/api/rpc"
	"gatemesh/node/lab/labtest"
	"gatemesh/vpn/vpntest"
)

// A contestant is the first gateway of one build's cluster.
type contestant struct {
	*labtest.Gateway
	lab     *labtest.Lab
	build   string
	program string // "": this build
	devices int    // added by addDevices
}

// startContestants starts a gateway of this build and, if -lab.last names a program, one of that program.
func startContestants(lab *labtest.Lab) []*contestant {
	all := []*contestant{{lab: lab, build: "this"}}
	if *lastRelease != "" {
		all = append(all, &contestant{lab: lab, build: "last", program: *lastRelease})
	}
	for _, c := range all {
		c.Gateway = c.gateway("first")
		c.Start("--name", "first", "--public", c.Public().String(), "--capacity", "20000")
		c.WaitReady()
	}
	return all
}

func (c *contestant) gateway(name string) *labtest.Gateway {
	g := c.lab.Gateway(c.build + "-" + name)
	if c.program != "" {
		g.Use(c.program)
	}
	return g
}

// join starts g as a standby gateway of c's cluster. It does not wait.
func (c *contestant) join(g *labtest.Gateway) {
	g.Start("--name", g.Name, "--public", g.Public().String(), "--capacity", "20000", "--key", c.Key(), "--join", c.Addr.String(), "--standby")
}

// addDevices adds n devices that never connect. They are numbered from c.devices on.
func (c *contestant) addDevices(t *testing.T, n int, tags ...string) {
	client := rpc.NewClient(c.Socket())
	defer client.Close()
	for added := 0; added < n; {
		batch := api.DeviceBatch{NoPresharedKeys: true, Details: api.Details{Tags: tags}}
		for ; added < n && len(batch.Devices) < 10_000; added++ {
			_, public := vpntest.NewKey()
			batch.Devices = append(batch.Devices, api.BatchDevice{Name: fmt.Sprint("device", c.devices+added), PublicKey: model.KeyString(public)})
		}
		plan, err := api.PlanDevices.Call(t.Context(), client, "", batch)
		if err == nil {
			err = api.AddDevices.Do(t.Context(), client, "", plan.Batch)
		}
		if err != nil {
			t.Fatal(err)
		}
	}
	c.devices += n
}

// awaitDevices waits until g is ready and has the last of n devices.
func awaitDevices(lab *labtest.Lab, g *labtest.Gateway, n int) {
	lab.Eventually(5*time.Minute, g.Name+" is ready", g.Ready)
	lab.Eventually(5*time.Minute, g.Name+" has all devices", func() bool {
		_, err := g.TryCLI("device", "show", fmt.Sprint("device", n-1))
		if err != nil {
			lab.Observe(500 * time.Millisecond)
		}
		return err == nil
	})
}

// awaitRest waits until the compaction that follows a burst of writes is over.
func awaitRest(lab *labtest.Lab, g *labtest.Gateway) {
	lab.Observe(5 * time.Second)
	for range 60 {
		was := g.Process.Usage().CPU
		lab.Observe(2 * time.Second)
		if g.Process.Usage().CPU-was < 100*time.Millisecond {
			return
		}
	}
}

// TestLabJoinCost measures what it costs a gateway to join a cluster of 100,000 devices, in turn with the program of -lab.last if that
// names one.
func TestLabJoinCost(t *testing.T) {
	if !labtest.Full() {
		t.Skip("runs with -lab.full")
	}
	const devices, rounds = 100_000, 2
	lab := newLab(t)
	contestants := startContestants(lab)
	for _, c := range contestants {
		c.addDevices(t, devices)
	}
	var table labtest.Table
	table.Row("build", "until ready", "CPU s", "peak MB", "CPU s of the first gateway")
	cpu, peak := map[string][]float64{}, map[string][]float64{}
	for round := range rounds {
		for _, c := range contestants {
			g := c.gateway(fmt.Sprint("joins", round))
			began := time.Now()
			was := c.Process.Usage()
			c.join(g)
			awaitDevices(lab, g, devices)
			took := time.Since(began)
			awaitRest(lab, g)
			seconds := g.Process.Usage().CPU.Seconds()
			megabytes := float64(g.Process.PeakResident()) / 1e6
			table.Row(c.build, took, seconds, megabytes, (c.Process.Usage().CPU - was.CPU).Seconds())
			cpu[c.build] = append(cpu[c.build], seconds)
			peak[c.build] = append(peak[c.build], megabytes)
			g.Kill()
			if err := os.RemoveAll(g.Data); err != nil {
				t.Fatal(err)
			}
		}
		slices.Reverse(contestants)
	}
	t.Log(&table)
	if len(contestants) > 1 {
		t.Logf("this build ÷ the last: CPU %s, peak memory %s", medianAndRange(ratios(cpu["this"], cpu["last"])), medianAndRange(ratios(peak["this"], peak["last"])))
	}
}

// TestLabInterruptedJoin kills a gateway at several points of its join, and checks that it ends up with all devices.
func TestLabInterruptedJoin(t *testing.T) {
	if !labtest.Full() {
		t.Skip("runs with -lab.full")
	}
	const devices = 30_000
	lab := newLab(t)
	c := startContestants(lab)[0]
	c.addDevices(t, devices)
	g := c.gateway("joins")
	for _, tables := range []int{1, 4} { // the second kill finds a compaction postponed
		c.join(g)
		lab.Eventually(2*time.Minute, "tables in the store", func() bool {
			files, _ := filepath.Glob(filepath.Join(g.Data, "store", "*.sst"))
			return len(files) >= tables
		})
		lab.Must(!g.Ready(), "the join is not finished after %d tables", tables)
		g.Kill()
	}
	c.join(g)
	awaitDevices(lab, g, devices)
	lab.Must(slices.Equal(deviceNames(g), deviceNames(c.Gateway)), "both gateways have the same devices")
}

func deviceNames(g *labtest.Gateway) (names []string) {
	for _, d := range g.Devices() {
		names = append(names, d.Name)
	}
	return names
}

// TestLabIdleFleetCost measures what 10,000 idle connected devices cost an active gateway and its standby gateway. The same devices
// are connected to the gateways of -lab.last at the same time, if that names a program.
func TestLabIdleFleetCost(t *testing.T) {
	if !labtest.Full() {
		t.Skip("runs with -lab.full")
	}
	const rounds, round = 5, 15 * time.Second
	lab := newLab(t)
	fleet := make([]vpntest.IdleDevice, idleDevices)
	contestants := startContestants(lab)
	standbys := map[*contestant]*labtest.Gateway{}
	for _, c := range contestants {
		standbys[c] = c.gateway("standby")
		c.join(standbys[c])
		standbys[c].WaitReady()
		enrolBatch(t, fleet, c.Gateway)
	}
	for i := range fleet { // as if the devices had booted during a whole period of rekeys
		fleet[i].SetFirstRekey(time.Duration(i%5) * vpntest.IdleKeepalive)
	}
	var answered atomic.Int64
	defer runFleet(t, lab.Node("fleet", labtest.Internet, 200), fleet, vpntest.IdleKeepalive, &answered)()
	lab.Observe(vpntest.IdleKeepalive + 10*time.Second)
	if got, want := answered.Load(), int64(idleDevices*len(contestants)); got < want {
		t.Errorf("%d handshakes were answered, want more than %d; is the machine busy?", got, want)
	}

	var table labtest.Table
	table.Row("gateway", "% of a core", "wake-ups/s")
	cpu := map[string][]float64{}
	was := readings{}
	for range rounds {
		for _, c := range contestants {
			was.take(c.Gateway, standbys[c])
		}
		lab.Observe(round)
		for _, c := range contestants {
			for _, g := range []*labtest.Gateway{c.Gateway, standbys[c]} {
				is := g.Process.Footprint()
				took := time.Since(was[g].at).Seconds()
				percent := 100 * (is.CPU - was[g].CPU).Seconds() / took
				table.Row(g.Name, percent, float64(is.Switches-was[g].Switches)/took)
				cpu[g.Name] = append(cpu[g.Name], percent)
			}
		}
	}
	t.Log(&table)
	if len(contestants) > 1 {
		t.Logf("CPU of this build ÷ the last: active %s, standby %s",
			medianAndRange(ratios(cpu["this-first"], cpu["last-first"])), medianAndRange(ratios(cpu["this-standby"], cpu["last-standby"])))
	}
}
