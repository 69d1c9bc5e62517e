package main

import (
	"encoding/binary"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"slices"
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
)

// flood is a kind of flood. Its sender uses a whole core, as the gateway does.
type flood struct {
	name   string
	down   bool // the server floods the device; otherwise the device floods the server
	merged bool // each burst reaches the gateway in one piece, as after GRO
}

var floods = []flood{
	{"flood up", false, false},
	{"flood up merged", false, true},
	{"flood down", true, false},
	{"flood down merged", true, true},
}

// floodJob is the part of a job that is specific to floods. Each kind of flood is a phase.
type floodJob struct {
	Interactive bool // the job has the interactive devices; otherwise it has the one device of the flood
	Length      time.Duration
}

// flood measures what one device's flood costs the interactive devices. The gateway has one core, so that all devices
// share its queues. The other core runs one process for the flood and one for the interactive devices.
func (l *lab) flood(c candidate, o options, add func(string, float64)) (err error) {
	defer l.stopAll()
	devices := l.devicesOf(1 + interactiveDevices)
	g, err := c.start(l, gatewayCore, devices)
	if err != nil {
		return err
	}
	if c.plain() {
		defer func() { err = errors.Join(err, l.plainNAT(false)) }()
		if err := l.plainNAT(true); err != nil {
			return err
		}
	}
	var played []playedDevice
	for i, d := range devices {
		played = append(played, playedDevice{Private: d.private, To: outerOf(0), Address: g.addresses[i]})
	}
	length := time.Duration(o.seconds) * time.Second
	flooder, err := l.startLoad(job{Server: g.public, Devices: played[:1], Flood: &floodJob{false, length}}, loadCore)
	if err != nil {
		return err
	}
	defer flooder.end()
	interactive, err := l.startLoad(job{
		Server:  g.public,
		Inner:   g.inner,
		Devices: played[1:],
		Flood:   &floodJob{true, length},
	}, loadCore)
	if err != nil {
		return err
	}
	defer interactive.end()
	flooder.linger, interactive.linger = 0, 0
	for _, f := range floods {
		if err := f.measure(flooder, interactive, add); err != nil {
			return fmt.Errorf("%s: %w", f.name, err)
		}
	}
	return nil
}

// measure runs the next phase of both children at the same time.
func (f flood) measure(flooder, interactive *loadChild, add func(string, float64)) error {
	var flooded, pings outcome
	var group errgroup.Group
	group.Go(func() (err error) { flooded, _, err = flooder.phase(); return err })
	group.Go(func() (err error) { pings, _, err = interactive.phase(); return err })
	if err := group.Wait(); err != nil {
		return err
	}
	add(f.name+", offered packets/ms", float64(flooded.Sent)/flooded.Seconds/1000)
	add(f.name+", delivered packets/ms", float64(flooded.Delivered)/flooded.Seconds/1000)
	add(f.name+", others' loss %", 100*float64(pings.Sent-len(pings.Waits))/float64(pings.Sent))
	if len(pings.Waits) > 0 {
		add(f.name+", others' ping ms", 1000*median(pings.Waits))
	}
	return nil
}

// floodPhases connects the devices of a job, and returns a phase for each kind of flood.
func floodPhases(j job) (phases []func() (outcome, error), err error) {
	first := clientPort
	if j.Flood.Interactive {
		first++
	}
	players := make([]player, len(j.Devices))
	for i, d := range j.Devices {
		conn, err := net.ListenUDP("udp4", &net.UDPAddr{IP: net.ParseIP(clientOuter), Port: first + i})
		if err != nil {
			return nil, err
		}
		players[i] = player{d, conn}
	}
	if j.Flood.Interactive {
		return interactivePhases(players, j)
	}
	g, err := newGenerator(players, j)
	if err != nil {
		return nil, err
	}
	for _, f := range floods {
		phases = append(phases, func() (outcome, error) { return g.flood(f, j.Flood.Length) })
	}
	return phases, errors.Join(g.discard(g.server), g.discard(players[0].conn))
}

func interactivePhases(players []player, j job) ([]func() (outcome, error), error) {
	devices := make([]connectedDevice, len(players))
	for i, p := range players {
		devices[i].player = p
		if err := devices[i].handshake(j.Server, uint32(i)); err != nil {
			return nil, fmt.Errorf("handshake of interactive device %d: %w", i, err)
		}
	}
	phase := func() (outcome, error) { return pingAll(devices, j.Inner, j.Flood.Length) }
	return slices.Repeat([]func() (outcome, error){phase}, len(floods)), nil
}

// pingAll lets the devices ping at a fixed rate, whether replies come or not. In the outcome, Sent is the number of
// pings, and Waits has the round trip of each answered ping.
func pingAll(devices []connectedDevice, inner netip.Addr, length time.Duration) (outcome, error) {
	var group errgroup.Group
	begin := time.Now()
	count := int(length / interactiveGap)
	waits := make([][]float64, len(devices))
	for i, d := range devices {
		group.Go(func() (err error) { waits[i], err = d.replies(begin, count, length+lateReply); return err })
	}
	group.Go(func() error {
		for n := range count * len(devices) {
			time.Sleep(time.Until(begin.Add(time.Duration(n) * interactiveGap / time.Duration(len(devices)))))
			d := devices[n%len(devices)]
			sent := binary.BigEndian.AppendUint64(nil, uint64(time.Now().UnixNano()))
			ping := vpntest.EchoRequest(d.Address, inner, 1, uint16(n), sent)
			if _, err := d.conn.WriteToUDPAddrPort(d.session.Seal(nil, ping), d.To); err != nil {
				return err
			}
		}
		return nil
	})
	err := group.Wait()
	return outcome{Sent: count * len(devices), Waits: slices.Concat(waits...)}, err
}

// replies reads up to count replies, and returns their round trips in seconds. Each ping carries the time at which it
// was sent, so that late replies from an earlier phase can be skipped.
func (d connectedDevice) replies(begin time.Time, count int, length time.Duration) (waits []float64, err error) {
	err = d.conn.SetReadDeadline(begin.Add(length))
	for buf := make([]byte, 256); err == nil && len(waits) < count; {
		var n int
		if n, err = d.conn.Read(buf); n < vpntest.SealedSize(0) {
			continue
		}
		packet, _ := d.session.Open(buf[:n])
		_, _, _, icmp, ok := vpntest.Parse(packet)
		if !ok || len(icmp) != 8+8 {
			continue
		}
		if sent := int64(binary.BigEndian.Uint64(icmp[8:])); sent >= begin.UnixNano() {
			waits = append(waits, time.Since(time.Unix(0, sent)).Seconds())
		}
	}
	if errors.Is(err, os.ErrDeadlineExceeded) {
		return waits, nil
	}
	return waits, err
}

// flood sends packets from or to the generator's first device as fast as it can.
func (g *generator) flood(f flood, length time.Duration) (got outcome, err error) {
	burst, err := g.burst(f)
	if err != nil {
		return got, err
	}
	before, err := g.delivered()
	for begin := time.Now(); err == nil && got.Seconds < length.Seconds(); got.Seconds = time.Since(begin).Seconds() {
		got.Sent += linkBatch
		err = burst()
	}
	if err != nil {
		return got, err
	}
	after, err := g.delivered()
	got.Delivered = after - before
	time.Sleep(lateReply) // the gateway empties its queues
	return got, err
}

// burst returns a function that sends linkBatch packets of a flood. The packets of a device belong to different flows,
// so that a gateway cannot merge them after decryption.
func (g *generator) burst(f flood) (func() error, error) {
	d := &g.devices[0]
	var packets [linkBatch][]byte
	for i := range packets {
		packets[i] = udpPacket(netip.AddrPortFrom(d.Address, d.inner.Port()+uint16(i)), g.serverAddr, floodSize)
		if f.down {
			packets[i] = udpPacket(g.serverAddr, d.translated, floodSize)
		}
	}
	if !f.merged {
		return func() error {
			for _, packet := range packets {
				if f.down {
					g.link.add(packet, &g.toServerSide)
				} else {
					g.send(d, packet)
				}
			}
			return g.link.flush()
		}, nil
	}
	conn, to := d.conn, d.To
	size := vpntest.SealedSize(floodSize)
	if f.down {
		conn, to = g.server, d.translated
		size = floodSize - udpHeaders
	}
	b := make([]byte, linkBatch*size)
	return func() error {
		for i := 0; i < linkBatch && !f.down; i++ {
			d.session.Seal(b[:i*size], packets[i])
		}
		_, err := conn.WriteToUDPAddrPort(b, to)
		return err
	}, control(conn, func(fd int) error { return unix.SetsockoptInt(fd, unix.SOL_UDP, unix.UDP_SEGMENT, size) })
}
