package poll

import (
	"errors"
	"fmt"
	"os"
	"syscall"
	"time"
	"unsafe"

	"golang.org/x/sys/unix"
)

const maxEvents = 64 // readable descriptors for each system call

// Set lets one goroutine wait for many descriptors. It is a level-triggered epoll instance, for which the goroutine
// waits in the runtime's network poller. Other goroutines may call only Add, Remove, Interrupt and Close.
type Set struct {
	file   *os.File
	raw    syscall.RawConn
	reader *Reader
	events [maxEvents]unix.EpollEvent
	ready  []unix.EpollEvent // the events that Next has not returned yet
}

// NewSet returns an empty Set. The caller must call Close.
func NewSet() (*Set, error) {
	fd, err := unix.EpollCreate1(unix.EPOLL_CLOEXEC)
	if err != nil {
		return nil, os.NewSyscallError("epoll_create1", err)
	}
	_ = unix.SetNonblock(fd, true) // tells package os to poll the file; a failure shows below
	s := &Set{file: os.NewFile(uintptr(fd), "epoll")}
	if err := s.file.SetReadDeadline(time.Time{}); err != nil {
		s.Close()
		return nil, fmt.Errorf("poll an epoll instance: %w", err)
	}
	s.raw, _ = s.file.SyscallConn() // fails only without a file
	s.reader = NewReader(s.raw, s.readEvents)
	return s, nil
}

// Close makes Poll and Wait fail. It does not close the descriptors.
func (s *Set) Close() { s.file.Close() }

// Add adds a descriptor, for which Next will return id.
func (s *Set) Add(fd uintptr, id int) error { return s.control(unix.EPOLL_CTL_ADD, fd, id) }

// Remove undoes Add. Next may still return the descriptor's id once.
func (s *Set) Remove(fd uintptr) {
	_ = s.control(unix.EPOLL_CTL_DEL, fd, 0) // fails only if fd is not in the set
}

func (s *Set) control(operation int, fd uintptr, id int) (err error) {
	closed := s.raw.Control(func(epoll uintptr) {
		err = unix.EpollCtl(int(epoll), operation, int(fd), &unix.EpollEvent{Events: unix.EPOLLIN, Fd: int32(id)})
	})
	return errors.Join(closed, os.NewSyscallError("epoll_ctl", err))
}

// readEvents is a ReadFunc. Events are no packets; see Got.
func (s *Set) readEvents(fd uintptr) (packets, bytes int, ok bool) {
	n, errno := Call(unix.SYS_EPOLL_PWAIT, fd, unsafe.Pointer(&s.events), maxEvents, 0)
	if errno != 0 {
		n = 0
	}
	s.ready = s.events[:n]
	return 0, 0, n > 0
}

// Poll looks for readable descriptors, unless Next has not returned all those of the last look. So each descriptor gets
// its turn. Poll fails only if the set is closed.
func (s *Set) Poll() error {
	if len(s.ready) > 0 {
		return nil
	}
	return s.reader.Try()
}

// Wait is like Poll, but waits until a descriptor is readable or Interrupt is called.
func (s *Set) Wait() error {
	if len(s.ready) > 0 {
		return nil
	}
	err := s.reader.Wait()
	if errors.Is(err, os.ErrDeadlineExceeded) {
		return s.file.SetReadDeadline(time.Time{})
	}
	return err
}

// Interrupt ends the current call of Wait, or else the next call. Unlike a write to an eventfd, it is no system call.
func (s *Set) Interrupt() {
	_ = s.file.SetReadDeadline(time.Unix(1, 0)) // fails only after Close
}

// Next returns the id of the next descriptor that Poll or Wait has found readable.
func (s *Set) Next() (id int, ok bool) {
	if len(s.ready) == 0 {
		return 0, false
	}
	id = int(s.ready[0].Fd)
	s.ready = s.ready[1:]
	return id, true
}

// Got records a read from one of the descriptors, with the results of a [ReadFunc]. Wait needs that to decide on naps.
func (s *Set) Got(packets, bytes int) { s.reader.pacer.got(packets, bytes) }
