package netstack

import (
	"errors"
	"maps"
	"math/rand/v2"
	"net/netip"
	"slices"
	"sync"
	"time"

	"gvisor.dev/gvisor/pkg/buffer"
	"gvisor.dev/gvisor/pkg/tcpip"
	"gvisor.dev/gvisor/pkg/tcpip/header"
	"gvisor.dev/gvisor/pkg/tcpip/stack"

	"gatemesh/vpn/packet"
	"gatemesh/vpn/stacklink"
)

// Idle timeouts of flows, counted from the last packet in either direction.
const (
	answeredIdle   = 3 * time.Minute  // for flows that have had a reply (RFC 4787 REQ-5)
	unansweredIdle = 30 * time.Second // for flows without a reply, as in Linux
	queryIdle      = 10 * time.Second // for DNS and echo
	sweepInterval  = 10 * time.Second // how often a mapping's flows are checked for expiry

	dnsPort  = 53
	tftpPort = 69
)

var (
	errQuota   = errors.New("too many flows")
	errNoRoute = errors.New("no route")
)

// ipFields are the fields of a device's IP header that a router passes on.
type ipFields struct {
	ttl   uint8 // or hop limit
	class uint8 // DSCP and ECN
}

// socket is a host socket for UDP or ICMP echo. For UDP, data is the payload. For echo, data is the whole ICMP message
// and peers have port 0.
type socket interface {
	// send sends data without blocking. It may modify data but does not retain it. If send returns errNoRoute, the
	// caller should send the device an ICMP error.
	send(data []byte, to netip.AddrPort, fields ipFields) error
	// close closes the socket. It may be called more than once, and may be called from the deliver callback.
	close()
}

// blockingSocket is a socket that needs a goroutine to receive. Each socket is a blockingSocket or a polledSocket.
type blockingSocket interface {
	// receive calls deliver for each message until the socket is closed or fails. deliver may modify the data but must
	// not retain it.
	receive(deliver func(inboundMessage))
}

// polledSocket is a socket from which the reader of a queue receives.
type polledSocket interface {
	// watch makes p call deliver for each message, as in blockingSocket, until the socket is closed.
	watch(p *poller, deliver func(inboundMessage)) error
}

// inboundMessage is data from a peer, or an ICMP error about data sent to that peer.
type inboundMessage struct {
	peer      netip.AddrPort
	data      []byte // for an ICMP error: the quoted data, possibly empty
	class     uint8  // DSCP and ECN of the data
	icmpError icmpError
}

// translator is a NAT for the UDP datagrams or echo requests of devices, like Linux's masquerade. Each device port maps
// to one host socket, and only peers that the device has sent to may reply. In RFC 4787 terms, this is
// endpoint-independent mapping with address and port-dependent filtering, so STUN and hole punching work. Unlike Linux,
// translator does not preserve the source port, because devices could then occupy the ports of the host's services.
type translator struct {
	echo           bool // translates echo requests, not UDP
	open           func(first netip.AddrPort) (socket, error)
	toDevice       toDeviceFunc
	sockets, flows *Quota
	// openFlow, if not nil, replaces open, and each flow has a mapping of its own
	openFlow func(device, peer netip.AddrPort) socket
	// sent is called after a packet was sent, once in reportInterval for each flow; may be nil
	sent func(device, peer netip.AddrPort, s socket)
	// Datagrams of up to mtu bytes, with their IP header, go straight to the device's queue. 0: all go to toDevice.
	mtu     int
	queueOf func(device netip.Addr) *queue

	wg       sync.WaitGroup // one goroutine for each blockingSocket
	mu       sync.Mutex     // guards the fields below, and the flows of mappings
	closed   bool
	mappings map[mappingKey]*mapping
}

// mappingKey identifies a mapping.
type mappingKey struct {
	device netip.AddrPort
	peer   netip.AddrPort // zero without translator.openFlow
}

// toDeviceFunc sends an IP payload to a device. It does not block or retain message.
type toDeviceFunc func(src, dst netip.Addr, protocol, class uint8, message []byte)

func newTranslator(
	open func(netip.AddrPort) (socket, error), toDevice toDeviceFunc, sockets, flows *Quota,
) *translator {
	return &translator{
		open:     open,
		toDevice: toDevice,
		sockets:  sockets,
		flows:    flows,
		mappings: map[mappingKey]*mapping{},
	}
}

// mapping is a NAT mapping: the host socket for one device port or echo identifier.
type mapping struct {
	mappingKey
	socket  socket
	flows   map[netip.AddrPort]*natFlow // by peer; the mapping is deleted with its last flow
	sweeper *time.Timer
	release func()
	lastID  uint16 // IPv4 identification; belongs to the goroutine that receives from the socket
}

type natFlow struct {
	last     time.Time
	reported time.Time // see translator.sent
	answered bool
	expects  bool // a TFTP request awaits its answer; see addRelated
	pending  int  // packets sent minus packets received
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

// forward sends a device's data to a peer. It may modify data but does not retain it. It returns errQuota, errNoRoute
// or a socket error.
func (n *translator) forward(device, peer netip.AddrPort, data []byte, fields ipFields) error {
	m, report, err := n.outbound(device, peer)
	if err == nil {
		if err = m.socket.send(data, peer, fields); err == errNoRoute {
			n.drop(m, func(p netip.AddrPort, _ *natFlow) bool { return p == peer })
		} else if report && n.sent != nil {
			n.sent(device, peer, m.socket)
		}
	}
	if err == errNoRoute {
		n.report(device, peer, data, hostUnreachable(peer.Addr()))
	}
	return err
}

// outbound records an outgoing packet in its flow, creating the flow and its mapping if necessary.
func (n *translator) outbound(device, peer netip.AddrPort) (m *mapping, report bool, err error) {
	n.mu.Lock()
	defer n.mu.Unlock()
	key := mappingKey{device: device}
	if n.openFlow != nil {
		key.peer = peer
	}
	m = n.mappings[key]
	if m == nil || m.flows[peer] == nil {
		release := n.flows.Take(device.Addr())
		if release == nil {
			return nil, false, errQuota
		}
		if m == nil {
			if m, err = n.addMapping(key, peer); err != nil {
				release()
				return nil, false, err
			}
		}
		m.flows[peer] = &natFlow{release: release}
	}
	f := m.flows[peer]
	f.last = time.Now()
	f.expects = peer.Port() == tftpPort
	f.pending++
	report = f.last.Sub(f.reported) >= reportInterval
	if report {
		f.reported = f.last
	}
	return m, report, nil
}

// addMapping opens a socket for a device port. n.mu must be held.
func (n *translator) addMapping(key mappingKey, first netip.AddrPort) (*mapping, error) {
	if n.closed {
		return nil, errQuota
	}
	release := n.sockets.Take(key.device.Addr())
	if release == nil {
		return nil, errQuota
	}
	s, err := n.openSocket(key, first)
	if err != nil {
		release()
		return nil, err
	}
	m := &mapping{
		mappingKey: key,
		socket:     s,
		flows:      make(map[netip.AddrPort]*natFlow),
		release:    release,
		lastID:     uint16(rand.Uint32()),
	}
	if err := n.listen(m); err != nil {
		s.close()
		release()
		return nil, err
	}
	m.sweeper = time.AfterFunc(sweepInterval, func() { n.sweep(m) })
	n.mappings[key] = m
	return m, nil
}

func (n *translator) openSocket(key mappingKey, first netip.AddrPort) (socket, error) {
	if n.openFlow != nil {
		return n.openFlow(key.device, key.peer), nil
	}
	return n.open(first)
}

// listen begins to pass the messages of a mapping's socket to inbound.
func (n *translator) listen(m *mapping) error {
	deliver := func(a inboundMessage) { n.inbound(m, a) }
	if s, ok := m.socket.(polledSocket); ok {
		return s.watch(n.queueOf(m.device.Addr()).poller, deliver)
	}
	n.wg.Go(func() {
		m.socket.(blockingSocket).receive(deliver)
		n.drop(m, anyFlow)
	})
	return nil
}

func anyFlow(netip.AddrPort, *natFlow) bool { return true }

// inbound forwards a message to the device if it belongs to a live flow.
func (n *translator) inbound(m *mapping, a inboundMessage) {
	failed := a.icmpError.from.IsValid()
	now := time.Now()
	n.mu.Lock()
	f := m.flows[a.peer]
	if f == nil && !failed {
		f = n.addRelated(m, a.peer, now)
	}
	if f == nil || f.expired(a.peer, now) {
		n.mu.Unlock()
		return
	}
	if !failed {
		f.last = now
		f.answered = true
	}
	f.pending--
	done := a.peer.Port() == dnsPort && f.pending <= 0
	n.mu.Unlock()

	switch {
	case failed:
		n.report(m.device, a.peer, a.data, a.icmpError)
	case packet.ByFamily(a.peer.Addr(), packet.IPv4Header, packet.IPv6Header)+packet.UDPHeader+len(a.data) <= n.mtu:
		m.lastID++
		n.queueOf(m.device.Addr()).putDatagram(a.peer, m.device, m.lastID, a.class, a.data)
	default:
		n.toDevice(a.peer.Addr(), m.device.Addr(), n.protocol(a.peer), a.class,
			n.message(a.peer, m.device, m.device.Port(), a.data))
	}
	if done { // free the flow at once, because DNS resolvers use a new port for each query
		n.drop(m, func(p netip.AddrPort, f *natFlow) bool { return p == a.peer && f.pending <= 0 })
	}
}

// addRelated adds the flow of a TFTP transfer, which the server opens from a new port (RFC 1350 section 4). As with
// Linux's helper, a request admits one such flow. addRelated returns nil if no request awaits an answer from the peer's
// address, or if the device has too many flows. n.mu must be held.
func (n *translator) addRelated(m *mapping, peer netip.AddrPort, now time.Time) *natFlow {
	server := netip.AddrPortFrom(peer.Addr(), tftpPort)
	request := m.flows[server]
	if request == nil || !request.expects || request.expired(server, now) {
		return nil
	}
	release := n.flows.Take(m.device.Addr())
	if release == nil {
		return nil
	}
	request.expects = false
	m.flows[peer] = &natFlow{last: now, release: release}
	return m.flows[peer]
}

// report sends a device an ICMP error about data that it sent.
func (n *translator) report(device, peer netip.AddrPort, data []byte, p icmpError) {
	about := n.message(device, peer, device.Port(), data)
	n.toDevice(p.from, device.Addr(), packet.ICMPOf(p.from), 0,
		p.message(device.Addr(), peer.Addr(), n.protocol(peer), about))
}

func (n *translator) protocol(peer netip.AddrPort) uint8 {
	if n.echo {
		return packet.ICMPOf(peer.Addr())
	}
	return packet.ProtocolUDP
}

// message builds the IP payload (UDP or ICMP) for a socket's data. id is the device's echo identifier.
func (n *translator) message(src, dst netip.AddrPort, id uint16, data []byte) []byte {
	if !n.echo {
		return udpMessage(src, dst, data)
	}
	be.PutUint16(data[packet.EchoID:], id)
	packet.SetICMPChecksum(src.Addr(), dst.Addr(), data)
	return data
}

func (n *translator) sweep(m *mapping) {
	now := time.Now()
	n.drop(m, func(peer netip.AddrPort, f *natFlow) bool { return f.expired(peer, now) })
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.mappings[m.mappingKey] == m {
		m.sweeper.Reset(sweepInterval)
	}
}

// drop deletes the flows of m for which the given function returns true, and closes m if no flow remains.
func (n *translator) drop(m *mapping, over func(netip.AddrPort, *natFlow) bool) {
	n.mu.Lock()
	for peer, f := range m.flows {
		if over(peer, f) {
			delete(m.flows, peer)
			f.release()
		}
	}
	last := len(m.flows) == 0 && n.mappings[m.mappingKey] == m
	if last {
		delete(n.mappings, m.mappingKey)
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
	open := slices.Collect(maps.Values(n.mappings))
	n.mu.Unlock()
	for _, m := range open {
		n.drop(m, anyFlow)
	}
	n.wg.Wait()
}

// EchoHint says what to do about an error of [CheckEcho].
const EchoHint = "on Linux run `sysctl -w net.ipv4.ping_group_range='0 2147483647'`; for a container use " +
	"`--sysctl net.ipv4.ping_group_range='0 65535'`; elsewhere run the gateway as root"

var errNoEcho = errors.New("this user may not send echo requests")

// CheckEcho returns why this process cannot send echo requests, or nil.
func CheckEcho() error {
	s, err := openEcho(netip.AddrPortFrom(netip.IPv4Unspecified(), 0))
	if err == nil {
		s.close()
	}
	return err
}

// interceptUDP implements stacklink.Config.Intercept. It forwards whole UDP datagrams, and leaves fragments, IP options
// and refusals to the stack.
func (u *Stack) interceptUDP(ip []byte) bool {
	message, ok := wholeDatagram(ip)
	if !ok {
		return false
	}
	_, src, dst, _ := packet.ParseIP(ip)
	return u.forwardUDP(src, dst, fieldsOf(ip), message)
}

// wholeDatagram returns the UDP header and payload of a packet that ParseIP has returned. ok is false unless the packet
// has an intact IP header without options or extensions, and is no fragment.
func wholeDatagram(ip []byte) (message []byte, ok bool) {
	if header.IPVersion(ip) == header.IPv6Version {
		message = ip[packet.IPv6Header:]
		return message, header.IPv6(ip).NextHeader() == packet.ProtocolUDP && len(message) >= packet.UDPHeader
	}
	h := header.IPv4(ip)
	if h.Protocol() != packet.ProtocolUDP || h.HeaderLength() != packet.IPv4Header {
		return nil, false
	}
	if h.More() || h.FragmentOffset() != 0 {
		return nil, false
	}
	message = ip[packet.IPv4Header:]
	return message, len(message) >= packet.UDPHeader && h.IsChecksumValid()
}

func fieldsOf(ip []byte) ipFields {
	if header.IPVersion(ip) == header.IPv4Version {
		class, _ := header.IPv4(ip).TOS()
		return ipFields{ttl: header.IPv4(ip).TTL(), class: class}
	}
	class, _ := header.IPv6(ip).TOS()
	return ipFields{ttl: header.IPv6(ip).HopLimit(), class: class}
}

// handleUDP handles a UDP datagram that interceptUDP has left to the stack. If it returns false, the stack replies
// "port unreachable".
func (u *Stack) handleUDP(id stack.TransportEndpointID, p *stack.PacketBuffer) bool {
	view := stack.PayloadSince(p.TransportHeader())
	defer view.Release()
	fields := fieldsOf(p.NetworkHeader().Slice())
	if !u.forwardUDP(fromStack(id.RemoteAddress), fromStack(id.LocalAddress), fields, view.AsSlice()) {
		u.refused.Add(1)
		return false
	}
	return true
}

// forwardUDP sends a device's UDP message, which has a complete header, or drops it if it is damaged. It returns false
// and does nothing if the destination is forbidden.
func (u *Stack) forwardUDP(src, dst netip.Addr, fields ipFields, message []byte) bool {
	h := header.UDP(message)
	peer := netip.AddrPortFrom(dst, h.DestinationPort())
	if peer.Port() == 0 || !u.permits(packet.ProtocolUDP, src, peer) {
		return false
	}
	length := int(h.Length())
	if length < packet.UDPHeader || length > len(message) {
		return true
	}
	unchecked := src.Is4() && h.Checksum() == 0
	if unchecked || packet.MessageSum(src, dst, packet.ProtocolUDP, message[:length]) == 0xffff {
		u.forward(u.udp, netip.AddrPortFrom(src, h.SourcePort()), peer, message[packet.UDPHeader:length], fields)
	}
	return true
}

// handleEcho handles a reassembled ICMP message from a device. It returns false for the gateway's addresses, so that
// the stack itself answers their echo requests.
func (u *Stack) handleEcho(id stack.TransportEndpointID, p *stack.PacketBuffer) bool {
	src := fromStack(id.RemoteAddress)
	peer := netip.AddrPortFrom(fromStack(id.LocalAddress), 0)
	if slices.Contains(*u.own.Load(), peer.Addr()) {
		return false
	}
	if u.resolve != nil {
		return true
	}
	view := stack.PayloadSince(p.TransportHeader())
	defer view.Release()
	message := view.AsSlice()
	isRequest := len(message) >= packet.ICMPHeader && message[0] == packet.EchoRequestOf(src) && message[1] == 0
	intact := isRequest && packet.MessageSum(src, peer.Addr(), packet.ICMPOf(src), message) == 0xffff
	if intact && u.permits(packet.ProtocolICMP, src, peer) {
		device := netip.AddrPortFrom(src, be.Uint16(message[packet.EchoID:]))
		u.forward(u.echo, device, peer, message, fieldsOf(p.NetworkHeader().Slice()))
	}
	return true
}

// forward sends data to peer and decrements the TTL, like a router.
func (u *Stack) forward(n *translator, device, peer netip.AddrPort, data []byte, fields ipFields) {
	if fields.ttl <= 1 {
		own := *u.own.Load()
		if i := slices.IndexFunc(own, func(a netip.Addr) bool { return a.Is4() == device.Addr().Is4() }); i >= 0 {
			n.report(device, peer, data, timeExceeded(own[i]))
		}
		return
	}
	fields.ttl--
	switch err := n.forward(device, peer, data, fields); {
	case err == nil:
	case err == errQuota:
		u.limited.note(device.Addr())
		u.refused.Add(1)
	case errors.Is(err, errNoEcho):
		u.warnOfEcho.Do(func() { u.log.Warn("cannot forward pings from devices", "err", err, "hint", EchoHint) })
	default:
		u.failed.Add(1)
		u.log.Debug("datagram not sent", "device", device, "destination", peer, "error", err)
	}
}

// toDevice sends a copy of message to a device in an IP packet, fragmenting it if necessary.
func (u *Stack) toDevice(src, dst netip.Addr, protocol, class uint8, message []byte) {
	network := packet.ByFamily(dst, header.IPv4ProtocolNumber, header.IPv6ProtocolNumber)
	r, err := u.stack.FindRoute(stacklink.NIC, toStack(src), toStack(dst), network, false)
	if err != nil {
		return
	}
	defer r.Release()
	p := stack.NewPacketBuffer(stack.PacketBufferOptions{
		ReserveHeaderBytes: int(r.MaxHeaderLength()), Payload: buffer.MakeWithData(message),
	})
	defer p.DecRef()
	// The packet is dropped if the queue is full.
	_ = r.WritePacket(stack.NetworkHeaderParams{
		Protocol: tcpip.TransportProtocolNumber(protocol),
		TTL:      r.DefaultTTL(),
		TOS:      class,
	}, p)
}
