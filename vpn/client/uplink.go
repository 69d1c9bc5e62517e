package client

import (
	"context"
	"errors"
	"net"
	"net/netip"
	"slices"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"
	"golang.zx2c4.com/wireguard/conn"
	"golang.zx2c4.com/wireguard/device"

	"gatemesh/vpn/client/host"
	"gatemesh/vpn/udp"
)

// All that the client sends outside the tunnel leaves through an uplink: datagrams, TCP connections and DNS queries.
// Normally the host's routes decide. If no gateway answers that way, the client tries the other interfaces that have a
// default route. On an uplink without IPv4 it sends to IPv4 addresses through NAT64.
//
// The client changes no route to choose an uplink: the host's network manager owns the default routes, and a probe of
// the preferred uplink must run while the tunnel uses another.

// nameServerGap is how long a lookup waits for one source before it also asks the next.
const nameServerGap = 400 * time.Millisecond

// uplink is an uplink of the host, as one pass of the search uses it. Its methods may be called concurrently.
type uplink struct {
	host.Uplink
	client *Client
	// pass selects the source of names that is asked first, and one of several NAT64 prefixes. An answer may be stale
	// or forged, so each pass of the search trusts another source.
	pass int

	discovering chan struct{} // capacity 1; held during the discovery of nat64
	nat64       atomic.Pointer[netip.Prefix]
}

// readUplinks returns the host's uplinks for a pass of the search. The first is the uplink at which the routes decide.
func (a *Client) readUplinks(pass int) (all []*uplink) {
	for _, u := range a.options.Uplinks() {
		all = append(all, &uplink{Uplink: u, client: a, pass: pass, discovering: make(chan struct{}, 1)})
	}
	return all
}

// uplink returns the uplink that carries the tunnel, or that the search is trying.
func (a *Client) uplink() *uplink { return a.udp.current.Load() }

// refreshUplink reads the current uplink again after a change of the network. If it is gone, the routes decide.
func (a *Client) refreshUplink() {
	before := a.uplink()
	all := a.readUplinks(before.pass)
	u := all[max(0, slices.IndexFunc(all, func(u *uplink) bool { return u.Name == before.Name }))]
	u.nat64.Store(before.nat64.Load()) // if the prefix has changed too, a new search finds that
	a.udp.current.Store(u)
}

// otherUplinks returns the host's uplinks except the current one.
func (a *Client) otherUplinks() []*uplink {
	current := a.uplink()
	return slices.DeleteFunc(a.readUplinks(current.pass), func(u *uplink) bool { return u.Name == current.Name })
}

// lookup resolves a host name, like [net.Resolver.LookupNetIP]. The host's resolver is not enough: a local cache sends
// its own queries into a full tunnel, even while the tunnel is dead, and it may answer with an expired address
// meanwhile.
func (u *uplink) lookup(ctx context.Context, network, name string) ([]netip.Addr, error) {
	var sources []func(context.Context) ([]netip.Addr, error)
	add := func(lookup func(ctx context.Context, network, host string) ([]netip.Addr, error)) {
		sources = append(sources, func(ctx context.Context) ([]netip.Addr, error) { return lookup(ctx, network, name) })
	}
	add(u.client.options.Lookup)
	inTunnel := u.client.store.State().Config.DNS // the host's configuration may list them while the tunnel is up
	for _, server := range u.NameServers {
		if !slices.Contains(inTunnel, server) {
			add(u.resolverAt(server).LookupNetIP)
		}
	}
	first := u.pass
	if u.Index != 0 { // the host's resolver uses another uplink
		first++
	}
	found, failures := firstOf(ctx, nameServerGap, nil, rotate(sources, first%len(sources))...)
	if failures != nil {
		return nil, failures[0]
	} else if len(found) == 0 {
		return nil, &net.DNSError{Err: "no address", Name: name}
	}
	return found[:min(len(found), maxAddresses)], nil
}

func (u *uplink) resolverAt(server netip.Addr) *net.Resolver {
	dial := func(ctx context.Context, network string, to netip.AddrPort) (net.Conn, error) {
		return u.Dial(ctx, network, to.String())
	}
	return host.NewResolver(func() []netip.Addr { return []netip.Addr{server} }, dial)
}

// dial opens a TCP connection to HOST:PORT, without a proxy. If the lookup of HOST fails or is slow, dial also tries
// the addresses of the last lookup.
func (u *uplink) dial(ctx context.Context, address string) (net.Conn, error) {
	name, portText, err := net.SplitHostPort(address)
	port, badPort := parseNumber(portText)
	if err := errors.Join(err, badPort); err != nil {
		return nil, err
	}
	if ip, err := netip.ParseAddr(name); err == nil {
		return u.dialAny(ctx, []netip.Addr{ip}, port)
	}
	attempts := []dialFunc{func(ctx context.Context) (net.Conn, error) {
		found, err := u.lookup(ctx, "ip", name)
		if err != nil {
			return nil, err
		}
		return u.dialAny(ctx, found, port)
	}}
	if state := u.client.store.State(); state.cachedFor(name) != nil {
		attempts = append(attempts, func(ctx context.Context) (net.Conn, error) {
			return u.dialAny(ctx, state.cachedFor(name), port)
		})
	}
	return firstConnection(ctx, lookupGrace, attempts...)
}

// dialAny connects to the first of the addresses that answers (RFC 8305).
func (u *uplink) dialAny(ctx context.Context, addrs []netip.Addr, port uint16) (net.Conn, error) {
	direct := u.client.options.Dialer.Direct
	if u.Index != 0 {
		direct = u.Dial
	}
	var attempts []dialFunc
	for _, ip := range addrs {
		attempts = append(attempts, func(ctx context.Context) (net.Conn, error) {
			u.discoverNAT64(ctx, ip.Unmap())
			return direct(ctx, "tcp", netip.AddrPortFrom(u.translate(ip.Unmap()), port).String())
		})
	}
	for _, ip := range addrs {
		if u.NeedsNAT64(ip.Unmap()) { // a policy route may lead there
			attempts = append(attempts, func(ctx context.Context) (net.Conn, error) {
				return direct(ctx, "tcp", netip.AddrPortFrom(ip.Unmap(), port).String())
			})
		}
	}
	return firstConnection(ctx, attemptGap, attempts...)
}

// cachedFor returns the addresses that the last lookups of a host name have found, for any port.
func (s *State) cachedFor(name string) (all []netip.Addr) {
	for endpoint, addrs := range s.Resolved {
		if host, _, _ := net.SplitHostPort(endpoint); host == name { // only valid endpoints are resolved
			for _, a := range addrs {
				all = append(all, a.Addr())
			}
		}
	}
	return distinct(all)
}

// nat64Name has only the IPv4 addresses in nat64Addresses, so its IPv6 addresses are synthetic, and show the prefix
// (RFC 7050).
const nat64Name = "ipv4only.arpa."

var (
	nat64Addresses  = []netip.Addr{netip.MustParseAddr("192.0.0.170"), netip.MustParseAddr("192.0.0.171")}
	wellKnownPrefix = netip.MustParsePrefix("64:ff9b::/96") // RFC 6052, section 2.1
)

// discoverNAT64 looks up the uplink's NAT64 prefix, if that is needed to reach the given address and is not known yet.
// Without an answer it assumes the well-known prefix, because the host may use a name server without DNS64. In every
// third pass it assumes instead that there is no NAT64, because the host may have a policy route for IPv4.
func (u *uplink) discoverNAT64(ctx context.Context, to netip.Addr) {
	if !u.NeedsNAT64(to) {
		return
	}
	select {
	case u.discovering <- struct{}{}:
		defer func() { <-u.discovering }()
	case <-ctx.Done():
		return
	}
	if u.nat64.Load() != nil {
		return
	}
	limited, cancel := context.WithTimeout(ctx, lookupGrace<<min(u.pass, 2)) // shorter than a round
	defer cancel()
	found, _ := u.lookup(limited, "ip6", nat64Name)
	if ctx.Err() != nil {
		return
	}
	prefixes := nat64Prefixes(found)
	if len(prefixes) == 0 {
		// an odd period, because even and odd passes differ
		prefixes = []netip.Prefix{wellKnownPrefix, {}, wellKnownPrefix}
	}
	u.nat64.Store(&prefixes[u.pass%len(prefixes)])
}

// nat64Prefixes returns the prefixes that the IPv6 addresses of nat64Name reveal. It compares whole addresses, so a
// prefix that happens to contain 192.0.0.170 is not mistaken for a shorter one.
func nat64Prefixes(answers []netip.Addr) (prefixes []netip.Prefix) {
	for _, answer := range answers {
		for _, bits := range []int{96, 64, 56, 48, 40, 32} { // RFC 6052, section 2.2
			p, _ := answer.Prefix(bits) // zero for an IPv4 address
			if answer.Is6() && answer.IsGlobalUnicast() && !answer.Is4In6() &&
				slices.ContainsFunc(nat64Addresses, func(known netip.Addr) bool { return embed(p, known) == answer }) {
				prefixes = append(prefixes, p)
				break
			}
		}
	}
	return distinct(prefixes)
}

// embed returns the IPv6 address that stands for an IPv4 address under a masked NAT64 prefix (RFC 6052, section 2.2).
func embed(prefix netip.Prefix, ipv4 netip.Addr) netip.Addr {
	const reserved = 8 // this byte stays zero
	ip := prefix.Addr().As16()
	i := prefix.Bits() / 8
	for _, b := range ipv4.As4() {
		if i == reserved {
			i++
		}
		ip[i] = b
		i++
	}
	return netip.AddrFrom16(ip)
}

// translate returns the address at which the uplink reaches a. Call discoverNAT64 first.
func (u *uplink) translate(a netip.Addr) netip.Addr {
	if prefix := u.nat64.Load(); prefix != nil && prefix.IsValid() && u.NeedsNAT64(a) {
		return embed(*prefix, a)
	}
	return a
}

// uplinkBind is a UDP bind that sends through the current uplink.
type uplinkBind struct {
	conn.Bind
	current atomic.Pointer[uplink]
	probe   atomic.Pointer[uplinkProbe] // nil: none is running
}

// uplinkProbe sends the handshake initiations for one peer through another uplink than the current one.
type uplinkProbe struct {
	peer   device.CookieChecker // recognizes the initiations by their mac1
	uplink *uplink
}

// probeThrough sends the initiations for a peer through u, until the returned function is called.
func (b *uplinkBind) probeThrough(u *uplink, peer key) (end func()) {
	p := &uplinkProbe{uplink: u}
	p.peer.Init(device.NoisePublicKey(peer))
	b.probe.Store(p)
	return func() { b.probe.Store(nil) }
}

// Send implements conn.Bind.
func (b *uplinkBind) Send(messages [][]byte, to conn.Endpoint) (err error) {
	u := b.current.Load()
	if p := b.probe.Load(); p != nil && isInitiation(messages[0]) && p.peer.CheckMAC1(messages[0]) {
		u = p.uplink
	}
	if ip := u.translate(to.DstIP()); ip != to.DstIP() {
		addr, _ := netip.ParseAddrPort(to.DstToString()) // endpoints have this form
		if to, err = b.ParseEndpoint(netip.AddrPortFrom(ip, addr.Port()).String()); err != nil {
			return err
		}
	}
	if bind, ok := b.Bind.(udp.InterfaceBind); ok {
		return bind.SendThrough(messages, to, u.Index)
	}
	return b.Bind.Send(messages, to)
}

type dialFunc = func(context.Context) (net.Conn, error)

// firstConnection is firstOf for connections. If all attempts fail, it returns the error of the first.
func firstConnection(ctx context.Context, gap time.Duration, attempts ...dialFunc) (net.Conn, error) {
	c, failures := firstOf(ctx, gap, closeUnused, attempts...)
	if failures != nil {
		return nil, failures[0]
	}
	return c, nil
}

func closeUnused(c net.Conn) { _ = c.Close() } // nothing was sent

// firstOf returns the result of the first attempt that succeeds, or else the error of each attempt. An attempt begins
// when another has failed, or when the duration gap has passed since the last began. Later successes go to the function
// discard, unless that is nil. There must be an attempt.
func firstOf[T any](
	ctx context.Context, gap time.Duration, discard func(T), attempts ...func(context.Context) (T, error),
) (T, []error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	var group errgroup.Group
	var winner atomic.Pointer[T]
	failures := make([]error, len(attempts))
	ended := make(chan struct{}, len(attempts))
	for i, attempt := range attempts {
		if i > 0 {
			select {
			case <-ended:
			case <-time.After(gap):
			}
		}
		if winner.Load() != nil {
			break
		}
		group.Go(func() error {
			defer func() { ended <- struct{}{} }()
			result, err := attempt(ctx)
			failures[i] = err
			if err == nil && winner.CompareAndSwap(nil, &result) {
				cancel()
			} else if err == nil && discard != nil {
				discard(result)
			}
			return nil
		})
	}
	_ = group.Wait() // the goroutines return no errors
	if result := winner.Load(); result != nil {
		return *result, nil
	}
	return *new(T), failures
}
