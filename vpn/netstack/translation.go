package netstack

import (
	"net"
	"net/netip"
	"time"

	"gatemesh/vpn/packet"
)

// reportInterval is the time after which a UDP flow that sends is reported again. The receiver may have forgotten the
// flow in a pause.
const reportInterval = 5 * time.Second

// TranslationFunc is told about a new TCP connection of a device, and repeatedly about a UDP flow. If it wants to know
// from which address and port the host sends the flow, it calls source before it returns. That may take a few system
// calls, and returns zero if it fails. The function must not block.
type TranslationFunc func(protocol uint8, device, remote netip.AddrPort, source func() netip.AddrPort)

// ReportTranslations sets the function that is told about each new flow; nil: none. It must be called before the first
// Write.
func (u *Stack) ReportTranslations(report TranslationFunc) { u.translated = report }

// reportSocket reports a flow that is sent from a connected socket.
func (u *Stack) reportSocket(protocol uint8, device, remote netip.AddrPort, host net.Conn) {
	if u.translated == nil {
		return
	}
	u.translated(protocol, device, remote, func() netip.AddrPort {
		local, _ := netip.ParseAddrPort(host.LocalAddr().String())
		return local
	})
}

// reportDatagrams reports a UDP flow that is sent from the socket s. That socket is not connected, and so has no
// address of its own. Connecting another socket shows which address the host chooses, and sends nothing.
func (u *Stack) reportDatagrams(device, remote netip.AddrPort, s socket) {
	bound, ok := s.(interface{ port() uint16 })
	if !ok || u.translated == nil {
		return
	}
	u.translated(packet.ProtocolUDP, device, remote, func() netip.AddrPort {
		port := bound.port()
		if port == 0 {
			return netip.AddrPort{}
		}
		c, err := net.DialUDP("udp", nil, net.UDPAddrFromAddrPort(remote))
		if err != nil {
			return netip.AddrPort{}
		}
		defer c.Close()
		return netip.AddrPortFrom(c.LocalAddr().(*net.UDPAddr).AddrPort().Addr().Unmap(), port)
	})
}
