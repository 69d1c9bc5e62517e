package netstack

import (
	"bytes"
	"context"
	"io"
	"net"
	"net/netip"
	"os"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"gvisor.dev/gvisor/pkg/tcpip"
	"gvisor.dev/gvisor/pkg/tcpip/adapters/gonet"
	"gvisor.dev/gvisor/pkg/tcpip/stack"
	"gvisor.dev/gvisor/pkg/tcpip/transport/tcp"
	"gvisor.dev/gvisor/pkg/waiter"

	"gatemesh/vpn/stacklink"
	"gatemesh/vpn/tun"
	"gatemesh/vpn/tun/tuntest"
)

// line joins a Stack and a device on the fake clock. It is the device's tun.Device.
type line struct {
	*Stack
	t       *testing.T
	device  *tuntest.Device
	servers chan *pipeEnd // the servers' ends of the connections that the Stack has dialed

	down, up chan timedPacket
	done     chan struct{}

	mu         sync.Mutex // guards the fields below
	segments   stacklink.Queue
	roundTrip  time.Duration
	rate, room int       // towards the device, in bytes per second and bytes; 0: no limit
	busyUntil  time.Time // when the packets that wait for the rate will have left
	drops      int       // for lack of room
	cut        bool      // all packets are lost
}

type timedPacket struct {
	ip      []byte
	arrives time.Time
}

// onLine runs f in a synctest bubble. If dial is not nil, it is called before each dial, and its error fails the dial.
func onLine(t *testing.T, roundTrip time.Duration, dial func(context.Context, string) error, f func(*testing.T, *line)) {
	synctest.Test(t, func(t *testing.T) {
		l := &line{
			t:         t,
			servers:   make(chan *pipeEnd, maxConns),
			down:      make(chan timedPacket, 1<<14),
			up:        make(chan timedPacket, 1<<14),
			done:      make(chan struct{}),
			roundTrip: roundTrip,
		}
		var err error
		l.Stack, err = New(Config{Dial: func(ctx context.Context, _, address string) (net.Conn, error) {
			if dial != nil {
				if err := dial(ctx, address); err != nil {
					return nil, err
				}
			}
			host, server := newPipe()
			l.servers <- server
			return host, nil
		}})
		if err != nil {
			t.Fatal(err)
		}
		l.conns = NewQuota(maxConns, connsEach, noBranch) // whatever the limit of descriptors
		if err := l.stack.RemoveNIC(stacklink.NIC); err != nil {
			t.Fatal(err)
		}
		if err := l.configure(l.enqueue); err != nil { // the Stack's own queues wait outside the bubble
			t.Fatal(err)
		}
		l.device = tuntest.NewDevice(t, l, tun.DefaultMTU, nil, device4, device6)
		l.device.Stack.SetTransportProtocolOption(tcp.ProtocolNumber,
			&tcpip.TCPReceiveBufferSizeRangeOption{Min: 4 << 10, Default: 4 << 20, Max: 4 << 20})
		l.device.Stack.SetTransportProtocolOption(tcp.ProtocolNumber, new(tcpip.TCPDelayedACKEnabled))
		go func() {
			for ip := l.next(l.up); ip != nil; ip = l.next(l.up) {
				l.Stack.Write([][]byte{ip}, 0)
			}
		}()
		defer l.device.Stop()
		defer close(l.done)
		defer l.Close()
		f(t, l)
	})
}

// change calls f, which may use the fields that describe the line.
func (l *line) change(f func()) {
	l.mu.Lock()
	defer l.mu.Unlock()
	f()
}

// next waits for the arrival of a packet. It returns nil at the end of the test.
func (l *line) next(packets chan timedPacket) []byte {
	select {
	case p := <-packets:
		select {
		case <-time.After(time.Until(p.arrives)):
			return p.ip
		case <-l.done:
		}
	case <-l.done:
	}
	return nil
}

// enqueue implements stacklink.Config.Send. It sends a packet of the Stack down the line.
func (l *line) enqueue(p *stack.PacketBuffer) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.segments.Put(p)
	bufs, sizes := [][]byte{make([]byte, tun.DefaultMTU)}, []int{0}
	for l.segments.Read(bufs, sizes, 0) > 0 {
		wait := max(0, time.Until(l.busyUntil))
		if l.rate > 0 && int(wait.Seconds()*float64(l.rate))+sizes[0] > l.room {
			l.drops++
			continue
		}
		if l.rate > 0 {
			wait += time.Duration(sizes[0]) * time.Second / time.Duration(l.rate)
		}
		l.busyUntil = time.Now().Add(wait)
		if !l.cut {
			l.down <- timedPacket{bytes.Clone(bufs[0][:sizes[0]]), l.busyUntil.Add(l.roundTrip / 2)}
		}
	}
	return true
}

func (l *line) BatchSize() int { return 1 }

func (l *line) Read(bufs [][]byte, sizes []int, offset int) (int, error) {
	ip := l.next(l.down)
	if ip == nil {
		return 0, os.ErrClosed
	}
	sizes[0] = copy(bufs[0][offset:], ip)
	return 1, nil
}

func (l *line) Write(bufs [][]byte, offset int) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if !l.cut {
		l.up <- timedPacket{bytes.Clone(bufs[0][offset:]), time.Now().Add(l.roundTrip / 2)}
	}
	return 1, nil
}

// deviceEnd is the device's end of a connection.
type deviceEnd struct {
	*gonet.TCPConn
	endpoint tcpip.Endpoint
}

// connect returns both ends of a new connection to server4, from a port of the device or, for 0, from any port.
func (l *line) connect(port uint16) (deviceEnd, *pipeEnd) {
	l.t.Helper()
	network, _ := tuntest.NetworkOf(device4)
	events := new(waiter.Queue)
	e, err := l.device.Stack.NewEndpoint(tcp.ProtocolNumber, network, events)
	if err != nil {
		l.t.Fatal(err)
	}
	if err := e.Bind(tcpip.FullAddress{Port: port}); err != nil {
		l.t.Fatalf("bind to port %d: %v", port, err)
	}
	entry, connected := waiter.NewChannelEntry(waiter.WritableEvents)
	events.EventRegister(&entry)
	defer events.EventUnregister(&entry)
	e.Connect(tcpip.FullAddress{Addr: toStack(server4.Addr()), Port: server4.Port()})
	<-connected
	if err := e.LastError(); err != nil {
		l.t.Fatalf("connect from port %d: %v", port, err)
	}
	return deviceEnd{gonet.NewTCPConn(events, e), e}, <-l.servers
}

// pipeEnd is one end of a connection in memory that has no buffers, but can be half-closed and reset.
type pipeEnd struct {
	net.Conn // nil
	in       *io.PipeReader
	out      *io.PipeWriter
	resets   atomic.Bool // Close resets the connection
	peer     *pipeEnd
	wasReset atomic.Bool
	delay    atomic.Int64 // of SetLinger, in nanoseconds
}

func newPipe() (a, b *pipeEnd) {
	a, b = new(pipeEnd), new(pipeEnd)
	a.in, b.out = io.Pipe()
	b.in, a.out = io.Pipe()
	a.peer, b.peer = b, a
	return a, b
}

func (p *pipeEnd) Read(b []byte) (int, error)       { return p.in.Read(b) }
func (p *pipeEnd) Write(b []byte) (int, error)      { return p.out.Write(b) }
func (p *pipeEnd) CloseWrite() error                { return p.out.Close() }
func (p *pipeEnd) SetWriteDeadline(time.Time) error { return nil }
func (p *pipeEnd) LocalAddr() net.Addr              { return net.TCPAddrFromAddrPort(netip.AddrPort{}) }
func (p *pipeEnd) RemoteAddr() net.Addr             { return p.LocalAddr() }

func (p *pipeEnd) SetLinger(int) error {
	time.Sleep(time.Duration(p.delay.Load()))
	p.resets.Store(true)
	return nil
}

func (p *pipeEnd) Close() error {
	if p.resets.Load() {
		p.peer.wasReset.Store(true)
		p.out.CloseWithError(io.ErrUnexpectedEOF)
	}
	p.out.Close()
	return p.in.Close()
}

func (p *pipeEnd) reset() { stacklink.Reset(p) }
