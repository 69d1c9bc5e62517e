package netstack

import "os"

// channelPoller is a poller without sockets. It needs neither a file descriptor nor a system call. See the Linux version
// of poller for its methods.
type channelPoller struct {
	interrupted chan struct{} // capacity 1
	closed      chan struct{}
}

func newChannelPoller() *channelPoller {
	return &channelPoller{interrupted: make(chan struct{}, 1), closed: make(chan struct{})}
}

func (p *channelPoller) poll() error {
	select {
	case <-p.closed:
		return os.ErrClosed
	default:
		return nil
	}
}

func (p *channelPoller) wait() error {
	select {
	case <-p.closed:
		return os.ErrClosed
	case <-p.interrupted:
		return nil
	}
}

func (p *channelPoller) interrupt() {
	select {
	case p.interrupted <- struct{}{}:
	default:
	}
}

func (p *channelPoller) receive() bool { return false }

func (p *channelPoller) close() { close(p.closed) }
