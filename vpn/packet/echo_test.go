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
			name   string
			packet []byte
			mtu    int
			ok     bool
		}{
			{"a reply", reply, 0, true},
			{"too big", tooBig, 1280, true},
			{"the request", request, 0, false},
			{"unreachable", Unreachable(request, 0), 0, false},
		} {
			id, mtu, ok := EchoResponse(c.packet)
			if ok != c.ok || mtu != c.mtu {
				f.Errorf("%v: EchoResponse(%s) = MTU %d, %v; want %d, %v", src, c.name, mtu, ok, c.mtu, c.ok)
			}
			if ok && id != 0x01020304 {
				f.Errorf("%v: EchoResponse(%s) has the ID %#x, want that of the request", src, c.name, id)
			}
			f.Add(c.packet)
		}
	}
	f.Fuzz(func(t *testing.T, packet []byte) {
		if _, mtu, _ := EchoResponse(packet); mtu < 0 || mtu > 0xffff {
			t.Errorf("EchoResponse has the MTU %d, want 0 to 65535", mtu)
		}
	})
}
