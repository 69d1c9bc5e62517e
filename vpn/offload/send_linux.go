package offload

import (
	"errors"
	"fmt"
	"net/netip"
	"os"
	"sync"
	"sync/atomic"
	"syscall"
	"time"
	"unsafe"

	"golang.org/x/sys/cpu"
	"golang.org/x/sys/unix"
	"golang.zx2c4.com/wireguard/conn"

	"gatemesh/vpn/conntrack"
	"gatemesh/vpn/packet"
	"gatemesh/vpn/poll"
	"gatemesh/vpn/tun"
	"gatemesh/vpn/udp"
)

// sendSocket is a packet socket that sends through any card. Its frames pass the card's netdev chains, tc filters and
// queue.
type sendSocket struct {
	fd            int
	file          *os.File // owns fd
	raw           syscall.RawConn
	sent, dropped atomic.Uint64
	_             cpu.CacheLinePad
}

func openSendSocket() (*sendSocket, error) {
	// Without SOCK_NONBLOCK, Go's poller ignores the socket. Each frame that leaves would otherwise wake the poller.
	fd, err := unix.Socket(unix.AF_PACKET, unix.SOCK_RAW|unix.SOCK_CLOEXEC, 0)
	if err != nil {
		return nil, err
	}
	s := &sendSocket{fd: fd, file: os.NewFile(uintptr(fd), "packet socket")}
	s.raw, err = s.file.SyscallConn()
	if err == nil {
		err = unix.SetsockoptInt(fd, unix.SOL_PACKET, unix.PACKET_VNET_HDR, 1)
	}
	if err == nil {
		// As for forwarded packets, only the cards' queues limit the waiting frames. A slow card would otherwise stop
		// the other cards.
		err = unix.SetsockoptInt(fd, unix.SOL_SOCKET, unix.SO_SNDBUFFORCE, 1<<29)
	}
	if err != nil {
		return nil, errors.Join(err, s.file.Close())
	}
	return s, nil
}

// sender collects frames, to send them with one system call. It belongs to one goroutine.
type sender struct {
	socket   *sendSocket
	n, used  int                // frames, and their bytes in the buffer
	messages [maxBatch]struct { // struct mmsghdr
		unix.Msghdr
		_ uint32
	}
	names   [maxBatch]unix.RawSockaddrLinklayer
	vectors [maxBatch + packet.MaxSegments]unix.Iovec
	buffer  [largeSize]byte

	next     int // the first frame that is not sent yet
	sendmmsg func(fd uintptr)
}

func newSender(socket *sendSocket) *sender {
	s := &sender{socket: socket}
	for i := range s.messages {
		m := &s.messages[i]
		m.Name = (*byte)(unsafe.Pointer(&s.names[i]))
		m.Namelen = unix.SizeofSockaddrLinklayer
		m.Iov = &s.vectors[i]
	}
	s.sendmmsg = func(fd uintptr) {
		n, errno := poll.Call(unix.SYS_SENDMMSG, fd, unsafe.Pointer(&s.messages[s.next]), uintptr(s.n-s.next),
			unix.MSG_DONTWAIT)
		if errno == 0 {
			s.next += n
			s.socket.sent.Add(uint64(n))
		}
	}
	return s
}

// fits reports whether there is room for an IP packet of that size.
func (s *sender) fits(size int) bool {
	return s.n < maxBatch && s.used+frameHeaders+size <= len(s.buffer)
}

// add adds a frame, and returns the room for its IP packet, which must fit. The offsets in vnet count from the IP
// header.
func (s *sender) add(lease *outbound, vnet *[packet.VnetSize]byte, size int) []byte {
	b := s.buffer[s.used:][:frameHeaders+size]
	*(*[packet.VnetSize]byte)(b) = *vnet
	*(*[ethernetHeader]byte)(b[packet.VnetSize:]) = lease.ethernet
	if vnet[vnetFlags] != 0 {
		le.PutUint16(b[vnetChecksumStart:], le.Uint16(vnet[vnetChecksumStart:])+ethernetHeader)
	}
	if vnet[vnetGSOType] != 0 {
		le.PutUint16(b[vnetHeaders:], le.Uint16(vnet[vnetHeaders:])+ethernetHeader)
	}
	s.names[s.n] = unix.RawSockaddrLinklayer{
		Family: unix.AF_PACKET, Ifindex: lease.card, Protocol: le.Uint16(lease.ethernet[12:]),
	}
	s.vectors[s.n].Base = &b[0]
	s.vectors[s.n].SetLen(len(b))
	s.messages[s.n].SetIovlen(1)
	s.n++
	s.used += len(b)
	return b[frameHeaders:]
}

// extend appends pieces to the last frame, without copying them. Call flush next.
func (s *sender) extend(pieces [][]byte) {
	for i, p := range pieces {
		s.vectors[s.n+i].Base = &p[0]
		s.vectors[s.n+i].SetLen(len(p))
	}
	s.messages[s.n-1].SetIovlen(1 + len(pieces))
}

// flush sends the frames. It drops those that the kernel refuses, as forwarding does when a card's queue is full.
func (s *sender) flush() {
	for s.next < s.n {
		s.trySend()
		if s.next < s.n {
			s.next++
			s.socket.dropped.Add(1)
		}
	}
	s.reset()
}

// trySend sends the frames up to the first that the kernel refuses.
func (s *sender) trySend() {
	if s.next < s.n {
		_ = s.socket.raw.Control(s.sendmmsg) // a closed socket sends nothing
	}
}

// reset forgets the frames, and returns how many were sent.
func (s *sender) reset() (sent int) {
	sent = s.next
	s.next = 0
	s.n = 0
	s.used = 0
	return sent
}

// queue is a TUN queue whose writers send the packets of offloaded inner flows straight to the card.
type queue struct {
	tun.Queue
	o *Offload
}

var _ tun.BufferedQueue = (*queue)(nil)

// ReadSuper implements tun.Queue.
func (q *queue) ReadSuper(b []byte, wait bool) (int, error) {
	n, err := q.Queue.ReadSuper(b, wait)
	var h header
	if n > packet.VnetSize && h.parse(b[packet.VnetSize:n]) {
		id := flowID{tuple: h.reversed()}
		q.o.flows.tookKernel(q.o.flows.find(&id), &id, toEngine, now())
	}
	return n, err
}

// BufferedWriter implements tun.BufferedQueue.
func (q *queue) BufferedWriter() (write func(*[packet.VnetSize]byte, [][]byte) error, flush func()) {
	w := &writer{flows: q.o.flows, sender: q.o.newSender(), toKernel: q.Writer()}
	return w.write, w.flush
}

// writer writes inner packets. It belongs to one goroutine.
type writer struct {
	flows    *flowTable
	sender   *sender
	toKernel func(*[packet.VnetSize]byte, [][]byte) error
	now      time.Duration // start of the batch; 0: no batch has begun
}

// write takes a packet or a super-packet of a packet.Coalescer.
func (w *writer) write(vnet *[packet.VnetSize]byte, pieces [][]byte) error {
	if w.now == 0 {
		w.now = now()
	}
	var h header
	if h.parse(pieces[0]) {
		id := flowID{tuple: h.tuple}
		f := w.flows.find(&id)
		if f != nil && w.send(f.outbound.Load(), &h, vnet, pieces) {
			raise(&f.active[fromEngine])
			return nil
		}
		w.flows.tookKernel(f, &id, fromEngine, w.now)
	}
	w.sender.flush() // a flow's packets stay in order
	return w.toKernel(vnet, pieces)
}

// send sends a packet if the lease covers it. The lease may be nil.
func (w *writer) send(lease *outbound, h *header, vnet *[packet.VnetSize]byte, pieces [][]byte) bool {
	first := pieces[0] // the first piece of a super-packet is its largest packet
	merged := len(pieces) > 1
	covered := lease != nil && w.now < lease.until && h.class == lease.class && len(first) <= lease.size
	if !covered || (!merged && h.length != len(first)) || !h.intact(first, merged) {
		return false
	}
	if !w.sender.fits(len(first)) {
		w.sender.flush()
	}
	p := w.sender.add(lease, vnet, len(first))
	copy(p, first)
	lease.translation.apply(p, h, merged)
	if merged {
		w.sender.extend(pieces[1:])
		w.sender.flush()
	}
	return true
}

func (w *writer) flush() {
	w.sender.flush()
	w.now = 0
}

// bind is a udp.Bind that sends the datagrams of offloaded outer flows straight to the card.
type bind struct {
	*udp.Bind
	o       *Offload
	port    atomic.Uint32
	senders sync.Pool // of *sender
}

// Open implements conn.Bind.
func (b *bind) Open(port uint16) ([]conn.ReceiveFunc, uint16, error) {
	receive, port, err := b.Bind.Open(port)
	if err != nil {
		return nil, 0, err
	}
	if err := b.SetOption(unix.SO_ATTACH_BPF, b.o.programs.socketWitness.FD()); err != nil {
		b.o.leases.log.Warn("arriving WireGuard datagrams cannot be offloaded",
			"error", fmt.Errorf("attach a socket filter: %w", err))
	}
	b.port.Store(uint32(port))
	b.setDeadline(time.Time{})
	return receive, port, nil
}

// Close implements conn.Bind. It also ends the Receive of each ring.
func (b *bind) Close() error {
	b.port.Store(0) // no flow matches any more
	b.setDeadline(time.Unix(1, 0))
	return b.Bind.Close()
}

func (b *bind) setDeadline(t time.Time) {
	for _, r := range b.o.rings {
		_ = r.file.SetReadDeadline(t) // fails only if the ring is closed
	}
}

// flowOf returns the outer flow of an endpoint. There is none if the kernel is to choose the source address.
func (b *bind) flowOf(endpoint conn.Endpoint) (id flowID, ok bool) {
	e, ok := endpoint.(*udp.Endpoint)
	if !ok || e.SrcIP().BitLen() != e.Addr().BitLen() {
		return id, false
	}
	local := netip.AddrPortFrom(e.SrcIP(), uint16(b.port.Load()))
	return flowID{tupleOf(conntrack.Tuple{Protocol: packet.ProtocolUDP, Src: local, Dst: e.AddrPort}), true}, true
}

// Send implements conn.Bind. Several messages go through the socket, where segmentation offload makes them share the
// cost.
func (b *bind) Send(messages [][]byte, to conn.Endpoint) error {
	if len(messages) == 1 {
		s := b.senders.Get().(*sender)
		b.collect(s, udp.Datagram{Message: messages[0], To: to}, now())
		s.trySend()
		sent := s.reset()
		b.senders.Put(s)
		if sent == 1 {
			return nil
		}
	}
	return b.Bind.Send(messages, to)
}

// SendBatch implements udp.BatchBind.
func (b *bind) SendBatch(datagrams []udp.Datagram) int {
	s := b.senders.Get().(*sender)
	now := now()
	defer b.senders.Put(s)
	plain := 0 // leading datagrams without a lease
	for _, d := range datagrams {
		if b.collect(s, d, now) {
			if plain > 0 {
				break
			}
		} else if s.n > 0 {
			break
		} else {
			plain++
		}
	}
	if plain > 0 {
		s.reset()
		return b.Bind.SendBatch(datagrams[:plain])
	}
	s.trySend()
	return s.reset()
}

// collect adds a datagram to s if it is a transport message that a lease covers. Other messages never begin a flow,
// because they may answer a forged source.
func (b *bind) collect(s *sender, d udp.Datagram, now time.Duration) bool {
	id, ok := b.flowOf(d.To)
	if !ok || len(d.Message) < 4 || le.Uint32(d.Message) != transportMessage {
		return false
	}
	f := b.o.flows.find(&id)
	if f != nil {
		if lease := f.outbound.Load(); lease != nil && now < lease.until {
			if size := lease.envelope.size(d.Message); size <= lease.size && s.fits(size) {
				vnet := [packet.VnetSize]byte{
					vnetFlags: unix.VIRTIO_NET_HDR_F_NEEDS_CSUM, vnetChecksumStart: lease.envelope.ip,
					vnetChecksumOffset: byte(id.checksumOffset()),
				}
				lease.envelope.wrap(s.add(lease, &vnet, size), d.Message, uint16(f.lastID.Add(1)))
				return true
			}
		}
	}
	b.o.flows.tookKernel(f, &id, fromEngine, now)
	return false
}
