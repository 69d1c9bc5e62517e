package mesh

import (
	"cmp"
	"context"
	"crypto/rand"
	"encoding/binary"
	"errors"
	"net"
	"net/netip"
	"regexp"
	"slices"
	"time"

	"gatemesh/internal/loop"
	"gatemesh/internal/netmon"
)

// Network opens sockets. [System] uses the operating system; package meshtest has an in-memory implementation. Methods
// may be called concurrently.
type Network interface {
	// ListenPacket opens a UDP socket at addr, [host]:port.
	ListenPacket(addr string) (net.PacketConn, error)
	// Listen opens a TCP listener at addr, [host]:port.
	Listen(addr string) (net.Listener, error)
	// Dial opens a TCP connection, or fails when ctx is done. A link-local address may be given without a zone. The
	// same is true for the destination of a UDP packet.
	Dial(ctx context.Context, addr netip.AddrPort) (net.Conn, error)
	// Source returns the local address that the system uses to reach the given destination. It returns the zero Addr if
	// there is no route.
	Source(to netip.Addr) netip.Addr
	// Addrs returns the addresses at which other hosts may reach this host, with their prefix lengths, the most likely
	// address first. Loopback and container bridge addresses are omitted.
	Addrs() []netip.Prefix
	// Local reports whether the address belongs to this host.
	Local(a netip.Addr) bool
}

// System is the network of the operating system.
var System Network = system{}

type system struct{}

// maxPayload is the maximum payload of a TCP segment or a datagram, in bytes. With headers it fits the minimum IPv6 MTU
// of 1,280. Tunnels between gateways often drop larger packets without an ICMP error.
const maxPayload = 1200

// KeepaliveIdle is the time between the TCP keepalives on an idle connection of [System]. It is long because most
// connections of a large cluster are idle.
const KeepaliveIdle = time.Minute

// keepalive ends a join or a login 150 s after its peer has died. On links, heartbeats detect that much earlier.
var keepalive = net.KeepAliveConfig{Enable: true, Idle: KeepaliveIdle, Interval: 10 * time.Second, Count: 9}

func (system) ListenPacket(addr string) (net.PacketConn, error) {
	conn, err := net.ListenPacket("udp", addr)
	if u, ok := conn.(*net.UDPConn); ok {
		return linkConn{u}, nil
	}
	return conn, err
}

func (system) Listen(addr string) (net.Listener, error) {
	c := net.ListenConfig{KeepAliveConfig: keepalive, Control: limitSegments}
	c.SetMultipathTCP(false) // Go enables MPTCP on listeners by default, but most kernels refuse TCP_MAXSEG with MPTCP
	return c.Listen(context.Background(), "tcp", addr)
}

func (system) Dial(ctx context.Context, addr netip.AddrPort) (net.Conn, error) {
	d := net.Dialer{KeepAliveConfig: keepalive, Control: limitSegments}
	return dialAny(ctx, d, onLinks(addr))
}

// Local implements [Network].
func (system) Local(a netip.Addr) bool {
	addrs, err := net.InterfaceAddrs()
	if err != nil {
		return true // unknown: assume no change
	}
	for _, n := range addrs {
		if n, ok := n.(*net.IPNet); ok {
			if ip, _ := netip.AddrFromSlice(n.IP); ip.Unmap() == a {
				return true
			}
		}
	}
	return false
}

// Source implements [Network]. It connects a UDP socket, which sends nothing, to let the routing
// table choose.
func (system) Source(to netip.Addr) netip.Addr {
	conn, err := net.DialUDP("udp", nil, net.UDPAddrFromAddrPort(netip.AddrPortFrom(to, 9)))
	if err != nil {
		return netip.Addr{}
	}
	defer conn.Close()
	local, ok := conn.LocalAddr().(*net.UDPAddr)
	if !ok {
		return netip.Addr{}
	}
	return local.AddrPort().Addr().Unmap().WithZone("")
}

// Addrs implements [Network]. The source address of the default route comes first, regardless of its interface's name.
func (s system) Addrs() []netip.Prefix {
	all := rankedAddrs()
	// Documentation addresses (RFC 5737, RFC 3849) are reached by the default route.
	for _, anywhere := range []string{"192.0.2.1", "2001:db8::1"} {
		a := s.Source(netip.MustParseAddr(anywhere))
		if !a.IsGlobalUnicast() {
			continue
		}
		first := netip.PrefixFrom(a, a.BitLen())
		if i := indexAddr(all, a); i >= 0 {
			first = all[i]
			all = slices.Delete(all, i, i+1)
		}
		return slices.Insert(all, 0, first)
	}
	return all
}

// indexAddr returns the index of the address in a result of Addrs, or -1 if it is absent.
func indexAddr(addrs []netip.Prefix, a netip.Addr) int {
	return slices.IndexFunc(addrs, func(p netip.Prefix) bool { return p.Addr() == a })
}

// rankedAddrs returns the usable addresses of the interfaces that are up, by descending addrRank.
func rankedAddrs() (all []netip.Prefix) {
	cards, _ := net.Interfaces() // on error there are no addresses
	rank := map[netip.Prefix]int{}
	for _, c := range cards {
		if c.Flags&net.FlagUp == 0 || innerInterface.MatchString(c.Name) {
			continue
		}
		addrs, _ := c.Addrs()
		for _, a := range addrs {
			p, _ := netip.ParsePrefix(a.String())
			if r := addrRank(c.Name, c.Flags, p.Addr()); r > 0 {
				all, rank[p] = append(all, p), r
			}
		}
	}
	slices.SortStableFunc(all, func(a, b netip.Prefix) int { return cmp.Compare(rank[b], rank[a]) })
	return all
}

var (
	// innerInterface matches the names of interfaces that lead to containers, virtual machines and devices. Their
	// addresses are not unique: other hosts use the same ones.
	innerInterface = regexp.MustCompile(
		`^(docker|br-[0-9a-f]{12}$|veth|virbr|vmnet|vboxnet|cni|podman|lxc|lxd|incus|flannel|cali|cilium|kube-|gatemesh)`)
	tunnelInterface = regexp.MustCompile(`^(tun|tap|wg|utun)`)
)

// addrRank ranks an address by how likely it is reachable from the LAN: IPv4 before IPv6, physical interfaces before
// tunnels. 0 means unusable.
func addrRank(name string, flags net.Flags, ip netip.Addr) int {
	within := flags&(net.FlagPointToPoint|net.FlagLoopback) != 0 || tunnelInterface.MatchString(name)
	r := 0
	switch {
	case within && !ip.IsGlobalUnicast():
	case ip.IsLinkLocalUnicast() && ip.Is6():
		r = 3
	case ip.IsLinkLocalUnicast():
		r = 4
	case ip.IsGlobalUnicast() && ip.Is6():
		r = 5
	case ip.IsGlobalUnicast():
		r = 6
	}
	if r > 0 && !within {
		r += 6
	}
	return r
}

// A link-local IPv6 address is valid on one network link only (RFC 4007), and a socket needs its zone. Gateways
// exchange such addresses without zones, because interface names differ between hosts. So a dial or a packet to such an
// address is tried on all interfaces; at most one reaches the peer.

// maxLinks limits the number of interfaces to try.
const maxLinks = 16

var errNoLink = errors.New("no interface for a link-local address")

// onLinks returns the addresses to try for a destination. For a link-local IPv6 address without a zone, it returns one
// copy per interface, with that interface as the zone. Any other address is returned unchanged.
func onLinks(a netip.AddrPort) []netip.AddrPort {
	ip := a.Addr()
	if !ip.Is6() || !ip.IsLinkLocalUnicast() || ip.Zone() != "" {
		return []netip.AddrPort{a}
	}
	var all []netip.AddrPort
	for _, link := range links() {
		all = append(all, netip.AddrPortFrom(ip.WithZone(link), a.Port()))
	}
	return all
}

// links returns the names of the interfaces that have a link-local IPv6 address.
func links() (names []string) {
	cards, err := net.Interfaces()
	if err != nil {
		return nil
	}
	for _, c := range cards {
		addrs, err := c.Addrs()
		if err != nil || c.Flags&net.FlagUp == 0 || len(names) == maxLinks {
			continue
		}
		if slices.ContainsFunc(addrs, func(a net.Addr) bool {
			n, ok := a.(*net.IPNet)
			return ok && n.IP.To4() == nil && n.IP.IsLinkLocalUnicast()
		}) {
			names = append(names, c.Name)
		}
	}
	return names
}

// dialAny dials all addrs at once and returns the first TCP connection.
func dialAny(ctx context.Context, d net.Dialer, addrs []netip.AddrPort) (net.Conn, error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	type result struct {
		conn net.Conn
		err  error
	}
	results := make(chan result, len(addrs))
	for _, a := range addrs {
		go func() {
			conn, err := d.DialContext(ctx, "tcp", a.String())
			results <- result{conn, err}
		}()
	}
	var first net.Conn
	err := errNoLink
	for i := range addrs {
		r := <-results
		switch {
		case r.err == nil && first == nil:
			first = r.conn
			cancel()
		case r.err == nil:
			r.conn.Close()
		case i == 0:
			err = r.err
		default:
			err = errors.Join(err, r.err)
		}
	}
	if first != nil {
		return first, nil
	}
	return nil, err
}

// linkConn is a UDP socket that can send to link-local addresses without a zone.
type linkConn struct{ *net.UDPConn }

// WriteTo implements [net.PacketConn].
func (c linkConn) WriteTo(b []byte, to net.Addr) (n int, err error) {
	u, ok := to.(*net.UDPAddr)
	if !ok {
		return c.UDPConn.WriteTo(b, to)
	}
	err = &net.OpError{Op: "write", Net: "udp", Addr: to, Err: errNoLink}
	sent := false
	for _, a := range onLinks(u.AddrPort()) {
		if n, err = c.WriteToUDPAddrPort(b, a); err == nil {
			sent = true
		}
	}
	if sent {
		return len(b), nil
	}
	return n, err
}

const (
	addrCheckInterval = time.Second // how often the host's addresses are read
	// A routable address is replaced only after addrChecks consecutive checks have chosen the same new address. While
	// an interface is being reconfigured, it may briefly have no address or a different address.
	addrChecks = 3
)

var errAddrChanged = errors.New("address of this gateway changed")

// Addrs are the host addresses that a gateway uses. If Config.Listen names an address, that address is used. Otherwise
// the fields follow the host's current addresses, and hold 127.0.0.1 until the host has a network.
type Addrs struct {
	Local   netip.AddrPort // where the mesh listens, on the network that leads to the members
	Default netip.Addr     // where other clients most likely reach the host
	Fixed   bool           // Config.Listen names the address
	Missing bool           // the host no longer has the address in Local, or has no network yet
}

// Addrs returns the addresses of the host that are in use now.
func (m *Mesh) Addrs() Addrs {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.own
}

// chooseAddr returns the address that should replace the current address. The host parameter is the result of
// Network.Addrs, and toMembers holds the source addresses of the routes to the members.
func chooseAddr(current netip.Addr, host []netip.Prefix, toMembers []netip.Addr) netip.Addr {
	good := slices.DeleteFunc(slices.Clone(host), func(p netip.Prefix) bool {
		return !p.Addr().IsGlobalUnicast() || !slices.Contains(toMembers, p.Addr())
	})
	if len(good) == 0 {
		good = host[:min(len(host), 1)]
	}
	switch {
	case len(good) == 0, current.IsGlobalUnicast() && !good[0].Addr().IsGlobalUnicast():
		return current // the current address may come back
	case indexAddr(host, current) >= 0 &&
		slices.ContainsFunc(good, func(p netip.Prefix) bool { return p.Contains(current) }):
		return current
	}
	return good[0].Addr()
}

// debouncedAddr is an address that changes only after the new value has been stable for addrChecks checks.
type debouncedAddr struct {
	addr, next netip.Addr
	checks     int // number of consecutive checks that chose the address in next
}

func (s *debouncedAddr) propose(a netip.Addr) {
	if a != s.next {
		s.next, s.checks = a, 0
	}
	if s.checks++; s.checks >= addrChecks || !s.addr.IsGlobalUnicast() {
		s.addr = a
	}
}

// hostFollower reselects the gateway's addresses when the host's addresses change. It prefers an address on the network
// that leads to the members. Even so, it does not reselect when another member's address changes. If it did, gateway A
// could switch to B's network while B switches to A's, forever.
type hostFollower struct {
	network  Network
	members  func() []netip.AddrPort // may be nil
	borrowed func(netip.Addr) bool   // may be nil
	bound    netip.AddrPort

	host             []netip.Prefix // the host's addresses at the last check
	unchanged        int            // number of checks since the host's addresses changed
	local, byDefault debouncedAddr
}

func newHostFollower(cfg Config, bound netip.AddrPort) *hostFollower {
	loopback := debouncedAddr{addr: netip.AddrFrom4([4]byte{127, 0, 0, 1})}
	return &hostFollower{
		network:   cfg.Network,
		members:   cfg.KnownAddrs,
		borrowed:  cfg.Borrowed,
		bound:     bound,
		local:     loopback,
		byDefault: loopback,
	}
}

// check returns the addresses to use now, and whether the host's addresses have changed since the last call.
func (f *hostFollower) check() (own Addrs, changed bool) {
	host := f.network.Addrs()
	if f.borrowed != nil {
		host = slices.DeleteFunc(host, func(p netip.Prefix) bool { return f.borrowed(p.Addr()) })
	}
	f.unchanged++
	if changed = !slices.Equal(host, f.host); changed {
		f.host, f.unchanged = host, 0
	}
	if a := f.bound.Addr(); a.IsValid() && !a.IsUnspecified() {
		return Addrs{Local: f.bound, Default: a, Fixed: true, Missing: !a.IsLoopback() && !f.network.Local(a)}, changed
	}
	// check twice after a change, because routes appear later than addresses
	if f.unchanged < 2 || f.local.next != f.local.addr {
		f.local.propose(chooseAddr(f.local.addr, host, f.sourcesToMembers()))
	}
	f.byDefault.propose(chooseAddr(f.byDefault.addr, host, nil))
	return Addrs{
		Local: netip.AddrPortFrom(f.local.addr, f.bound.Port()), Default: f.byDefault.addr,
		Missing: indexAddr(host, f.local.next) < 0,
	}, changed
}

func (f *hostFollower) sourcesToMembers() (sources []netip.Addr) {
	if f.members == nil {
		return nil
	}
	for _, a := range f.members() {
		sources = append(sources, f.network.Source(a.Addr()))
	}
	return sources
}

// watchAddr updates Addr and Addrs when the host's addresses change.
func (m *Mesh) watchAddr(ctx context.Context) error {
	var host *netmon.Monitor // nil: the addresses are read each time
	if m.cfg.Network == System {
		host = netmon.Poll()
		defer host.Close()
	}
	for wait, quiet := addrCheckInterval, 0; loop.Sleep(ctx, wait) == nil; quiet++ {
		own, changed := m.Addrs(), false
		if host.Changed() {
			quiet = 0
		}
		if quiet <= addrChecks {
			own, changed = m.follower.check()
		}
		wait = addrCheckInterval
		if quiet > addrChecks && m.IsSingleGateway() && !own.Missing {
			wait = loop.Until(loop.Period)
		}
		m.mu.Lock()
		changed = changed || own != m.own
		m.own = own
		m.mu.Unlock()
		if to := cmp.Or(m.cfg.Advertise(), own.Local); to != m.Addr() {
			if err := m.changeAddr(to); err != nil {
				return err
			}
			changed = true
		}
		if changed {
			m.cfg.AddrsChanged()
		}
	}
	return ctx.Err()
}

// changeAddr advertises a new address. It closes all links, so that their replacements announce the address, and
// restarts serf under a new name.
func (m *Mesh) changeAddr(to netip.AddrPort) error {
	boot, err := newBoot()
	if err != nil {
		return err
	}
	m.mu.Lock()
	m.addr, m.gossipBoot = to, boot
	m.started++ // if this machine is a clone, the original is the earlier process
	m.mu.Unlock()
	loop.Wake(m.addrChanged) // if a restart is already pending, it uses the new address
	for _, l := range m.links() {
		l.close(errAddrChanged)
	}
	return nil
}

// currentAddr returns the advertised address and the boot number in this gateway's serf name.
func (m *Mesh) currentAddr() (netip.AddrPort, uint64) {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.addr, m.gossipBoot
}

// newBoot returns a random boot number, which identifies a process or an instance of serf.
func newBoot() (uint64, error) {
	var b [8]byte
	if _, err := rand.Read(b[:]); err != nil {
		return 0, err
	}
	return binary.BigEndian.Uint64(b[:]), nil
}
