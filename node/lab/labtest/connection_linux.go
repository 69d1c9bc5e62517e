package labtest

import (
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"net"
	"net/netip"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/vishvananda/netlink"
)

// A Pattern says who sends on a [Connection], and when.
type Pattern string

// The patterns. All but Call use TCP, without keepalives.
const (
	Busy     Pattern = "busy"     // the client sends all the time, and the server echoes
	Download Pattern = "download" // only the server sends
	Trickle  Pattern = "trickle"  // like Download, but so slowly that a lab can have many
	Idle     Pattern = "idle"     // silent until it is checked; then the client sends first
	Push     Pattern = "push"     // silent until it is checked; then the server sends first
	// UDP in both directions; the server accepts only the address from which the call began
	Call Pattern = "call"
)

// Patterns lists all patterns but Trickle.
var Patterns = []Pattern{Busy, Download, Idle, Push, Call}

const (
	connectionPort = 7000
	sendInterval   = 50 * time.Millisecond
	slowInterval   = 250 * time.Millisecond // of a Trickle, which sends busyChunk
	busyChunk      = 1000                   // bytes per sendInterval
	downloadChunk  = 4000
	probeBatch     = 100 // connections per sendInterval; thousands at once would overflow the queues on the way
)

// A ConnectionServer is the far end of Connections, at all addresses of a node.
type ConnectionServer struct {
	*Node
	opened  atomic.Uint64
	waiting sync.Map // from the number with which a client begins to a chan net.Conn of capacity 1
}

// ServeConnections accepts Connections on the node until the test ends.
func (n *Node) ServeConnections() *ConnectionServer {
	n.lab.tb.Helper()
	ln, err := n.Listen(netip.AddrPortFrom(netip.IPv6Unspecified(), connectionPort))
	if err != nil {
		n.lab.tb.Fatalf("%s: listen: %v", n.Name, err)
	}
	s := &ConnectionServer{Node: n}
	var wg sync.WaitGroup
	wg.Go(func() {
		for conn, err := ln.Accept(); err == nil; conn, err = ln.Accept() {
			wg.Go(func() { s.identify(conn) })
		}
	})
	n.lab.tb.Cleanup(func() {
		ln.Close()
		wg.Wait()
	})
	return s
}

// identify passes an accepted connection to the call of Open that has dialed it.
func (s *ConnectionServer) identify(conn net.Conn) {
	var number uint64
	err := errors.Join(conn.SetDeadline(time.Now().Add(stopLimit)), binary.Read(conn, binary.BigEndian, &number),
		conn.SetDeadline(time.Time{}))
	if accepted, ok := s.waiting.LoadAndDelete(number); ok && err == nil {
		accepted.(chan net.Conn) <- conn
	} else {
		conn.Close()
	}
}

// A Connection is an open connection of which the test holds both ends. Its methods may be called from any goroutine.
type Connection struct {
	Name    string // client, server address and pattern
	Pattern Pattern
	Source  netip.Addr // the client's address as the server sees it
	Opened  time.Time  // when the first data had reached the server

	client, server net.Conn
	closed         chan struct{}
	wg             sync.WaitGroup

	mu       sync.Mutex    // guards the fields below
	sent     int           // bytes that the side which speaks first has sent
	arrived  int           // of these, the bytes that have reached the client or, for Push, have returned to the server
	heard    [2]time.Time  // when data last arrived, at atReceiver and atCallee
	stall    time.Duration // the longest time between two arrivals
	ended    time.Time     // when the client saw the end
	endedErr error
}

// Indices of Connection.heard. Only a Call uses the second.
const (
	atReceiver = iota
	atCallee
)

// Open opens a connection from a node to an address of the server, within limit. The caller must close it. Open may be
// called from any goroutine.
func (s *ConnectionServer) Open(from *Node, to netip.Addr, p Pattern, limit time.Duration) (*Connection, error) {
	c := &Connection{Name: fmt.Sprintf("%s to %v, %s", from.Name, to, p), Pattern: p, closed: make(chan struct{})}
	open := s.openTCP
	if p == Call {
		open = s.openCall
	}
	if err := open(c, from, to, time.Now().Add(limit)); err != nil {
		c.Close()
		return nil, fmt.Errorf("open %s: %w", c.Name, err)
	}
	return c, nil
}

func (s *ConnectionServer) openTCP(c *Connection, from *Node, to netip.Addr, deadline time.Time) (err error) {
	number := s.opened.Add(1)
	accepted := make(chan net.Conn, 1)
	s.waiting.Store(number, accepted)
	defer s.waiting.Delete(number)
	if c.client, err = from.Dial(netip.AddrPortFrom(to, connectionPort), time.Until(deadline)); err != nil {
		return err
	}
	if err := binary.Write(c.client, binary.BigEndian, number); err != nil {
		return err
	}
	select {
	case c.server = <-accepted:
	case <-time.After(time.Until(deadline)):
		return errors.New("the first bytes did not arrive")
	}
	for _, end := range []net.Conn{c.client, c.server} {
		err = errors.Join(err, end.(*net.TCPConn).SetKeepAlive(false), end.(*net.TCPConn).SetLinger(0))
	}
	c.begin(c.server.RemoteAddr().(*net.TCPAddr).AddrPort())
	switch c.Pattern {
	case Busy:
		c.wg.Go(func() { c.repeat(sendInterval, func() { c.send(c.client, busyChunk) }) })
	case Download:
		c.wg.Go(func() { c.repeat(sendInterval, func() { c.send(c.server, downloadChunk) }) })
	case Trickle:
		c.wg.Go(func() { c.repeat(slowInterval, func() { c.send(c.server, busyChunk) }) })
	default:
	}
	c.wg.Go(func() { c.noteEnd(c.read(c.client, c.Pattern == Push)) })
	c.wg.Go(func() { _ = c.read(c.server, c.Pattern != Push) }) // only what the client sees matters
	return err
}

// openCall uses sockets that are not connected, so that ICMP errors do not end the call.
func (s *ConnectionServer) openCall(c *Connection, from *Node, to netip.Addr, deadline time.Time) error {
	var caller, callee *net.UDPConn
	err := from.inside(func() (err error) {
		caller, err = net.ListenUDP("udp", nil)
		return err
	})
	if err != nil {
		return err
	}
	c.client = caller
	var local net.UDPAddr // any address, if the destination is translated on its way
	if s.HasAddress(to) {
		local.IP = to.AsSlice()
	}
	err = s.inside(func() (err error) {
		callee, err = net.ListenUDP("udp", &local)
		return err
	})
	if err != nil {
		return err
	}
	c.server = callee
	talk := func(conn *net.UDPConn, peer netip.AddrPort) {
		// a loss shows as a stall
		c.wg.Go(func() { c.repeat(sendInterval, func() { _, _ = conn.WriteToUDPAddrPort(make([]byte, 160), peer) }) })
	}
	listen := func(conn *net.UDPConn, peer netip.AddrPort, side int) {
		c.wg.Go(func() {
			buf := make([]byte, 1)
			for {
				_, source, err := conn.ReadFromUDPAddrPort(buf)
				if err != nil {
					return
				}
				if source.Addr().Unmap() == peer.Addr().Unmap() && source.Port() == peer.Port() {
					c.noteArrival(side, 0)
				}
			}
		})
	}
	calleeAddr := netip.AddrPortFrom(to, callee.LocalAddr().(*net.UDPAddr).AddrPort().Port())
	talk(caller, calleeAddr)
	_ = callee.SetReadDeadline(deadline) // the socket is open
	_, callerAddr, err := callee.ReadFromUDPAddrPort(make([]byte, 1))
	if err != nil {
		return err
	}
	c.begin(callerAddr)
	talk(callee, callerAddr)
	err = callee.SetReadDeadline(time.Time{})
	listen(caller, calleeAddr, atReceiver)
	listen(callee, callerAddr, atCallee)
	return err
}

func (c *Connection) begin(source netip.AddrPort) {
	c.Source = source.Addr().Unmap()
	c.Opened = time.Now()
	c.heard = [2]time.Time{c.Opened, c.Opened}
}

// repeat calls f now and then at each interval, until the connection is closed.
func (c *Connection) repeat(interval time.Duration, f func()) {
	for tick := time.Tick(interval); ; {
		f()
		select {
		case <-tick:
		case <-c.closed:
			return
		}
	}
}

func (c *Connection) send(end net.Conn, size int) {
	c.mu.Lock()
	c.sent += size
	c.mu.Unlock()
	if _, err := end.Write(make([]byte, size)); end == c.client && errors.Is(err, syscall.ECONNRESET) {
		c.noteEnd(err) // the reader sees only the end of the stream
	}
}

// read echoes or counts what arrives at one end, and returns the error that ends it.
func (c *Connection) read(end net.Conn, echo bool) error {
	buf := make([]byte, 1)
	if c.Pattern != Idle && c.Pattern != Push {
		buf = make([]byte, 4*downloadChunk)
	}
	for {
		n, err := end.Read(buf)
		if err == nil && echo {
			_, err = end.Write(buf[:n])
		} else if err == nil {
			c.noteArrival(atReceiver, n)
		}
		if err != nil {
			return err
		}
	}
}

func (c *Connection) noteArrival(side, n int) {
	c.mu.Lock()
	defer c.mu.Unlock()
	now := time.Now()
	c.arrived += n
	c.stall = max(c.stall, now.Sub(c.heard[side]))
	c.heard[side] = now
}

func (c *Connection) noteEnd(err error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.ended.IsZero() || errors.Is(c.endedErr, io.EOF) {
		c.ended = time.Now()
		c.endedErr = err
	}
}

// Ended returns when the client saw the connection end, or the zero time. A Call never ends.
func (c *Connection) Ended() time.Time {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.ended
}

// Close closes both ends. Call it once.
func (c *Connection) Close() {
	close(c.closed)
	for _, end := range []net.Conn{c.client, c.server} {
		if end != nil {
			end.Close()
		}
	}
	c.wg.Wait()
}

// An Outcome is what has become of a connection.
type Outcome struct {
	Name  string
	Lost  string        // how the connection was lost, such as "reset" or "hangs"; "" if it works
	Stall time.Duration // the longest wait for data; for a connection that was silent, the wait for the answer
}

// Probe makes a silent connection speak. The returned function reports the outcome so far, and whether that is final:
// the connection has ended, or has carried data that was sent after the call of Probe.
func (c *Connection) Probe() (outcome func() (o Outcome, final bool)) {
	c.mu.Lock()
	began := time.Now()
	sent := c.sent
	var first net.Conn // the end that has to speak; nil if the connection is never silent
	switch c.Pattern {
	case Idle:
		first = c.client
	case Push:
		first = c.server
	default:
	}
	if first != nil {
		c.heard[atReceiver] = began
	}
	c.mu.Unlock()
	if first != nil {
		c.send(first, 1)
	}
	return func() (Outcome, bool) {
		c.mu.Lock()
		defer c.mu.Unlock()
		switch {
		case errors.Is(c.endedErr, syscall.ECONNRESET):
			return Outcome{Name: c.Name, Lost: "reset"}, true
		case c.endedErr != nil:
			return Outcome{Name: c.Name, Lost: c.endedErr.Error()}, true
		case c.arrived > sent, c.Pattern == Call && c.heard[atReceiver].After(began) && c.heard[atCallee].After(began):
			return Outcome{Name: c.Name, Stall: c.stall}, true
		}
		return Outcome{Name: c.Name, Lost: "hangs"}, false
	}
}

// A Prober is a [Connection], or a program that holds a connection.
type Prober interface {
	Probe() (outcome func() (o Outcome, final bool))
}

// Check probes connections, and returns their outcomes in the same order. A connection that has neither carried data
// nor ended within limit hangs.
func Check[P Prober](connections []P, limit time.Duration) []Outcome {
	var pending []func() (Outcome, bool)
	for i, c := range connections {
		pending = append(pending, c.Probe())
		if i%probeBatch == probeBatch-1 {
			time.Sleep(sendInterval)
		}
	}
	outcomes := make([]Outcome, len(pending))
	end := time.Now().Add(limit)
	for i, outcome := range pending {
		poll(time.Until(end), func() (final bool) {
			outcomes[i], final = outcome()
			return final
		})
	}
	return outcomes
}

// ReceivedFrom returns the bytes that the node's open TCP connections to an address have received. It may be called
// from any goroutine.
func (n *Node) ReceivedFrom(peer netip.AddrPort) (total uint64, err error) {
	family := uint8(syscall.AF_INET6)
	if peer.Addr().Is4() {
		family = syscall.AF_INET
	}
	err = n.inside(func() error {
		sockets, err := netlink.SocketDiagTCPInfo(family)
		for _, s := range sockets {
			if id := s.InetDiagMsg.ID; s.TCPInfo != nil && id.DestinationPort == peer.Port() && id.Destination.Equal(peer.Addr().AsSlice()) {
				total += s.TCPInfo.Bytes_received
			}
		}
		return err
	})
	return total, err
}

// ForgetConnections empties the node's connection tracking table, as a reboot does.
func (n *Node) ForgetConnections() {
	n.lab.tb.Helper()
	if err := n.nl.ConntrackTableFlush(netlink.ConntrackTable); err != nil {
		n.lab.tb.Fatalf("%s: forget flows: %v", n.Name, err)
	}
}
