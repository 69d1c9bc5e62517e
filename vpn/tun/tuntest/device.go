// Package tuntest provides devices for the tests of data planes.
package tuntest

import (
	"context"
	"math/rand/v2"
	"net/netip"
	"strings"
	"sync"
	"testing"
	"time"

	wgtun "golang.zx2c4.com/wireguard/tun"
	"gvisor.dev/gvisor/pkg/buffer"
	"gvisor.dev/gvisor/pkg/tcpip"
	"gvisor.dev/gvisor/pkg/tcpip/adapters/gonet"
	"gvisor.dev/gvisor/pkg/tcpip/header"
	"gvisor.dev/gvisor/pkg/tcpip/link/channel"
	"gvisor.dev/gvisor/pkg/tcpip/network/ipv4"
	"gvisor.dev/gvisor/pkg/tcpip/network/ipv6"
	"gvisor.dev/gvisor/pkg/tcpip/stack"
	"gvisor.dev/gvisor/pkg/tcpip/transport/icmp"
	"gvisor.dev/gvisor/pkg/tcpip/transport/tcp"
	"gvisor.dev/gvisor/pkg/tcpip/transport/udp"
)

// Device is the TCP/IP stack of a VPN device. It writes its packets to a data plane's TUN, and reads the replies from
// there, as the engine would do for the device.
type Device struct {
	tun     wgtun.Device
	Stack   *stack.Stack
	link    *channel.Endpoint
	capture func(toDevice bool, packet []byte) // called by two goroutines; nil: none
	ctx     context.Context
	cancel  context.CancelFunc
	wg      sync.WaitGroup
}

// NewDevice starts a stack with the given addresses on the TUN dev. capture, if not nil, sees each packet. The caller
// closes dev, and then calls Stop.
func NewDevice(t testing.TB, dev wgtun.Device, mtu int, capture func(bool, []byte), addresses ...netip.Addr) *Device {
	d := &Device{
		tun:     dev,
		link:    channel.New(4096, uint32(mtu), ""),
		capture: capture,
		Stack: stack.New(stack.Options{
			NetworkProtocols: []stack.NetworkProtocolFactory{
				ipv4.NewProtocolWithOptions(ipv4.Options{AllowExternalLoopbackTraffic: true}),
				ipv6.NewProtocolWithOptions(ipv6.Options{AllowExternalLoopbackTraffic: true}),
			},
			TransportProtocols: []stack.TransportProtocolFactory{
				tcp.NewProtocol, udp.NewProtocol, icmp.NewProtocol4, icmp.NewProtocol6,
			},
		}),
	}
	d.ctx, d.cancel = context.WithCancel(context.Background())
	if err := d.Stack.CreateNIC(1, d.link); err != nil {
		t.Fatal(err)
	}
	for _, a := range addresses {
		protocol, _ := NetworkOf(a)
		err := d.Stack.AddProtocolAddress(1, tcpip.ProtocolAddress{
			Protocol:          protocol,
			AddressWithPrefix: tcpip.AddrFromSlice(a.AsSlice()).WithPrefix(),
		}, stack.AddressProperties{})
		if err != nil {
			t.Fatal(err)
		}
	}
	d.Stack.SetRouteTable([]tcpip.Route{
		{Destination: header.IPv4EmptySubnet, NIC: 1}, {Destination: header.IPv6EmptySubnet, NIC: 1},
	})
	d.wg.Go(d.send)
	d.wg.Go(d.receive)
	return d
}

// NetworkOf returns the protocol number and the name of the family of a.
func NetworkOf(a netip.Addr) (tcpip.NetworkProtocolNumber, string) {
	if a.Is4() {
		return header.IPv4ProtocolNumber, "IPv4"
	}
	return header.IPv6ProtocolNumber, "IPv6"
}

// send carries packets from the device's stack to the tun.Device.
func (d *Device) send() {
	for {
		p := d.link.ReadContext(d.ctx)
		if p == nil {
			return
		}
		b := make([]byte, 16, 16+p.Size())
		for _, s := range p.AsSlices() {
			b = append(b, s...)
		}
		p.DecRef()
		if d.capture != nil {
			d.capture(false, b[16:])
		}
		if _, err := d.tun.Write([][]byte{b}, 16); err != nil {
			return
		}
	}
}

// receive carries packets from the tun.Device to the device's stack, until it is closed.
func (d *Device) receive() {
	bufs := make([][]byte, d.tun.BatchSize())
	for i := range bufs {
		bufs[i] = make([]byte, 16+1<<16)
	}
	sizes := make([]int, len(bufs))
	for {
		n, err := d.tun.Read(bufs, sizes, 16)
		if err != nil {
			return
		}
		for i, b := range bufs[:n] {
			packet := b[16 : 16+sizes[i]]
			if d.capture != nil {
				d.capture(true, packet)
			}
			p := stack.NewPacketBuffer(stack.PacketBufferOptions{Payload: buffer.MakeWithData(packet)})
			if packet[0]>>4 == 4 {
				d.link.InjectInbound(header.IPv4ProtocolNumber, p)
			} else {
				d.link.InjectInbound(header.IPv6ProtocolNumber, p)
			}
			p.DecRef()
		}
	}
}

// Stop ends the device; its tun.Device must be closed already.
func (d *Device) Stop() {
	d.cancel()
	d.wg.Wait()
	d.Stack.Destroy()
	d.link.Close()
}

// Dial connects from the device, and gives up after 20 s.
func (d *Device) Dial(to netip.AddrPort) (*gonet.TCPConn, error) {
	return d.DialWithin(to, 20*time.Second)
}

// DialWithin is Dial with another time limit.
func (d *Device) DialWithin(to netip.AddrPort, limit time.Duration) (*gonet.TCPConn, error) {
	ctx, cancel := context.WithTimeout(context.Background(), limit)
	defer cancel()
	protocol, _ := NetworkOf(to.Addr())
	return gonet.DialContextTCP(ctx, d.Stack,
		tcpip.FullAddress{NIC: 1, Addr: tcpip.AddrFromSlice(to.Addr().AsSlice()), Port: to.Port()}, protocol)
}

// RandomBytes returns the same n bytes each time.
func RandomBytes(n int) []byte {
	b := make([]byte, n)
	rand.NewChaCha8([32]byte{1}).Read(b)
	return b
}

// Log collects a log. It is safe for concurrent use.
type Log struct {
	mu sync.Mutex // guards the fields below
	b  strings.Builder
}

// Write implements io.Writer.
func (s *Log) Write(p []byte) (int, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.b.Write(p)
}

// String returns what was written.
func (s *Log) String() string {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.b.String()
}
