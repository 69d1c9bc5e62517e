package vpn

import (
	"errors"
	"net/netip"
	"sync/atomic"
	"syscall"
	"time"

	"golang.zx2c4.com/wireguard/conn"
)

// endpoint wraps a conn.Endpoint and caches the fields that are compared for each packet. Only single and bare are mutable.
type endpoint struct {
	conn.Endpoint
	addr   netip.AddrPort
	src    netip.Addr                    // our address that the device sends to; invalid: not known
	single atomic.Bool                   // the kernel refused a batch: send messages one by one until the next handshake
	bare   atomic.Pointer[conn.Endpoint] // the endpoint without src, once the kernel has refused src; else nil

	via      *channel      // the proxy channel, or nil; if set, addr and src are as the proxy sees them
	direct   *endpoint     // see Route.Direct; nil: no trial
	trialEnd time.Duration // on the engine's clock
}

// SrcIP implements conn.Endpoint, so that an endpoint can be the sender of proxied or injected messages.
func (e *endpoint) SrcIP() netip.Addr { return e.src }

func newEndpoint(ep conn.Endpoint) *endpoint {
	if e, ok := ep.(*endpoint); ok {
		return e
	}
	return &endpoint{Endpoint: ep, addr: addrPort(ep), src: ep.SrcIP()}
}

// form returns the conn.Endpoint to pass to the bind.
func (e *endpoint) form() conn.Endpoint {
	if bare := e.bare.Load(); bare != nil {
		return *bare
	}
	return e.Endpoint
}

// unbindSource lets the kernel choose the source address after sending from src failed: the host may have lost the address or
// its interface. It reports whether anything changed, so that a retry is worthwhile. The device's next message sets src again.
func (g *Gateway) unbindSource(e *endpoint) bool {
	if !e.src.IsValid() || e.bare.Load() != nil {
		return false
	}
	bare, err := g.parseEndpoint(e.addr)
	if err != nil {
		return false
	}
	e.bare.Store(&bare)
	e.single.Store(false) // the source may have been the reason why a batch was refused
	return true
}

// sourceRefused reports whether the kernel may have refused a message because of its source address.
func sourceRefused(err error) bool {
	for _, refusal := range [...]error{syscall.EINVAL, syscall.ENODEV, syscall.EADDRNOTAVAIL, syscall.ENETUNREACH, syscall.EHOSTUNREACH} {
		if errors.Is(err, refusal) {
			return true
		}
	}
	return false
}

// addrPort is the destination of an endpoint, with IPv4-mapped addresses as IPv4. It does not allocate for endpoints
// that are based on netip.AddrPort, like those of conn.StdNetBind.
func addrPort(ep conn.Endpoint) netip.AddrPort {
	if e, ok := ep.(*endpoint); ok {
		return e.addr
	}
	if e, ok := ep.(interface {
		Addr() netip.Addr
		Port() uint16
	}); ok {
		return netip.AddrPortFrom(e.Addr().Unmap(), e.Port())
	}
	a, err := netip.ParseAddrPort(ep.DstToString())
	if err != nil {
		return netip.AddrPortFrom(ep.DstIP().Unmap(), 0)
	}
	return netip.AddrPortFrom(a.Addr().Unmap(), a.Port())
}
