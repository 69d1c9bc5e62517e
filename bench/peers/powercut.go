package main

import (
	"errors"
	"fmt"
	"net/netip"
	"path/filepath"
	"slices"
	"time"

	"gatemesh/node/api"
)

// powerCut describes a scenario in which all devices boot at once. They are behind a router that admits packets only
// from addresses to which the device has sent.
type powerCut struct {
	name    string
	entries int  // gateways that the files name, in turn
	backups bool // the devices' configurations list backup gateways, which adds three handshakes per device
}

var powerCuts = []powerCut{
	{"cut at 3", 3, false},
	{"cut at 1", 1, false}, // two thirds of the devices are steered to another gateway and use a proxy
	{"cut with backups", 3, true},
	{"usual cut", 1, true},
}

const (
	servedWithin = 2 * time.Second
	probeTime    = 4 * time.Second // time for connected gateways to learn that they can act as each other's proxy
)

// powerCut measures how long devices wait for service after a power cut. They connect either to a cluster of three
// gateways that has just started, or to one plain WireGuard server.
func (l *lab) powerCut(c candidate, cut powerCut, n int, add func(string, float64)) (err error) {
	defer func() { err = errors.Join(err, l.flushRules()) }()
	defer l.stopAll()
	start := l.clusterJob
	if c.plain() {
		if cut != powerCuts[0] {
			return nil
		}
		start = l.plainJob
	}
	j, gateways, err := start(c, cut, l.devicesOf(n))
	if err != nil {
		return err
	}
	if err := l.spreadAddresses(j.Devices); err != nil {
		return err
	}
	child, err := l.startLoad(j, -1)
	if err != nil {
		return err
	}
	defer child.end()
	got, cpu, err := child.phase(gateways...)
	if err != nil {
		return err
	}
	servedAt := make([]float64, n) // seconds since the power came back
	for i, wait := range got.Waits {
		servedAt[i] = bootTime(i, n).Seconds() + wait
	}
	slices.Sort(servedAt)
	slices.Sort(got.Waits)
	if got.Waits[n*99/100] >= giveUpAfter.Seconds() {
		return fmt.Errorf("1 %% or more of the devices were not served within %v", giveUpAfter)
	}
	add(cut.name+", time until 99 % are served, ms", 1000*servedAt[n*99/100])
	served, _ := slices.BinarySearch(got.Waits, servedWithin.Seconds())
	add(cut.name+", served in 2 s, %", 100*float64(served)/float64(n))
	add(cut.name+", p50, ms", 1000*got.Waits[n/2])
	add(cut.name+", p99, ms", 1000*got.Waits[n*99/100])
	add(cut.name+", answered in 5 s, %", 100*float64(got.Done)/float64(n*(1+len(j.Devices[0].Backups))))
	add(cut.name+", cookies", float64(got.Cookies))
	add(cut.name+", CPU, s", cpu.Seconds())
	for _, g := range gateways {
		for _, p := range g.processes() {
			_ = p.cmd.Process.Kill() // a graceful stop would drain, and contact devices that are gone
		}
	}
	return nil
}

// flushRules removes the rules that killed gateways leave behind. They would drop what a plain server forwards.
func (l *lab) flushRules() error {
	for _, ns := range namespaces {
		if _, err := l.in(ns, "", "nft", "flush", "ruleset"); err != nil {
			return err
		}
	}
	return nil
}

// spreadAddresses gives each device an outer address of its own. Under load, wireguard-go answers only 20 handshakes a
// second from one address.
func (l *lab) spreadAddresses(devices []playedDevice) error {
	for i := range devices {
		devices[i].From = netip.AddrFrom4([4]byte{198, 18, byte(i >> 8), byte(i)})
	}
	return l.ip("-n " + clientNS + " route replace local 198.18.0.0/16 dev lo")
}

func (l *lab) plainJob(c candidate, _ powerCut, devices []device) (job, []*gateway, error) {
	g, err := c.start(l, -1, devices)
	if err != nil {
		return job{}, nil, err
	}
	j := job{Server: g.public, Inner: g.inner}
	for i, d := range devices {
		j.Devices = append(j.Devices, playedDevice{Private: d.private, To: outerOf(0), Address: innerOf(i)})
	}
	return j, []*gateway{g}, nil
}

func (l *lab) clusterJob(c candidate, cut powerCut, devices []device) (job, []*gateway, error) {
	data := func(i int) string { return filepath.Join(l.dir, fmt.Sprintf("%s-%v-%d", c.name, cut.backups, i)) }
	processes, err := l.startCluster(c, data)
	if err != nil {
		return job{}, nil, err
	}
	files, err := l.enrol(data(0), devices, func(int) api.FileOptions {
		return api.FileOptions{NoBackups: new(!cut.backups)}
	})
	if err == nil {
		err = l.untilEqual(processes, data, len(devices))
	}
	if err != nil {
		return job{}, nil, err
	}
	time.Sleep(probeTime)
	j := job{Server: parseKey(files[0].PublicKey), Inner: clusterInner}
	for i, d := range devices {
		played := playedDevice{Private: d.private, To: outerOf(i % cut.entries), Address: addressOf(files[i])}
		for _, b := range files[i].Backups {
			played.Backups = append(played.Backups, backup{parseKey(b.PublicKey), netip.MustParseAddrPort(b.Endpoint)})
		}
		j.Devices = append(j.Devices, played)
	}
	var gateways []*gateway
	for _, p := range processes {
		gateways = append(gateways, &gateway{process: p})
	}
	return j, gateways, nil
}

// startCluster starts a gateway in each namespace. Gateway i uses the data directory data(i).
func (l *lab) startCluster(c candidate, data func(int) string) (gateways []*process, err error) {
	var env []string
	for i := range namespaces {
		p, err := l.up(c, i, -1, data(i), env)
		if err != nil {
			return nil, err
		}
		gateways = append(gateways, p)
		if i > 0 || l.enrolled[data(0)] != nil { // or the others have joined before
			continue
		}
		if err := l.ready(p); err != nil {
			return nil, err
		}
		client := clientOf(data(0))
		key, err := api.ShowClusterKey.Call(l.ctx, client, "", nil)
		client.Close()
		if err != nil {
			return nil, err
		}
		env = []string{"GATEMESH_KEY=" + key.Key, "GATEMESH_JOIN=" + outerOf(0).Addr().String()}
	}
	return gateways, l.untilEqual(gateways, data, 0)
}

// untilEqual waits until each gateway is ready, sees all other gateways, and knows at least the given number of
// devices.
func (l *lab) untilEqual(gateways []*process, data func(int) string, devices int) error {
	for i, p := range gateways {
		client := clientOf(data(i))
		err := l.until(p, "the cluster is complete", func() bool {
			s, err := api.ShowStatus.Call(l.ctx, client, "", nil)
			return err == nil && s.Ready && s.Gateways == len(gateways) && s.Devices >= devices
		})
		client.Close()
		if err != nil {
			return err
		}
	}
	return nil
}
