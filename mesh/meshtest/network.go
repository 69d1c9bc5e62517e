package meshtest

import (
	"fmt"
	"math/rand/v2"
	"net/netip"
	"sync"
	"time"

	"gatemesh/mesh"
)

// Network connects hosts. Its methods may be called from several goroutines. Faults also affect data that is already in
// flight.
type Network struct {
	mu      sync.Mutex // guards everything below and all sockets; not held while waiting
	rng     *rand.Rand
	latency time.Duration
	jitter  time.Duration
	queues  map[netip.Addr]time.Duration // see Congest
	loss    float64
	hosts   map[netip.Addr]*Host
	cuts    map[direction]bool
	gone    map[netip.Addr]bool // see Vanish
	rejects map[netip.Addr]bool // see Reject
	pipes   map[*pipe]bool
	lan     lan
	dials   int                // number of dials that reached a listener
	sent    map[netip.Addr]int // see Sent
}

type direction struct{ from, to netip.Addr }

// NewNetwork returns a network without hosts, with a latency of 0.5 ms and no loss. seed determines
// loss and jitter.
func NewNetwork(seed uint64) *Network {
	return &Network{
		rng:     rand.New(rand.NewPCG(seed, 0)),
		latency: 500 * time.Microsecond,
		queues:  map[netip.Addr]time.Duration{},
		hosts:   map[netip.Addr]*Host{},
		cuts:    map[direction]bool{},
		gone:    map[netip.Addr]bool{},
		rejects: map[netip.Addr]bool{},
		pipes:   map[*pipe]bool{},
		lan:     newLANState(),
		sent:    map[netip.Addr]int{},
	}
}

// Latency sets the latency to d, plus up to jitter for datagrams.
func (n *Network) Latency(d, jitter time.Duration) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.latency, n.jitter = d, jitter
}

// Congest adds d to the latency of what a host sends in streams, as a queue on its line would.
func (n *Network) Congest(addr netip.Addr, d time.Duration) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.queues[addr] = d
}

// Loss sets the probability with which datagrams and multicasts get lost.
func (n *Network) Loss(p float64) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.loss = p
}

// Dials returns the number of connections made so far.
func (n *Network) Dials() int {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.dials
}

// Bytes of the Ethernet, IPv4 and transport headers of one packet.
const (
	UDPOverhead = 14 + 20 + 8
	tcpOverhead = 14 + 20 + 32
)

// The TCP settings of [mesh.System].
const (
	segmentSize       = 1200 - 12 // the timestamp option takes 12 bytes
	keepaliveInterval = mesh.KeepaliveIdle
)

// Keepalives returns an upper bound for the bytes per second that TCP keepalives would add to Sent. It assumes that all
// open connections of the host are idle, and that both ends of each connection probe and answer.
func (n *Network) Keepalives(addr netip.Addr) int {
	n.mu.Lock()
	defer n.mu.Unlock()
	conns := 0
	for p := range n.pipes {
		if p.from.addr == addr && p.writer == nil {
			conns++
		}
	}
	return conns * 2 * tcpOverhead / int(keepaliveInterval/time.Second)
}

// Sent returns how many bytes a host has sent so far, except by multicast. It includes the headers of each packet, and
// one acknowledgement for each TCP segment that the host has received.
func (n *Network) Sent(addr netip.Addr) int {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.sent[addr]
}

// Host starts a process at addr and returns its view of the network. If the address was in use, the
// process there is killed.
func (n *Network) Host(addr netip.Addr) *Host {
	n.mu.Lock()
	defer n.mu.Unlock()
	if old := n.hosts[addr]; old != nil {
		n.kill(old)
	}
	h := &Host{net: n, addr: addr, port: 40000, tcp: map[uint16]*listener{}, udp: map[uint16]*packets{}}
	n.hosts[addr] = h
	return h
}

// Cut blocks all traffic between the hosts in a and those in b.
func (n *Network) Cut(a, b []netip.Addr) {
	n.CutOneWay(a, b)
	n.CutOneWay(b, a)
}

// CutOneWay blocks all traffic from the hosts in a to those in b.
func (n *Network) CutOneWay(a, b []netip.Addr) {
	n.mu.Lock()
	defer n.mu.Unlock()
	for _, from := range a {
		for _, to := range b {
			n.cuts[direction{from, to}] = true
		}
	}
	n.wakeAll()
}

// Reject makes a host permanently refuse new connections, as its firewall would. The refusal arrives even across a cut.
func (n *Network) Reject(addr netip.Addr) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.rejects[addr] = true
}

// Heal undoes Cut and CutOneWay in both directions.
func (n *Network) Heal(a, b []netip.Addr) {
	n.mu.Lock()
	defer n.mu.Unlock()
	for _, from := range a {
		for _, to := range b {
			delete(n.cuts, direction{from, to})
			delete(n.cuts, direction{to, from})
		}
	}
	n.wakeAll()
}

// Kill ends the process on a host like kill -9: its sockets are closed and its peers get resets. Call Host to start a
// new process there.
func (n *Network) Kill(addr netip.Addr) {
	n.mu.Lock()
	defer n.mu.Unlock()
	if h := n.hosts[addr]; h != nil {
		n.kill(h)
	}
}

// Move changes the address of a host to an unused one. Its process and listeners continue at the new address. Its
// connections stop carrying data, without an error on either side.
func (n *Network) Move(from, to netip.Addr) {
	n.mu.Lock()
	defer n.mu.Unlock()
	h := n.hosts[from]
	if h == nil || n.hosts[to] != nil {
		panic(fmt.Sprintf("move %v to %v", from, to))
	}
	delete(n.hosts, from)
	n.hosts[to] = h
	h.addr = to
	for p := range n.pipes {
		p.stale = p.stale || p.from == h || p.to == h
	}
}

// Vanish disconnects a host from the network. Neither the host nor its peers get an error.
func (n *Network) Vanish(addr netip.Addr) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.gone[addr] = true
	n.wakeAll()
}

// Return undoes Vanish.
func (n *Network) Return(addr netip.Addr) {
	n.mu.Lock()
	defer n.mu.Unlock()
	delete(n.gone, addr)
	n.wakeAll()
}

// kill ends the process on h. The caller holds n.mu.
func (n *Network) kill(h *Host) {
	h.dead = true
	for _, l := range h.tcp {
		l.close()
	}
	for _, p := range h.udp {
		p.close()
	}
	for p := range n.pipes {
		if p.from == h || p.to == h {
			p.reset(h)
		}
	}
	n.lan.drop(h)
	delete(n.hosts, h.addr)
}

// passes reports whether packets get from one host to the other now. The caller holds n.mu.
func (n *Network) passes(from, to netip.Addr) bool {
	return !n.cuts[direction{from, to}] && !n.gone[from] && !n.gone[to]
}

// lost reports whether the next datagram gets lost. The caller holds n.mu.
func (n *Network) lost() bool { return n.loss > 0 && n.rng.Float64() < n.loss }

// delay returns the latency of the next datagram. The caller holds n.mu.
func (n *Network) delay() time.Duration {
	d := n.latency
	if n.jitter > 0 {
		d += time.Duration(n.rng.Int64N(int64(n.jitter)))
	}
	return d
}

// wakeAll makes all streams recheck whether their hosts can reach each other. The caller holds n.mu.
func (n *Network) wakeAll() {
	for p := range n.pipes {
		p.wake()
	}
}

// Addr returns 10.0.x.y, the address of the i-th host, counted from 1.
func Addr(i int) netip.Addr {
	if i < 1 || i > 0xfffe {
		panic(fmt.Sprintf("no host %d", i))
	}
	return netip.AddrFrom4([4]byte{10, 0, byte(i >> 8), byte(i)})
}

// Break resets all connections between two hosts. Their processes keep running.
func (n *Network) Break(a, b netip.Addr) {
	n.mu.Lock()
	defer n.mu.Unlock()
	for p := range n.pipes {
		if (p.from.addr == a && p.to.addr == b) || (p.from.addr == b && p.to.addr == a) {
			p.reset(p.from)
		}
	}
}
