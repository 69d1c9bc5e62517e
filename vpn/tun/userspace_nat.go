package tun

import (
	"errors"
	"net/netip"
	"sync"
	"time"
)

// Idle timeouts of flows, counted from the last packet in either direction.
const (
	answeredIdle   = 3 * time.Minute  // RFC 4787 REQ-5
	unansweredIdle = 30 * time.Second // as in Linux
	queryIdle      = 10 * time.Second // for DNS and echo
	sweepInterval  = 10 * time.Second // how often a mapping's flows are checked for expiry

	dnsPort = 53
)

var (
	errQuota   = errors.New("too many flows")
	errNoRoute = errors.New("no route")
)

// socket is a host socket for UDP or ICMP echo. For UDP, data is the payload. For echo, data is the whole ICMP message and peers
// have port 0.
type socket interface {
	// send sends data without blocking. It may modify data but does not retain it. errNoRoute means the device should get an
	// ICMP error.
	send(data []byte, to netip.AddrPort, ttl uint8) error
	// receive calls deliver for each message until the socket is closed or fails. deliver may modify the data but must not
	// retain it.
	receive(deliver func(inboundMessage))
	// close may be called more than once, also from deliver.
	close()
}

// inboundMessage is data from a peer, or an ICMP error about data sent to that peer.
type inboundMessage struct {
	peer      netip.AddrPort
	data      []byte // for an ICMP error: the quoted data, possibly empty
	icmpError icmpError
}

// translator is a NAT for the UDP datagrams or echo requests of devices, like Linux's masquerade. Each device port maps to one
// host socket, and only peers that the device has sent to may reply (RFC 4787: endpoint-independent mapping, address and
// port-dependent filtering), so STUN and hole punching work. Unlike Linux it does not preserve the source port, or devices could
// occupy the ports of the host's services.
type translator struct {
	echo           bool
	open           func(first netip.AddrPort) (socket, error)
	toDevice       toDeviceFunc
	sockets, flows *Quota

	wg       sync.WaitGroup // one goroutine for each mapping
	mu       sync.Mutex     // guards the fields below, and the flows of mappings
	closed   bool
	mappings map[netip.AddrPort]*mapping
}

// toDeviceFunc sends an IP payload to a device. It does not block or retain message.
type toDeviceFunc func(src, dst netip.Addr, protocol uint8, message []byte)

func newTranslator(open func(netip.AddrPort) (socket, error), toDevice toDeviceFunc, sockets, flows *Quota) *translator {
	return &translator{open: open, toDevice: toDevice, sockets: sockets, flows: flows, mappings: map[netip.AddrPort]*mapping{}}
}

// mapping is a NAT mapping: the host socket for one device port or echo identifier.
type mapping struct {
	device  netip.AddrPort
	socket  socket
	flows   map[netip.AddrPort]*natFlow // by peer; the mapping is deleted with its last flow
	sweeper *time.Timer
	release func()
}

type natFlow struct {
	last     time.Time
	answered bool
	pending  int // packets sent minus packets received
	release  func()
}

func (f *natFlow) expired(peer netip.AddrPort, now time.Time) bool {
	idle := unansweredIdle
	switch {
	case peer.Port() == dnsPort || peer.Port() == 0:
		idle = queryIdle
	case f.answered:
		idle = answeredIdle
	}
	return now.Sub(f.last) >= idle
}

// forward sends a device's data to a peer. It may modify data but does not retain it. It returns errQuota, errNoRoute or a
// socket error.
func (n *translator) forward(device, peer netip.AddrPort, data []byte, ttl uint8) error {
	m, err := n.outbound(device, peer)
	if err == nil {
		if err = m.socket.send(data, peer, ttl); err == errNoRoute {
			n.drop(m, func(p netip.AddrPort, _ *natFlow) bool { return p == peer })
		}
	}
	if err == errNoRoute {
		n.report(device, peer, data, hostUnreachable(peer.Addr()))
	}
	return err
}

// outbound records an outgoing packet in its flow, creating the flow and its mapping if necessary.
func (n *translator) outbound(device, peer netip.AddrPort) (*mapping, error) {
	n.mu.Lock()
	defer n.mu.Unlock()
	m := n.mappings[device]
	if m == nil || m.flows[peer] == nil {
		release := n.flows.Take(device.Addr())
		if release == nil {
			return nil, errQuota
		}
		if m == nil {
			var err error
			if m, err = n.addMapping(device, peer); err != nil {
				release()
				return nil, err
			}
		}
		m.flows[peer] = &natFlow{release: release}
	}
	f := m.flows[peer]
	f.last = time.Now()
	f.pending++
	return m, nil
}

// addMapping opens a socket for a device port. n.mu must be held.
func (n *translator) addMapping(device, first netip.AddrPort) (*mapping, error) {
	if n.closed {
		return nil, errQuota
	}
	release := n.sockets.Take(device.Addr())
	if release == nil {
		return nil, errQuota
	}
	s, err := n.open(first)
	if err != nil {
		release()
		return nil, err
	}
	m := &mapping{device: device, socket: s, flows: make(map[netip.AddrPort]*natFlow), release: release}
	m.sweeper = time.AfterFunc(sweepInterval, func() { n.sweep(m) })
	n.mappings[device] = m
	n.wg.Go(func() {
		s.receive(func(a inboundMessage) { n.inbound(m, a) })
		n.drop(m, func(netip.AddrPort, *natFlow) bool { return true })
	})
	return m, nil
}

// inbound forwards a message to the device if it belongs to a live flow.
func (n *translator) inbound(m *mapping, a inboundMessage) {
	failed, now := a.icmpError.from.IsValid(), time.Now()
	n.mu.Lock()
	f := m.flows[a.peer]
	if f == nil || f.expired(a.peer, now) {
		n.mu.Unlock()
		return
	}
	if !failed {
		f.last, f.answered = now, true
	}
	f.pending--
	done := a.peer.Port() == dnsPort && f.pending <= 0
	n.mu.Unlock()

	if failed {
		n.report(m.device, a.peer, a.data, a.icmpError)
	} else {
		n.toDevice(a.peer.Addr(), m.device.Addr(), n.protocol(a.peer), n.message(a.peer, m.device, m.device.Port(), a.data))
	}
	if done { // DNS resolvers use a new port for each query
		n.drop(m, func(p netip.AddrPort, f *natFlow) bool { return p == a.peer && f.pending <= 0 })
	}
}

// report sends a device an ICMP error about data that it sent.
func (n *translator) report(device, peer netip.AddrPort, data []byte, p icmpError) {
	about := n.message(device, peer, device.Port(), data)
	n.toDevice(p.from, device.Addr(), icmpOf(p.from), p.message(device.Addr(), peer.Addr(), n.protocol(peer), about))
}

func (n *translator) protocol(peer netip.AddrPort) uint8 {
	if n.echo {
		return icmpOf(peer.Addr())
	}
	return protocolUDP
}

// message builds the IP payload (UDP or ICMP) for a socket's data. id is the device's echo identifier.
func (n *translator) message(src, dst netip.AddrPort, id uint16, data []byte) []byte {
	if !n.echo {
		return udpMessage(src, dst, data)
	}
	be.PutUint16(data[echoID:], id)
	setICMPChecksum(src.Addr(), dst.Addr(), data)
	return data
}

func (n *translator) sweep(m *mapping) {
	now := time.Now()
	n.drop(m, func(peer netip.AddrPort, f *natFlow) bool { return f.expired(peer, now) })
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.mappings[m.device] == m {
		m.sweeper.Reset(sweepInterval)
	}
}

// drop deletes the flows of m for which over returns true, and closes m if no flow remains.
func (n *translator) drop(m *mapping, over func(netip.AddrPort, *natFlow) bool) {
	n.mu.Lock()
	for peer, f := range m.flows {
		if over(peer, f) {
			delete(m.flows, peer)
			f.release()
		}
	}
	last := len(m.flows) == 0 && n.mappings[m.device] == m
	if last {
		delete(n.mappings, m.device)
		m.sweeper.Stop()
	}
	n.mu.Unlock()
	if last {
		m.socket.close()
		m.release()
	}
}

// close closes all mappings and waits for their goroutines.
func (n *translator) close() {
	n.mu.Lock()
	n.closed = true
	var open []socket
	for _, m := range n.mappings {
		open = append(open, m.socket)
	}
	n.mu.Unlock()
	for _, s := range open {
		s.close()
	}
	n.wg.Wait()
}
