//go:build lab

package lab_test

import (
	"flag"
	"fmt"
	"net/netip"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"gatemesh/node/lab/labtest"
)

var kernelRelease = flag.String("lab.kernel", "", "release of a Linux kernel in /boot, for TestLabKernelClient")

// Client programs beside the builds of labtest.Stock.
const (
	clientXray      = "Xray"
	clientConnected = "connected socket"
	clientKernel    = "Linux kernel"
)

// A mishap strikes devices that are configured for gateway 1, or for its virtual address, and were steered to gateway 2.
type mishap struct {
	name           string
	victim         int // index of the gateway
	virtual, drain bool
}

var mishaps = []mishap{
	{name: "serving gateway killed", victim: 1},
	{name: "holder killed", virtual: true},
	{name: "serving gateway drained", victim: 1, drain: true},
	{name: "holder drained", virtual: true, drain: true},
	{name: "entry killed"},
}

// survivable reports whether even a client that knows one address and never roams must come back.
func (m mishap) survivable() bool { return m.virtual || m.victim != 0 }

type clientRow struct {
	program string
	router  labtest.Router
	file    fileKind
}

// clientResults has the outages of each row by column.
type clientResults map[clientRow]map[string]outages

// TestLabClients compares three clients that do not roam with two builds of wireguard-go, which do.
func TestLabClients(t *testing.T) {
	lab := newLab(t)
	programs := []string{clientXray, string(labtest.Tailscale), clientConnected, string(labtest.Module), string(labtest.Debian)}
	results := measureClients(t, programs, []labtest.Router{labtest.NoRouter, labtest.PortKept}, size(mishaps[:2], mishaps), size(1, 3))
	var connect, killed labtest.Durations
	for row, columns := range results {
		if row.file != fileLast {
			connect = slices.Concat(connect, columns[natSteered].took, columns[natKept].took)
			killed = append(killed, columns["holder killed"].took...)
		}
	}
	lab.Measure(connect.P(1) <= 150*time.Millisecond, "connected within 150 ms: %v", connect)
	lab.Measure(killed.P(1) <= 2*time.Second, "back within 2 s of the holder's death: %v", killed)
}

// TestLabKernelClient does the same with the Linux kernel's WireGuard in emulated machines. It needs -lab.kernel,
// qemu-system-x86 and busybox-static.
func TestLabKernelClient(t *testing.T) {
	if *kernelRelease == "" {
		t.Skip("-lab.kernel names no release")
	}
	measureClients(t, []string{clientKernel}, []labtest.Router{labtest.PortKept, labtest.Symmetric}, mishaps, size(1, 3))
}

func measureClients(t *testing.T, programs []string, routers []labtest.Router, events []mishap, runs int) clientResults {
	results := make(clientResults)
	var rows []clientRow
	for _, program := range programs {
		for _, router := range routers {
			for _, f := range slices.Concat(filesByBuild()...) {
				row := clientRow{program, router, f}
				rows = append(rows, row)
				results[row] = make(map[string]outages)
			}
		}
	}
	head := []any{"client", "router", "file", natSteered, natKept}
	for _, m := range events {
		head = append(head, m.name)
		for _, files := range slices.Repeat(filesByBuild(), runs) {
			if m.virtual && files[0] == fileLast {
				continue
			}
			ofBuild := slices.DeleteFunc(slices.Clone(rows), func(r clientRow) bool { return !slices.Contains(files, r.file) })
			t.Run(m.name, func(t *testing.T) { m.run(t, ofBuild, results) })
		}
	}
	var table labtest.Table
	table.Row(head...)
	for _, row := range rows {
		cells := []any{row.program, row.router, row.file}
		for _, column := range head[len(cells):] {
			cells = append(cells, results[row][column.(string)])
		}
		table.Row(cells...)
	}
	t.Logf("%s:%v", outagesLegend, &table)
	return results
}

func (m mishap) run(t *testing.T, rows []clientRow, results clientResults) {
	lab := labtest.New(t)
	var upFlags, addFlags []string
	if m.virtual {
		upFlags = []string{"--virtual-address", virtual4.String()}
		addFlags = []string{"--endpoint", netip.AddrPortFrom(virtual4.Addr(), labtest.WireGuardPort).String()}
	}
	gws := lopsidedGateways(t, lab, rows[0].file, upFlags...)
	echo := lab.Host("host").EchoUDP()
	var clients []*homeClient
	for i, row := range rows {
		c := &homeClient{clientRow: row, name: fmt.Sprint("device", i)}
		c.install(t, lab.Home(c.name, row.router), row.file.add(gws[0], c.name, addFlags...), echo)
		clients = append(clients, c)
	}
	connectHomeClients(lab, gws, clients, results)

	victim := gws[m.victim]
	if m.virtual {
		victim = soleHolder(lab, gws, virtual4)
	}
	predicted := forecasts(gws[2], victim)
	happened := make(forecastCounts)
	serving := servingNames(victim)
	at := time.Now()
	if m.drain {
		drainAsFarAsPossible(t, victim)
	} else {
		victim.Kill()
	}
	done := time.Now()
	lab.Observe(2500 * time.Millisecond)
	for _, c := range clients {
		if c.file != fileLast && m.survivable() {
			c.waitReply(lab, done)
		}
		if m.victim == 0 || serving[c.name] == victim.Name {
			results[c.clientRow][m.name] = results[c.clientRow][m.name].with(c.ping, at)
		}
		happened.add(predicted[c.name], c.ping.Answered(done) > 0)
	}
	if !m.drain && rows[0].file != fileLast {
		happened.check(lab)
	}
}

// connectHomeClients starts the clients one by one while gateway 3 takes none.
func connectHomeClients(lab *labtest.Lab, gws []*labtest.Gateway, clients []*homeClient, results clientResults) {
	gws[2].CLI("drain")
	waitEnrolled(lab, gws)
	lab.Observe(300 * time.Millisecond) // the others learn of the drain
	for _, c := range clients {
		c.ping = c.start()
		lab.Within(200*time.Millisecond, func() bool { return c.ping.Answered(time.Time{}) > 0 })
	}
	for _, c := range clients {
		c.waitReply(lab, time.Time{})
	}
	gws[2].CLI("drain", "--undo")
	lab.Observe(2 * time.Second) // successors get the keys
	serving := servingNames(gws[0])
	for _, c := range clients {
		column := natKept
		if serving[c.name] == gws[1].Name {
			column = natSteered
		}
		log := c.ping.Log()
		o := results[c.clientRow][column]
		o.took = append(o.took, log.Replies[0].At.Sub(*c.began.Load()))
		o.lost = max(o.lost, len(log.Lost))
		results[c.clientRow][column] = o
	}
}

// A homeClient is any client program in a home of its own.
type homeClient struct {
	clientRow
	name  string
	start func() *labtest.Pinger
	ping  *labtest.Pinger
	began atomic.Pointer[time.Time] // when its first datagram left the home: programs take unequal times to start
}

func (c *homeClient) install(t *testing.T, home *labtest.Home, conf labtest.Config, echo netip.AddrPort) {
	home.Outside.Record(labtest.Internet, func(packet []byte) bool {
		if netip.AddrFrom4([4]byte(packet[12:])) == home.Outside.Addr && labtest.Payload(packet) != nil {
			c.began.CompareAndSwap(nil, new(time.Now()))
		}
		return false
	})
	up := func() {}
	c.start = func() *labtest.Pinger {
		up()
		return home.PingUDP(echo, pingEvery)
	}
	switch c.program {
	case clientXray:
		echo, _ = home.Xray(conf, echo)
	case clientKernel:
		up = home.Kernel(*kernelRelease, conf)
	case clientConnected:
		r := resident{Device: home.Device(conf)}
		r.Connected = true
		c.start = func() *labtest.Pinger {
			r.boot(t)
			return r.ping
		}
	default:
		up = home.Stock(labtest.Stock(c.program), conf).Up
	}
}

func (c *homeClient) waitReply(lab *labtest.Lab, since time.Time) {
	lab.Eventually(recoverLimit, fmt.Sprintf("%s %v has an answer", c.name, c.clientRow), func() bool { return c.ping.Answered(since) > 0 })
}
