package udp

import (
	"runtime"
	"sync"
	"syscall"
	"unsafe"

	"golang.org/x/sys/unix"

	"gatemesh/vpn/poll"
)

var _ BatchBind = (*Bind)(nil)

// batchCall holds the arguments and the result of a call of sendmmsg.
type batchCall struct {
	calls    [MaxDatagrams]sendCall // what the messages point to
	messages [MaxDatagrams]Message
	n, sent  int
	errno    syscall.Errno
	try      func(fd uintptr)
}

var batchCalls = sync.Pool{New: func() any {
	x := new(batchCall)
	x.try = func(fd uintptr) {
		x.sent, x.errno = poll.Call(unix.SYS_SENDMMSG, fd, unsafe.Pointer(&x.messages), uintptr(x.n), unix.MSG_DONTWAIT)
	}
	return x
}}

// SendBatch implements BatchBind. It stops where the address family changes.
func (b *Bind) SendBatch(datagrams []Datagram) int {
	x := batchCalls.Get().(*batchCall)
	defer batchCalls.Put(x)
	var s *socket
	x.n = 0
	for i, d := range datagrams[:min(len(datagrams), MaxDatagrams)] {
		to, ok := d.To.(*Endpoint)
		if ok && i == 0 {
			s, _ = b.socketFor(to) // Send reports the error
		}
		c := &x.calls[i]
		if !ok || s == nil || to.Addr().Is6() != s.six || c.address(to) != nil {
			break
		}
		c.fill([][]byte{d.Message}, to, s.uplinks)
		x.messages[i].Msghdr = c.header
		x.n++
	}
	if x.n == 0 || s.raw.Control(x.try) != nil || x.errno != 0 {
		return 0
	}
	runtime.KeepAlive(datagrams)
	return x.sent
}

// sendRuns sends up to MaxDatagrams runs (see runLength) with each system call, while there are several runs. It stops
// at a run that fails or would block, and returns the messages that it has not sent.
func (s *socket) sendRuns(messages [][]byte, to *Endpoint, segment bool) [][]byte {
	for len(messages) > 1 && runLength(messages, segment) < len(messages) {
		sent := s.sendLeadingRuns(messages, to, segment)
		if sent == 0 {
			break
		}
		messages = messages[sent:]
	}
	return messages
}

// sendLeadingRuns makes one system call, and returns the number of messages that it has sent.
func (s *socket) sendLeadingRuns(messages [][]byte, to *Endpoint, segment bool) int {
	x := batchCalls.Get().(*batchCall)
	defer batchCalls.Put(x)
	var starts [MaxDatagrams + 1]int // index of the first message of each run
	for x.n = 0; x.n < MaxDatagrams && starts[x.n] < len(messages); x.n++ {
		c := &x.calls[x.n]
		if c.address(to) != nil {
			return 0
		}
		rest := messages[starts[x.n]:]
		n := runLength(rest, segment)
		c.fill(rest[:n], to, s.uplinks)
		x.messages[x.n].Msghdr = c.header
		starts[x.n+1] = starts[x.n] + n
	}
	if s.raw.Control(x.try) != nil || x.errno != 0 {
		return 0
	}
	return starts[x.sent]
}
