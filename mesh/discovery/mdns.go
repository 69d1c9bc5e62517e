package discovery

import (
	"context"
	"encoding/base64"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/pion/logging"
	"github.com/pion/mdns/v2"
	"golang.org/x/net/dns/dnsmessage"
	"golang.org/x/net/ipv4"
	"golang.org/x/net/ipv6"

	"gatemesh/internal/loop"
	"gatemesh/internal/netmon"
	"gatemesh/mesh"
)

const (
	mdnsService       = "_gatemesh._tcp"
	txtKey            = "h"                    // the key of the TXT entry that holds a beacon
	queryInterval     = 500 * time.Millisecond // time between queries while receiving
	interfaceInterval = time.Second            // how often the interfaces are checked while receiving or offline
)

// MDNS is multicast DNS service discovery (RFC 6762, RFC 6763). It works beside other mDNS responders of the host. The
// service is _gatemesh._tcp, and a TXT record holds the beacon. The zero MDNS uses all interfaces on private networks.
type MDNS struct {
	Host   string // address or name at which the mesh listens; only its interface is used; "" means all addresses
	Public bool   // interfaces with public addresses are used too
}

// Open implements [LAN].
func (m MDNS) Open(name string, port uint16, log *slog.Logger) (Conn, error) {
	ctx, cancel := context.WithCancel(context.Background())
	c := &mdnsConn{
		lan: m, name: name, port: port, log: log, cancel: cancel,
		seen: make(chan announcement, 64), ended: make(chan struct{}),
	}
	host := netmon.Poll()
	if err := c.open(); err != nil {
		host.Close()
		cancel()
		return nil, err
	}
	go c.follow(ctx, host)
	return c, nil
}

type announcement struct {
	beacon []byte
	from   netip.AddrPort
}

// mdnsConn answers and sends mDNS queries. pion/mdns reads the interfaces only when it starts, so
// it is restarted when they change.
type mdnsConn struct {
	lan    MDNS
	name   string
	port   uint16
	log    *slog.Logger
	seen   chan announcement
	cancel context.CancelFunc
	ended  chan struct{}

	mu         sync.Mutex // guards the fields below
	closed     bool
	browsing   bool       // Receive was called
	offline    bool       // the host had no routable address when mdns was started
	beacon     []byte     // nil until Announce is called; until then no service is advertised
	mdns       *mdns.Conn // nil if no interface is usable
	sockets    sockets    // of mdns
	interfaces []string   // interfaces and addresses when mdns was started
}

// sockets are the sockets at port 5353, of which one may be nil, and the interfaces that they are used on.
type sockets struct {
	v4         *ipv4.PacketConn
	v6         *ipv6.PacketConn
	interfaces []net.Interface
}

// open starts mDNS on the current interfaces. The caller holds c.mu or has exclusive access to c.
func (c *mdnsConn) open() error {
	c.interfaces = interfaces()
	c.offline = !slices.ContainsFunc(mesh.System.Addrs(), func(p netip.Prefix) bool { return p.Addr().IsGlobalUnicast() })
	chosen, bound, err := c.lan.interfaces()
	if err != nil {
		return err
	}
	if len(chosen) == 0 { // pion/mdns would use all interfaces
		return errors.New("no interface for multicast DNS")
	}
	conn, err := c.dial(chosen, bound)
	if err != nil {
		return err
	}
	conn.OnServiceDiscovered(c.discovered)
	if c.browsing {
		if err := browse(conn); err != nil {
			return errors.Join(err, conn.Close())
		}
	}
	c.mdns = conn
	return nil
}

// browse makes conn query for beacons until it is closed.
func browse(conn *mdns.Conn) error {
	if err := conn.Browse(context.Background(), mdnsService); err != nil {
		return fmt.Errorf("browse: %w", err)
	}
	return nil
}

// listen starts to browse if that was not done before.
func (c *mdnsConn) listen() error {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.browsing || c.closed {
		return nil
	}
	c.browsing = true
	if c.mdns == nil {
		return nil
	}
	return browse(c.mdns)
}

// dial opens an IPv4 and an IPv6 socket, or whichever of the two is available. If the parameter "bound" is not the zero address,
// mDNS announces that address.
//
// The sockets have a hop limit of 1, which keeps answers on the local link. The limit is needed because pion/mdns answers any query
// that arrives on its interfaces, even a query from beyond a router, although RFC 6762 section 5.5 forbids that.
func (c *mdnsConn) dial(interfaces []net.Interface, bound netip.Addr) (*mdns.Conn, error) {
	var p4 *ipv4.PacketConn
	var p6 *ipv6.PacketConn
	var err error
	u4, err4 := net.ListenUDP("udp4", &net.UDPAddr{IP: net.IPv4(224, 0, 0, 0), Port: 5353})
	if err4 == nil {
		p4 = ipv4.NewPacketConn(u4)
		err = errors.Join(p4.SetTTL(1), restrictTo(p4, interfaces))
	}
	u6, err6 := net.ListenUDP("udp6", &net.UDPAddr{IP: net.ParseIP("ff02::"), Port: 5353})
	if err6 == nil {
		p6 = ipv6.NewPacketConn(u6)
		err = errors.Join(err, p6.SetHopLimit(1), restrictTo(p6, interfaces))
	}
	if p4 == nil && p6 == nil {
		return nil, errors.Join(err4, err6)
	}
	options := []mdns.ServerOption{
		mdns.WithLoggerFactory(mdnsLoggers{c.log}),
		mdns.WithInterfaces(interfaces...),
		mdns.WithIncludeLoopback(interfaces[0].Flags&net.FlagLoopback != 0),
		mdns.WithLocalNames(c.name + ".local"),
		mdns.WithQueryInterval(queryInterval),
		mdns.WithResponseTTL(10),
		mdns.WithCacheRefresh(false),
	}
	if c.beacon != nil {
		options = append(options, mdns.WithService(c.service(c.beacon)))
	}
	if bound.IsValid() && !bound.IsLinkLocalUnicast() {
		options = append(options, mdns.WithLocalAddress(bound.AsSlice()))
	}
	var conn *mdns.Conn
	if err == nil {
		conn, err = mdns.NewServer(p4, p6, options...)
	}
	if err != nil {
		if u4 != nil {
			u4.Close()
		}
		if u6 != nil {
			u6.Close()
		}
		return nil, fmt.Errorf("start multicast DNS: %w", err)
	}
	c.sockets = sockets{p4, p6, interfaces}
	return conn, nil
}

func (c *mdnsConn) service(beacon []byte) mdns.ServiceInstance {
	return mdns.ServiceInstance{
		Instance: c.name, Service: mdnsService, Domain: "local",
		Host: c.name + ".local.", Port: c.port, Text: encodeTXT(beacon),
	}
}

func encodeTXT(beacon []byte) []mdns.TXTEntry {
	return []mdns.TXTEntry{mdns.NewTXTString(txtKey, base64.RawStdEncoding.EncodeToString(beacon))}
}

// parseTXT returns the beacon in a TXT record.
func parseTXT(text []mdns.TXTEntry) ([]byte, bool) {
	for _, t := range text {
		if strings.EqualFold(t.Key, txtKey) {
			b, err := base64.RawStdEncoding.Strict().DecodeString(string(t.Value))
			return b, err == nil && len(b) > 0 && len(b) <= 64
		}
	}
	return nil, false
}

// discovered is called from goroutines of pion/mdns.
func (c *mdnsConn) discovered(e mdns.ServiceEvent) {
	b, ok := parseTXT(e.Instance.Text)
	if !ok || !e.Addr.IsValid() {
		return
	}
	from := netip.AddrPortFrom(e.Addr.Unmap(), e.Instance.Port)
	select {
	case c.seen <- announcement{b, from}:
	default:
	}
}

// Announce implements [Conn].
func (c *mdnsConn) Announce(beacon []byte) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.closed {
		return net.ErrClosed
	}
	if c.beacon == nil && c.mdns != nil {
		// Register sends nothing, and UpdateTXT sends only a changed record. So register without the beacon.
		if err := c.mdns.Register(c.service(nil)); err != nil {
			return fmt.Errorf("register the service: %w", err)
		}
	}
	c.beacon = slices.Clone(beacon)
	if c.mdns == nil {
		return nil
	}
	return c.mdns.UpdateTXT(c.name, mdnsService, encodeTXT(beacon))
}

// Receive implements [Conn].
func (c *mdnsConn) Receive(ctx context.Context) ([]byte, netip.AddrPort, error) {
	if err := c.listen(); err != nil {
		return nil, netip.AddrPort{}, err
	}
	select {
	case h := <-c.seen:
		return h.beacon, h.from, nil
	case <-c.ended:
		return nil, netip.AddrPort{}, net.ErrClosed
	case <-ctx.Done():
		return nil, netip.AddrPort{}, ctx.Err()
	}
}

// Query implements [Conn]. Only a query from port 5353 is answered by multicast (RFC 6762, section 6.7), and pion/mdns sends its
// queries from another port.
func (c *mdnsConn) Query() {
	c.mu.Lock()
	s := c.sockets
	c.mu.Unlock()
	question := dnsmessage.Question{Name: dnsmessage.MustNewName(mdnsService + ".local."), Type: dnsmessage.TypePTR, Class: dnsmessage.ClassINET}
	query, _ := (&dnsmessage.Message{Questions: []dnsmessage.Question{question}}).Pack() // the name is valid

	for _, i := range s.interfaces { // errors are expected: an interface may lack an address of the family
		if s.v4 != nil {
			_, _ = s.v4.WriteTo(query, &ipv4.ControlMessage{IfIndex: i.Index}, &net.UDPAddr{IP: net.IPv4(224, 0, 0, 251), Port: 5353})
		}
		if s.v6 != nil {
			_, _ = s.v6.WriteTo(query, &ipv6.ControlMessage{IfIndex: i.Index}, &net.UDPAddr{IP: net.ParseIP("ff02::fb"), Port: 5353})
		}
	}
}

// Close implements [Conn].
func (c *mdnsConn) Close() error {
	c.mu.Lock()
	c.closed = true
	conn := c.mdns
	c.mdns = nil
	c.mu.Unlock()
	c.cancel()
	<-c.ended
	if conn == nil {
		return nil
	}
	return conn.Close()
}

// follow restarts mDNS when the interfaces change, until ctx ends.
func (c *mdnsConn) follow(ctx context.Context, host *netmon.Monitor) {
	defer close(c.ended)
	defer host.Close()
	for period := interfaceInterval; loop.Sleep(ctx, loop.Until(period)) == nil; {
		c.mu.Lock()
		period = loop.Period
		if c.browsing || c.offline {
			period = interfaceInterval
		}
		if c.closed || !host.Changed() || slices.Equal(interfaces(), c.interfaces) {
			c.mu.Unlock()
			continue
		}
		old := c.mdns
		c.mdns = nil
		err := c.open()
		c.mu.Unlock()
		if old != nil {
			_ = old.Close() // its interfaces may no longer exist
		}
		if err != nil {
			c.log.Debug("multicast DNS", "err", err)
		}
	}
}

// interfaces lists the interfaces that are up and the host's addresses. It queries the system only twice, regardless of the
// number of interfaces.
func interfaces() (s []string) {
	list, _ := net.Interfaces() // on error the list is empty
	for _, i := range list {
		if i.Flags&net.FlagUp != 0 {
			s = append(s, fmt.Sprint(i.Index))
		}
	}
	addrs, _ := net.InterfaceAddrs()
	for _, a := range addrs {
		s = append(s, a.String())
	}
	return s
}

// mdnsLoggers forwards the log output of pion/mdns at level Debug.
type mdnsLoggers struct{ log *slog.Logger }

// NewLogger implements [logging.LoggerFactory].
func (l mdnsLoggers) NewLogger(string) logging.LeveledLogger { return mdnsLogger(l) }

type mdnsLogger struct{ log *slog.Logger }

func (mdnsLogger) Trace(string)          {}
func (mdnsLogger) Tracef(string, ...any) {}
func (mdnsLogger) Debug(string)          {}
func (mdnsLogger) Debugf(string, ...any) {}
func (mdnsLogger) Info(string)           {}
func (mdnsLogger) Infof(string, ...any)  {}

func (l mdnsLogger) Warn(s string)             { l.log.Debug("multicast DNS", "said", s) }
func (l mdnsLogger) Warnf(s string, a ...any)  { l.Warn(fmt.Sprintf(s, a...)) }
func (l mdnsLogger) Error(s string)            { l.log.Debug("multicast DNS", "said", s) }
func (l mdnsLogger) Errorf(s string, a ...any) { l.Error(fmt.Sprintf(s, a...)) }

// link is an interface of the host with its addresses.
type link struct {
	net.Interface
	addrs []netip.Addr
}

// Interfaces returns the names of the interfaces that m currently uses. If that is only the loopback interface, m finds only
// gateways on this host.
func (m MDNS) Interfaces() (names []string, err error) {
	chosen, _, err := m.interfaces()
	for _, i := range chosen {
		names = append(names, i.Name)
	}
	return names, err
}

// NeedsJoin reports whether this gateway is undiscoverable from other hosts on lan. That is the case if multicast DNS is off, or
// if it runs only on loopback although the mesh listens on other interfaces.
func NeedsJoin(lan LAN) bool {
	switch lan := lan.(type) {
	case Empty:
		return true
	case MDNS:
		chosen, bound, _ := lan.interfaces() // on error, chosen is empty
		return !bound.IsLoopback() && !slices.ContainsFunc(chosen, func(i net.Interface) bool { return i.Flags&net.FlagLoopback == 0 })
	}
	return false
}

// interfaces returns the interfaces to use and the address of m.Host, which is zero if the mesh listens on all addresses.
func (m MDNS) interfaces() (chosen []net.Interface, bound netip.Addr, err error) {
	if m.Host != "" {
		a, err := net.ResolveUDPAddr("udp", net.JoinHostPort(m.Host, "0"))
		if err != nil {
			return nil, bound, fmt.Errorf("resolve mesh address: %w", err)
		}
		if ip := a.AddrPort().Addr().Unmap().WithZone(""); !ip.IsUnspecified() {
			bound = ip
		}
	}
	all, err := net.Interfaces()
	if err != nil {
		return nil, bound, fmt.Errorf("list interfaces: %w", err)
	}
	var links []link
	for _, i := range all {
		if i.Flags&net.FlagUp == 0 {
			continue
		}
		l := link{Interface: i}
		addrs, _ := i.Addrs() // an interface that has vanished has no addresses
		for _, a := range addrs {
			if p, err := netip.ParsePrefix(a.String()); err == nil {
				l.addrs = append(l.addrs, p.Addr())
			}
		}
		links = append(links, l)
	}
	return chooseInterfaces(links, bound, m.Public), bound, nil
}

// chooseInterfaces returns the permitted interfaces on which the mesh listens, or the loopback interface if there are none.
func chooseInterfaces(links []link, bound netip.Addr, public bool) (chosen []net.Interface) {
	var loopback []net.Interface
	for _, l := range links {
		switch {
		case l.Flags&net.FlagLoopback != 0:
			loopback = append(loopback, l.Interface)
		case len(l.addrs) == 0 || l.Flags&net.FlagMulticast == 0:
		case strings.HasPrefix(l.Name, "gatemesh"): // our own interface, which leads to devices
		case bound.IsValid() && !slices.Contains(l.addrs, bound):
		case public || !isPublicLink(l.addrs):
			chosen = append(chosen, l.Interface)
		}
	}
	if len(chosen) == 0 {
		return loopback
	}
	return chosen
}

// isPublicLink reports whether untrusted hosts may share the network of an interface with these addresses. If the
// interface has IPv4 addresses, its IPv6 addresses are ignored, because private LANs have global IPv6 addresses too.
// Without IPv4, a unique local address marks a private LAN.
func isPublicLink(addrs []netip.Addr) bool {
	var v4, v6 []netip.Addr
	for _, a := range addrs {
		switch {
		case !a.IsGlobalUnicast():
		case a.Is4():
			v4 = append(v4, a)
		default:
			v6 = append(v6, a)
		}
	}
	if len(v4) > 0 {
		return slices.ContainsFunc(v4, isPublic)
	}
	return slices.ContainsFunc(v6, isPublic) && !slices.ContainsFunc(v6, netip.Addr.IsPrivate)
}

// testRanges are for documentation and benchmarks, and exist only in labs (RFC 6890).
var testRanges = []netip.Prefix{
	netip.MustParsePrefix("192.0.2.0/24"), netip.MustParsePrefix("198.51.100.0/24"), netip.MustParsePrefix("203.0.113.0/24"),
	netip.MustParsePrefix("198.18.0.0/15"), netip.MustParsePrefix("2001:db8::/32"),
}

// isPublic reports whether a is a public address. That includes 100.64.0.0/10, which a provider's customers share (RFC 6598).
func isPublic(a netip.Addr) bool {
	return !a.IsPrivate() && !slices.ContainsFunc(testRanges, func(p netip.Prefix) bool { return p.Contains(a) })
}
