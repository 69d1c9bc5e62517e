package tun

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"net"
	"net/netip"
	"os"
	"runtime"
	"testing"
	"time"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"
	wgtun "golang.zx2c4.com/wireguard/tun"

	"gatemesh/internal/testenv"
	"gatemesh/vpn/packet"
	"gatemesh/vpn/packet/packettest"
)

// These tests compare our TUN with that of wireguard-go and with a plain interface, which has no offloads. The kernel
// forwards packets from one interface to another. For the plain interface it splits super-packets and computes checksums.
//
//	writing:  packets ─► our queue ──────┬─► kernel ─► plain interface ─► packets
//	          packets ─► wireguard-go ───┘
//	reading:  super-packets ─► kernel ─┬─► our queue, Splitter ─► packets
//	                                   ├─► wireguard-go ────────► packets
//	                                   └─► plain interface ─────► packets

// differential is a network namespace of the test's own thread.
type differential struct {
	t     *testing.T
	plain *os.File // the interface "plain", which delivers single packets without a vnet header
}

func newDifferential(t *testing.T) *differential {
	testenv.NeedKernel(t)
	runtime.LockOSThread() // for good: the thread ends with its namespace
	if err := unix.Unshare(unix.CLONE_NEWNET); err != nil {
		t.Fatal(err)
	}
	d := &differential{t: t}
	for _, name := range []string{"net/ipv4/ip_forward", "net/ipv6/conf/all/forwarding"} {
		d.must(writeSysctl(name, "1"))
	}
	for _, name := range []string{"net/ipv4/conf/all/rp_filter", "net/ipv4/conf/default/rp_filter", "net/ipv6/conf/default/accept_dad"} {
		d.must(writeSysctl(name, "0"))
	}
	d.must(writeSysctl("net/ipv6/conf/default/addr_gen_mode", "1")) // no solicitations among the packets
	fd, err := unix.Open(cloneDevice, unix.O_RDWR|unix.O_CLOEXEC|unix.O_NONBLOCK, 0)
	d.must(err)
	d.must(attachQueue(fd, "plain", unix.IFF_TUN|unix.IFF_NO_PI))
	d.plain = os.NewFile(uintptr(fd), cloneDevice)
	t.Cleanup(func() { d.plain.Close() })
	d.up("plain")
	return d
}

func (d *differential) must(err error) {
	d.t.Helper()
	if err != nil {
		d.t.Fatal(err)
	}
}

func (d *differential) up(name string) {
	d.t.Helper()
	link, err := netlink.LinkByName(name)
	d.must(err)
	d.must(netlink.LinkSetMTU(link, 1500))
	d.must(netlink.LinkSetTxQLen(link, 10000))
	d.must(netlink.LinkSetUp(link))
}

// route makes the kernel forward the test's packets to the named interface.
func (d *differential) route(name string) {
	d.t.Helper()
	link, err := netlink.LinkByName(name)
	d.must(err)
	for _, to := range []string{"10.2.0.0/24", "fd02::/64"} {
		p := netip.MustParsePrefix(to)
		dst := &net.IPNet{IP: p.Addr().AsSlice(), Mask: net.CIDRMask(p.Bits(), p.Addr().BitLen())}
		d.must(netlink.RouteReplace(&netlink.Route{LinkIndex: link.Attrs().Index, Dst: dst}))
	}
}

// ours opens an interface as an Engine does.
func (d *differential) ours(name string) ([]Queue, bool) {
	d.t.Helper()
	device, queues, err := create(name, 1500)
	d.must(err)
	t := &Device{Device: device, queues: queues}
	d.t.Cleanup(func() { d.must(queues.close()) })
	d.device(name, device)
	opened, udp := t.Queues(2)
	if len(opened) == 0 {
		d.t.Fatal("Queues returns no queue, want at least one")
	}
	return opened, udp
}

// wireguardGo opens an interface with wireguard-go's package tun.
func (d *differential) wireguardGo(name string) wgtun.Device {
	d.t.Helper()
	device, err := wgtun.CreateTUN(name, 1500)
	d.must(err)
	d.device(name, device)
	return device
}

// device sets an interface up and closes it at the end.
func (d *differential) device(name string, device wgtun.Device) {
	d.t.Helper()
	ended := make(chan struct{})
	go func() { // unread events would block the device's goroutines
		defer close(ended)
		for range device.Events() {
		}
	}()
	d.t.Cleanup(func() {
		d.must(closeTUN(device))
		<-ended
	})
	d.up(name)
}

// last is a packet that ends a run.
func last() packettest.Shape {
	return packettest.Shape{Protocol: packet.ProtocolUDP, Flow: 99, TTL: 64, Payload: 3}
}

// collect returns the test's packets up to the packet that ends the run. With drains, it then reads until nothing is left,
// because another queue may still hold packets. It waits at most 10 s.
func (d *differential) collect(drains bool, read func() ([][]byte, error)) (packets [][]byte) {
	d.t.Helper()
	mark := last().Build()
	seen := false
	for waited := 0; waited < 10000; {
		some, err := read()
		d.must(err)
		for _, p := range some {
			_, src, _, ok := packet.ParseIP(p)
			switch {
			case !ok || (src != netip.MustParseAddr("10.1.0.9") && src != netip.MustParseAddr("fd01::9")): // the kernel's own
			case len(p) == len(mark) && bytes.Equal(p[12:], mark[12:]):
				seen = true
			default:
				packets = append(packets, bytes.Clone(p))
			}
		}
		if seen && (!drains || len(some) == 0) {
			return packets
		}
		if len(some) == 0 {
			waited++
			time.Sleep(time.Millisecond)
		}
	}
	d.t.Fatalf("after %d packets, the packet that ends the run has not come", len(packets))
	return nil
}

func (d *differential) fromPlain() func() ([][]byte, error) {
	b := make([]byte, 1<<16)
	return func() ([][]byte, error) {
		n, err := nonblocking(d.plain, b)
		if n == 0 || err != nil {
			return nil, err
		}
		return [][]byte{b[:n]}, nil
	}
}

// nonblocking reads a packet if there is one.
func nonblocking(f *os.File, b []byte) (n int, err error) {
	raw, err := f.SyscallConn()
	if err != nil {
		return 0, err
	}
	if e := raw.Control(func(fd uintptr) { n, err = unix.Read(int(fd), b) }); e != nil {
		return 0, e
	}
	if errors.Is(err, unix.EAGAIN) {
		return 0, nil
	}
	return max(n, 0), err
}

// streams returns the packets of each run, by name. The runs vary the header fields that decide whether packets merge.
func streams() map[string][]packettest.Shape {
	all := make(map[string][]packettest.Shape)
	stream := func(name string, n int, change func(i int, s *packettest.Shape)) {
		for family, ipv6 := range map[string]bool{"IPv4": false, "IPv6": true} {
			for _, protocol := range []byte{packet.ProtocolTCP, packet.ProtocolUDP} {
				s := packettest.Shape{
					IPv6:     ipv6,
					Protocol: protocol,
					TTL:      64,
					Fragment: 0x4000, // don't fragment
					Flags:    packettest.ACK,
					Window:   700,
					Seq:      1<<32 - 3000, // Seq and ID wrap around in the run
					ID:       1<<16 - 3,
					Payload:  1000,
				}
				var shapes []packettest.Shape
				for i := range n {
					x := s
					if change != nil {
						change(i, &x)
					}
					shapes = append(shapes, x)
					s.Seq += uint32(x.Payload)
					s.ID++
				}
				all[fmt.Sprintf("%s/%s/%d", name, family, protocol)] = shapes
			}
		}
	}
	stream("one", 1, nil)
	stream("many", 150, nil)
	stream("small", 200, func(_ int, s *packettest.Shape) { s.Payload = 9 })
	stream("short last", 10, func(i int, s *packettest.Shape) { s.Payload -= 100 * (i / 9) })
	stream("short in the middle", 10, func(i int, s *packettest.Shape) { s.Payload -= i % 5 })
	stream("push", 20, func(i int, s *packettest.Shape) { s.Flags |= packettest.PSH * byte(i%7/6) })
	stream("FIN", 20, func(i int, s *packettest.Shape) { s.Flags |= packettest.FIN * byte(i/19) })
	stream("URG", 20, func(i int, s *packettest.Shape) { s.Flags |= 0x20 * byte(i%3/2); s.Urgent = uint16(i % 3) })
	stream("ECN echo", 20, func(_ int, s *packettest.Shape) { s.Flags |= packettest.ECE; s.TOS = 2 })
	stream("window reduced", 20, func(i int, s *packettest.Shape) { s.Flags |= packettest.CWR * byte(i%4/3) })
	stream("congestion experienced", 20, func(i int, s *packettest.Shape) { s.TOS = 2 + byte(i%5/4) })
	stream("TTL", 20, func(i int, s *packettest.Shape) { s.TTL -= byte(i / 10) })
	stream("flow label", 20, func(i int, s *packettest.Shape) { s.FlowLabel = byte(i / 10) })
	stream("options of TCP", 20, func(i int, s *packettest.Shape) { s.TCPOptions = 1 + byte(i/10) })
	stream("options of IP", 20, func(i int, s *packettest.Shape) { s.Options = i % 3 / 2 })
	stream("fragments", 20, func(i int, s *packettest.Shape) {
		if i%4 == 3 {
			s.Fragment = 0x2000
		}
	})
	stream("no DF", 20, func(i int, s *packettest.Shape) { s.Fragment = 0; s.ID += uint16(i / 10 * 5) })
	stream("no checksum", 20, func(i int, s *packettest.Shape) { s.NoChecksum = i%4 == 3 })
	stream("reordered", 20, func(i int, s *packettest.Shape) {
		if i%6 == 5 {
			s.Seq += 5000
		}
	})
	stream("empty", 20, func(i int, s *packettest.Shape) {
		if i%4 == 3 {
			s.Payload = 0
		}
	})
	return all
}

// The kernel gets the same packets from our batches as from wireguard-go, packet by packet. A batch of wireguard-go is no
// reference: it merges packets that differ in the urgent pointer, flow label, ID or window, and its merged packets overtake
// the others of their flow.
func TestWritesEqualTheModules(t *testing.T) {
	d := newDifferential(t)
	queues, udp := d.ours("ours")
	module := d.wireguardGo("module")
	d.route("plain")
	w := NewBatchWriter(queues[1%len(queues)], udp)
	for name, shapes := range streams() {
		var mine, theirs [][]byte
		for _, s := range append(shapes, last()) {
			p := append(make([]byte, testOffset), s.Build()...)
			mine, theirs = append(mine, p), append(theirs, bytes.Clone(p))
		}
		d.must(w.Write(mine, testOffset))
		got := d.collect(true, d.fromPlain())
		for _, p := range theirs {
			_, err := module.Write([][]byte{p}, testOffset)
			d.must(err)
		}
		want := d.collect(true, d.fromPlain())
		d.compare(name, got, want)
		if len(got) != len(shapes) {
			t.Errorf("%s: %d packets of %d came through", name, len(got), len(shapes))
		}
	}
}

// Our Splitter makes the same packets of the kernel's super-packets as wireguard-go, and as the kernel itself.
func TestReadsEqualTheModules(t *testing.T) {
	d := newDifferential(t)
	queues, _ := d.ours("ours")
	module := d.wireguardGo("module")
	source, udp := d.ours("source")
	w := NewBatchWriter(source[0], udp)
	supers := 0
	read := func() (packets [][]byte, err error) {
		for _, q := range queues {
			b := make([]byte, packet.VnetSize+1<<16)
			n, err := q.ReadSuper(b, false)
			if err != nil {
				return nil, err
			}
			if n == 0 {
				continue
			}
			some, err := splitAll(b[:n])
			if err != nil {
				return nil, err
			}
			if len(some) > 1 {
				supers++
			}
			packets = append(packets, some...)
		}
		return packets, nil
	}
	buffers := buffersOf(module.BatchSize())
	sizes := make([]int, module.BatchSize())
	readModule := func() (packets [][]byte, err error) {
		n, err := module.Read(buffers, sizes, testOffset) // blocks, but never after the last packet
		for i := range n {
			packets = append(packets, buffers[i][testOffset:testOffset+sizes[i]])
		}
		return packets, err
	}
	for name, shapes := range streams() {
		send := func(to string) {
			d.route(to)
			var packets [][]byte
			for _, s := range append(shapes, last()) {
				packets = append(packets, append(make([]byte, testOffset), s.Build()...))
			}
			d.must(w.Write(packets, testOffset))
		}
		send("ours")
		got := d.collect(true, read)
		send("module")
		d.compare(name+" against wireguard-go", got, d.collect(false, readModule))
		send("plain")
		d.compare(name+" against the kernel", got, d.collect(true, d.fromPlain()))
	}
	if supers < 100 {
		t.Errorf("only %d super-packets came, so little was tested", supers)
	}
}

func (d *differential) compare(name string, got, want [][]byte) {
	d.t.Helper()
	if len(got) != len(want) {
		d.t.Errorf("%s: %d packets, want %d", name, len(got), len(want))
		return
	}
	byFlow := func(packets [][]byte) map[string][][]byte {
		flows := make(map[string][][]byte)
		for _, p := range packets {
			f := packettest.FlowOf(p)
			if p[0]>>4 == 4 && p[6]&0x3f != 0 {
				f += " fragments" // which the kernel may put into another queue
			}
			flows[f] = append(flows[f], p)
		}
		return flows
	}
	a, b := byFlow(got), byFlow(want)
	for f := range b {
		for i := range b[f] {
			if i >= len(a[f]) || !bytes.Equal(a[f][i], b[f][i]) {
				d.t.Errorf("%s, packet %d of %d:\ngot  %.120x\nwant %.120x", name, i, len(b[f]), a[f][i], b[f][i])
				return
			}
		}
	}
}

func buffersOf(n int) [][]byte {
	buffers := make([][]byte, n)
	for i := range buffers {
		buffers[i] = make([]byte, 1<<16)
	}
	return buffers
}

// testOffset is where packets begin in their buffers.
const testOffset = 16

// splitAll returns the packets that a Splitter makes of a vnet header and a packet. It does not modify super.
func splitAll(super []byte) (packets [][]byte, err error) {
	var s packet.Splitter
	if err := s.Begin(append([]byte(nil), super...)); err != nil {
		return nil, err
	}
	for n := s.Size(); n > 0; n = s.Size() {
		p := make([]byte, n)
		s.Next(p)
		packets = append(packets, p)
		if len(packets) > 1<<16 {
			return nil, io.ErrShortBuffer
		}
	}
	return packets, nil
}

func writeSysctl(key, value string) error {
	return os.WriteFile("/proc/sys/"+key, []byte(value), 0o600)
}
