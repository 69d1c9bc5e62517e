package vpntest

import (
	"net/netip"
	"os"
	"sync"
	"sync/atomic"

	"golang.zx2c4.com/wireguard/tun"
)

// TUN is a tun.Device without an operating system. The test injects and receives its packets.
type TUN struct {
	mtu int

	// Batch is the batch size. Set it before the TUN is used. 0: 1.
	Batch int

	handle  atomic.Pointer[func([]byte)]
	packets chan []byte
	inject  chan []byte
	events  chan tun.Event
	closed  chan struct{}
	close   sync.Once
}

var _ tun.Device = (*TUN)(nil)

const queueSize = 1024

// NewTUN returns a TUN that is up. MTU 0: 1420.
func NewTUN(mtu int) *TUN {
	if mtu == 0 {
		mtu = 1420
	}
	t := &TUN{
		mtu:     mtu,
		packets: make(chan []byte, queueSize),
		inject:  make(chan []byte, queueSize),
		events:  make(chan tun.Event, 1),
		closed:  make(chan struct{}),
	}
	t.events <- tun.EventUp
	return t
}

// NewEchoTUN returns a TUN that answers ICMP and ICMPv6 echo requests to the addresses, or to any address if none is
// given. It drops other packets.
func NewEchoTUN(mtu int, addrs ...netip.Addr) *TUN {
	t := NewTUN(mtu)
	t.Handle(func(packet []byte) {
		if reply := EchoReply(packet, addrs...); reply != nil {
			t.Inject(reply)
		}
	})
	return t
}

// Handle sets the function that receives each packet written to the TUN from now on. The packet belongs to fn, which may
// call Inject. If fn is nil, which is the default, packets go to the Packets channel.
func (t *TUN) Handle(fn func(packet []byte)) {
	if fn == nil {
		t.handle.Store(nil)
		return
	}
	t.handle.Store(&fn)
}

// Handler returns the function that [TUN.Handle] has set, or nil.
func (t *TUN) Handler() func(packet []byte) {
	if handle := t.handle.Load(); handle != nil {
		return *handle
	}
	return nil
}

// Inject queues a packet for the TUN's Read method, as if it came from the network. It never blocks and reports whether
// there was room. The packet must not change afterwards.
func (t *TUN) Inject(packet []byte) bool {
	select {
	case <-t.closed:
		return false
	default:
	}
	select {
	case t.inject <- packet:
		return true
	default:
		return false
	}
}

// Packets receives what the device writes while there is no handler. It is never closed.
func (t *TUN) Packets() <-chan []byte { return t.packets }

// Read implements tun.Device.
func (t *TUN) Read(bufs [][]byte, sizes []int, offset int) (n int, err error) {
	select {
	case <-t.closed:
		return 0, os.ErrClosed
	default:
	}
	select {
	case <-t.closed:
		return 0, os.ErrClosed
	case packet := <-t.inject:
		sizes[0] = copy(bufs[0][offset:], packet)
	}
	for n = 1; n < len(bufs); n++ {
		select {
		case packet := <-t.inject:
			sizes[n] = copy(bufs[n][offset:], packet)
		default:
			return n, nil
		}
	}
	return n, nil
}

// Write implements tun.Device.
func (t *TUN) Write(bufs [][]byte, offset int) (int, error) {
	for i, buf := range bufs {
		select {
		case <-t.closed:
			return i, os.ErrClosed
		default:
		}
		packet := append([]byte(nil), buf[offset:]...)
		if handle := t.handle.Load(); handle != nil {
			(*handle)(packet)
			continue
		}
		select {
		case t.packets <- packet:
		default:
		}
	}
	return len(bufs), nil
}

// Close implements tun.Device.
func (t *TUN) Close() error {
	t.close.Do(func() {
		close(t.closed)
		close(t.events)
	})
	return nil
}

// File implements tun.Device; there is none.
func (t *TUN) File() *os.File { return nil }

// MTU implements tun.Device.
func (t *TUN) MTU() (int, error) { return t.mtu, nil }

// Name implements tun.Device.
func (t *TUN) Name() (string, error) { return "memory", nil }

// Events implements tun.Device.
func (t *TUN) Events() <-chan tun.Event { return t.events }

// BatchSize implements tun.Device.
func (t *TUN) BatchSize() int { return max(t.Batch, 1) }
