package vpntest

import (
	"math/rand/v2"
	"net/netip"
	"slices"
	"sync"
	"time"
)

const firstPort = 49152 // first one that Open(0) chooses

// Internet delivers datagrams between the sockets opened on its hosts.
//
//	Bind.Send ─► router ─► tap ─► cut? ─► lost? ─► doubled? ─► delayed? ─► router ─► socket at the destination, or nowhere
type Internet struct {
	mu        sync.Mutex // guards the fields below
	random    *rand.Rand
	sockets   map[netip.AddrPort]*Bind
	routers   map[netip.Addr]*Router
	faults    Faults
	cut       map[[2]netip.Addr]bool
	mtu       map[[2]netip.Addr]int // see LimitSize
	down      map[netip.Addr]bool
	deaf      map[netip.Addr]bool
	lent      map[[2]netip.Addr]time.Time // until when, by address and host
	announced map[netip.Addr]netip.Addr   // hosts, by lent address
	taps      []func(Datagram)
	nextPort  uint16
}

// Faults is what happens to datagrams on an Internet. The zero value delivers each at once.
type Faults struct {
	Loss      float64       // share of datagrams lost
	Duplicate float64       // share delivered twice
	Reorder   float64       // share delayed by up to Jitter, so that later ones overtake them
	Latency   time.Duration // of all
	Jitter    time.Duration // of the reordered
	Site      netip.Prefix  // the latency between two addresses in this prefix is 1 ms; zero: none
}

// Datagram is one UDP datagram on its way.
type Datagram struct {
	From, To netip.AddrPort
	Payload  []byte

	lent netip.Addr // the value of To, set on arrival if To is an address from Internet.Lend
}

// Type is the WireGuard message type: 1 initiation, 2 response, 3 cookie reply, 4 transport.
func (d Datagram) Type() int {
	if len(d.Payload) == 0 {
		return 0
	}
	return int(d.Payload[0])
}

// NewInternet returns an Internet whose random faults depend on that seed.
func NewInternet(seed uint64) *Internet {
	return &Internet{
		random:    rand.New(rand.NewPCG(seed, 0)),
		sockets:   make(map[netip.AddrPort]*Bind),
		routers:   make(map[netip.Addr]*Router),
		cut:       make(map[[2]netip.Addr]bool),
		mtu:       make(map[[2]netip.Addr]int),
		down:      make(map[netip.Addr]bool),
		deaf:      make(map[netip.Addr]bool),
		lent:      make(map[[2]netip.Addr]time.Time),
		announced: make(map[netip.Addr]netip.Addr),
		nextPort:  firstPort,
	}
}

// LimitSize drops datagrams between two hosts, in both directions, if their payload exceeds size bytes. 0 removes the
// limit.
func (n *Internet) LimitSize(a, b netip.Addr, size int) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.mtu[[2]netip.Addr{a, b}], n.mtu[[2]netip.Addr{b, a}] = size, size
}

// SetFaults changes what happens to datagrams from now on.
func (n *Internet) SetFaults(f Faults) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.faults = f
}

// Cut stops or restores delivery between two hosts, both ways.
func (n *Internet) Cut(a, b netip.Addr, cut bool) {
	n.CutOneWay(a, b, cut)
	n.CutOneWay(b, a, cut)
}

// CutOneWay stops or restores delivery from one host to another.
func (n *Internet) CutOneWay(from, to netip.Addr, cut bool) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.cut[[2]netip.Addr{from, to}] = cut
}

// IsCut reports whether Cut or CutOneWay has stopped delivery from one host to another.
func (n *Internet) IsCut(from, to netip.Addr) bool {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.cut[[2]netip.Addr{from, to}]
}

// Down stops or restores delivery from and to a host.
func (n *Internet) Down(host netip.Addr, down bool) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.down[host] = down
}

// Deafen stops or restores delivery to a host. What it sends still arrives.
func (n *Internet) Deafen(host netip.Addr, deaf bool) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.deaf[host] = deaf
}

// Receives reports whether datagrams can reach a host: it is not down, and Deafen has not stopped delivery.
func (n *Internet) Receives(host netip.Addr) bool {
	n.mu.Lock()
	defer n.mu.Unlock()
	return !n.down[host] && !n.deaf[host]
}

// Tap calls fn for each datagram that is sent, before faults apply. The payload belongs to fn. fn must not block or
// call the Internet.
func (n *Internet) Tap(fn func(Datagram)) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.taps = append(n.taps, fn)
}

// Send sends a datagram from any address, also a forged one.
func (n *Internet) Send(from, to netip.AddrPort, payload []byte) {
	n.send(from.Addr(), from, to, payload)
}

func (n *Internet) send(host netip.Addr, from, to netip.AddrPort, payload []byte) {
	n.mu.Lock()
	defer n.mu.Unlock()
	for _, tap := range n.taps {
		tap(Datagram{From: from, To: to, Payload: slices.Clone(payload)})
	}
	at := n.hostOf(to.Addr())
	if n.cut[[2]netip.Addr{host, at}] || n.down[host] || n.down[at] || n.deaf[at] || n.chance(n.faults.Loss) {
		return
	}
	if mtu := n.mtu[[2]netip.Addr{host, n.hostOf(to.Addr())}]; mtu != 0 && len(payload) > mtu {
		return
	}
	copies := 1
	if n.chance(n.faults.Duplicate) {
		copies = 2
	}
	for i := range copies {
		d := Datagram{From: from, To: to, Payload: slices.Clone(payload)}
		// Delay a duplicate slightly, so that it does not arrive together with the original. If two workers of
		// wireguard-go handled the same response at once, they would create the same session twice.
		delay := n.faults.Latency + time.Duration(i)*time.Millisecond
		if n.faults.Site.Contains(host) && n.faults.Site.Contains(to.Addr()) {
			delay += time.Millisecond - n.faults.Latency
		}
		if n.faults.Jitter > 0 && n.chance(n.faults.Reorder) {
			delay += time.Duration(n.random.Int64N(int64(n.faults.Jitter)))
		}
		if delay > 0 {
			time.AfterFunc(delay, func() { n.deliver(d) })
		} else if socket := n.receiver(d); socket != nil {
			socket.put(d)
		}
	}
}

func (n *Internet) deliver(d Datagram) {
	n.mu.Lock()
	defer n.mu.Unlock()
	if socket := n.receiver(d); socket != nil && !n.down[n.hostOf(d.To.Addr())] {
		socket.put(d)
	}
}

// chance returns true with probability p. It consumes no random number if p is 0. Called with mu held.
func (n *Internet) chance(p float64) bool { return p > 0 && n.random.Float64() < p }
