//go:build !linux

package netstack

import "os"

// poller lets the reader of a queue wait. It has no sockets on this system, where each socket has its own goroutine.
// See the Linux version for its methods.
type poller struct {
	interrupted chan struct{} // capacity 1
	closed      chan struct{}
}

func newPoller() (*poller, error) {
	return &poller{interrupted: make(chan struct{}, 1), closed: make(chan struct{})}, nil
}

func (p *poller) poll() error {
	select {
	case <-p.closed:
		return os.ErrClosed
	default:
		return nil
	}
}

func (p *poller) wait() error {
	select {
	case <-p.closed:
		return os.ErrClosed
	case <-p.interrupted:
		return nil
	}
}

func (p *poller) interrupt() {
	select {
	case p.interrupted <- struct{}{}:
	default:
	}
}

func (p *poller) receive() bool { return false }

func (p *poller) close() { close(p.closed) }
