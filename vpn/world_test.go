package vpn_test

import (
	"context"
	"encoding/binary"
	"fmt"
	"net/netip"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"gatemesh/vpn"
	"gatemesh/vpn/vpntest"
)

// world is gateways of one cluster and stock devices on an in-memory Internet. It checks two properties in every test:
// no counter of a key is used twice, by whichever gateway, and every goroutine ends.
type world struct {
	t               *testing.T
	net             *vpntest.Internet
	private, public vpn.Key
	fast            bool // the gateways' bind and TUN offer the batches and super-packets of Linux; see FastEdges

	mu      sync.Mutex // guards the fields below
	devices map[vpn.Key]vpn.Device
	sent    map[nonce]bool
	wire    []vpntest.Datagram // handshake messages, in order
	data    map[netip.Addr]int // transport messages by source host
}

type nonce struct {
	from     netip.AddrPort
	receiver uint32
	counter  uint64
}

var (
	inner4 = netip.MustParseAddr("10.255.0.1") // of the network behind every gateway
	inner6 = netip.MustParseAddr("fd00::1")

	gateways = netip.MustParsePrefix("192.0.2.0/24") // outer addresses
)

// onBothPaths runs a test in a world on a fake clock, once on the portable path of packets and once on the fast one.
func onBothPaths(t *testing.T, test func(t *testing.T, w *world)) {
	t.Helper()
	bubbleOn(t, []string{"portable", "fast"}, test)
}

func bubbleOn(t *testing.T, paths []string, test func(t *testing.T, w *world)) {
	t.Helper()
	for _, path := range paths {
		t.Run(path, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				w := newWorld(t)
				w.fast = path == "fast"
				test(t, w)
			})
		})
	}
}

func newWorld(t *testing.T) *world {
	w := &world{
		t:       t,
		net:     vpntest.NewInternet(1),
		devices: make(map[vpn.Key]vpn.Device),
		sent:    make(map[nonce]bool),
		data:    make(map[netip.Addr]int),
	}
	w.private, w.public = vpntest.NewKey()
	w.net.Tap(w.tap)
	// Without any latency a response overtakes the stock device's starting its retransmission timer.
	w.net.SetFaults(vpntest.Faults{Latency: time.Millisecond})
	return w
}

// tap records each datagram, and fails the test if a counter is used twice under one key.
func (w *world) tap(d vpntest.Datagram) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if d.Type() != 4 || len(d.Payload) < 32 {
		w.wire = append(w.wire, d)
		return
	}
	w.data[d.From.Addr()]++
	from := d.From
	if gateways.Contains(from.Addr()) {
		from = netip.AddrPort{} // sessions move between them, with their keys
	}
	n := nonce{from, binary.LittleEndian.Uint32(d.Payload[4:]), binary.LittleEndian.Uint64(d.Payload[8:])}
	if w.sent[n] {
		w.t.Errorf("%v sent counter %d to receiver %08x twice", d.From, n.counter, n.receiver)
	}
	w.sent[n] = true
}

// count is the number of handshake messages of that type that left a host.
func (w *world) count(host netip.Addr, kind int) (n int) {
	w.mu.Lock()
	defer w.mu.Unlock()
	for _, d := range w.wire {
		if d.From.Addr() == host && d.Type() == kind {
			n++
		}
	}
	return n
}

// messages are the handshake messages of that type that left a host.
func (w *world) messages(host netip.Addr, kind int) (found []vpntest.Datagram) {
	w.mu.Lock()
	defer w.mu.Unlock()
	for _, d := range w.wire {
		if d.From.Addr() == host && d.Type() == kind {
			found = append(found, d)
		}
	}
	return found
}

func (w *world) dataFrom(host netip.Addr) int {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.data[host]
}

func (w *world) lookup(k vpn.Key) (vpn.Device, bool) {
	w.mu.Lock()
	defer w.mu.Unlock()
	d, ok := w.devices[k]
	return d, ok
}

func (w *world) enrol(d vpn.Device) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.devices[d.Key] = d
}

func (w *world) remove(k vpn.Key) {
	w.mu.Lock()
	defer w.mu.Unlock()
	delete(w.devices, k)
}

// gateway is a running gateway with an echoing network behind it.
type gateway struct {
	*vpn.Engine
	t      *testing.T
	addr   netip.AddrPort
	tun    *vpntest.TUN
	bind   *vpntest.Bind
	cancel context.CancelFunc
	done   chan error

	mu     sync.Mutex // guards the field below
	events []vpn.Event
}

// gateway starts a gateway on a host at port 51820, with its fence open for ever.
func (w *world) gateway(host string, options ...func(*vpn.Config)) *gateway {
	w.t.Helper()
	addr := netip.AddrPortFrom(netip.MustParseAddr(host), 51820)
	g := &gateway{t: w.t, addr: addr, tun: vpntest.NewEchoTUN(0, inner4, inner6), bind: w.net.Bind(addr.Addr())}
	g.bind.Batch = 8
	g.tun.Batch = 8
	cfg := vpn.Config{PrivateKey: w.private, Port: addr.Port(), Bind: g.bind, TUN: g.tun, Lookup: w.lookup, Notify: g.notify}
	for _, o := range options {
		o(&cfg)
	}
	if w.fast {
		cfg.Bind, cfg.TUN = vpn.FastEdges(cfg.Bind, cfg.TUN)
	}
	var err error
	if g.Engine, err = vpn.New(cfg); err != nil {
		w.t.Fatal(err)
	}
	g.SetSendDeadline(time.Now().Add(1000 * time.Hour))
	var ctx context.Context
	ctx, g.cancel = context.WithCancel(context.Background())
	g.done = make(chan error, 1)
	go func() { g.done <- g.Run(ctx) }()
	w.t.Cleanup(g.kill)
	return g
}

// kill ends a gateway as a crash does: the devices hear nothing of it.
func (g *gateway) kill() {
	g.cancel()
	if err := <-g.done; err != nil {
		g.t.Errorf("Run: %v", err)
	}
	g.done <- nil
	if err := g.Close(); err != nil {
		g.t.Errorf("Close: %v", err)
	}
}

func (g *gateway) notify(e vpn.Event) {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.events = append(g.events, e)
}

// takeover initiates and waits until the device has answered, if it does.
func (g *gateway) takeover(c *client) {
	g.Initiate(c.key, vpn.Route{Addr: c.addr})
	time.Sleep(10 * time.Millisecond)
}

// happened are the events of that kind, oldest first.
func (g *gateway) happened(kind vpn.EventKind) (found []vpn.Event) {
	synctest.Wait()
	g.mu.Lock()
	defer g.mu.Unlock()
	for _, e := range g.events {
		if e.Kind == kind {
			found = append(found, e)
		}
	}
	return found
}

func (g *gateway) session(k vpn.Key) (vpn.Session, bool) {
	for _, s := range g.Sessions() {
		if s.Device == k {
			return s, true
		}
	}
	return vpn.Session{}, false
}

// client is a stock device.
type client struct {
	*vpntest.Client
	key  vpn.Key
	bind *vpntest.Bind
	addr netip.AddrPort
	ip4  netip.Addr
	ip6  netip.Addr
}

// client enrols and starts device number i, which knows the gateway at that address; invalid: none.
func (w *world) client(i int, to netip.AddrPort, options ...func(*vpntest.ClientConfig, *vpn.Device)) *client {
	w.t.Helper()
	c := &client{
		addr: netip.AddrPortFrom(netip.AddrFrom4([4]byte{203, 0, byte(i >> 8), byte(i)}), 40000),
		ip4:  netip.AddrFrom4([4]byte{10, 0, byte(i >> 8), byte(i)}),
		ip6:  netip.MustParseAddr(fmt.Sprintf("fd00::%x:1", i)),
	}
	c.bind = w.net.Bind(c.addr.Addr())
	cfg := vpntest.ClientConfig{Bind: c.bind, Port: c.addr.Port(), PeerKey: w.public, Endpoint: to, Addresses: []netip.Addr{c.ip4, c.ip6}}
	cfg.PrivateKey, c.key = vpntest.NewKey()
	device := vpn.Device{Key: c.key, Addresses: []netip.Prefix{netip.PrefixFrom(c.ip4, 32), netip.PrefixFrom(c.ip6, 128)}}
	for _, o := range options {
		o(&cfg, &device)
	}
	w.enrol(device)
	c.Client = vpntest.NewClient(w.t, cfg)
	return c
}

// ping fails the test unless both families get through.
func (c *client) ping(t *testing.T) {
	t.Helper()
	for _, to := range []netip.Addr{inner4, inner6} {
		if !c.Ping(to, time.Second) {
			t.Fatalf("no reply from %v", to)
		}
	}
}

// pings sends one a second and returns how many got no reply.
func (c *client) pings(n int) (lost int) {
	for range n {
		if !c.Ping(inner4, time.Second) {
			lost++
			continue
		}
		time.Sleep(time.Second)
	}
	return lost
}

// reach has the network behind a gateway ping the device.
func (g *gateway) reach(c *client, timeout time.Duration) bool {
	got := make(chan struct{}, 1)
	handle := g.tun.Handler()
	g.tun.Handle(func(p []byte) {
		if src, _, _, _, ok := vpntest.Parse(p); ok && src == c.ip4 {
			select {
			case got <- struct{}{}:
			default:
			}
		}
	})
	defer g.tun.Handle(handle)
	g.tun.Inject(vpntest.EchoRequest(inner4, c.ip4, 7, 7, make([]byte, 56)))
	select {
	case <-got:
		return true
	case <-time.After(timeout):
		return false
	}
}

// nothingRefused checks that no message came in that a healthy gateway refuses.
func (g *gateway) nothingRefused(t *testing.T) {
	t.Helper()
	want := vpn.Counters{}
	for _, name := range []string{
		"Forged", "Replayed", "BadMAC", "BadHandshake", "BadSource", "BadPacket", "Malformed", "UnknownDevice",
		"UnknownIndex", "Expired", "SendErrors", "Overflow",
	} {
		want[name] = 0
	}
	g.WantCounters(t, "in a healthy run", want)
}

// wantEvents returns the events of one kind, oldest first. It ends the test unless there are n.
func (g *gateway) wantEvents(t *testing.T, kind vpn.EventKind, n int) []vpn.Event {
	t.Helper()
	events := g.happened(kind)
	if len(events) != n {
		t.Fatalf("the events of kind %v are %+v, want %d", kind, events, n)
	}
	return events
}

// wantConfirmed checks the number of confirmed sessions.
func (g *gateway) wantConfirmed(t *testing.T, when string, want int) {
	t.Helper()
	if got := g.Count(); got != want {
		t.Errorf("%s: Count = %d, want %d", when, got, want)
	}
}

// mustSession returns the gateway's session of a device. It ends the test if there is none.
func (g *gateway) mustSession(t *testing.T, c *client) vpn.Session {
	t.Helper()
	s, ok := g.session(c.key)
	if !ok {
		t.Fatalf("the gateway has no session of the device %v", c.ip4)
	}
	return s
}

// wantInitiations checks how many initiations have left a host since the test began.
func (w *world) wantInitiations(t *testing.T, from netip.AddrPort, want int) {
	t.Helper()
	if got := w.count(from.Addr(), 1); got != want {
		t.Errorf("%v has sent %d initiations, want %d", from.Addr(), got, want)
	}
}

// wantEndpoint checks where the device sends its messages.
func (c *client) wantEndpoint(t *testing.T, want netip.AddrPort) {
	t.Helper()
	if got := c.Peer(t).Endpoint; got != want {
		t.Errorf("the device sends to %v, want %v", got, want)
	}
}

// wantNoSession checks that the gateway has neither a confirmed nor an unconfirmed session.
func (g *gateway) wantNoSession(t *testing.T, when string) {
	t.Helper()
	if sessions := g.Sessions(); len(sessions) != 0 || g.Count() != 0 {
		t.Errorf("%s: Sessions = %+v and Count = %d, want none", when, sessions, g.Count())
	}
}
