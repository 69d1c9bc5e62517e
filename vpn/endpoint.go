package vpn

import (
	"errors"
	"net/netip"
	"sync/atomic"
	"syscall"
	"time"

	"golang.zx2c4.com/wireguard/conn"
)

// endpoint is an address as the bind needs it, with the parts that are compared for each packet. Only single and bare
// change.
type endpoint struct {
	conn.Endpoint
	addr   netip.AddrPort
	src    netip.Addr                    // our address that the device sends to; invalid: not known
	single atomic.Bool                   // send one message at a time, because the kernel refused a batch; the next handshake makes a new endpoint
	bare   atomic.Pointer[conn.Endpoint] // without src, because the kernel refused it; nil: it did not

	via      *channel      // through which messages go; then addr and src are as the proxy sees them. nil: none
	direct   *endpoint     // see Route.Direct; nil: no trial
	trialEnd time.Duration // on the engine's clock
}

// SrcIP implements conn.Endpoint: an endpoint stands for the sender of messages that no socket received from the device.
func (e *endpoint) SrcIP() netip.Addr { return e.src }

func newEndpoint(ep conn.Endpoint) *endpoint {
	if e, ok := ep.(*endpoint); ok {
		return e
	}
	return &endpoint{Endpoint: ep, addr: addrPort(ep), src: ep.SrcIP()}
}

// form is what to pass to the bind.
func (e *endpoint) form() conn.Endpoint {
	if bare := e.bare.Load(); bare != nil {
		return *bare
	}
	return e.Endpoint
}

// unbindSource lets the kernel choose the source address from now on, because sending from src failed: the host may
// have lost the address or its interface. It reports whether that is new, so that it is worth to send again. The
// device's next message sets src again.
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
