//go:build lab

package lab_test

import (
	"context"
	"fmt"
	"io/fs"
	"net"
	"net/netip"
	"path/filepath"
	"slices"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"

	"gatemesh/cluster/disk"
	"gatemesh/node/lab/labtest"
	"gatemesh/vpn/vpntest"
)

const idleDevices = 10_000

// idlers are the gateways of one build in TestLabIdle.
type idlers struct {
	build             string
	empty, one        *labtest.Gateway // without devices; with one stock client
	enrolled          *labtest.Gateway // with idleDevices that never connect
	silent, keepalive *labtest.Gateway // single gateways with idleDevices
	active, standby   *labtest.Gateway // a pair with idleDevices that send keepalives
}

// startIdlers enrols the fleets with a build's gateways. program "" is this build.
func startIdlers(t *testing.T, lab *labtest.Lab, build, program string, silent, keepalive []vpntest.IdleDevice) idlers {
	start := func(name string, flags ...string) *labtest.Gateway {
		lab := lab
		if name == "empty" { // on a LAN of its own, or it would answer the scans of a dozen other clusters
			lab = newLab(t)
		}
		g := lab.Gateway(build + "-" + name)
		if program != "" {
			g.Use(program)
		}
		g.Start(append(flags, "--name", name, "--public", g.Public().String(), "--capacity", "20000")...)
		g.WaitReady()
		return g
	}
	i := idlers{build: build, empty: start("empty"), one: start("one"), enrolled: start("enrolled")}
	i.silent = start("silent")
	i.keepalive = start("keepalive")
	i.active = start("active")
	i.standby = start("standby", "--key", i.active.Key(), "--join", i.active.Addr.String(), "--standby")
	client := lab.Device(build+"-client", i.one.AddDevice("client"))
	if err := client.Up(); err != nil {
		t.Fatal(err)
	}
	lab.Eventually(recoverLimit, "a handshake", func() bool { return !client.LastHandshake().IsZero() })
	enrolBatch(t, make([]vpntest.IdleDevice, idleDevices), i.enrolled)
	enrolBatch(t, silent, i.silent)
	enrolBatch(t, keepalive, i.keepalive)
	enrolBatch(t, keepalive, i.active)
	return i
}

// runFleet boots devices evenly within a time, and returns a function that switches them off.
func runFleet(t *testing.T, host *labtest.Node, fleet []vpntest.IdleDevice, within time.Duration, answered *atomic.Int64) (stop func()) {
	sockets := make([]*net.UDPConn, len(fleet))
	for i := range sockets {
		sockets[i] = host.ListenUDP(netip.AddrPortFrom(host.Addr, 0))
	}
	ctx, cancel := context.WithCancel(t.Context())
	var running errgroup.Group
	start := time.Now()
	for i, d := range fleet {
		boot := start.Add(within * time.Duration(i) / time.Duration(len(fleet)))
		running.Go(func() error { return d.Run(ctx, sockets[i], boot, answered) })
	}
	return func() {
		cancel()
		if err := running.Wait(); err != nil {
			t.Fatal(err)
		}
	}
}

// dataSize returns the bytes of a data directory without the ballast, on the disk and by the lengths of its files.
func dataSize(t *testing.T, dir string) (blocks, apparent, ballast int64) {
	err := filepath.Walk(dir, func(_ string, info fs.FileInfo, err error) error {
		switch {
		case err != nil:
		case info.Name() == disk.BallastFile:
			ballast = info.Size()
		default:
			blocks += info.Sys().(*syscall.Stat_t).Blocks * 512
			apparent += info.Size()
		}
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	return blocks, apparent, ballast
}

// TestLabIdle measures what gateways cost while nothing happens, side by side with those of -lab.last if that names a
// program. Silent devices shook hands once. The others send a keepalive every 25 s and rekey with the fifth.
func TestLabIdle(t *testing.T) {
	if !labtest.Full() {
		t.Skip("runs with -lab.full")
	}
	const batch, batchBoot, window = 500, 4 * time.Second, 40 * time.Second // a process has too few sockets for both fleets
	lab := newLab(t)
	silent, keepalive := make([]vpntest.IdleDevice, idleDevices), make([]vpntest.IdleDevice, idleDevices)
	builds := []idlers{startIdlers(t, lab, "this", "", silent, keepalive)}
	if *lastRelease != "" {
		builds = append(builds, startIdlers(t, lab, "last", *lastRelease, silent, keepalive))
	}
	was := readings{}
	for _, b := range builds {
		was.take(b.empty) // measured for minutes, because some of its work comes only once a minute
	}
	var answered atomic.Int64
	booted := time.Now().Add(vpntest.IdleRekey)
	defer runFleet(t, lab.Node("keepalive", labtest.Internet, 201), keepalive, vpntest.IdleRekey, &answered)()
	host := lab.Node("silent", labtest.Internet, 200)
	for some := range slices.Chunk(silent, batch) {
		stop := runFleet(t, host, some, batchBoot, &answered)
		lab.Observe(batchBoot + 500*time.Millisecond)
		stop()
	}
	lab.Observe(time.Until(booted) + time.Second)
	if got, want := answered.Load(), int64(3*idleDevices*len(builds)); got < want*99/100 {
		t.Errorf("%d handshakes were answered, want %d; is the machine busy?", got, want)
	}

	for _, b := range builds {
		was.take(b.one, b.enrolled, b.silent, b.keepalive, b.active, b.standby)
	}
	lab.Observe(window)
	var table labtest.Table
	table.Row("build", "gateway", "wake-ups/s", "% of a core", "resident MB", "anonymous", "of files", "KB/device", "for being connected")
	for _, b := range builds {
		b.report(t, lab, was, &table)
	}
	t.Log(&table)
}

// readings are the footprints with which measurements begin.
type readings map[*labtest.Gateway]reading

type reading struct {
	labtest.Footprint
	at time.Time
}

func (r readings) take(gateways ...*labtest.Gateway) {
	for _, g := range gateways {
		r[g] = reading{g.Process.Footprint(), time.Now()}
	}
}

// report ends the measurements, and holds this build to the targets.
func (i idlers) report(t *testing.T, lab *labtest.Lab, began readings, table *labtest.Table) {
	must, measure := lab.Must, lab.Measure
	if i.build != "this" {
		ignore := func(bool, string, ...any) {}
		must, measure = ignore, ignore
	}
	one, enrolled := i.one.Process.Footprint(), i.enrolled.Process.Footprint()
	for n, r := range []struct {
		name    string
		gateway *labtest.Gateway
	}{
		{"no device", i.empty},
		{"one client", i.one},
		{"10,000 not connected", i.enrolled},
		{"10,000 silent", i.silent},
		{"10,000 with keepalives", i.keepalive},
		{"the same, active of two", i.active},
		{"its standby", i.standby},
	} {
		is, was := r.gateway.Process.Footprint(), began[r.gateway]
		took := time.Since(was.at).Seconds()
		wakeups := float64(is.Switches-was.Switches) / took
		cpu := 100 * (is.CPU - was.CPU).Seconds() / took
		resident := float64(is.Resident()) / 1e6
		var each, connected float64 // KB per device
		if n > 1 {                  // the rows with idleDevices
			each = float64(is.Resident()-one.Resident()) / 1e3 / idleDevices
			connected = float64(is.Resident()-enrolled.Resident()) / 1e3 / idleDevices
		}
		table.Row(i.build, r.name, wakeups, fmt.Sprintf("%.3f", cpu), resident, float64(is.Anonymous)/1e6, float64(is.Files)/1e6, each, connected)
		switch r.gateway {
		case i.empty:
			measure(wakeups <= 10 && cpu <= 0.1, "%s: %.1f wake-ups/s and %.3f %% of a core, at most 10 and 0.1", r.name, wakeups, cpu)
		case i.one:
			measure(resident <= 20, "%s: %.1f MB resident, at most 20", r.name, resident)
		case i.silent, i.keepalive:
			measure(cpu <= 1, "%s: %.2f %% of a core, at most 1", r.name, cpu)
			measure(each <= 3, "%s: %.2f KB each, at most 3", r.name, each)
		}
	}
	blocks, apparent, ballast := dataSize(t, i.empty.Data)
	_, volume, err := disk.Measure(i.empty.Data)
	if err != nil {
		t.Fatal(err)
	}
	t.Logf("%s build's empty data directory: %.2f MB in blocks, %.1f MB apparent, and a ballast of %.0f MB on %.0f MB",
		i.build, float64(blocks)/1e6, float64(apparent)/1e6, float64(ballast)/1e6, float64(volume)/1e6)
	must(max(blocks, apparent) <= 64e6, "an empty data directory has at most 64 MB")
	must(uint64(ballast) <= volume/50, "the ballast takes at most 2 %% of the volume")
}
