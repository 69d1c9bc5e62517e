package offload

import (
	"cmp"
	"errors"
	"math/bits"
	"net"
	"os"
	"sync/atomic"
	"syscall"
	"unsafe"

	"golang.org/x/net/bpf"
	"golang.org/x/sys/unix"

	"gatemesh/vpn/packet"
	"gatemesh/vpn/poll"
	"gatemesh/vpn/udp"
)

const (
	slotSize      = 2048 // room for a frame of 1500 bytes; a larger packet waits in the socket
	slotsPerBlock = 32
	socketBuffer  = 7 << 20 // bytes, as for the UDP sockets

	maxBatch = 64 // packets per Receive
	maxLarge = 8  // large packets per Receive

	largeSize    = frameHeaders + packet.IPv6Header + 1<<16
	largeBacklog = 3 << 20 // bytes of waiting packets from which a ring is congested
)

// slotsFor returns the number of slots of each ring. A ring of 4 MB bridges 10 ms in which its goroutine does not run.
// Many rings share the packets, so each can be smaller.
func slotsFor(shards int) int {
	if shards > 8 {
		return 512
	}
	return 2048
}

// fanout is a group of rings among which the kernel divides the flows of an IP version.
type fanout struct {
	protocol uint16
	size     int
	exists   bool   // a ring has joined
	id       uint16 // chosen by the kernel; 0 is a valid ID
}

// join makes a socket receive. A socket for one protocol gets a packet after the ingress hooks, whereas a socket for
// ETH_P_ALL would get it before the gate.
func (g *fanout) join(fd int) error {
	err := unix.Bind(fd, &unix.SockaddrLinklayer{Protocol: bits.ReverseBytes16(g.protocol)})
	if err != nil || g.size == 1 {
		return err
	}
	mode := unix.PACKET_FANOUT_HASH
	if !g.exists {
		mode |= unix.PACKET_FANOUT_FLAG_UNIQUEID
	}
	if err := unix.SetsockoptInt(fd, unix.SOL_PACKET, unix.PACKET_FANOUT, mode<<16|int(g.id)); err != nil {
		return err
	}
	id, err := unix.GetsockoptInt(fd, unix.SOL_PACKET, unix.PACKET_FANOUT)
	g.exists = true
	g.id = uint16(id)
	return err
}

// ring receives the packets that the gate has diverted, from all cards. It is a packet socket with a TPACKET_V2 ring,
// and implements vpn.Ring.
type ring struct {
	flows  *flowTable
	fd     int
	file   *os.File // owns fd
	raw    syscall.RawConn
	reader *poll.Reader
	memory []byte
	slots  int // a power of two

	first, held int // the slots of the last batch
	large       [maxLarge][]byte
	datagrams   []udp.Segments
	packets     [][]byte
	congested   bool

	received, dropped atomic.Uint64
}

// openRing opens the socket of a ring. It receives nothing before setUp and fanout.join.
func openRing(flows *flowTable, slots int) (*ring, error) {
	fd, err := unix.Socket(unix.AF_PACKET, unix.SOCK_RAW|unix.SOCK_CLOEXEC|unix.SOCK_NONBLOCK, 0)
	if err != nil {
		return nil, err
	}
	return &ring{flows: flows, fd: fd, file: os.NewFile(uintptr(fd), "ring"), slots: slots}, nil
}

// setUp makes a ring for the packets with that mark.
func (r *ring) setUp(mark uint32) (err error) {
	fd := r.fd
	if err := attachFilter(fd, mark); err != nil {
		return err
	}
	for _, o := range []struct{ level, name, value int }{
		{unix.SOL_PACKET, unix.PACKET_VERSION, unix.TPACKET_V2},
		{unix.SOL_PACKET, unix.PACKET_VNET_HDR, 1},
		{unix.SOL_PACKET, unix.PACKET_COPY_THRESH, 1},
		{unix.SOL_SOCKET, unix.SO_RCVBUFFORCE, socketBuffer},
	} {
		if err := unix.SetsockoptInt(fd, o.level, o.name, o.value); err != nil {
			return err
		}
	}
	err = unix.SetsockoptTpacketReq(fd, unix.SOL_PACKET, unix.PACKET_RX_RING, &unix.TpacketReq{
		Block_size: slotsPerBlock * slotSize, Block_nr: uint32(r.slots / slotsPerBlock),
		Frame_size: slotSize, Frame_nr: uint32(r.slots),
	})
	if err != nil {
		return err
	}
	if r.memory, err = unix.Mmap(fd, 0, r.slots*slotSize, unix.PROT_READ|unix.PROT_WRITE, unix.MAP_SHARED); err != nil {
		return err
	}
	if r.raw, err = r.file.SyscallConn(); err != nil {
		return err
	}
	r.reader = poll.NewReader(r.raw, r.read)
	return nil
}

// attachFilter makes a socket take only the packets that the gate has diverted.
func attachFilter(fd int, mark uint32) error {
	code, err := bpf.Assemble([]bpf.Instruction{
		bpf.LoadExtension{Num: bpf.ExtType},
		bpf.JumpIf{Cond: bpf.JumpNotEqual, Val: unix.PACKET_OTHERHOST, SkipTrue: 3},
		bpf.LoadExtension{Num: bpf.ExtMark},
		bpf.JumpIf{Cond: bpf.JumpNotEqual, Val: mark, SkipTrue: 1},
		bpf.RetConstant{Val: largeSize},
		bpf.RetConstant{Val: 0},
	})
	if err != nil {
		return err
	}
	program := unix.SockFprog{Len: uint16(len(code)), Filter: (*unix.SockFilter)(unsafe.Pointer(&code[0]))}
	return unix.SetsockoptSockFprog(fd, unix.SOL_SOCKET, unix.SO_ATTACH_FILTER, &program)
}

// slot returns the i-th slot from the start of the batch, and its header.
func (r *ring) slot(i int) ([]byte, *unix.Tpacket2Hdr) {
	b := r.memory[(r.first+i)&(r.slots-1)*slotSize:][:slotSize]
	return b, (*unix.Tpacket2Hdr)(unsafe.Pointer(&b[0]))
}

func isFilled(h *unix.Tpacket2Hdr) bool { return atomic.LoadUint32(&h.Status)&unix.TP_STATUS_USER != 0 }

// Receive implements vpn.Ring.
func (r *ring) Receive() (datagrams []udp.Segments, packets [][]byte, err error) {
	for i := range r.held {
		_, h := r.slot(i)
		atomic.StoreUint32(&h.Status, unix.TP_STATUS_KERNEL)
	}
	r.first = (r.first + r.held) & (r.slots - 1)
	r.held = 0
	r.datagrams = r.datagrams[:0]
	r.packets = r.packets[:0]
	if r.reader.Wait() != nil {
		return nil, nil, net.ErrClosed
	}
	taken := len(r.datagrams) + len(r.packets)
	r.received.Add(uint64(taken))
	if taken < r.held {
		r.dropped.Add(uint64(r.held - taken))
	}
	return r.datagrams, r.packets, nil
}

// read is a poll.ReadFunc.
func (r *ring) read(fd uintptr) (packets, bytes int, ok bool) {
	large := 0
	for ; r.held < maxBatch && large < maxLarge; r.held++ {
		slot, h := r.slot(r.held)
		if !isFilled(h) {
			break
		}
		b := slot[h.Mac-packet.VnetSize:][:packet.VnetSize+h.Snaplen]
		if h.Status&unix.TP_STATUS_COPY != 0 {
			b = r.readLarge(fd, large)
			large++
		}
		r.take(b) // drops a packet that was cut off because the socket was full
		bytes += len(b)
	}
	_, middle := r.slot(r.slots / 2)
	r.congested = (r.held == maxBatch && isFilled(middle)) || (large == maxLarge && r.hasLargeBacklog())
	return r.held, bytes, r.held > 0
}

// readLarge reads the next packet that did not fit its slot into the i-th large buffer.
func (r *ring) readLarge(fd uintptr, i int) []byte {
	if r.large[i] == nil {
		r.large[i] = make([]byte, largeSize)
	}
	n, errno := poll.Call(unix.SYS_READ, fd, unsafe.Pointer(&r.large[i][0]), largeSize, 0)
	if errno != 0 {
		return nil
	}
	return r.large[i][:n]
}

func (r *ring) hasLargeBacklog() bool {
	bytes := 0
	for i := r.held; i < r.slots/2 && bytes < largeBacklog; i++ {
		_, h := r.slot(i)
		if !isFilled(h) {
			return false
		}
		bytes += int(h.Len)
	}
	return true
}

// take adds a frame to the batch, or drops it.
func (r *ring) take(b []byte) {
	var f frame
	if !f.parse(b) {
		return
	}
	in := r.flows.findInbound(&f.tuple)
	if in == nil || (in.outer && in.from == nil) {
		return
	}
	raise(&in.flow.delivered)
	raise(&in.flow.active[toEngine])
	switch {
	case f.foreign:
		raise(&in.flow.foreign)
	case in.outer:
		payload := f.packet[f.headers:]
		r.datagrams = append(r.datagrams, udp.Segments{
			Buffer: payload, N: len(payload), Size: cmp.Or(f.segment, len(payload), 1), From: in.from,
		})
	default:
		in.translation.apply(f.packet, &f.header, f.partial)
		r.packets = append(r.packets, f.asFromTUN(b))
	}
}

// Congested implements vpn.Ring.
func (r *ring) Congested() bool { return r.congested }

// drops returns the number of packets that were lost since the ring was opened.
func (r *ring) drops() uint64 {
	_ = r.raw.Control(func(fd uintptr) {
		// resets the kernel's count
		if s, err := unix.GetsockoptTpacketStats(int(fd), unix.SOL_PACKET, unix.PACKET_STATISTICS); err == nil {
			r.dropped.Add(uint64(s.Drops))
		}
	})
	return r.dropped.Load()
}

// Close frees the ring. No goroutine may use a batch any more.
func (r *ring) Close() error {
	err := r.file.Close()
	if r.memory != nil {
		err = errors.Join(err, unix.Munmap(r.memory))
	}
	return err
}
