package udp

import (
	"unsafe"

	"golang.org/x/sys/unix"
)

// smallBuffer is the size up to which a receive buffer is congested only when it is half full. A larger buffer is
// congested at half this size, and keeps the rest for the times when the reader does not run.
const smallBuffer = 6 << 20

// backlog tracks how full a socket's receive buffer is.
type backlog struct{ congested bool }

// update is called after each read. full says whether the read may have left datagrams behind.
func (b *backlog) update(fd uintptr, full bool) {
	b.congested = false
	if !full {
		return
	}
	var info [unix.SK_MEMINFO_RCVBUF + 1]uint32
	size := uint32(unsafe.Sizeof(info))
	_, _, errno := unix.RawSyscall6(unix.SYS_GETSOCKOPT, fd, unix.SOL_SOCKET, unix.SO_MEMINFO,
		uintptr(unsafe.Pointer(&info)), uintptr(unsafe.Pointer(&size)), 0)
	b.congested = errno == 0 && info[unix.SK_MEMINFO_RMEM_ALLOC] > min(info[unix.SK_MEMINFO_RCVBUF], smallBuffer)/2
}

// Congested implements Socket.
func (r *receiver) Congested() bool { return r.backlog.congested }
