package dns

import (
	"context"
	"encoding/binary"
	"fmt"
	"io"
	"net"
	"net/netip"
	"slices"
	"sync"
	"time"

	"github.com/miekg/dns"
	"golang.org/x/sync/errgroup"
	"gvisor.dev/gvisor/pkg/buffer"
	"gvisor.dev/gvisor/pkg/tcpip"
	"gvisor.dev/gvisor/pkg/tcpip/adapters/gonet"
	"gvisor.dev/gvisor/pkg/tcpip/header"
	"gvisor.dev/gvisor/pkg/tcpip/link/channel"
	"gvisor.dev/gvisor/pkg/tcpip/network/ipv4"
	"gvisor.dev/gvisor/pkg/tcpip/network/ipv6"
	"gvisor.dev/gvisor/pkg/tcpip/stack"
	"gvisor.dev/gvisor/pkg/tcpip/transport/tcp"

	"gatemesh/internal/loop"
	"gatemesh/vpn/netstack"
	"gatemesh/vpn/packet"
)

// Limits of TCP, for each listener. RFC 7766, section 6.2.
const (
	maxConns       = 512
	maxConnsOfEach = 16              // per source
	connIdle       = 5 * time.Second // timeout for each read and each write
	connLife       = time.Minute     // after this age, no further query is read from a connection

	segmentQueue = 256             // packets, in each direction
	stackBuffer  = 32 << 10        // bytes for each direction of a connection
	stackLinger  = 2 * time.Second // how long the stack remembers a closed connection
)

// answerFunc passes to send the encoded response to a request that came over TCP. If it would have to wait for the
// response, it returns a function that does so instead. It must limit the number of these that are pending.
type answerFunc func(ctx context.Context, from netip.Addr, r *request, send func([]byte)) (finish func())

// packed adapts a function that never waits.
func packed(answer func(context.Context, netip.Addr, *request) *dns.Msg) answerFunc {
	return func(ctx context.Context, from netip.Addr, r *request, send func([]byte)) func() {
		send(pack(answer(ctx, from, r), dns.MaxMsgSize))
		return nil
	}
}

// serveTCP serves the connections of l until ctx ends, and then closes l.
func serveTCP(
	ctx context.Context, l net.Listener, source func(netip.Addr) netip.Addr, branchOf func(netip.Addr) string,
	answer answerFunc,
) {
	var wg sync.WaitGroup
	defer wg.Wait()
	defer l.Close() // also if ctx has ended before the call, so that the port is free on return
	context.AfterFunc(ctx, func() { l.Close() })
	conns := netstack.NewQuota(maxConns, maxConnsOfEach, branchOf)
	for ctx.Err() == nil {
		c, err := l.Accept()
		if err != nil {
			_ = loop.Sleep(ctx, 100*time.Millisecond) // descriptors may have run out
			continue
		}
		from := source(addrOf(c.RemoteAddr()))
		release := conns.Take(from)
		if release == nil {
			c.Close()
			continue
		}
		wg.Go(func() {
			defer release()
			defer c.Close()
			defer context.AfterFunc(ctx, func() { c.Close() })()
			serveConn(ctx, c, from, answer)
		})
	}
}

// addrOf returns the IP address of a, or zero for nil. A gVisor connection has a nil address after a reset.
func addrOf(a net.Addr) netip.Addr {
	at, _ := netip.ParseAddrPort(fmt.Sprint(a))
	return at.Addr().Unmap()
}

// serveConn sends each answer as soon as it is known, in any order (RFC 7766, section 6.2.1.1). It returns when all are
// sent.
func serveConn(ctx context.Context, c net.Conn, from netip.Addr, answer answerFunc) {
	var writing sync.Mutex
	send := func(b []byte) {
		writing.Lock()
		defer writing.Unlock()
		_ = c.SetDeadline(time.Now().Add(connIdle)) // fails only if it is closed
		if writeMessage(c, b) != nil {
			c.Close() // a part may have been written
		}
	}
	var pending errgroup.Group
	for began := time.Now(); time.Since(began) < connLife; {
		_ = c.SetReadDeadline(time.Now().Add(connIdle))
		b, err := readMessage(c, maxDatagram)
		r := parse(b)
		if err != nil || r == nil {
			break
		}
		if finish := answer(ctx, from, r, send); finish != nil {
			pending.Go(func() error { finish(); return nil })
		}
	}
	_ = pending.Wait() // the answers return no error
}

// readMessage reads a message of at most limit bytes from a stream. RFC 1035, section 4.2.2.
func readMessage(r io.Reader, limit int) ([]byte, error) {
	var size uint16
	if err := binary.Read(r, binary.BigEndian, &size); err != nil {
		return nil, err
	}
	if int(size) > limit {
		return nil, fmt.Errorf("message of %d bytes is longer than %d", size, limit)
	}
	b := make([]byte, size)
	_, err := io.ReadFull(r, b)
	return b, err
}

func writeMessage(w io.Writer, b []byte) error {
	_, err := w.Write(append(binary.BigEndian.AppendUint16(nil, uint16(len(b))), b...))
	return err
}

// queueSegment passes a copy of a TCP packet to segmentLoop.
func (s *Server) queueSegment(packet []byte) {
	select {
	case s.segments <- slices.Clone(packet):
	default: // dropped; TCP retransmits
	}
}

// segmentLoop feeds TCP packets to a network stack, which it creates when it is first needed.
func (s *Server) segmentLoop(ctx context.Context) error {
	var first []byte
	select {
	case <-ctx.Done():
		return nil
	case first = <-s.segments:
	case s.dialer <- nil:
	}
	t, err := newTCPStack(nil)
	if err != nil {
		return fmt.Errorf("build stack for DNS over TCP: %w", err)
	}
	defer t.close()
	var wg sync.WaitGroup
	defer wg.Wait()
	wg.Go(func() { serveTCP(ctx, t.listener, netip.Addr.Unmap, s.cfg.Store.BranchID, s.answerStream) })
	wg.Go(func() { t.sendAll(ctx, s.sendSegment) })
	if first != nil {
		t.receive(first)
	}
	dial := t.dial
	for {
		select {
		case <-ctx.Done():
			return nil
		case packet := <-s.segments:
			t.receive(packet)
		case s.dialer <- dial:
		}
	}
}

// sendSegment sends a packet of the stack to a device, or to the tunnelResolver.
func (s *Server) sendSegment(b []byte) {
	if _, _, to, _ := packet.ParseIP(b); slices.Contains(s.view.Load().inside.inner, to) {
		s.cfg.Engine.WriteHost(b)
	} else {
		s.cfg.Engine.Send(b)
	}
}

// tcpDialer dials through a tcpStack. It is a function, so that the importers of Server need not compile gVisor's generic types.
type tcpDialer func(ctx context.Context, from netip.Addr, to netip.AddrPort) (net.Conn, error)

// dialHost connects to the tunnelResolver from a device's address.
func (s *Server) dialHost(ctx context.Context, from netip.Addr, to netip.AddrPort) (net.Conn, error) {
	var dial tcpDialer
	for dial == nil {
		select {
		case <-ctx.Done():
			return nil, ctx.Err()
		case dial = <-s.dialer:
		}
	}
	return dial(ctx, from, to)
}

const nic = 1 // the only interface of a tcpStack

// tcpStack accepts connections to port 53 of any address.
type tcpStack struct {
	stack    *stack.Stack
	link     *channel.Endpoint
	listener net.Listener
}

// newTCPStack returns a listening stack. A nil clock is the real clock.
func newTCPStack(clock tcpip.Clock) (*tcpStack, error) {
	t := &tcpStack{link: channel.New(segmentQueue, header.IPv6MinimumMTU, ""), stack: stack.New(stack.Options{
		NetworkProtocols:   []stack.NetworkProtocolFactory{ipv4.NewProtocol, ipv6.NewProtocol},
		TransportProtocols: []stack.TransportProtocolFactory{tcp.NewProtocol},
		Clock:              clock,
	})}
	t.stack.SetRouteTable([]tcpip.Route{
		{Destination: header.IPv4EmptySubnet, NIC: nic}, {Destination: header.IPv6EmptySubnet, NIC: nic},
	})
	set := func(o tcpip.SettableTransportProtocolOption) tcpip.Error {
		return t.stack.SetTransportProtocolOption(tcp.ProtocolNumber, o)
	}
	for _, err := range []tcpip.Error{
		set(&tcpip.TCPSendBufferSizeRangeOption{Min: tcp.MinBufferSize, Default: stackBuffer, Max: stackBuffer}),
		set(&tcpip.TCPReceiveBufferSizeRangeOption{Min: tcp.MinBufferSize, Default: stackBuffer, Max: stackBuffer}),
		set(new(tcpip.TCPLingerTimeoutOption(stackLinger))), set(new(tcpip.TCPTimeWaitTimeoutOption(stackLinger))),
		set(new(tcpip.TCPAlwaysUseSynCookies(true))), // half-open connections use no memory
		set(new(tcpip.TCPDelayedACKEnabled(false))),  // a client may hold back a query until its length is acknowledged
		t.stack.CreateNIC(nic, t.link), t.stack.SetPromiscuousMode(nic, true), t.stack.SetSpoofing(nic, true),
	} {
		if err != nil {
			t.close()
			return nil, fmt.Errorf("%s", err)
		}
	}
	l, err := gonet.ListenTCP(t.stack, tcpip.FullAddress{Port: port}, ipv6.ProtocolNumber) // accepts IPv4 too
	if err != nil {
		t.close()
		return nil, err
	}
	t.listener = l
	return t, nil
}

// receive injects a valid IP packet into the stack.
func (t *tcpStack) receive(packet []byte) {
	protocol := header.IPv6ProtocolNumber
	if header.IPVersion(packet) == header.IPv4Version {
		protocol = header.IPv4ProtocolNumber
	}
	p := stack.NewPacketBuffer(stack.PacketBufferOptions{Payload: buffer.MakeWithData(packet)})
	t.link.InjectInbound(protocol, p)
	p.DecRef()
}

// sendAll passes the stack's packets to send until ctx ends.
func (t *tcpStack) sendAll(ctx context.Context, send func([]byte)) {
	for p := t.link.ReadContext(ctx); p != nil; p = t.link.ReadContext(ctx) {
		v := p.ToView()
		send(v.AsSlice())
		v.Release()
		p.DecRef()
	}
}

func (t *tcpStack) dial(ctx context.Context, from netip.Addr, to netip.AddrPort) (net.Conn, error) {
	protocol := ipv6.ProtocolNumber
	if from.Is4() {
		protocol = ipv4.ProtocolNumber
	}
	local := tcpip.FullAddress{NIC: nic, Addr: toStack(from)}
	remote := tcpip.FullAddress{NIC: nic, Addr: toStack(to.Addr()), Port: to.Port()}
	return gonet.DialTCPWithBind(ctx, t.stack, local, remote, protocol)
}

func (t *tcpStack) close() {
	t.stack.Destroy()
	t.link.Close()
}
