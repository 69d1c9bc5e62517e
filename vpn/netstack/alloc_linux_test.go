// With the race detector, sync.Pool drops items at random, and the writes to the stack then allocate.
//go:build !race

package netstack

import (
	"net"
	"net/netip"
	"testing"

	"gatemesh/vpn/packet"
	"gatemesh/vpn/tun"
	"gatemesh/vpn/tun/tuntest"
)

func TestWholeDatagramsDoNotAllocate(t *testing.T) {
	if !onOwnHost(t) {
		return
	}
	for _, device := range []netip.Addr{device4, device6} {
		r := newRawUserspace(t)
		from := netip.AddrPortFrom(device, 1000)
		server, mapped := r.openFlow(from)
		at := server.LocalAddr().(*net.UDPAddr).AddrPort()
		payload := tuntest.RandomBytes(tun.DefaultMTU - len(packet.Datagram(from, at, nil)))
		up := [][]byte{packet.Datagram(from, at, payload)}
		down := [][]byte{make([]byte, tun.DefaultMTU)}
		sizes := []int{0}
		n := testing.AllocsPerRun(20, func() {
			r.Write(up, 0)
			server.WriteToUDPAddrPort(payload, mapped)
			r.Read(down, sizes, 0)
		})
		if n > 0 {
			t.Errorf("%s: %v allocations for a datagram and its answer, want none", device, n)
		}
		expectData(t, server, payload)
	}
}
