package tun

import (
	"errors"
	"os"
	"sync"
	"syscall"
	"unsafe"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"
	wgtun "golang.zx2c4.com/wireguard/tun"

	"gatemesh/vpn/packet"
	"gatemesh/vpn/poll"
)

const (
	cloneDevice = "/dev/net/tun"
	queueFlags  = unix.IFF_TUN | unix.IFF_NO_PI | unix.IFF_VNET_HDR | unix.IFF_MULTI_QUEUE
	tcpOffloads = unix.TUN_F_CSUM | unix.TUN_F_TSO4 | unix.TUN_F_TSO6
	udpOffloads = unix.TUN_F_USO4 | unix.TUN_F_USO6 // since Linux 6.2
)

// queueLength is how many packets each queue holds. During a flood, the default of 500 fills up within a few
// milliseconds without a read, and then the packets of all devices are lost.
const queueLength = 4096

// queueSet holds the queues of an interface. Once a packet of a flow has been written to a queue, the kernel delivers
// that flow's packets to the same queue. Other packets may arrive on any queue.
type queueSet struct {
	mu     sync.Mutex  // guards the fields below
	spare  []int       // descriptors opened in this network namespace, not attached to the interface yet
	files  []*os.File  // all queues except the first, which belongs to the tun.Device
	group  *poll.Group // reads all queues; nil before Device.Queues
	closed bool
}

// create creates a TUN interface. The returned device is the interface's first queue. No further queues are available
// on some kernels, or if the interface already existed.
func create(name string, mtu int) (wgtun.Device, *queueSet, error) {
	q := new(queueSet)
	fd, err := unix.Open(cloneDevice, unix.O_RDWR|unix.O_CLOEXEC|unix.O_NONBLOCK, 0)
	if err != nil {
		return nil, nil, err
	}
	// Without IFF_TUN_EXCL, fd could be attached to another gateway's existing interface instead of creating a new
	// interface.
	if err = attachQueue(fd, name, queueFlags|unix.IFF_TUN_EXCL); err == nil {
		err = takeOwnership(fd)
	}
	if err != nil {
		unix.Close(fd)
		device, err := wgtun.CreateTUN(name, mtu)
		return device, q, err
	}
	device, _, err := wgtun.CreateUnmonitoredTUNFromFD(fd) // a monitored device would poll every second; see onLink
	if err != nil {
		return nil, nil, err // fd is now owned by an os.File in wireguard-go
	}
	for range MaxQueues() - 1 {
		fd, err := unix.Open(cloneDevice, unix.O_RDWR|unix.O_CLOEXEC|unix.O_NONBLOCK, 0)
		if err != nil {
			break // continue with fewer queues
		}
		q.spare = append(q.spare, fd)
	}
	return device, q, nil
}

// takeOwnership restricts the new interface to the current user. If an interface has no owner, some kernels let anyone
// who can open cloneDevice attach a queue, and so read and write device packets. If another process has already
// attached a queue, takeOwnership deletes the interface.
func takeOwnership(fd int) error {
	if err := unix.IoctlSetInt(fd, unix.TUNSETOWNER, os.Geteuid()); err != nil {
		return err
	}
	request, err := unix.NewIfreq("")
	if err != nil {
		return err
	}
	if err := unix.IoctlIfreq(fd, unix.TUNGETIFF, request); err != nil {
		return err
	}
	link, err := netlink.LinkByName(request.Name())
	if err != nil {
		return err
	}
	if t, ok := link.(*netlink.Tuntap); ok && t.Queues+t.DisabledQueues == 1 && t.Owner == uint32(os.Geteuid()) {
		return nil
	}
	return errors.Join(errors.New("another process has attached a queue"), netlink.LinkDel(link))
}

func attachQueue(fd int, name string, flags uint16) error {
	request, err := unix.NewIfreq(name)
	if err != nil {
		return err
	}
	request.SetUint16(flags)
	return unix.IoctlIfreq(fd, unix.TUNSETIFF, request)
}

// attach attaches up to n more queues to an interface and returns them.
func (q *queueSet) attach(name string, n int) []*os.File {
	q.mu.Lock()
	defer q.mu.Unlock()
	for len(q.spare) > 0 && len(q.files) < n {
		if attachQueue(q.spare[0], name, queueFlags) != nil {
			break
		}
		// Create the file after attaching, or the netpoller would miss packets.
		q.files = append(q.files, os.NewFile(uintptr(q.spare[0]), cloneDevice))
		q.spare = q.spare[1:]
	}
	return q.files
}

// newGroup returns the group that reads the queues, until close is called.
func (q *queueSet) newGroup(conns []syscall.RawConn) *poll.Group {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.group = poll.NewGroup(conns)
	if q.closed {
		q.group.Close()
	}
	return q.group
}

func (q *queueSet) close() (err error) {
	q.mu.Lock()
	defer q.mu.Unlock()
	if q.group != nil {
		q.group.Close()
	}
	for _, fd := range q.spare {
		err = errors.Join(err, unix.Close(fd))
	}
	for _, f := range q.files {
		err = errors.Join(err, f.Close())
	}
	q.spare, q.files = nil, nil
	q.closed = true
	return err
}

var _ MultiQueue = (*Device)(nil)

// Queues implements MultiQueue.
func (t *Device) Queues(n int) (queues []Queue, udp bool) {
	first := t.Device.File()
	name, err := t.Name()
	if err != nil || !hasVnet(first) {
		return nil, false
	}
	var conns []syscall.RawConn
	for _, f := range append([]*os.File{first}, t.queues.attach(name, n-1)...) {
		raw, err := f.SyscallConn()
		if err != nil {
			return nil, false
		}
		conns = append(conns, raw)
	}
	group := t.queues.newGroup(conns)
	for i, raw := range conns {
		q := &kernelQueue{raw: raw}
		q.reader = group.Member(i, q.read)
		queues = append(queues, q)
	}
	control(first, func(fd int) {
		udp = unix.IoctlSetInt(fd, unix.TUNSETOFFLOAD, tcpOffloads|udpOffloads) == nil
	})
	return queues, udp
}

// hasVnet reports whether packets have vnet headers.
func hasVnet(f *os.File) (is bool) {
	control(f, func(fd int) {
		request, err := unix.NewIfreq("")
		is = err == nil && unix.IoctlIfreq(fd, unix.TUNGETIFF, request) == nil &&
			request.Uint16()&unix.IFF_VNET_HDR != 0
	})
	return is
}

// kernelQueue writes to one queue of a Device, and reads the queues of one member of their poll.Group.
type kernelQueue struct {
	raw syscall.RawConn

	reader *poll.Member
	buffer []byte
	n      int
	errno  syscall.Errno
}

// read implements poll.ReadFunc.
func (q *kernelQueue) read(fd uintptr) (packets, bytes int, ok bool) {
	q.n, q.errno = poll.Call(unix.SYS_READ, fd, unsafe.Pointer(unsafe.SliceData(q.buffer)), uintptr(len(q.buffer)), 0)
	if q.errno != 0 {
		return 0, 0, q.errno != unix.EAGAIN
	}
	return 1, q.n, true
}

// ReadSuper implements Queue.
func (q *kernelQueue) ReadSuper(b []byte, wait bool) (int, error) {
	q.buffer = b
	ok, err := q.next(wait)
	switch {
	case err != nil:
		return 0, os.ErrClosed
	case !ok:
		return 0, nil
	case q.errno != 0:
		return 0, queueError("read", q.errno)
	}
	return q.n, nil
}

// next calls q.read, and reports whether that has had a result.
func (q *kernelQueue) next(wait bool) (bool, error) {
	if wait {
		return true, q.reader.Wait()
	}
	if ok, err := q.reader.Try(); ok || err != nil {
		return ok, err
	}
	return q.reader.TryNext()
}

// Writer implements Queue. The function that it returns writes to the TUN device.
func (q *kernelQueue) Writer() func(*[packet.VnetSize]byte, [][]byte) error {
	var vectors [packet.MaxSegments + 1]unix.Iovec
	var n int
	var errno syscall.Errno
	writev := func(fd uintptr) bool {
		_, errno = poll.Call(unix.SYS_WRITEV, fd, unsafe.Pointer(&vectors), uintptr(n), 0)
		return errno != unix.EAGAIN
	}
	try := func(fd uintptr) { writev(fd) }
	return func(header *[packet.VnetSize]byte, pieces [][]byte) error {
		vectors[0].Base = &header[0]
		vectors[0].SetLen(packet.VnetSize)
		for i, p := range pieces {
			vectors[i+1].Base = &p[0]
			vectors[i+1].SetLen(len(p))
		}
		n = 1 + len(pieces)
		err := q.raw.Control(try) // unlike raw.Write, raw.Control does not wait for other writers
		if err == nil && errno == unix.EAGAIN {
			err = q.raw.Write(writev)
		}
		if err != nil {
			return os.ErrClosed
		}
		if errno != 0 {
			return queueError("writev", errno)
		}
		return nil
	}
}

// queueError wraps a syscall error, or returns os.ErrClosed if the interface was removed.
func queueError(call string, err error) error {
	if errors.Is(err, unix.EBADFD) {
		return os.ErrClosed
	}
	return os.NewSyscallError(call, err)
}

// control calls fn with the descriptor of an open file.
func control(f *os.File, fn func(fd int)) {
	if raw, err := f.SyscallConn(); err == nil {
		_ = raw.Control(func(fd uintptr) { fn(int(fd)) })
	}
}
