package offload

import (
	"bytes"
	"errors"
	"fmt"
	"log/slog"
	"math/bits"
	"net"
	"net/netip"
	"os"
	"os/exec"
	"runtime"
	"slices"
	"testing"
	"time"

	"golang.org/x/sys/unix"
	"gvisor.dev/gvisor/pkg/tcpip"
	"gvisor.dev/gvisor/pkg/tcpip/checksum"
	stack "gvisor.dev/gvisor/pkg/tcpip/header"

	"gatemesh/internal/testenv"
	"gatemesh/vpn/packet"
	"gatemesh/vpn/tun"
	"gatemesh/vpn/udp"
)

// setUp makes a router with two cards. The test is the engine, and the machines at the far ends of the cards. The router accepts
// frames only from card0 and from its next hop there.
const setUp = `
cd /proc/sys/net
echo 1 >ipv4/ip_forward; echo 1 >ipv6/conf/all/forwarding; echo 0 >ipv6/auto_flowlabels; echo 0 >ipv4/icmp_ratemask; echo >ipv6/icmp/ratemask
echo 0 >ipv4/conf/all/rp_filter; echo 0 >ipv4/conf/default/rp_filter; echo 0 >ipv6/conf/default/accept_dad
echo 1 >ipv6/conf/default/addr_gen_mode
ip -batch - <<END
link set lo up
link set tun0 addrgenmode none
link set tun0 up
link add card0 up address 02:00:00:00:00:01 type veth peer far0
link add card1 up address 02:00:00:00:01:01 type veth peer far1
link set far0 up
link set far1 up
address add 192.0.2.1/24 dev card0
address add 2001:db8::1/64 dev card0
address add 198.51.100.1/24 dev card1
address add 100.64.0.1/24 dev tun0
address add fd00::1/64 dev tun0
neighbour add 192.0.2.2 dev card0 lladdr 02:00:00:00:00:02
neighbour add 2001:db8::2 dev card0 lladdr 02:00:00:00:00:02
neighbour add 198.51.100.2 dev card1 lladdr 02:00:00:00:01:02
route add default via 192.0.2.2
route add default via 2001:db8::2
END
nft 'table inet router {
	chain pre { type filter hook prerouting priority raw; iifname card1 drop; iifname card0 ether saddr != 02:00:00:00:00:02 drop; }
	chain nat { type nat hook postrouting priority srcnat; iifname tun0 meta l4proto { tcp, udp } masquerade to :40000; }
}'
for _ in $(seq 600); do [ "$(ip -o link show | grep -c 'card.@.*state UP')" = 2 ] && exit; sleep 0.05; done; exit 1`

const (
	port        = 51820
	barrierType = 0x88b5 // an EtherType for experiments
)

var cardMAC, routerMAC = mac{2, 0, 0, 0, 0, 1}, mac{2, 0, 0, 0, 0, 2}

// rig is an Offload in a network namespace of its own. Nothing runs by itself: the test calls step.
type rig struct {
	*testing.T
	*Offload
	queue  tun.Queue
	writer *tun.BatchWriter
	udp    []udp.Socket
	batch  []udp.Segments
	buffer []byte
	card   int    // packet socket at card0, for barriers
	far    [2]int // packet sockets at the far ends
}

// newRig moves the test's thread to the new namespace.
func newRig(t *testing.T) *rig {
	testenv.NeedKernel(t)
	testenv.NeedPrograms(t, "ip", "nft")
	runtime.LockOSThread() // never unlocked: the thread ends with the test, and the namespace with the thread
	r := &rig{T: t, batch: udp.NewSegments(), buffer: make([]byte, largeSize)}
	r.check(unix.Unshare(unix.CLONE_NEWNET))
	r.pin()
	if err := probeTCX(); err != nil {
		testenv.MissingOptional(t, "this test needs tcx: %v", err)
	}
	if err := os.WriteFile("/proc/sys/net/ipv6/conf/all/forwarding", []byte("1"), 0); err != nil {
		testenv.Missing(t, "this test needs IPv6 and a writable /proc/sys: %v", err)
	}
	log := slog.New(slog.DiscardHandler)
	device, err := tun.Create("tun0", tun.DefaultMTU, log)
	r.check(err)
	t.Cleanup(func() { device.Close() })
	r.shell(setUp)
	r.Offload, err = open(log, 1)
	r.check(err)
	t.Cleanup(func() { r.bind.Close(); r.Close() })
	if h := r.leases.host; errors.Is(h.checkIPsec(), errNoCompat) { // a new namespace has no policies, so the rest can be tested
		h.ipsec.Close()
		h.ipsec = nil
	}
	_, _, err = r.bind.Open(port)
	r.check(err)
	r.udp = slices.Concat(r.bind.SegmentSockets()...)
	queues, mergesUDP := device.Queues(1)
	queues, _ = r.Attach("tun0", queues)
	r.queue = queues[0]
	r.writer = tun.NewBatchWriter(queues[0], mergesUDP)
	r.card = r.listen("card0", barrierType)
	r.far = [2]int{r.listen("far0", unix.ETH_P_ALL), r.listen("far1", unix.ETH_P_ALL)}
	return r
}

// pin keeps the thread on one processor, whose queue of arriving frames keeps their order.
func (r *rig) pin() {
	var allowed, one unix.CPUSet
	r.check(unix.SchedGetaffinity(0, &allowed))
	for i := 0; one.Count() == 0; i++ {
		if allowed.IsSet(i) {
			one.Set(i)
		}
	}
	r.check(unix.SchedSetaffinity(0, &one))
}

func (r *rig) check(err error) {
	r.Helper()
	if err != nil {
		r.Fatal(err)
	}
}

func (r *rig) shell(script string) string {
	r.Helper()
	out, err := exec.Command("sh", "-ec", script).CombinedOutput()
	if err != nil {
		r.Fatalf("run %q: %v: %s", script, err, out)
	}
	return string(out)
}

func (r *rig) listen(name string, protocol uint16) int {
	link, err := net.InterfaceByName(name)
	r.check(err)
	fd, err := unix.Socket(unix.AF_PACKET, unix.SOCK_RAW|unix.SOCK_CLOEXEC, 0)
	r.check(err)
	r.Cleanup(func() { unix.Close(fd) })
	r.check(unix.SetsockoptInt(fd, unix.SOL_PACKET, unix.PACKET_VNET_HDR, 1))
	r.check(unix.SetsockoptInt(fd, unix.SOL_PACKET, unix.PACKET_IGNORE_OUTGOING, 1))
	r.check(unix.SetsockoptTimeval(fd, unix.SOL_SOCKET, unix.SO_RCVTIMEO, &unix.Timeval{Sec: 30}))
	r.check(unix.Bind(fd, &unix.SockaddrLinklayer{Protocol: bits.ReverseBytes16(protocol), Ifindex: link.Index}))
	return fd
}

// step does the work of a tick, after a pause that makes all earlier sightings count.
func (r *rig) step() Status {
	for _, f := range r.leases.flows {
		f.lease.pause = 0
	}
	r.leases.host.nextLook = 0
	s := r.leases.step(r.tunnel.Load())
	time.Sleep(2 * settleTime)
	return s
}

// testFlow is a flow as the engine sends it, and as its answers arrive.
type testFlow struct {
	protocol           uint8
	local, nat, remote netip.AddrPort
}

func (f testFlow) String() string { return fmt.Sprint(f.protocol, " ", f.local) }
func (f testFlow) isOuter() bool  { return f.local.Port() == port }

// testFlows has an inner TCP flow, an inner UDP flow and an outer flow, first for IPv4 and then for IPv6.
var testFlows = func() (all []testFlow) {
	for _, a := range [][3]string{{"100.64.0.2", "192.0.2.1", "203.0.113.5"}, {"fd00::2", "2001:db8::1", "2001:db8:5::5"}} {
		at := func(i int, port uint16) netip.AddrPort { return netip.AddrPortFrom(netip.MustParseAddr(a[i]), port) }
		all = append(all, testFlow{packet.ProtocolTCP, at(0, 1000), at(1, 40000), at(2, 443)},
			testFlow{packet.ProtocolUDP, at(0, 1000), at(1, 40000), at(2, 443)}, testFlow{packet.ProtocolUDP, at(1, port), at(1, port), at(2, 7000)})
	}
	return all
}()

// shape describes a packet. The zero value is an ordinary empty packet.
type shape struct {
	payload  int
	flags    stack.TCPFlags // 0: ACK
	seq, ack uint32         // relative to the handshake
	id       uint16
	hopsLess uint8 // the hop limit is 64 minus this
	tos      uint8
	noDF     bool
}

// build returns an IP packet, without help from the code under test. The payload looks like a transport message.
func (s shape) build(protocol uint8, from, to netip.AddrPort) []byte {
	src, dst := tcpip.AddrFromSlice(from.Addr().AsSlice()), tcpip.AddrFromSlice(to.Addr().AsSlice())
	payload := s.message()
	var t stack.Transport
	var b []byte
	if protocol == packet.ProtocolTCP {
		b = append(make([]byte, stack.TCPMinimumSize), payload...)
		if s.flags == 0 {
			s.flags = stack.TCPFlagAck
		}
		stack.TCP(b).Encode(&stack.TCPFields{SeqNum: 1 + s.seq, AckNum: 1 + s.ack, DataOffset: stack.TCPMinimumSize, Flags: s.flags, WindowSize: 60000})
		t = stack.TCP(b)
	} else {
		b = append(make([]byte, stack.UDPMinimumSize), payload...)
		stack.UDP(b).SetLength(uint16(len(b)))
		t = stack.UDP(b)
	}
	t.SetSourcePort(from.Port())
	t.SetDestinationPort(to.Port())
	t.SetChecksum(^checksum.Checksum(b, stack.PseudoHeaderChecksum(tcpip.TransportProtocolNumber(protocol), src, dst, uint16(len(b)))))
	if from.Addr().Is6() {
		ip := make(stack.IPv6, stack.IPv6MinimumSize)
		ip.Encode(&stack.IPv6Fields{
			TrafficClass: s.tos, PayloadLength: uint16(len(b)), TransportProtocol: tcpip.TransportProtocolNumber(protocol), HopLimit: 64 - s.hopsLess, SrcAddr: src, DstAddr: dst,
		})
		return append(ip, b...)
	}
	ip := make(stack.IPv4, stack.IPv4MinimumSize)
	flags := uint8(stack.IPv4FlagDontFragment)
	if s.noDF {
		flags = 0
	}
	ip.Encode(&stack.IPv4Fields{
		TOS: s.tos, TotalLength: uint16(len(ip) + len(b)), ID: s.id + 1, Flags: flags, TTL: 64 - s.hopsLess, Protocol: protocol, SrcAddr: src, DstAddr: dst,
	})
	ip.SetChecksum(^ip.CalculateChecksum())
	return append(ip, b...)
}

func (s shape) message() []byte {
	m := bytes.Repeat([]byte{byte(s.id), byte(s.payload), 0xa5}, s.payload)[:s.payload]
	copy(m, []byte{transportMessage, 0, 0, 0})
	return m
}

func (f testFlow) outbound(s shape) []byte { return s.build(f.protocol, f.local, f.remote) }
func (f testFlow) inbound(s shape) []byte  { return s.build(f.protocol, f.remote, f.nat) }

// framed returns a frame from the next hop, after a vnet header. Several packets are merged, as a card would merge them.
func framed(packets ...[]byte) []byte {
	var vnet [packet.VnetSize]byte
	if len(packets) > 1 {
		c := packet.Coalescer{UDP: true}
		for _, p := range packets {
			c.Add(p)
		}
		c.Supers()[0].Finish(&vnet)
		packets = c.Supers()[0].Pieces()
		shiftVnet(vnet[:], ethernetHeader)
	}
	kind := []byte{0x08, 0x00}
	if packets[0][0]>>4 == 6 {
		kind = []byte{0x86, 0xdd}
	}
	return slices.Concat(vnet[:], cardMAC[:], routerMAC[:], kind, slices.Concat(packets...))
}

func shiftVnet(vnet []byte, by int) {
	if vnet[vnetFlags]&unix.VIRTIO_NET_HDR_F_NEEDS_CSUM != 0 {
		le.PutUint16(vnet[vnetChecksumStart:], le.Uint16(vnet[vnetChecksumStart:])+uint16(by))
	}
}

// outcome is what a packet has caused: one line for each packet that has reached the engine or a far end.
type outcome struct {
	lines     []string
	offloaded bool
}

// arrive sends a frame to a card.
func (r *rig) arrive(card int, frame []byte) outcome {
	return r.observe(func() { _, _ = unix.Write(r.far[card], frame) }) // the kernel refuses some malformed frames
}

// write writes inner packets, as the engine does.
func (r *rig) write(packets ...[]byte) outcome {
	return r.observe(func() { _ = r.writer.Write(packets, 0) })
}

// send sends a message on an outer flow, as the engine does.
func (r *rig) send(f testFlow, m []byte) outcome {
	return r.observe(func() { _ = r.bind.Send([][]byte{m}, udp.NewEndpoint(f.remote, f.local.Addr(), 0)) })
}

// out and in pass one packet of a flow.
func (r *rig) out(f testFlow, s shape) outcome {
	if f.isOuter() {
		return r.send(f, s.message())
	}
	return r.write(f.outbound(s))
}

func (r *rig) in(f testFlow, s shape) outcome { return r.arrive(0, framed(f.inbound(s))) }

// observe calls act, and collects all packets that come out. A barrier frame in each direction follows them, so that
// observe need not wait to see that a packet was dropped.
func (r *rig) observe(act func()) (o outcome) {
	count := func() uint64 {
		return r.sockets[0].sent.Load() + r.rings[0].received.Load() + r.rings[1].received.Load()
	}
	before := count()
	act()
	barrier := slices.Concat(make([]byte, packet.VnetSize), cardMAC[:], routerMAC[:], be.AppendUint16(nil, barrierType), make([]byte, 50))
	for _, pair := range [][2]int{{r.far[0], r.card}, {r.card, r.far[0]}} {
		_, err := unix.Write(pair[0], barrier)
		r.check(err)
		r.readFrames(&o, pair[1], "far0", 0)
	}
	r.readFrames(&o, r.far[1], "far1", unix.MSG_DONTWAIT)
	r.readEngine(&o)
	o.offloaded = count() > before
	return o
}

// readFrames reads up to a barrier, or until no frame is waiting.
func (r *rig) readFrames(o *outcome, fd int, where string, flags int) {
	for {
		n, _, err := unix.Recvfrom(fd, r.buffer, flags)
		if err == unix.EINTR {
			continue
		}
		if err == unix.EAGAIN && flags != 0 {
			return
		}
		r.check(err)
		ethernet := r.buffer[packet.VnetSize:frameHeaders]
		if be.Uint16(ethernet[12:]) == barrierType {
			return
		}
		if ethernet[0]&1 == 0 { // multicast is the host's own traffic
			shiftVnet(r.buffer, -ethernetHeader)
			r.addPackets(o, fmt.Sprintf("%s %x", where, ethernet), slices.Concat(r.buffer[:packet.VnetSize], r.buffer[frameHeaders:n]))
		}
	}
}

// readEngine reads all that waits for the engine.
func (r *rig) readEngine(o *outcome) {
	for {
		n, err := r.queue.ReadSuper(r.buffer, false)
		r.check(err)
		if n == 0 {
			break
		}
		if b := r.buffer[:n]; b[packet.VnetSize]>>4 == 4 || b[packet.VnetSize+24] != 0xff { // not multicast
			r.addPackets(o, "engine", b)
		}
	}
	for i, ring := range r.rings {
		if _, h := ring.slot(ring.held); isFilled(h) {
			datagrams, packets, err := ring.Receive()
			r.check(err)
			o.addDatagrams(datagrams)
			for _, p := range packets {
				r.addPackets(o, "engine", p)
			}
		}
		self := netip.AddrPortFrom([]netip.Addr{netip.MustParseAddr("127.0.0.1"), netip.IPv6Loopback()}[i], port)
		r.check(r.bind.Bind.Send([][]byte{{0}}, &udp.Endpoint{AddrPort: self})) // a barrier
		for done := false; !done; {
			n, err := r.udp[i].Receive(r.batch)
			r.check(err)
			for j, s := range r.batch[:n] {
				done = s.From.DstIP().IsLoopback()
				if !done {
					o.addDatagrams(r.batch[j : j+1])
					r.Heard(s.From)
				}
			}
		}
	}
}

func (o *outcome) addDatagrams(all []udp.Segments) {
	for _, s := range all {
		for m := range slices.Chunk(s.Buffer[:s.N], s.Size) {
			o.lines = append(o.lines, fmt.Sprintf("socket %#v %x", s.From.DstToString()+" "+s.From.SrcToString(), m))
		}
	}
}

// addPackets adds the packets of a super-packet, without the fields that the host fills with random numbers.
func (r *rig) addPackets(o *outcome, where string, b []byte) {
	var s packet.Splitter
	r.check(s.Begin(b))
	for s.Size() > 0 {
		p := make([]byte, s.Size())
		s.Next(p)
		switch {
		case p[0]>>4 == 4 && (p[9] == packet.ProtocolICMP || bytes.HasPrefix(p[20:], []byte{port >> 8, port & 0xff}) || be.Uint16(p[6:])&0x1fff != 0):
			if checksum.Checksum(p[:p[0]&15*4], 0) != 0xffff {
				r.Errorf("the packet %x has a wrong header checksum", p)
			}
			clear(p[4:6])
			clear(p[10:12])
		case p[0]>>4 == 6 && p[6] == unix.IPPROTO_FRAGMENT:
			clear(p[44:48])
		}
		o.lines = append(o.lines, fmt.Sprintf("%s %x", where, p))
	}
}

// usual is the largest packet with which the flows begin.
var usual = shape{payload: 1200}

// begin begins the flows in the kernel.
func (r *rig) begin(flows ...testFlow) {
	for _, f := range flows {
		if f.protocol == packet.ProtocolTCP {
			r.out(f, shape{flags: stack.TCPFlagSyn, seq: 1<<32 - 1})
			r.in(f, shape{flags: stack.TCPFlagSyn | stack.TCPFlagAck, seq: 1<<32 - 1})
		}
	}
}

// busy sends enough packets on the flows for them to get their leases. It calls step only if offload is set.
func (r *rig) busy(offload bool, flows ...testFlow) {
	for _, packets := range []int{minPackets, 1, 1} {
		if offload {
			r.step()
		}
		for _, f := range flows {
			for range packets {
				r.out(f, usual)
				r.in(f, usual)
			}
		}
	}
	if offload {
		r.step()
	}
}

// The ways of a packet.
const (
	dropped   = "dropped"
	inKernel  = "kernel"
	offloaded = "offloaded"
)

func (o outcome) way() string {
	switch {
	case len(o.lines) == 0:
		return dropped
	case o.offloaded:
		return offloaded
	}
	return inKernel
}

// expect checks the ways of a packet in each direction.
func (r *rig) expect(when, out, in string, flows ...testFlow) {
	r.Helper()
	for _, f := range flows {
		if gotOut, gotIn := r.out(f, usual).way(), r.in(f, usual).way(); gotOut != out || gotIn != in {
			r.Errorf("%s: flow %v: out %s, in %s; want %s, %s", when, f, gotOut, gotIn, out, in)
		}
	}
}
