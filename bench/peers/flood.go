package main

import (
	"encoding/binary"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"time"

	"golang.org/x/sync/errgroup"
	"golang.org/x/sys/unix"

	"gatemesh/vpn/vpntest"
)

const (
	interactiveDevices = 50
	interactiveGap     = 10 * time.Millisecond  // between two pings of one device
	lateReply          = 500 * time.Millisecond // a reply that comes this long after the last ping is lost
	floodSize          = 128                    // of the IP packets of a flood
	floodBurst         = 64                     // packets per system call, and flows
	floodPort          = 9                      // at the gateway's host
	firstSourcePort    = 30000                  // at the flooding device
)

// flood is a kind of flood. Its sender uses a whole core, as the gateway does.
type flood struct {
	Name   string
	Down   bool // the gateway's host floods the device; otherwise the device floods the host
	Merged bool // the kernel delivers a burst in one piece, as after GRO
}

var floods = []flood{{"flood up", false, false}, {"flood up merged", false, true}, {"flood down", true, false}, {"flood down merged", true, true}}

// floodJob is the part of a job that is specific to floods.
type floodJob struct {
	Flood  *flood // nil: the devices are interactive
	First  int    // number of the job's first device
	Length time.Duration
}

// flood measures what one device's flood costs the interactive devices. The gateway has one core, so that all devices share its
// queues. The devices have the other core.
func (l *lab) flood(c candidate, o options, add func(string, float64)) error {
	defer l.stopAll()
	devices := l.devicesOf(interactiveDevices + 1)
	g, err := c.start(l, gatewayCore, devices)
	if err != nil {
		return err
	}
	var played []playedDevice
	for i, d := range devices {
		played = append(played, playedDevice{Private: d.private, To: outerOf(0), Address: g.addresses[i]})
	}
	j := job{Server: g.public, Inner: g.inner, Devices: played[:interactiveDevices], Flood: &floodJob{Length: time.Duration(o.seconds) * time.Second}}
	interactive, err := l.startLoad(j, loadCore)
	if err != nil {
		return err
	}
	defer interactive.end()
	for _, f := range floods {
		j.Devices, j.Flood.First, j.Flood.Flood = played[interactiveDevices:], interactiveDevices, &f
		if err := l.floodOnce(g, j, interactive, add); err != nil {
			return fmt.Errorf("%s: %w", f.Name, err)
		}
	}
	return nil
}

// floodOnce runs the flood of job j beside one phase of the interactive devices.
func (l *lab) floodOnce(g *gateway, j job, interactive *loadChild, add func(string, float64)) (err error) {
	f := j.Flood.Flood
	if !f.Merged {
		restore, err := l.segmentBursts(g, f.Down)
		if err != nil {
			return err
		}
		defer func() { err = errors.Join(err, restore()) }()
	}
	flooder, err := l.startLoad(j, loadCore)
	if err != nil {
		return err
	}
	defer flooder.end()
	before, err := g.carried(f.Down)
	if err != nil {
		return err
	}
	var sent, pings outcome
	var group errgroup.Group
	group.Go(func() (err error) { sent, _, err = flooder.phase(); return err })
	group.Go(func() (err error) { pings, _, err = interactive.phase(); return err })
	if err := group.Wait(); err != nil {
		return err
	}
	after, err := g.carried(f.Down)
	if err != nil {
		return err
	}
	add(f.Name+", offered kpps", float64(sent.Done)/sent.Seconds/1000)
	add(f.Name+", carried kpps", (after-before)/sent.Seconds/1000)
	add(f.Name+", others' loss %", 100*float64(pings.Done-len(pings.Waits))/float64(pings.Done))
	if slices.Sort(pings.Waits); len(pings.Waits) > 0 {
		add(f.Name+", others' ping ms", 1000*pings.Waits[len(pings.Waits)/2])
	}
	return nil
}

// segmentBursts makes the interface in front of the gateway split each burst into single packets, until restore is called.
func (l *lab) segmentBursts(g *gateway, down bool) (restore func() error, err error) {
	ns, name := clientNS, "veth0"
	if down {
		ns = gatewayNS
		if name, _, err = g.counters(false); err != nil {
			return nil, err
		}
	}
	limit := func(segments string) error {
		_, err := l.run("", "ip", "-n", ns, "link", "set", name, "gso_max_segs", segments)
		return err
	}
	return func() error { return limit("65535") }, limit("1")
}

// carried estimates how many packets the gateway has passed on so far, from the bytes that an interface has counted. Packets may be
// merged there, so the estimate leaves out the headers that merging saves.
func (g *gateway) carried(down bool) (float64, error) {
	const received, sent = 0, 8 // columns of /proc/net/dev: bytes, followed by packets
	const ethernetHeader = 14
	column, headers, payload := received, udpHeaders, floodSize-udpHeaders
	if down {
		column, headers, payload = sent, ethernetHeader+udpHeaders, vpntest.SealedSize(floodSize)
	}
	_, fields, err := g.counters(down)
	if err != nil {
		return 0, err
	}
	bytes, err1 := strconv.Atoi(fields[column])
	packets, err2 := strconv.Atoi(fields[column+1])
	return float64(bytes-packets*headers) / float64(payload), errors.Join(err1, err2)
}

// counters returns the name and the counters of the gateway's outer interface, or else of its TUN.
func (g *gateway) counters(outer bool) (name string, fields []string, err error) {
	text, err := os.ReadFile(fmt.Sprintf("/proc/%d/net/dev", g.cmd.Process.Pid))
	if err != nil {
		return "", nil, err
	}
	for line := range strings.Lines(string(text)) {
		name, rest, _ := strings.Cut(strings.TrimSpace(line), ":")
		_, err := os.Stat(fmt.Sprintf("/proc/%d/root/sys/class/net/%s/tun_flags", g.cmd.Process.Pid, name))
		if outer && name == "veth0" || !outer && err == nil {
			return name, strings.Fields(rest), nil
		}
	}
	return "", nil, errors.New("an interface of the gateway is missing")
}

// prepareFlood connects the devices of a job, and returns one phase for each flood that they take part in.
func prepareFlood(j job) (phases []func() (outcome, error), err error) {
	devices := make([]connectedDevice, len(j.Devices))
	for i, d := range j.Devices {
		if devices[i], err = connectDevice(d, clientPort+j.Flood.First+i, j.Server); err != nil {
			return nil, fmt.Errorf("connect device %d: %w", j.Flood.First+i, err)
		}
	}
	if f := j.Flood.Flood; f != nil {
		return append(phases, func() (outcome, error) { return devices[0].flood(*f, j.Inner, j.Flood.Length) }), nil
	}
	for range floods {
		phases = append(phases, func() (outcome, error) { return pingAll(devices, j.Inner, j.Flood.Length) })
	}
	return phases, nil
}

// connectDevice makes a handshake from a port, and confirms the keys.
func connectDevice(d playedDevice, port int, server [32]byte) (c connectedDevice, err error) {
	conn, err := net.ListenUDP("udp4", &net.UDPAddr{IP: net.ParseIP(clientOuter), Port: port})
	if err != nil {
		return c, err
	}
	c.player = player{d, conn}
	if err := c.handshake(server, uint32(os.Getpid())); err != nil {
		return c, err
	}
	_, err = conn.WriteToUDPAddrPort(c.session.Seal(nil, nil), d.To)
	return c, err
}

// pingAll lets the devices ping at a fixed rate, whether replies come or not. In the outcome, Done is the number of pings, and Waits
// has the round trip of each answered ping.
func pingAll(devices []connectedDevice, inner netip.Addr, length time.Duration) (outcome, error) {
	var group errgroup.Group
	begin, count, waits := time.Now(), int(length/interactiveGap), make([][]float64, len(devices))
	for i, d := range devices {
		group.Go(func() (err error) { waits[i], err = d.replies(begin, count, length+lateReply); return err })
	}
	group.Go(func() error {
		for n := range count * len(devices) {
			time.Sleep(time.Until(begin.Add(time.Duration(n) * interactiveGap / time.Duration(len(devices)))))
			d, sent := devices[n%len(devices)], binary.BigEndian.AppendUint64(nil, uint64(time.Since(begin)))
			if _, err := d.conn.WriteToUDPAddrPort(d.session.Seal(nil, vpntest.EchoRequest(d.Address, inner, 1, uint16(n), sent)), d.To); err != nil {
				return err
			}
		}
		return nil
	})
	err := group.Wait()
	return outcome{Done: count * len(devices), Waits: slices.Concat(waits...)}, err
}

// replies reads up to count replies, and returns their round trips in seconds. Each ping carries the time since begin.
func (d connectedDevice) replies(begin time.Time, count int, length time.Duration) (waits []float64, err error) {
	err = d.conn.SetReadDeadline(begin.Add(length))
	for buf := make([]byte, 256); err == nil && len(waits) < count; {
		var n int
		if n, err = d.conn.Read(buf); n < vpntest.SealedSize(0) {
			continue
		}
		packet, _ := d.session.Open(buf[:n])
		if _, _, _, icmp, ok := vpntest.Parse(packet); ok && len(icmp) == 8+8 {
			waits = append(waits, (time.Since(begin) - time.Duration(binary.BigEndian.Uint64(icmp[8:]))).Seconds())
		}
	}
	if errors.Is(err, os.ErrDeadlineExceeded) {
		return waits, nil
	}
	return waits, err
}

// flood sends UDP packets from or to the device as fast as it can. In the outcome, Done is their number.
func (d connectedDevice) flood(f flood, inner netip.Addr, length time.Duration) (got outcome, err error) {
	var packets [floodBurst][]byte // of different flows, so that a gateway cannot merge them
	for i := range packets {
		packets[i] = udpPacket(netip.AddrPortFrom(d.Address, uint16(firstSourcePort+i)), netip.AddrPortFrom(inner, floodPort), floodSize)
	}
	conn, to, size := d.conn, d.To, vpntest.SealedSize(floodSize)
	if f.Down {
		to, size = netip.AddrPortFrom(d.Address, firstSourcePort), floodSize-udpHeaders
		if _, err := d.conn.WriteToUDPAddrPort(d.session.Seal(nil, packets[0]), d.To); err != nil { // the flood passes as the reply
			return got, err
		}
		if conn, err = listenIn(gatewayNS, netip.AddrPortFrom(inner, floodPort)); err != nil {
			return got, err
		}
	}
	err = control(conn, func(fd int) error { return unix.SetsockoptInt(fd, unix.SOL_UDP, unix.UDP_SEGMENT, size) })
	begin, burst := time.Now(), make([]byte, floodBurst*size)
	for ; err == nil && time.Since(begin) < length; got.Done += floodBurst {
		for i := 0; i < floodBurst && !f.Down; i++ {
			d.session.Seal(burst[:i*size], packets[i])
		}
		_, err = conn.WriteToUDPAddrPort(burst, to)
	}
	got.Seconds = time.Since(begin).Seconds()
	return got, err
}

// listenIn opens a UDP socket in a network namespace. The calling thread stays in that namespace.
func listenIn(ns string, addr netip.AddrPort) (*net.UDPConn, error) {
	f, err := os.Open("/run/netns/" + ns)
	if err != nil {
		return nil, err
	}
	defer f.Close()
	runtime.LockOSThread()
	if err := unix.Setns(int(f.Fd()), unix.CLONE_NEWNET); err != nil {
		return nil, fmt.Errorf("enter namespace %s: %w", ns, err)
	}
	return net.ListenUDP("udp4", net.UDPAddrFromAddrPort(addr))
}
