package tun

import (
	"errors"
	"net/netip"
	"sync"
	"time"
)

// How long a flow lasts after its last packet in either direction.
const (
	answeredIdle   = 3 * time.Minute  // RFC 4787 REQ-5
	unansweredIdle = 30 * time.Second // as in Linux
	questionIdle   = 10 * time.Second // of DNS and echo
	sweepInterval  = 10 * time.Second // between two looks at the flows of a mapping

	dnsPort = 53
)

var (
	errQuota   = errors.New("too many flows")
	errNoRoute = errors.New("no route")
)

// socket is a socket of the host, for UDP or for echo requests. The data of the first is a datagram's payload, that of the
// second a whole ICMP message, whose peers have port 0.
type socket interface {
	// send does not block, may change data, and keeps none. Its error is errNoRoute if the sender is to be told so.
	send(data []byte, to netip.AddrPort, ttl uint8) error
	// receive passes on what arrives until the socket is closed or fails. arrived may change the data, and keeps none.
	receive(arrived func(arrival))
	// close may be called more than once, and by arrived.
	close()
}

// arrival is data from a peer, or an ICMP error about data that was sent to it.
type arrival struct {
	peer    netip.AddrPort
	data    []byte // with a problem: what the error quotes, perhaps nothing
	problem problem
}

// translator is a NAT for the UDP datagrams or the echo requests of devices, like Linux's masquerade. Whatever a device sends
// from one port leaves by one socket, and only the peers that it has sent to may answer (RFC 4787: endpoint-independent
// mapping, address and port-dependent filtering), so that STUN and hole punching work. Unlike Linux it does not keep the
// device's port: devices could take those of the host's services.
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

// toDeviceFunc sends a message, all that follows an IP header, to a device. It does not block, and keeps nothing.
type toDeviceFunc func(src, dst netip.Addr, protocol uint8, message []byte)

func newTranslator(open func(netip.AddrPort) (socket, error), toDevice toDeviceFunc, sockets, flows *Quota) *translator {
	return &translator{open: open, toDevice: toDevice, sockets: sockets, flows: flows, mappings: map[netip.AddrPort]*mapping{}}
}

// mapping is the socket that stands for a port of a device, or for its echo identifier.
type mapping struct {
	device  netip.AddrPort
	socket  socket
	flows   map[netip.AddrPort]*natFlow // by peer; the mapping ends with the last one
	sweeper *time.Timer
	release func()
}

type natFlow struct {
	last     time.Time
	answered bool
	pending  int // sent, less received
	release  func()
}

func (f *natFlow) expired(peer netip.AddrPort, now time.Time) bool {
	idle := unansweredIdle
	switch {
	case peer.Port() == dnsPort || peer.Port() == 0:
		idle = questionIdle
	case f.answered:
		idle = answeredIdle
	}
	return now.Sub(f.last) >= idle
}

// forward sends data of a device to a peer. It may change data, and keeps none. Its error is errQuota, errNoRoute or one
// of the host.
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

// outbound notes a packet of a device in its flow, and makes the flow and its mapping if they are new.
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

// addMapping needs n.mu.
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
		s.receive(func(a arrival) { n.inbound(m, a) })
		n.drop(m, func(netip.AddrPort, *natFlow) bool { return true })
	})
	return m, nil
}

// inbound passes on what belongs to a flow.
func (n *translator) inbound(m *mapping, a arrival) {
	failed, now := a.problem.from.IsValid(), time.Now()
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
		n.report(m.device, a.peer, a.data, a.problem)
	} else {
		n.toDevice(a.peer.Addr(), m.device.Addr(), n.protocol(a.peer), n.message(a.peer, m.device, m.device.Port(), a.data))
	}
	if done { // resolvers take a new port for each question
		n.drop(m, func(p netip.AddrPort, f *natFlow) bool { return p == a.peer && f.pending <= 0 })
	}
}

// report tells a device of a problem with data that it has sent.
func (n *translator) report(device, peer netip.AddrPort, data []byte, p problem) {
	about := n.message(device, peer, device.Port(), data)
	n.toDevice(p.from, device.Addr(), icmpOf(p.from), p.message(device.Addr(), peer.Addr(), n.protocol(peer), about))
}

func (n *translator) protocol(peer netip.AddrPort) uint8 {
	if n.echo {
		return icmpOf(peer.Addr())
	}
	return protocolUDP
}

// message returns what follows the IP header of a packet with a socket's data. id is the device's echo identifier.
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

// drop ends those flows of a mapping that over selects, and the mapping if none is left.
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

// close ends all mappings and waits for them.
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
