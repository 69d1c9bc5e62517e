package netstack

import (
	"os"
	"sync"

	"gatemesh/vpn/poll"
)

// poller lets the reader of a queue wait for many UDP sockets, so that a datagram wakes no goroutine of its own. Only
// the reader may call poll, wait and receive.
type poller struct {
	plain   *channelPoller // if it is set, the poller takes no sockets, and has no other field
	set     *poll.Set
	backlog bool           // a socket has had more datagrams than receive took from it
	batch   *datagramBatch // allocated on first use

	mu      sync.Mutex         // guards the field below
	sockets map[int]*udpSocket // by descriptor
}

func newPoller(withSockets bool) (*poller, error) {
	if !withSockets {
		return &poller{plain: newChannelPoller()}, nil
	}
	set, err := poll.NewSet()
	if err != nil {
		return nil, err
	}
	return &poller{set: set, sockets: map[int]*udpSocket{}}, nil
}

// close makes poll and wait return os.ErrClosed.
func (p *poller) close() {
	if p.plain != nil {
		p.plain.close()
		return
	}
	p.set.Close()
}

// add watches a socket, which has the given descriptor.
func (p *poller) add(fd int, s *udpSocket) error {
	p.mu.Lock()
	defer p.mu.Unlock()
	if err := p.set.Add(uintptr(fd), fd); err != nil {
		return err
	}
	p.sockets[fd] = s
	return nil
}

// remove undoes add. Call it before the descriptor is closed.
func (p *poller) remove(fd int) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.set.Remove(uintptr(fd))
	delete(p.sockets, fd)
}

// poll looks for readable sockets.
func (p *poller) poll() error {
	if p.plain != nil {
		return p.plain.poll()
	}
	if p.set.Poll() != nil {
		return os.ErrClosed
	}
	return nil
}

// wait waits until a socket is readable or interrupt is called.
func (p *poller) wait() error {
	if p.plain != nil {
		return p.plain.wait()
	}
	if p.set.Wait() != nil {
		return os.ErrClosed
	}
	return nil
}

// interrupt ends the current call of wait, or else the next call.
func (p *poller) interrupt() {
	if p.plain != nil {
		p.plain.interrupt()
		return
	}
	p.set.Interrupt()
}

// receive delivers some datagrams of the next readable socket. It returns false if no socket is known to be readable.
func (p *poller) receive() bool {
	if p.plain != nil {
		return p.plain.receive()
	}
	fd, ok := p.set.Next()
	if !ok && p.backlog && p.poll() == nil {
		p.backlog = false
		fd, ok = p.set.Next()
	}
	if !ok {
		return false
	}
	p.mu.Lock()
	s := p.sockets[fd]
	p.mu.Unlock()
	if s == nil { // closed meanwhile
		return true
	}
	if p.batch == nil {
		p.batch = newDatagramBatch()
	}
	n, bytes := s.receive(p.batch)
	p.set.Got(n, bytes)
	p.backlog = p.backlog || n == batchLength
	return true
}
