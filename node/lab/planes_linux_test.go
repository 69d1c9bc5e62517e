//go:build lab

package lab_test

import (
	"fmt"
	"io"
	"net"
	"net/netip"
	"os"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"gatemesh/node/lab/labtest"
	"gatemesh/vpn/packet"
)

// The server's ports at which nothing listens, by what its firewall does.
const (
	closedPort     = 9
	prohibitedPort = 10
	silentPort     = 11
	unmarkedPort   = 12 // prohibited for packets with a DSCP

	narrowMTU = 1300 // of the gateways' route to a second address of the server
)

var planesFirewall = fmt.Sprintf(`table inet server { chain in { type filter hook input priority 0
	th dport %d meta l4proto { tcp, udp } reject with icmpx admin-prohibited
	tcp dport %d drop
	tcp dport %[3]d ip dscp != 0 reject with icmpx admin-prohibited
	tcp dport %[3]d ip6 dscp != 0 reject with icmpx admin-prohibited
}; }`, prohibitedPort, silentPort, unmarkedPort)

// plane is a lone gateway, and a stock client that reaches it over a line.
type plane struct {
	gateway *labtest.Gateway
	device  *labtest.Client
	line    *slowLine
}

// TestLabDataPlanesAgree observes each of the flowBehaviours through both data planes, with IPv4 and IPv6. The results must be
// equal, unless the documentation states the difference.
func TestLabDataPlanesAgree(t *testing.T) {
	lab := newLab(t)
	limits, err := os.ReadFile("../../docs/limits.md")
	if err != nil {
		t.Fatal(err)
	}
	office := lab.Segment("office", netip.MustParsePrefix("10.77.0.0/24"), netip.MustParsePrefix("fd77::/64"))
	server := lab.Node("server", labtest.LAN, 100)
	addresses := office.Plug(server, 100)
	for _, a := range addresses {
		server.Run("ip", "address", "add", netip.PrefixFrom(a.Next(), a.BitLen()).String(), "dev", "office", "nodad")
	}
	server.Run("nft", planesFirewall)
	unlimitICMP(t, server)
	planes := [2]*plane{newPlane(t, lab, office, addresses, "tun", 1), newPlane(t, lab, office, addresses, "userspace", 2)}

	// both returns the results of f for both planes, which run at the same time.
	both := func(address netip.Addr, f func(*observer) string) (results [2]string) {
		var wg sync.WaitGroup
		for i, p := range planes {
			wg.Go(func() {
				o := newObserver(p, server, address)
				defer o.finish(&results[i])
				results[i] = f(o)
			})
		}
		wg.Wait()
		return results
	}
	var table labtest.Table
	table.Row("behaviour", "server", "TUN", "userspace")
	for _, b := range flowBehaviours {
		want := [2]string{b.want, b.want}
		if b.limit != "" {
			want[1] = b.inUserspace
		}
		if !strings.Contains(string(limits), b.limit) {
			t.Errorf("%s: limits.md does not say %q", b.name, b.limit)
		}
		for _, a := range addresses {
			got := both(a, b.observe)
			table.Row(b.name, a, got[0], got[1])
			if got != want {
				t.Errorf("%s, with %v: the TUN and userspace give %q, want %q", b.name, a, got, want)
			}
		}
	}
	t.Log(&table)

	for _, d := range downloads {
		var took [2]time.Duration
		results := both(addresses[0], func(o *observer) string {
			device, server := d.prepare(o)
			began := time.Now()
			transfer(device, server, d.size)
			took[slices.Index(planes[:], o.plane)] = time.Since(began)
			return "ok"
		})
		lab.Must(results == [2]string{"ok", "ok"}, "a download %s: %q", d.name, results)
		lab.Measure(took[1] < took[0]*3/2, "a download %s takes less than 1.5 × as long in userspace: %v and %v, with %d and %d drops",
			d.name, labtest.Round(took[1]), labtest.Round(took[0]), planes[1].line.drops.Swap(0), planes[0].line.drops.Swap(0))
	}
	checkLimitNamesDevice(lab, newObserver(planes[1], server, addresses[0]))
}

// checkLimitNamesDevice opens more connections than a device may have, and waits until doctor names the device.
func checkLimitNamesDevice(lab *labtest.Lab, o *observer) {
	defer o.finish(new(string))
	doctor := func() string {
		out, _ := o.gateway.TryCLI("doctor", "--json") // the exit status is 1 if a check fails
		return out
	}
	lab.Must(!strings.Contains(doctor(), "flow-limit"), "no limit is reported before a refusal")
	o.line.set(0, 0)
	listener := o.listen()
	for range 300 {
		o.dial("tcp", addressOf(listener.Addr()), 0)
	}
	lab.Eventually(time.Minute, "a problem names the device at its limit", func() bool {
		out := doctor()
		return strings.Contains(out, "flow-limit") && strings.Contains(out, o.device.Name+" (")
	})
}

// downloads follow other traffic on the same connection.
var downloads = []struct {
	name    string
	size    int
	prepare func(*observer) (device, server *net.TCPConn)
}{
	{name: "after keystrokes", size: 3_000_000, prepare: func(o *observer) (device, server *net.TCPConn) {
		o.line.set(250*time.Millisecond, 0)
		device, server = o.connect()
		for range 25 {
			transfer(device, server, 3000)
		}
		for range 8 {
			transfer(device, server, 100)
			time.Sleep(300 * time.Millisecond) // the device delays its ACK meanwhile
		}
		return device, server
	}},
	{name: "after small messages", size: 5_000_000, prepare: func(o *observer) (device, server *net.TCPConn) {
		const messages, size = 3000, 1000
		o.line.set(lineRoundTrip, 20_000_000/8)
		device, server = o.connect()
		go func() {
			for range messages {
				server.Write(make([]byte, size))
				time.Sleep(2 * time.Millisecond) // at most 4 Mbit/s
			}
		}()
		device.SetDeadline(time.Now().Add(time.Minute))
		server.SetDeadline(time.Now().Add(time.Minute))
		must(io.CopyN(io.Discard, device, messages*size))
		return device, server
	}},
}

// transfer makes the device ask for size bytes, and waits for them.
func transfer(device, server *net.TCPConn, size int) {
	device.SetDeadline(time.Now().Add(time.Minute))
	server.SetDeadline(time.Now().Add(time.Minute))
	device.Write([]byte{1})
	must(server.Read(make([]byte, 1)))
	go server.Write(make([]byte, size))
	must(io.CopyN(io.Discard, device, int64(size)))
}

// unlimitICMP turns off the rate limit of a node's ICMP errors.
func unlimitICMP(t *testing.T, n *labtest.Node) {
	for name, value := range map[string]string{"net/ipv4/icmp_ratemask": "0", "net/ipv6/icmp/ratelimit": "0"} {
		if err := n.Sysctl(name, value); err != nil {
			t.Fatal(err)
		}
	}
}

// newPlane starts the n-th gateway with the data plane kind, and waits until its device reaches the server's addresses.
func newPlane(t *testing.T, lab *labtest.Lab, office *labtest.Segment, server []netip.Addr, kind string, n int) *plane {
	node := lab.Node(kind, labtest.Internet, n)
	office.Plug(node, n)
	unlimitICMP(t, node)
	for _, a := range server {
		node.Run("ip", "route", "add", a.Next().String(), "dev", "office", "mtu", fmt.Sprint(narrowMTU))
		node.Run("ip", "route", "add", "unreachable", unroutedLike(a).String())
	}
	p := &plane{gateway: node.Gateway(kind, map[string]int{"userspace": nobody}[kind])}
	p.gateway.Start("--name", kind, "--dataplane", kind, "--public", p.gateway.Public().String(), "--mesh", fmt.Sprintf("127.0.0.1:%d", 7946+n))
	p.gateway.WaitReady()
	p.line = newSlowLine(t, lab.Node(kind+"-line", labtest.Internet, 10+n), p.gateway.Public())
	conf := p.gateway.AddDevice("laptop-"+kind, "--allowed-ips", "0.0.0.0/0,::/0")
	p.device = lab.Client("laptop-"+kind, conf.Toward(p.line.address))
	p.device.Up()
	for _, a := range server {
		lab.Eventually(time.Minute, "the device reaches the server", func() bool {
			_, err := p.device.Dial(netip.AddrPortFrom(a, closedPort), time.Second)
			return outcome(err) == "refused"
		})
	}
	return p
}

// unroutedLike returns an address of a's family to which the gateways have no route.
func unroutedLike(a netip.Addr) netip.Addr {
	return netip.MustParseAddr(packet.ByFamily(a, "10.78.0.1", "fd78::1"))
}

const (
	lineRoundTrip = 40 * time.Millisecond
	lineQueue     = 150_000 // bytes
)

// slowLine relays the datagrams between one device and its gateway, and delays them.
type slowLine struct {
	address   netip.AddrPort
	roundTrip atomic.Int64 // a time.Duration
	rate      atomic.Int64 // towards the device, in bytes per second; 0: no limit
	drops     atomic.Int64 // by the queue in front of the rate
}

func (l *slowLine) set(roundTrip time.Duration, rate int64) {
	l.roundTrip.Store(int64(roundTrip))
	l.rate.Store(rate)
}

type delayedDatagram struct {
	data []byte
	to   netip.AddrPort
	due  time.Time
}

func newSlowLine(t *testing.T, n *labtest.Node, gateway netip.AddrPort) *slowLine {
	l := &slowLine{address: netip.AddrPortFrom(n.Addr, labtest.WireGuardPort)}
	l.set(lineRoundTrip, 0)
	socket := n.ListenUDP(l.address)
	onSocket(socket, func(fd int) { unix.SetsockoptInt(fd, unix.SOL_SOCKET, unix.SO_RCVBUFFORCE, 16<<20) })
	up, down := make(chan delayedDatagram, 1<<14), make(chan delayedDatagram, 1<<14)
	var wg sync.WaitGroup
	for _, direction := range []chan delayedDatagram{up, down} {
		wg.Go(func() {
			for d := range direction {
				time.Sleep(time.Until(d.due)) // the line's delay
				socket.WriteToUDPAddrPort(d.data, d.to)
			}
		})
	}
	wg.Go(func() {
		defer close(up)
		defer close(down)
		l.receive(socket, gateway, up, down)
	})
	t.Cleanup(func() {
		socket.Close()
		wg.Wait()
	})
	return l
}

func (l *slowLine) receive(socket *net.UDPConn, gateway netip.AddrPort, up, down chan<- delayedDatagram) {
	var device netip.AddrPort
	var busyUntil time.Time
	for {
		b := make([]byte, 2000)
		n, from, err := socket.ReadFromUDPAddrPort(b)
		if err != nil {
			return
		}
		delay := time.Duration(l.roundTrip.Load() / 2)
		if from != gateway {
			device = from
			up <- delayedDatagram{data: b[:n], to: gateway, due: time.Now().Add(delay)}
			continue
		}
		wait := max(0, time.Until(busyUntil))
		if rate := l.rate.Load(); rate > 0 {
			if wait.Seconds()*float64(rate) > lineQueue {
				l.drops.Add(1)
				continue
			}
			wait += time.Duration(int64(n) * int64(time.Second) / rate)
		}
		busyUntil = time.Now().Add(wait)
		down <- delayedDatagram{data: b[:n], to: device, due: busyUntil.Add(delay)}
	}
}

// observer opens the sockets for one behaviour. If a step fails that is not the subject of the behaviour, its methods
// panic with a failedStep.
type observer struct {
	*plane
	host *labtest.Node // the server

	// The addresses are of one family.
	server   netip.Addr
	narrow   netip.Addr // the server's second address, behind a route with narrowMTU
	absent   netip.Addr // in the server's network, but of no host
	unrouted netip.Addr // see unroutedLike

	mu      sync.Mutex // guards the field below
	sockets []io.Closer
}

type failedStep struct{ error }

func must[T any](value T, err error) T {
	if err != nil {
		panic(failedStep{err})
	}
	return value
}

func newObserver(p *plane, host *labtest.Node, server netip.Addr) *observer {
	return &observer{
		plane:    p,
		host:     host,
		server:   server,
		narrow:   server.Next(),
		absent:   server.Prev(),
		unrouted: unroutedLike(server),
	}
}

// finish must be deferred. It closes the sockets, and makes a failed step the result.
func (o *observer) finish(result *string) {
	for _, s := range o.sockets {
		s.Close()
	}
	switch failure := recover().(type) {
	case nil:
	case failedStep:
		*result = "a step has failed: " + failure.Error()
	default:
		panic(failure)
	}
}

type timedSocket interface {
	io.Closer
	SetDeadline(time.Time) error
}

// keep gives a socket a deadline, and makes finish close it.
func (o *observer) keep(s timedSocket) {
	s.SetDeadline(time.Now().Add(socketLimit))
	o.mu.Lock()
	defer o.mu.Unlock()
	o.sockets = append(o.sockets, s)
}

type socketOption = func(fd int)

func (o *observer) option(name4, name6, value int) socketOption {
	level := packet.ByFamily(o.server, unix.IPPROTO_IP, unix.IPPROTO_IPV6)
	return func(fd int) { unix.SetsockoptInt(fd, level, packet.ByFamily(o.server, name4, name6), value) }
}

func (o *observer) class(value int) socketOption {
	return o.option(unix.IP_TOS, unix.IPV6_TCLASS, value)
}

func (o *observer) ttl(value int) socketOption {
	return o.option(unix.IP_TTL, unix.IPV6_UNICAST_HOPS, value)
}

func addressOf(a net.Addr) netip.AddrPort { return netip.MustParseAddrPort(a.String()) }

// dial connects from a port of the device, or for 0 from any port.
func (o *observer) dial(network string, to netip.AddrPort, port int, options ...socketOption) (net.Conn, error) {
	dialer := &net.Dialer{Timeout: socketLimit, LocalAddr: &net.TCPAddr{Port: port}}
	if network == "udp" {
		dialer.LocalAddr = &net.UDPAddr{Port: port}
	}
	dialer.Control = func(_, _ string, raw syscall.RawConn) error {
		return raw.Control(func(fd uintptr) {
			for _, set := range options {
				set(int(fd))
			}
		})
	}
	c, err := o.device.DialWith(dialer, network, to)
	if err == nil {
		o.keep(c)
	}
	return c, err
}

func (o *observer) listen() *net.TCPListener {
	listener := must(o.host.Listen(netip.AddrPortFrom(o.server, 0))).(*net.TCPListener)
	o.keep(listener)
	return listener
}

func (o *observer) accept(listener *net.TCPListener) *net.TCPConn {
	c := must(listener.AcceptTCP())
	o.keep(c)
	return c
}

func (o *observer) connect() (device, server *net.TCPConn) {
	listener := o.listen()
	device = must(o.dial("tcp", addressOf(listener.Addr()), 0)).(*net.TCPConn)
	return device, o.accept(listener)
}

func (o *observer) listenUDP() *net.UDPConn {
	c := o.host.ListenUDP(netip.AddrPortFrom(o.server, 0))
	o.keep(c)
	return c
}

// flow returns both ends of a UDP flow from a port of the device, and the source that the server sees.
func (o *observer) flow(port int) (device, server *net.UDPConn, source netip.AddrPort) {
	server = o.listenUDP()
	device = must(o.dial("udp", addressOf(server.LocalAddr()), port)).(*net.UDPConn)
	device.Write([]byte{1})
	_, source, err := server.ReadFromUDPAddrPort(make([]byte, 1))
	return device, server, must(source, err)
}
