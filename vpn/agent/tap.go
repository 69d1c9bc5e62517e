package agent

import (
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"golang.zx2c4.com/wireguard/device"
	"golang.zx2c4.com/wireguard/tun"
)

// tap wraps the network's TUN device for WireGuard. It injects the client's control packets, filters out their responses, and
// tracks whether the device's packets go unanswered.
type tap struct {
	tun.Device
	receive func(packet []byte) bool // consumes responses to control packets

	own     chan []byte
	batches chan [][]byte // packets from the TUN device; readDevice waits for copied before reusing the buffers
	copied  chan struct{}
	events  chan tun.Event
	closed  chan struct{}
	close   sync.Once
	mtu     atomic.Int64

	start      time.Time
	unanswered atomic.Int64  // when the oldest unanswered packet was sent, relative to start; 0 if none
	sent       signal        // raised when unanswered is set
	received   atomic.Uint64 // number of batches received from the tunnel
}

// readOffset is the headroom that a TUN device may use for its own header.
const readOffset = device.MessageTransportHeaderSize

func newTap(d tun.Device, receive func([]byte) bool) *tap {
	t := &tap{
		Device: d, receive: receive, start: time.Now().Add(-time.Second), sent: newSignal(),
		own: make(chan []byte, 64), batches: make(chan [][]byte), copied: make(chan struct{}, 1),
		events: make(chan tun.Event, 1), closed: make(chan struct{}),
	}
	t.mtu.Store(defaultMTU)
	return t
}

// readDevice passes packets from the TUN device to Read until the tap is closed. Read cannot block on the device itself, because
// it must also wake up for injected packets.
func (t *tap) readDevice() error {
	size := t.BatchSize()
	buffers, sizes, packets := make([][]byte, size), make([]int, size), make([][]byte, size)
	for i := range buffers {
		buffers[i] = make([]byte, device.MaxMessageSize)
	}
	for {
		n, err := t.Device.Read(buffers, sizes, readOffset)
		if err != nil && !errors.Is(err, tun.ErrTooManySegments) {
			select {
			case <-t.closed:
				return nil
			default:
				return fmt.Errorf("read from the tunnel's interface: %w", err)
			}
		}
		if n <= 0 {
			continue
		}
		for i := range n {
			packets[i] = buffers[i][readOffset : readOffset+sizes[i]]
		}
		select {
		case t.batches <- packets[:n]:
			<-t.copied
		case <-t.closed:
			return nil
		}
	}
}

// discardEvents drains the TUN device's events. The agent brings WireGuard up and sets its MTU itself.
func (t *tap) discardEvents(ctx context.Context) {
	for events := t.Device.Events(); ; {
		select {
		case <-ctx.Done():
			return
		case _, open := <-events:
			if !open {
				return
			}
		}
	}
}

// inject queues a control packet for the tunnel, or drops it if the queue is full. It never blocks, and retains packet.
func (t *tap) inject(packet []byte) {
	select {
	case t.own <- packet:
	default:
	}
}

// Read implements tun.Device.
func (t *tap) Read(buffers [][]byte, sizes []int, offset int) (int, error) {
	select {
	case <-t.closed:
		return 0, os.ErrClosed
	case packet := <-t.own:
		sizes[0] = copy(buffers[0][offset:], packet)
		return 1, nil
	case packets := <-t.batches:
		for i, packet := range packets {
			sizes[i] = copy(buffers[i][offset:], packet)
		}
		t.copied <- struct{}{}
		if t.unanswered.Load() == 0 {
			t.unanswered.Store(int64(time.Since(t.start)))
			t.sent.raise()
		}
		return len(packets), nil
	}
}

// Write implements tun.Device.
func (t *tap) Write(buffers [][]byte, offset int) (int, error) {
	t.unanswered.Store(0)
	t.received.Add(1)
	all := len(buffers)
	if buffers = slices.DeleteFunc(buffers, func(b []byte) bool { return t.receive(b[offset:]) }); len(buffers) > 0 {
		if n, err := t.Device.Write(buffers, offset); err != nil {
			return n, err
		}
	}
	return all, nil
}

// unansweredSince returns when the device sent its oldest unanswered packet, and false if there is none.
func (t *tap) unansweredSince() (time.Time, bool) {
	since := t.unanswered.Load()
	return t.start.Add(time.Duration(since)), since != 0
}

// setMTU sets the size up to which WireGuard pads packets. It must not be called after Close.
func (t *tap) setMTU(mtu int) {
	t.mtu.Store(int64(mtu))
	select {
	case t.events <- tun.EventMTUUpdate:
	default:
	}
}

// MTU implements tun.Device.
func (t *tap) MTU() (int, error) { return int(t.mtu.Load()), nil }

// Events implements tun.Device.
func (t *tap) Events() <-chan tun.Event { return t.events }

// Close implements tun.Device. The network's device stays open.
func (t *tap) Close() error {
	t.close.Do(func() {
		close(t.closed)
		close(t.events)
	})
	return nil
}
