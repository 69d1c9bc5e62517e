package netstack

import (
	"io"
	"net"
	"os"
	"syscall"
	"unsafe"

	"golang.org/x/sys/unix"

	"gatemesh/vpn/poll"
)

func socketReader(_ net.Conn, raw syscall.RawConn) (r io.Reader, await func() error) {
	s := &streamReader{raw: raw}
	return s, s.await
}

// streamReader reads a TCP socket with poll.Call, which leaves the runtime's sysmon thread asleep. Only await blocks.
type streamReader struct {
	raw  syscall.RawConn
	full bool // the last Read filled its buffer
}

// await blocks until the socket is readable, or returns the socket's pending error. After a Read that filled its
// buffer, await returns at once, because more data is probably waiting.
func (s *streamReader) await() error {
	if s.full {
		return nil
	}
	var errno syscall.Errno
	err := s.raw.Read(func(fd uintptr) bool {
		_, errno = poll.Call(unix.SYS_RECVFROM, fd, unsafe.Pointer(new(byte)), 1, unix.MSG_PEEK)
		return errno != unix.EAGAIN
	})
	if err == nil && errno != 0 {
		return os.NewSyscallError("recvfrom", errno)
	}
	return err
}

// Read returns 0 and no error if no data is waiting. b must not be empty.
func (s *streamReader) Read(b []byte) (n int, err error) {
	var errno syscall.Errno
	err = s.raw.Control(func(fd uintptr) {
		n, errno = poll.Call(unix.SYS_READ, fd, unsafe.Pointer(&b[0]), uintptr(len(b)), 0)
	})
	s.full = n == len(b)
	switch {
	case err != nil || errno == unix.EAGAIN:
		return 0, err
	case errno != 0:
		return 0, os.NewSyscallError("read", errno)
	case n == 0:
		return 0, io.EOF
	}
	return n, nil
}
