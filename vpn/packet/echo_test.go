package packet

import (
	"bytes"
	"net/netip"
	"testing"

	"gatemesh/vpn/vpntest"
)

func FuzzEchoResponse(f *testing.F) {
	for _, pair := range [][2]string{{"100.64.0.0", "192.0.2.1"}, {"fd00::2", "2001:db8::1"}} {
		src, dst := netip.MustParseAddr(pair[0]), netip.MustParseAddr(pair[1])
		request := EchoRequest(src, dst, 0x01020304, 101, 16)[16:]
		reply := vpntest.EchoReply(request, dst)
		if want := vpntest.EchoRequest(src, dst, 0x0102, 0x0304, make([]byte, 53)); src.Is6() && !bytes.Equal(request[40:], want[40:]) {
			f.Errorf("request %x, want %x", request, want)
		}
		tooBig := vpntest.Packet(dst, src, ProtocolICMP, append([]byte{3, 4, 6: 5, 7: 0}, request[:28]...))
		if src.Is6() {
			tooBig = vpntest.Packet(dst, src, ProtocolICMPv6, append([]byte{2, 0, 6: 5, 7: 0}, request...))
		}
		for _, c := range []struct {
			packet []byte
			mtu    int
			ok     bool
		}{{reply, 0, true}, {tooBig, 1280, true}, {request, 0, false}, {Unreachable(request, 0), 0, false}} {
			if id, mtu, ok := EchoResponse(c.packet); ok != c.ok || mtu != c.mtu || (ok && id != 0x01020304) {
				f.Errorf("%x: %#x, %d, %v", c.packet, id, mtu, ok)
			}
			f.Add(c.packet)
		}
	}
	f.Fuzz(func(t *testing.T, packet []byte) {
		if _, mtu, _ := EchoResponse(packet); mtu < 0 || mtu > 0xffff {
			t.Errorf("MTU %d", mtu)
		}
	})
}
