package bench

import (
	"context"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"net/netip"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"
	"gvisor.dev/gvisor/pkg/buffer"
	"gvisor.dev/gvisor/pkg/tcpip"
	"gvisor.dev/gvisor/pkg/tcpip/adapters/gonet"
	"gvisor.dev/gvisor/pkg/tcpip/header"
	"gvisor.dev/gvisor/pkg/tcpip/link/channel"
	"gvisor.dev/gvisor/pkg/tcpip/network/ipv4"
	"gvisor.dev/gvisor/pkg/tcpip/stack"
	"gvisor.dev/gvisor/pkg/tcpip/transport/icmp"
	"gvisor.dev/gvisor/pkg/tcpip/transport/tcp"

	"gatemesh/internal/loop"
)

const (
	hostsNIC        = 1
	hostsMTU        = 1280
	hostsQueue      = 512                    // packets
	downloadGap     = 250 * time.Millisecond // time between two downloads in the company
	downloadTimeout = 2 * time.Second
	maxDownload     = 32 << 10 // bytes
)

// companyHosts is the TCP/IP stack of the demo's devices, and of the servers behind its routers. The stack is in
// memory. Each packet leaves it through the tunnel of the device that has the packet's source address.
type companyHosts struct {
	stack   *stack.Stack
	link    *channel.Endpoint
	tunnels map[tcpip.Address]*fleetDevice // by source address; constant once run has begun
}

// newCompanyHosts returns a stack without addresses. The caller must close it.
func newCompanyHosts() (*companyHosts, error) {
	h := &companyHosts{
		stack: stack.New(stack.Options{
			NetworkProtocols:   []stack.NetworkProtocolFactory{ipv4.NewProtocol},
			TransportProtocols: []stack.TransportProtocolFactory{tcp.NewProtocol, icmp.NewProtocol4},
		}),
		link:    channel.New(hostsQueue, hostsMTU, ""),
		tunnels: map[tcpip.Address]*fleetDevice{},
	}
	if err := h.stack.CreateNIC(hostsNIC, h.link); err != nil {
		h.close()
		return nil, fmt.Errorf("create the interface of the simulated hosts: %s", err)
	}
	h.stack.AddRoute(tcpip.Route{Destination: header.IPv4EmptySubnet, NIC: hostsNIC})
	return h, nil
}

func (h *companyHosts) close() { h.stack.Destroy() }

// receive takes a packet from a device's tunnel. It does not retain the packet.
func (h *companyHosts) receive(packet []byte) {
	p := stack.NewPacketBuffer(stack.PacketBufferOptions{Payload: buffer.MakeWithData(packet)})
	defer p.DecRef()
	h.link.InjectInbound(ipv4.ProtocolNumber, p)
}

// attach gives the stack the addresses of the devices and the servers, and returns the servers' listeners, which end
// with the stack. The devices are in the order of companyDevices.
func (h *companyHosts) attach(devices []*fleetDevice) (listeners []net.Listener, err error) {
	for i, c := range companyDevices() {
		if err := h.addAddress(devices[i].address, devices[i]); err != nil {
			return nil, err
		}
		for _, server := range []netip.AddrPort{wikiServer, fileServer, buildServer, stockServer} {
			if !c.lan.Contains(server.Addr()) {
				continue
			}
			if err := h.addAddress(server.Addr(), devices[i]); err != nil {
				return nil, err
			}
			l, err := gonet.ListenTCP(h.stack, fullAddress(server), ipv4.ProtocolNumber)
			if err != nil {
				return nil, fmt.Errorf("start a simulated server: %w", err)
			}
			listeners = append(listeners, l)
		}
	}
	return listeners, nil
}

func (h *companyHosts) addAddress(a netip.Addr, tunnel *fleetDevice) error {
	address := tcpip.AddrFrom4(a.As4())
	h.tunnels[address] = tunnel
	own := tcpip.ProtocolAddress{Protocol: ipv4.ProtocolNumber, AddressWithPrefix: address.WithPrefix()}
	if err := h.stack.AddProtocolAddress(hostsNIC, own, stack.AddressProperties{}); err != nil {
		return fmt.Errorf("give a simulated host the address %s: %s", a, err)
	}
	return nil
}

func fullAddress(a netip.AddrPort) tcpip.FullAddress {
	return tcpip.FullAddress{Addr: tcpip.AddrFrom4(a.Addr().As4()), Port: a.Port()}
}

// run serves the listeners and lets the devices use their servers, until ctx is done.
func (h *companyHosts) run(ctx context.Context, devices []*fleetDevice, listeners []net.Listener) {
	var g errgroup.Group
	g.Go(func() error { h.transmit(ctx); return nil })
	for _, l := range listeners {
		context.AfterFunc(ctx, func() { _ = l.Close() })
		g.Go(func() error { serveDownloads(l); return nil })
	}
	company := companyDevices()
	for loop.Sleep(ctx, downloadGap) == nil {
		i := rand.IntN(len(company))
		if servers := company[i].servers; len(servers) > 0 {
			h.download(ctx, devices[i].address, servers[rand.IntN(len(servers))])
		}
	}
	_ = g.Wait() // the goroutines return no errors
}

// transmit sends the stack's packets into the tunnels, until ctx is done.
func (h *companyHosts) transmit(ctx context.Context) {
	for p := h.link.ReadContext(ctx); p != nil; p = h.link.ReadContext(ctx) {
		packet := slices.Concat(p.AsSlices()...)
		p.DecRef()
		if tunnel := h.tunnels[header.IPv4(packet).SourceAddress()]; tunnel != nil {
			tunnel.Send(packet)
		}
	}
}

// serveDownloads sends some bytes on each connection, until the listener is closed.
func serveDownloads(l net.Listener) {
	content := make([]byte, maxDownload)
	for {
		c, err := l.Accept()
		if err != nil {
			return
		}
		_, _ = c.Write(content[:1+rand.IntN(maxDownload)]) // fits into the socket's buffer; the client may be gone
		_ = c.Close()
	}
}

// download reads what a server sends. It ignores failures, because a visitor may have changed the rules.
func (h *companyHosts) download(ctx context.Context, from netip.Addr, server netip.AddrPort) {
	ctx, cancel := context.WithTimeout(ctx, downloadTimeout)
	defer cancel()
	local := fullAddress(netip.AddrPortFrom(from, 0))
	c, err := gonet.DialTCPWithBind(ctx, h.stack, local, fullAddress(server), ipv4.ProtocolNumber)
	if err != nil {
		return
	}
	context.AfterFunc(ctx, func() { _ = c.Close() })
	_, _ = io.Copy(io.Discard, c)
}
