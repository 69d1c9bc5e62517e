package session

import (
	"context"
	"net"
	"net/netip"
	"slices"
	"strconv"
	"sync/atomic"
	"time"

	"gatemesh/cluster"
	"gatemesh/vpn"
)

// A client keeps the source of the last authentic message as its endpoint. So a gateway that writes to a device first must
// do so from an address that works wherever the dialled address does. Otherwise it writes through the device's front.
// Only IPv4 is considered: IPv6 is rarely translated.

const (
	publicReview  = time.Minute
	publicTimeout = 2 * time.Second // of a lookup
)

// addressKind describes a gateway's public address. The zero value is a global address of its host, or an unknown address.
type addressKind uint8

const (
	privateAddress    addressKind = 1 << iota // it works only within one network
	translatedAddress                         // a NAT or a balancer has it; a new flow of the gateway may leave from another
)

// carrierNAT is the shared address space of RFC 6598.
var carrierNAT = netip.MustParsePrefix("100.64.0.0/10")

func isPrivate(a netip.Addr) bool {
	return a.IsPrivate() || a.IsLoopback() || a.IsLinkLocalUnicast() || carrierNAT.Contains(a)
}

// isDurable reports whether a gateway with this kind of address may write to a device first. dialledPrivate describes the
// device's endpoint; pinhole means that the device has opened the flow, so that a NAT restores the public address.
func (k addressKind) isDurable(dialledPrivate, pinhole bool) bool {
	if private := k&privateAddress != 0; private != dialledPrivate {
		return dialledPrivate
	}
	return k&translatedAddress == 0 || pinhole
}

// publicAddress is what a gateway has found out about its own public address.
type publicAddress struct {
	kind   addressKind
	source netip.Addr // to send from; invalid: the kernel chooses
	port   uint16     // 0: not known
}

// classify describes the public address of a gateway. addrs are those of its host part.
func classify(addrs, virtual []netip.Addr, port uint16, isLocal func(netip.Addr) bool) publicAddress {
	var p publicAddress
	for _, a := range addrs {
		if a = a.Unmap(); !a.Is4() || a.IsLoopback() {
			continue
		}
		if p = (publicAddress{port: port}); isPrivate(a) {
			p.kind = privateAddress
		}
		if slices.Contains(virtual, a) {
			return p
		}
		if isLocal(a) {
			if !isPrivate(a) {
				p.source = a
			}
			return p
		}
		p.kind |= translatedAddress
	}
	return p
}

// ownPublic keeps this gateway's publicAddress.
type ownPublic struct {
	wakeup  chan struct{} // capacity 1
	record  atomic.Pointer[cluster.Gateway]
	current atomic.Pointer[publicAddress]
}

// setRecord takes this gateway's record from the store.
func (o *ownPublic) setRecord(g cluster.Gateway) {
	if old := o.record.Swap(&g); old == nil || old.Public != g.Public || !slices.Equal(old.Virtual, g.Virtual) {
		wake(o.wakeup)
	}
}

// publicLoop follows this gateway's public address. A name that does not resolve changes nothing.
func (m *Manager) publicLoop(ctx context.Context) error {
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-m.public.wakeup:
		case <-time.After(publicReview):
		}
		if g := m.public.record.Load(); g != nil {
			if addrs, port, err := m.resolvePublic(ctx, g.Public); err == nil {
				m.public.current.Store(new(classify(addrs, g.Virtual, port, m.cfg.IsLocal)))
			}
		}
	}
}

func (m *Manager) resolvePublic(ctx context.Context, endpoint string) ([]netip.Addr, uint16, error) {
	if at, err := netip.ParseAddrPort(endpoint); err == nil {
		return []netip.Addr{at.Addr()}, at.Port(), nil
	}
	host, service, err := net.SplitHostPort(endpoint)
	if err != nil {
		return nil, 0, err
	}
	port, _ := strconv.ParseUint(service, 10, 16) // checked when it was set
	ctx, cancel := context.WithTimeout(ctx, publicTimeout)
	defer cancel()
	addrs, err := m.cfg.Resolve(ctx, "ip", host)
	return addrs, uint16(port), err
}

// addressKindOf returns the kind of a living gateway's public address.
func (m *Manager) addressKindOf(n cluster.Node) addressKind {
	if n != m.self {
		r, _ := m.peers.report(n)
		return r.Address
	}
	p := m.public.current.Load()
	if p == nil {
		return 0
	}
	if port := m.engine.Port(); p.port != 0 && port != 0 && p.port != port {
		return p.kind | translatedAddress
	}
	return p.kind
}

// dialsPrivate reports whether the endpoint in a device's file is private. If the file has no address, its front's counts.
func (m *Manager) dialsPrivate(k cluster.Key, front cluster.Node) bool {
	if a, _ := m.store.Access(k); a.Endpoint.Is4() { // the device may just have been removed
		return isPrivate(a.Endpoint)
	}
	return m.addressKindOf(front)&privateAddress != 0
}

// mayLead reports whether a gateway may write first to a device that its front sees at an address.
func (m *Manager) mayLead(n cluster.Node, k cluster.Key, front cluster.Node, seen netip.AddrPort) bool {
	kind := m.addressKindOf(n)
	if kind == 0 || !seen.Addr().Is4() {
		return true
	}
	_, open := m.paths.address(k, n)
	return kind.isDurable(m.dialsPrivate(k, front), open)
}

// directTo returns the route without a proxy to a device at an address.
func (m *Manager) directTo(k cluster.Key, front cluster.Node, at netip.AddrPort) vpn.Route {
	r := vpn.Route{Addr: at}
	if p := m.public.current.Load(); p != nil && p.source.IsValid() && at.Addr().Is4() && !m.dialsPrivate(k, front) {
		r.Local = p.source
	}
	return r
}

// withDirect adds the trial of the direct way to a route through a proxy.
func (m *Manager) withDirect(k cluster.Key, r vpn.Route, at netip.AddrPort) vpn.Route {
	r.Direct, r.DirectLocal = at, m.directTo(k, r.Proxy, at).Local
	return r
}

// isLastResort reports whether a device that sends to an address of a front has nothing to lose by following any gateway.
func (m *Manager) isLastResort(front cluster.Node, local netip.Addr) bool {
	if m.lives(front) {
		return false
	}
	virtual, _ := m.cfg.Virtual.Lookup(local)
	return len(virtual.Next) == 0
}
