package client

import (
	"bytes"
	"context"
	"crypto/tls"
	"encoding/binary"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"golang.org/x/sync/errgroup"
	"golang.zx2c4.com/wireguard/conn"
	"golang.zx2c4.com/wireguard/device"

	"gatemesh/vpn/wsconn"
)

// searchBind is a conn.Bind that lets the gateway search control where and when handshake initiations for the cluster
// are sent.
//
// WireGuard can complete only its latest handshake, so creating a new initiation for each gateway would cancel the
// earlier attempts. During a search, the bind therefore stores the initiation instead of sending it, and the search
// sends a copy to each gateway. A gateway that has already seen the timestamp drops the copy as a replay. If two
// gateways respond, the device uses the first response.
type searchBind struct {
	conn.Bind
	searching atomic.Bool
	received  signal // a datagram has arrived during a search

	mu         sync.Mutex           // guards the fields below
	cluster    device.CookieChecker // recognizes initiations for the cluster's key by their mac1
	initiation []byte               // the latest initiation held back; nil if none
	awaiting   conn.Endpoint        // where the search wants to send the next initiation; nil if nowhere
	lastSent   time.Time            // when the last initiation for the cluster was sent
	keepalive  chan struct{}        // closed after the next keepalive is sent; nil if nobody waits
}

// errOversized is WSAEMSGSIZE, which Windows returns for a datagram that is larger than the buffer. Other systems
// truncate.
const errOversized = syscall.Errno(10040)

// Open implements conn.Bind.
func (b *searchBind) Open(port uint16) ([]conn.ReceiveFunc, uint16, error) {
	receivers, port, err := b.Bind.Open(port)
	for i, receive := range receivers {
		receivers[i] = func(packets [][]byte, sizes []int, from []conn.Endpoint) (int, error) {
			n, err := receive(packets, sizes, from)
			if errors.Is(err, errOversized) { // drop the datagram; an error would end WireGuard's receive loop
				return 0, nil
			}
			if n > 0 && b.searching.Load() {
				b.received.raise()
			}
			return n, err
		}
	}
	return receivers, port, err
}

// Send implements conn.Bind.
func (b *searchBind) Send(messages [][]byte, to conn.Endpoint) error {
	if isInitiation(messages[0]) {
		to = b.route(messages[0], to)
		if to == nil {
			return nil
		}
	}
	if len(messages[0]) == device.MessageKeepaliveSize {
		defer b.keepaliveSent()
	}
	return b.Bind.Send(messages, to)
}

func isInitiation(message []byte) bool {
	return len(message) == device.MessageInitiationSize && message[0] == device.MessageInitiationType
}

// nextKeepalive returns a channel that is closed when WireGuard next sends a keepalive to any peer.
func (b *searchBind) nextKeepalive() <-chan struct{} {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.keepalive == nil {
		b.keepalive = make(chan struct{})
	}
	return b.keepalive
}

func (b *searchBind) keepaliveSent() {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.keepalive != nil {
		close(b.keepalive)
		b.keepalive = nil
	}
}

// route returns the destination of an initiation that WireGuard addresses to an endpoint, or nil if the initiation is
// held back. During a search, route stores each initiation for the cluster.
func (b *searchBind) route(initiation []byte, to conn.Endpoint) conn.Endpoint {
	b.mu.Lock()
	defer b.mu.Unlock()
	if !b.cluster.CheckMAC1(initiation) {
		return to
	}
	if !b.searching.Load() {
		b.lastSent = time.Now()
		return to
	}
	b.initiation = bytes.Clone(initiation)
	to = b.awaiting
	b.awaiting = nil
	return to
}

func (b *searchBind) setClusterKey(k key) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.cluster.Init(device.NoisePublicKey(k))
	b.initiation = nil
	b.awaiting = nil
}

// discardInitiation discards the stored initiation.
func (b *searchBind) discardInitiation() {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.initiation = nil
	b.awaiting = nil
}

// sendInitiation sends a copy of the most recently stored initiation to the given address. If no initiation is stored,
// the next initiation goes to that address. This happens when a packet of the device makes another goroutine create the
// initiation, just after tunnel.initiate has reset WireGuard's rate limit.
func (b *searchBind) sendInitiation(to netip.AddrPort) error {
	endpoint, err := b.ParseEndpoint(to.String())
	if err != nil {
		return err
	}
	b.mu.Lock()
	initiation := b.initiation
	if initiation == nil {
		b.awaiting = endpoint
	}
	b.lastSent = time.Now()
	b.mu.Unlock()
	if initiation == nil {
		return nil
	}
	return b.Bind.Send([][]byte{initiation}, endpoint)
}

// initiationGap is the minimum time between two new initiations. A gateway ignores a second initiation within 20 ms,
// and handshake timestamps have a resolution of 17 ms.
const initiationGap = 50 * time.Millisecond

// untilNextInitiation returns how long a new initiation has to wait. It may be negative.
func (b *searchBind) untilNextInitiation() time.Duration {
	b.mu.Lock()
	defer b.mu.Unlock()
	return time.Until(b.lastSent.Add(initiationGap))
}

const (
	// dialTimeout covers the TCP connection, the proxy, TLS and the WebSocket upgrade together.
	dialTimeout = 15 * time.Second
	// redialGap is the minimum time between two dials to the same endpoint.
	redialGap = attemptGap
)

// tcpBind adds WebSocket transport to a UDP bind. WireGuard endpoints must be IP addresses, but a host name may be
// resolvable only by the HTTP proxy. So each TCP endpoint gets a placeholder address in ff00::/8, and sending to that
// address opens a connection.
type tcpBind struct {
	*uplinkBind
	onDisconnect func() // called when a connection fails or the gateway closes it
	incoming     chan delivery
	streams      errgroup.Group

	mu        sync.Mutex    // guards the fields below, and tcpEndpoint.stream
	closed    chan struct{} // created by Open; nil while the bind is closed
	endpoints map[netip.AddrPort]*tcpEndpoint
	addresses map[string]netip.AddrPort
}

// tcpEndpoint is a gateway's device port as a conn.Endpoint.
type tcpEndpoint struct {
	addr   netip.AddrPort
	name   string  // HOST:PORT
	stream *stream // the latest connection, or nil
}

func (*tcpEndpoint) ClearSrc()             {}
func (*tcpEndpoint) SrcToString() string   { return "" }
func (*tcpEndpoint) SrcIP() netip.Addr     { return netip.Addr{} }
func (e *tcpEndpoint) DstToString() string { return e.addr.String() }
func (e *tcpEndpoint) DstIP() netip.Addr   { return e.addr.Addr() }
func (e *tcpEndpoint) DstToBytes() []byte  { return []byte(e.name) }

// stream is one WebSocket connection, which may still be dialing.
type stream struct {
	queue  *wsconn.Queue
	began  time.Time
	ctx    context.Context // canceled when the connection ends
	cancel context.CancelFunc
	dialed chan struct{} // closed when the connection is open or err is set
	err    error
	from   atomic.Pointer[conn.Endpoint] // the source endpoint reported to WireGuard
}

// delivery is a batch of received datagrams for WireGuard to read.
type delivery struct {
	datagrams [][]byte
	from      conn.Endpoint
	taken     chan int // receives the number of datagrams consumed; capacity 1
}

func newTCPBind(udp *uplinkBind, onDisconnect func()) *tcpBind {
	return &tcpBind{
		uplinkBind:   udp,
		onDisconnect: onDisconnect,
		incoming:     make(chan delivery),
		endpoints:    map[netip.AddrPort]*tcpEndpoint{},
		addresses:    map[string]netip.AddrPort{},
	}
}

// isTCP reports whether addr is a placeholder from tcpBind.address.
func isTCP(addr netip.AddrPort) bool { return addr.Addr().Is6() && addr.Addr().As16()[0] == 0xff }

// address returns the placeholder address of the TCP endpoint HOST:PORT.
func (b *tcpBind) address(name string) netip.AddrPort {
	b.mu.Lock()
	defer b.mu.Unlock()
	addr, ok := b.addresses[name]
	if !ok {
		ip := [16]byte{0xff}
		binary.BigEndian.PutUint32(ip[12:], uint32(len(b.addresses)))
		addr = netip.AddrPortFrom(netip.AddrFrom16(ip), 1)
		b.addresses[name] = addr
		b.endpoints[addr] = &tcpEndpoint{addr: addr, name: name}
	}
	return addr
}

// describe returns the HOST:PORT and transport of a UDP or placeholder address.
func (b *tcpBind) describe(addr netip.AddrPort) (endpoint, transport string) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if e := b.endpoints[addr]; e != nil {
		return e.name, TransportWebSocket
	}
	return addr.String(), TransportUDP
}

// ParseEndpoint implements conn.Bind.
func (b *tcpBind) ParseEndpoint(s string) (conn.Endpoint, error) {
	addr, _ := netip.ParseAddrPort(s) // b.Bind reports a parse error
	b.mu.Lock()
	defer b.mu.Unlock()
	if e := b.endpoints[addr]; e != nil {
		return e, nil
	}
	return b.Bind.ParseEndpoint(s)
}

// Open implements conn.Bind.
func (b *tcpBind) Open(port uint16) ([]conn.ReceiveFunc, uint16, error) {
	receivers, port, err := b.Bind.Open(port)
	if err != nil {
		return nil, 0, err
	}
	closed := make(chan struct{})
	b.mu.Lock()
	defer b.mu.Unlock()
	b.closed = closed
	return append(receivers, func(packets [][]byte, sizes []int, from []conn.Endpoint) (int, error) {
		select {
		case <-closed:
			return 0, net.ErrClosed
		case d := <-b.incoming:
			n := min(len(packets), len(d.datagrams))
			for i, datagram := range d.datagrams[:n] {
				sizes[i] = copy(packets[i], datagram)
				from[i] = d.from
			}
			d.taken <- n
			return n, nil
		}
	}), port, nil
}

// Close implements conn.Bind. It closes all connections without waiting for them; see wait.
func (b *tcpBind) Close() error {
	b.mu.Lock()
	if b.closed != nil {
		close(b.closed)
		b.closed = nil
	}
	b.mu.Unlock()
	b.keepOnly(netip.AddrPort{})
	return b.Bind.Close()
}

func (b *tcpBind) wait() { _ = b.streams.Wait() } // the goroutines return no errors

// keepOnly closes all connections except the one to addr.
func (b *tcpBind) keepOnly(addr netip.AddrPort) {
	b.mu.Lock()
	defer b.mu.Unlock()
	for _, e := range b.endpoints {
		if e.addr != addr && e.stream != nil {
			e.stream.cancel()
			e.stream = nil
		}
	}
}

// redirectToUDP makes datagrams from the open TCP connections appear to come from the UDP address addr. Datagrams in
// flight are thus still delivered, but do not make WireGuard roam back to TCP. Closing the connections is left to the
// gateways.
func (b *tcpBind) redirectToUDP(addr netip.AddrPort) error {
	udp, err := b.Bind.ParseEndpoint(addr.String())
	if err != nil {
		return err
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	for _, e := range b.endpoints {
		if e.stream != nil {
			e.stream.from.Store(&udp)
		}
	}
	return nil
}

// Send implements conn.Bind. It does not block on a connection.
func (b *tcpBind) Send(messages [][]byte, to conn.Endpoint) error {
	e, ok := to.(*tcpEndpoint)
	if !ok {
		return b.uplinkBind.Send(messages, to)
	}
	s, err := b.streamTo(e.addr)
	if err == nil {
		s.queue.Send(messages)
	}
	return err
}

// connect waits until the connection to the placeholder address addr is open.
func (b *tcpBind) connect(ctx context.Context, addr netip.AddrPort) error {
	s, err := b.streamTo(addr)
	if err != nil {
		return err
	}
	select {
	case <-ctx.Done():
		return ctx.Err()
	case <-s.dialed:
		return s.err
	}
}

// isDown reports whether addr is a TCP endpoint whose latest connection has ended or could not be opened.
func (b *tcpBind) isDown(addr netip.AddrPort) bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	e := b.endpoints[addr]
	return e != nil && e.stream != nil && e.stream.ctx.Err() != nil
}

// streamTo returns the connection to the placeholder address addr, dialing if necessary.
func (b *tcpBind) streamTo(addr netip.AddrPort) (*stream, error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	e := b.endpoints[addr]
	if b.closed == nil {
		return nil, net.ErrClosed
	}
	if s := e.stream; s != nil && (s.ctx.Err() == nil || time.Since(s.began) < redialGap) {
		return s, nil
	}
	s := &stream{queue: wsconn.NewQueue(), began: time.Now(), dialed: make(chan struct{})}
	s.ctx, s.cancel = context.WithCancel(context.Background())
	s.from.Store(new(conn.Endpoint(e)))
	e.stream = s
	b.streams.Go(func() error {
		b.run(s, e.name)
		return nil
	})
	return s, nil
}

// run opens the connection to the named endpoint and carries datagrams until the connection closes.
func (b *tcpBind) run(s *stream, name string) {
	defer s.cancel()
	socket, err := b.dial(s.ctx, name)
	if err != nil {
		s.err = fmt.Errorf("%s: %.200s", name, stableText(err))
	}
	close(s.dialed)
	if err != nil {
		return
	}
	taken := make(chan int, 1)
	_ = socket.Run(s.ctx, s.queue, func(datagrams [][]byte) { // a persistent error shows up on the next dial
		for len(datagrams) > 0 {
			select {
			case <-s.ctx.Done():
				return
			case b.incoming <- delivery{datagrams, *s.from.Load(), taken}:
				datagrams = datagrams[<-taken:]
			}
		}
	})
	if s.ctx.Err() == nil {
		s.cancel() // cancel before notifying, so that the resulting tunnel check dials again
		b.onDisconnect()
	}
}

// dial opens a WebSocket. It accepts any certificate, because a reverse proxy or TLS-inspecting firewall presents its
// own. This is safe: the connection carries only WireGuard, which authenticates both ends and every datagram.
func (b *tcpBind) dial(ctx context.Context, name string) (*wsconn.Conn, error) {
	ctx, cancel := context.WithTimeout(ctx, dialTimeout)
	defer cancel()
	raw, err := b.current.Load().connect(ctx, name)
	if err != nil {
		return nil, err
	}
	host, _, _ := net.SplitHostPort(name) // cannot fail after a successful dial
	c := tls.Client(raw, &tls.Config{ServerName: host, InsecureSkipVerify: true, DynamicRecordSizingDisabled: true})
	if err := c.HandshakeContext(ctx); err != nil {
		_ = raw.Close() // err takes precedence
		return nil, err
	}
	return wsconn.Upgrade(ctx, c, name)
}

// stableText returns err's text without source ports, so that a repeated failure is logged only once.
func stableText(err error) string {
	if lookup, ok := errors.AsType[*net.DNSError](err); ok {
		return "cannot look up " + lookup.Name
	}
	if op, ok := errors.AsType[*net.OpError](err); ok && op.Err != nil {
		return strings.Replace(err.Error(), op.Error(), op.Err.Error(), 1)
	}
	return err.Error()
}
