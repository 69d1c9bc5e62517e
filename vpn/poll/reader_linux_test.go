package poll

import (
	"os"
	"runtime"
	"syscall"
	"testing"
	"time"
	"unsafe"

	"golang.org/x/sys/unix"
)

// pipe returns a Reader that counts the bytes of a pipe, and the pipe's ends.
func pipe(t *testing.T, count *int) (reader *Reader, r, w *os.File) {
	r, w, err := os.Pipe()
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { r.Close(); w.Close() })
	return readerOf(t, r, count), r, w
}

func readerOf(t *testing.T, f *os.File, count *int) *Reader {
	raw, err := f.SyscallConn()
	if err != nil {
		t.Fatal(err)
	}
	b := new([8]byte)
	return NewReader(raw, func(fd uintptr) (int, int, bool) {
		n, errno := Call(syscall.SYS_READ, fd, unsafe.Pointer(b), 8, 0)
		if errno != 0 {
			return 0, 0, errno != syscall.EAGAIN
		}
		*count += n
		return n, n, true
	})
}

// Data that arrives during a nap must wake the reader, although the poller reports only changes.
func TestReaderMissesNothing(t *testing.T) {
	const total = 500
	count := 0
	reader, r, w := pipe(t, &count)
	if err := reader.Try(); err != nil || count != 0 {
		t.Fatalf("Try on an empty pipe = %v and has read %d bytes, want nil and 0", err, count)
	}
	r.SetReadDeadline(time.Now().Add(time.Minute))
	for i := range total {
		reader.pacer = pacer{spacing: dense, wakes: 1}
		time.AfterFunc(time.Duration(i)*µs/2, func() { w.Write([]byte{0}) })
		if err := reader.Wait(); err != nil || count != i+1 {
			t.Fatalf("Wait = %v with %d bytes read in all, want nil and %d", err, count, i+1)
		}
	}
	r.Close()
	if reader.Wait() == nil || reader.Try() == nil {
		t.Error("Wait or Try succeeds after Close, want errors")
	}
}

// sleep lets the runtime's sysmon thread fall asleep. It uses a timerfd, because a timer of Go would wake that thread.
func sleep(t *testing.T, d time.Duration) {
	fd, err := unix.TimerfdCreate(unix.CLOCK_MONOTONIC, unix.TFD_NONBLOCK)
	if err != nil {
		t.Fatal(err)
	}
	timer := os.NewFile(uintptr(fd), "timer")
	t.Cleanup(func() { timer.Close() })
	if err := unix.TimerfdSettime(fd, 0, &unix.ItimerSpec{Value: unix.NsecToTimespec(int64(d))}, nil); err != nil {
		t.Fatal(err)
	}
	if err := readerOf(t, timer, new(int)).Wait(); err != nil {
		t.Fatal(err)
	}
}

// A goroutine that never waits must not keep the only processor from those that wait for the poller.
func TestBusyCallerLetsOthersRead(t *testing.T) {
	defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(1))
	var none, count int
	busy, _, _ := pipe(t, &none)
	other, _, w := pipe(t, &count)
	raw, _ := w.SyscallConn()
	done := make(chan error, 1)
	go func() { done <- other.Wait() }()
	sleep(t, 100*time.Millisecond)
	raw.Control(func(fd uintptr) { Call(syscall.SYS_WRITE, fd, unsafe.Pointer(new(byte)), 1, 0) })
	for end := time.Now().Add(10 * time.Second); len(done) == 0; busy.Try() {
		if time.Now().After(end) {
			t.Fatal("the other reader starves")
		}
	}
}
