package main

import (
	"encoding/binary"
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"net/netip"
	"os"
	"os/exec"
	"strconv"
	"strings"
	"time"
	"unsafe"

	"golang.org/x/sync/errgroup"
	"golang.org/x/sys/unix"

	"gatemesh/vpn/vpntest"
)

// packetSizes are the sizes of the IP packets in the tunnel, in the proportions of the simple Internet mix (IMIX),
// 7:4:1.
var packetSizes = [...]int{64, 64, 64, 64, 64, 64, 64, 576, 576, 576, 576, 1420}

const (
	serverPort = 9000                  // of the host behind the gateway, with which the devices exchange UDP packets
	udpHeaders = 20 + 8                // IPv4 and UDP
	drainTime  = 50 * time.Millisecond // the gateway's queues are empty if nothing is delivered for this long
	// at least; flow offload restarts a flow whose sender has changed its MAC address
	warmUpTime = 2 * time.Second

	// fleetWindow is the number of packets in flight that saturates a gateway. They fit into the card's ring. A gateway
	// that is offered more spends its time on packets that it then drops.
	fleetWindow = 256
	warmUp      = 150  // packets per device before the first load, so that the flows are established
	talkers     = 10   // devices that make the round trips
	roundTrips  = 1000 // after the last load
)

// generator plays connected devices and their server. It must be cheaper per packet than any gateway, so it writes IP
// packets to the link in batches, and lets the kernel count the packets that arrive. It belongs to one goroutine.
type generator struct {
	link    *link
	server  *net.UDPConn
	devices []connectedDevice
	sinks   []*net.UDPConn // see discard
	frames  []*os.File     // each link's counter of received frames

	serverAddr netip.AddrPort
	// the next hop of the devices' packets, and of the server's; they differ only with a trunk
	toDeviceSide, toServerSide unix.RawSockaddrLinklayer
}

// connectedDevice is a device with a session and one UDP flow to the server.
type connectedDevice struct {
	player
	session      *vpntest.Session
	outer, inner netip.AddrPort // the source of its datagrams, and of the packets in them
	translated   netip.AddrPort // the source that the server sees

	up, down [len(packetSizes)][]byte // a packet of each size
}

// fleetPhases connects the devices and returns a phase for each load. A last phase measures round trips.
func fleetPhases(players []player, j job) (phases []func() (outcome, error), err error) {
	g, err := newGenerator(players, j)
	if err != nil {
		return nil, err
	}
	links := fleetLinks(j.Exit)
	for _, link := range links {
		frames, err := os.Open("/sys/class/net/" + link.name + "/statistics/rx_packets")
		if err != nil {
			return nil, fmt.Errorf("open the counter of frames: %w", err)
		}
		g.frames = append(g.frames, frames)
	}
	g.preparePackets()
	err = setMAC(links, deafMAC)
	for sent, begin := 0, time.Now(); err == nil && (sent < warmUp*len(g.devices) || time.Since(begin) < warmUpTime); {
		var got outcome
		got, err = g.run(fleetLoad{Up: true, Down: true, Length: 300 * time.Millisecond})
		sent += got.Sent
	}
	for _, load := range j.Fleet {
		phases = append(phases, func() (outcome, error) { return g.run(load) })
	}
	return append(phases, func() (outcome, error) {
		if err := setMAC(links, farMAC); err != nil {
			return outcome{}, err
		}
		for begin := time.Now(); time.Since(begin) < time.Second; { // the new address is a new sender
			if _, err := g.roundTrips(talkers, talkers); err != nil {
				return outcome{}, err
			}
		}
		return g.roundTrips(talkers, roundTrips)
	}), err
}

func setMAC(links []cardLink, address string) error {
	for _, link := range links {
		if out, err := exec.Command("ip", "link", "set", link.name, "address", address).CombinedOutput(); err != nil {
			return fmt.Errorf("set the MAC address: %w: %s", err, out)
		}
	}
	return nil
}

// roundTrips lets that many of the devices in turn exchange a packet with the server, n times in all. The packets pass
// ordinary sockets, which proves that the gateway forwards them correctly. In the outcome, Waits has the round trips.
func (g *generator) roundTrips(devices, n int) (got outcome, err error) {
	devices = min(devices, len(g.devices))
	for i := range n {
		d := &g.devices[i%devices]
		begin := time.Now()
		if err := d.exchange(g.server, g.serverAddr); err != nil {
			return got, fmt.Errorf("round trip of device %d: %w", i%devices, err)
		}
		got.Waits = append(got.Waits, time.Since(begin).Seconds())
		if err := d.keepalive(); err != nil { // or the gateway would begin handshakes after 15 s
			return got, err
		}
	}
	return got, nil
}

// newGenerator connects each device to the job's gateway, and checks its flow in both directions.
func newGenerator(players []player, j job) (g *generator, err error) {
	g = &generator{devices: make([]connectedDevice, len(players))}
	links := fleetLinks(j.Exit)
	g.serverAddr = netip.AddrPortFrom(netip.MustParseAddr(links[len(links)-1].farAddr), serverPort)
	if g.server, err = net.ListenUDP("udp4", net.UDPAddrFromAddrPort(g.serverAddr)); err != nil {
		return nil, err
	}
	var handshakes errgroup.Group
	handshakes.SetLimit(window)
	for i, p := range players {
		d := &g.devices[i]
		d.player = p
		d.outer = netip.AddrPortFrom(netip.MustParseAddr(clientOuter), uint16(clientPort+i))
		d.inner = netip.AddrPortFrom(p.Address, uint16(20000+i))
		handshakes.Go(func() error { return d.handshake(j.Server, uint32(i)) })
	}
	if err := handshakes.Wait(); err != nil {
		return nil, fmt.Errorf("handshake: %w", err)
	}
	if _, err := g.roundTrips(len(g.devices), len(g.devices)); err != nil {
		return nil, err
	}
	if g.toDeviceSide, err = neighbour(players[0].To.Addr()); err != nil {
		return nil, err
	}
	if g.toServerSide, err = neighbour(g.devices[0].translated.Addr()); err != nil {
		return nil, err
	}
	g.link, err = openLink()
	return g, err
}

func (d *connectedDevice) handshake(gateway [32]byte, index uint32) error {
	initiator, err := vpntest.NewInitiator(d.Private, gateway)
	if err != nil {
		return err
	}
	initiation, handshake, err := initiator.Initiate(index, time.Now())
	if err != nil {
		return err
	}
	if _, err := d.conn.WriteToUDPAddrPort(initiation, d.To); err != nil {
		return err
	}
	response, _, err := receive(d.conn, vpntest.ResponseSize)
	if err != nil {
		return err
	}
	d.session = handshake.Finish(response)
	if d.session == nil {
		return errors.New("the response does not authenticate")
	}
	return d.keepalive() // confirms the keys
}

func (d *connectedDevice) keepalive() error {
	_, err := d.conn.WriteToUDPAddrPort(d.session.Seal(nil, nil), d.To)
	return err
}

// exchange sends a packet to the server and an answer back.
func (d *connectedDevice) exchange(server *net.UDPConn, serverAddr netip.AddrPort) (err error) {
	const size = 208 // needs no padding, which a packet can lack while a trunk is being set up
	sealed := d.session.Seal(nil, udpPacket(d.inner, serverAddr, size))
	if _, err := d.conn.WriteToUDPAddrPort(sealed, d.To); err != nil {
		return err
	}
	var payload []byte
	if payload, d.translated, err = receive(server, size-udpHeaders); err != nil {
		return err
	}
	if _, err := server.WriteToUDPAddrPort(payload, d.translated); err != nil {
		return err
	}
	_, _, err = receive(d.conn, vpntest.SealedSize(size))
	return err
}

// receive waits for a datagram of that size, and skips others.
func receive(conn *net.UDPConn, size int) ([]byte, netip.AddrPort, error) {
	if err := conn.SetReadDeadline(time.Now().Add(retryAfter)); err != nil {
		return nil, netip.AddrPort{}, err
	}
	for b := make([]byte, size+1); ; {
		if n, from, err := conn.ReadFromUDPAddrPort(b); err != nil || n == size {
			return b[:size], from, err
		}
	}
}

// preparePackets builds the packets of the loads. Those of the server have no UDP checksum; see send.
func (g *generator) preparePackets() {
	for i := range g.devices {
		d := &g.devices[i]
		for k, size := range packetSizes {
			if k > 0 && size == packetSizes[k-1] {
				d.up[k], d.down[k] = d.up[k-1], d.down[k-1]
				continue
			}
			d.up[k], d.down[k] = udpPacket(d.inner, g.serverAddr, size), make([]byte, size)
			putHeaders(d.down[k], g.serverAddr, d.translated)
		}
	}
}

// run sends packets, each of a random device and size, so that a gateway can hardly merge any. It spins between
// packets.
func (g *generator) run(load fleetLoad) (got outcome, err error) {
	before, err := g.received()
	random := rand.New(rand.NewPCG(1, 2)) // every gateway gets the same sequence
	lost := 0
	lastSent := time.Now()
	for begin := time.Now(); err == nil && time.Since(begin) < load.Length; {
		due := got.Sent + linkBatch
		if load.Rate > 0 {
			due = min(due, int(time.Since(begin).Seconds()*float64(load.Rate)))
		} else {
			var total int
			total, err = g.received()
			missing := got.Sent - (total - before)
			lost = min(lost, missing)
			if time.Since(lastSent) > drainTime {
				lost = missing
			}
			if missing-lost+linkBatch > fleetWindow {
				continue
			}
		}
		for ; got.Sent < due; got.Sent++ {
			d, k := &g.devices[random.IntN(len(g.devices))], random.IntN(len(packetSizes))
			if load.Up && (!load.Down || got.Sent%2 == 0) {
				g.send(d, d.up[k])
			} else {
				g.link.add(d.down[k], &g.toServerSide)
			}
		}
		lastSent = time.Now()
		err = errors.Join(err, g.link.flush())
	}
	last := -1
	for err == nil && last != got.Delivered && got.Delivered < got.Sent && time.Since(lastSent) < time.Second {
		time.Sleep(drainTime)
		var total int
		total, err = g.received()
		last, got.Delivered = got.Delivered, total-before
	}
	return got, err
}

// received returns how many frames the gateways have sent on the links.
func (g *generator) received() (sum int, err error) {
	for _, frames := range g.frames {
		var text [24]byte
		n, err := unix.Pread(int(frames.Fd()), text[:], 0)
		if err != nil {
			return 0, os.NewSyscallError("pread", err)
		}
		count, err := strconv.Atoi(strings.TrimSpace(string(text[:n])))
		if err != nil {
			return 0, fmt.Errorf("read the counter of frames: %w", err)
		}
		sum += count
	}
	return sum, nil
}

// send seals a packet and adds its datagram to the link's batch. The datagram has no UDP checksum, so the gateway's
// kernel verifies none, as with a network card that has verified it.
func (g *generator) send(d *connectedDevice, packet []byte) {
	b := d.session.Seal(g.link.buffer()[:udpHeaders], packet)
	putHeaders(b, d.outer, d.To)
	g.link.add(b, &g.toDeviceSide)
}

// discard makes a socket drop all datagrams, which the kernel counts. On a veth pair the sender runs the receiver's
// network stack, so the gateway would otherwise pay for queueing the datagrams and waking their reader.
func (g *generator) discard(conn *net.UDPConn) error {
	g.sinks = append(g.sinks, conn)
	return control(conn, func(fd int) error {
		dropAll := unix.SockFprog{Len: 1, Filter: &unix.SockFilter{Code: unix.BPF_RET | unix.BPF_K}}
		return unix.SetsockoptSockFprog(fd, unix.SOL_SOCKET, unix.SO_ATTACH_FILTER, &dropAll)
	})
}

// delivered returns how many datagrams have reached the sockets that discard.
func (g *generator) delivered() (n int, err error) {
	for _, conn := range g.sinks {
		err = errors.Join(err, control(conn, func(fd int) error {
			var info [unix.SK_MEMINFO_VARS]uint32
			size := uint32(unsafe.Sizeof(info))
			_, _, errno := unix.Syscall6(unix.SYS_GETSOCKOPT, uintptr(fd), unix.SOL_SOCKET, unix.SO_MEMINFO,
				uintptr(unsafe.Pointer(&info)), uintptr(unsafe.Pointer(&size)), 0)
			if errno != 0 {
				return os.NewSyscallError("getsockopt", errno)
			}
			n += int(info[unix.SK_MEMINFO_DROPS])
			return nil
		}))
	}
	return n, err
}

func control(conn *net.UDPConn, f func(fd int) error) error {
	raw, err := conn.SyscallConn()
	if err != nil {
		return err
	}
	closed := raw.Control(func(fd uintptr) { err = f(int(fd)) })
	return errors.Join(closed, err)
}

// udpPacket returns an IPv4 packet of an even size with a UDP datagram of zeros.
func udpPacket(from, to netip.AddrPort, size int) []byte {
	b := make([]byte, size)
	putHeaders(b, from, to)
	binary.BigEndian.PutUint16(b[26:], checksum(b[12:], unix.IPPROTO_UDP+uint32(size-20)))
	return b
}

// putHeaders writes the IPv4 and UDP headers of packet b, without a UDP checksum.
func putHeaders(b []byte, from, to netip.AddrPort) {
	const dontFragment, ttl = 0x40, 64
	*(*[udpHeaders]byte)(b) = [udpHeaders]byte{0: 0x45, 6: dontFragment, 8: ttl, 9: unix.IPPROTO_UDP}
	*(*[4]byte)(b[12:]), *(*[4]byte)(b[16:]) = from.Addr().As4(), to.Addr().As4()
	binary.BigEndian.PutUint16(b[2:], uint16(len(b)))
	binary.BigEndian.PutUint16(b[10:], checksum(b[:20], 0))
	binary.BigEndian.PutUint16(b[20:], from.Port())
	binary.BigEndian.PutUint16(b[22:], to.Port())
	binary.BigEndian.PutUint16(b[24:], uint16(len(b)-20))
}

// checksum is the Internet checksum (RFC 1071) of an even number of bytes and an initial sum.
func checksum(b []byte, sum uint32) uint16 {
	for ; len(b) > 0; b = b[2:] {
		sum += uint32(binary.BigEndian.Uint16(b))
	}
	sum = sum>>16 + sum&0xffff
	return ^uint16(sum + sum>>16)
}

const linkBatch = 32 // packets per system call

// link sends IP packets to gateways through a packet socket, which bypasses the sender's network stack and allows
// any source port.
type link struct {
	fd       int
	n        int // packets in the batch
	buffers  [linkBatch][1500]byte
	vectors  [linkBatch]unix.Iovec
	messages [linkBatch]struct { // struct mmsghdr
		unix.Msghdr
		_ uint32
	}
}

func openLink() (*link, error) {
	fd, err := unix.Socket(unix.AF_PACKET, unix.SOCK_DGRAM|unix.SOCK_CLOEXEC, 0)
	if err != nil {
		return nil, fmt.Errorf("open a packet socket: %w", err)
	}
	l := &link{fd: fd}
	for i := range l.messages {
		m := &l.messages[i]
		m.Namelen = unix.SizeofSockaddrLinklayer
		m.Iov = &l.vectors[i]
		m.SetIovlen(1)
	}
	return l, nil
}

// neighbour returns the interface and the MAC address of a host that is in the ARP table.
func neighbour(addr netip.Addr) (to unix.RawSockaddrLinklayer, err error) {
	table, err := os.ReadFile("/proc/net/arp")
	if err != nil {
		return to, err
	}
	for line := range strings.Lines(string(table)) {
		f := strings.Fields(line)
		if len(f) != 6 || f[0] != addr.String() {
			continue
		}
		mac, err1 := net.ParseMAC(f[3])
		device, err2 := net.InterfaceByName(f[5])
		if err := errors.Join(err1, err2); err != nil {
			return to, fmt.Errorf("look up the neighbour %v: %w", addr, err)
		}
		to = unix.RawSockaddrLinklayer{Family: unix.AF_PACKET, Ifindex: int32(device.Index)}
		to.Protocol = binary.NativeEndian.Uint16(binary.BigEndian.AppendUint16(nil, unix.ETH_P_IP))
		to.Halen = uint8(copy(to.Addr[:], mac))
		return to, nil
	}
	return to, fmt.Errorf("%s is not in the ARP table", addr)
}

// buffer returns room for the next packet of the batch.
func (l *link) buffer() []byte { return l.buffers[l.n][:] }

// add adds a packet to the batch without copying it. A batch holds linkBatch packets.
func (l *link) add(packet []byte, to *unix.RawSockaddrLinklayer) {
	l.messages[l.n].Name = (*byte)(unsafe.Pointer(to))
	l.vectors[l.n].Base = &packet[0]
	l.vectors[l.n].SetLen(len(packet))
	l.n++
}

// flush sends the batch.
func (l *link) flush() error {
	for sent := 0; sent < l.n; {
		n, _, errno := unix.Syscall6(unix.SYS_SENDMMSG, uintptr(l.fd), uintptr(unsafe.Pointer(&l.messages[sent])),
			uintptr(l.n-sent), 0, 0, 0)
		switch errno {
		case 0:
			sent += int(n)
		case unix.ENOBUFS: // the ring of the gateway's card is full
			sent++
		case unix.EINTR:
		default:
			return os.NewSyscallError("sendmmsg", errno)
		}
	}
	l.n = 0
	return nil
}
