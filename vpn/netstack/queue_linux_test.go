package netstack

import (
	"bytes"
	"net"
	"net/netip"
	"runtime"
	"slices"
	"testing"

	"gvisor.dev/gvisor/pkg/tcpip/header"

	"gatemesh/vpn/packet"
	"gatemesh/vpn/tun"
	"gatemesh/vpn/tun/tuntest"
)

// openFlow sends a datagram from a device's port to a new server. It returns the server, and the source that the server
// has seen.
func (r *rawUserspace) openFlow(device netip.AddrPort) (server *net.UDPConn, mapped netip.AddrPort) {
	r.t.Helper()
	server, at := listenOnHost(r.t, packet.ByFamily(device.Addr(), server4, server6).Addr())
	r.Write([][]byte{packet.Datagram(device, at, []byte("hello"))}, 0)
	return server, expectData(r.t, server, []byte("hello"))
}

// readBatch returns the packets of one read into n buffers.
func readBatch(t *testing.T, r tun.Reader, n int) [][]byte {
	t.Helper()
	bufs := slices.Collect(slices.Chunk(make([]byte, n*tun.DefaultMTU), tun.DefaultMTU))
	sizes := make([]int, n)
	n, err := r.Read(bufs, sizes, 0)
	if err != nil {
		t.Fatal(err)
	}
	for i := range n {
		bufs[i] = bufs[i][:sizes[i]]
	}
	return bufs[:n]
}

func TestWholeDatagramsBypassTheStack(t *testing.T) {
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
		var ids []uint16
		for range 2 {
			r.Write(up, 0)
			server.WriteToUDPAddrPort(payload, mapped)
			r.Read(down, sizes, 0)
			expectData(t, server, payload)
			ids = append(ids, header.IPv4(down[0]).ID())
			if want := packet.AppendDatagram(nil, at, from, ids[len(ids)-1], 0, payload); !bytes.Equal(down[0], want) {
				t.Errorf("the device gets %x, want %x", down[0][:48], want[:48])
			}
		}
		if !bytes.Equal(down[0], withChecksums(down[0])) {
			t.Errorf("a checksum is wrong in %x", down[0][:48])
		}
		if device.Is4() && ids[0] == ids[1] {
			t.Errorf("two datagrams have the identification %d", ids[0])
		}
		ip := r.stack.Stats().IP
		if n := ip.PacketsReceived.Value() + ip.PacketsSent.Value(); n > 0 {
			t.Errorf("%s: the stack has handled %d packets, want none", device, n)
		}
	}
}

func TestSocketsNeedNoGoroutines(t *testing.T) {
	if !onOwnHost(t) {
		return
	}
	r := newRawUserspace(t)
	_, at := listenOnHost(t, server4.Addr())
	before := runtime.NumGoroutine()
	for port := range uint16(2 * mappingsEach) {
		r.Write([][]byte{packet.Datagram(netip.AddrPortFrom(device4, 1+port), at, nil)}, 0)
	}
	if n := r.udp.sockets.inUse(); n != mappingsEach {
		t.Errorf("the device has %d sockets, want its limit of %d", n, mappingsEach)
	}
	if n := runtime.NumGoroutine() - before; n > 10 {
		t.Errorf("%d sockets have added %d goroutines, want at most 10", mappingsEach, n)
	}
	r.Close()
	if n := len(r.queueOf(device4).poller.sockets); n > 0 {
		t.Errorf("%d sockets are polled after Close, want none", n)
	}
}

func TestFragmentsAndWholeDatagramsStayInOrder(t *testing.T) {
	if !onOwnHost(t) {
		return
	}
	for _, device := range []netip.Addr{device4, device6} {
		r := newRawUserspace(t)
		server, mapped := r.openFlow(netip.AddrPortFrom(device, 1000))
		var payloads [][]byte
		for _, size := range slices.Repeat([]int{10, 3000, 20, 30}, 6) {
			payloads = append(payloads, tuntest.RandomBytes(size))
			sendTo(t, server, payloads[len(payloads)-1], mapped)
		}
		var packets [][]byte
		for len(packets) < 6*(3+3) { // 3,000 bytes make three fragments
			for _, pkt := range readBatch(t, r, 16) {
				packets = append(packets, reversed(pkt))
			}
		}
		r.Write(packets, 0)
		for _, payload := range payloads {
			expectData(t, server, payload)
		}
	}
}

// reversed swaps source and destination in a UDP packet or fragment. The checksums stay valid.
func reversed(pkt []byte) []byte {
	swap := func(b []byte) { copy(b, slices.Concat(b[len(b)/2:], b[:len(b)/2])) }
	if header.IPVersion(pkt) == header.IPv4Version {
		swap(pkt[12:20])
		if header.IPv4(pkt).FragmentOffset() == 0 {
			swap(pkt[20:24])
		}
		return pkt
	}
	swap(pkt[8:40])
	if header.IPv6(pkt).NextHeader() == packet.ProtocolUDP {
		swap(pkt[40:44])
	} else if header.IPv6Fragment(pkt[40:]).FragmentOffset() == 0 {
		swap(pkt[48:52])
	}
	return pkt
}

func TestFloodedSocketDelaysNoOtherPacket(t *testing.T) {
	if !onOwnHost(t) {
		return
	}
	r := newRawUserspace(t)
	flooder, flooded := r.openFlow(netip.AddrPortFrom(device4, 1000))
	server, mapped := r.openFlow(netip.AddrPortFrom(device4, 1001))
	for range 100 {
		sendTo(t, flooder, []byte("flood"), flooded)
	}
	readBatch(t, r, 4)
	sendTo(t, server, []byte("call"), mapped)
	r.Write([][]byte{tcpSYN(device4, netip.AddrPortFrom(gateway4, 80))}, 0)
	await(t, "the reset that refuses the connection", func() bool { return !r.queueOf(device4).segments.IsEmpty() })
	packets := readBatch(t, r, 64)
	if !slices.ContainsFunc(packets, func(p []byte) bool { return string(packet.Payload(p)) == "call" }) {
		t.Error("the datagram of another socket waits behind the flood")
	}
	if !slices.ContainsFunc(packets, func(p []byte) bool { return header.IPv4(p).Protocol() == packet.ProtocolTCP }) {
		t.Error("TCP waits behind the flood")
	}
}

func TestStrangersDatagramsDelayNoPacket(t *testing.T) {
	if !onOwnHost(t) {
		return
	}
	r := newRawUserspace(t)
	_, mapped := r.openFlow(netip.AddrPortFrom(device4, 1000))
	stranger, _ := listenOnHost(t, server4.Addr())
	for range 10 * batchLength {
		sendTo(t, stranger, []byte("flood"), mapped)
	}
	r.Write([][]byte{echoRequest(device4, gateway4)}, 0)
	readBatch(t, r, 4)
	if !r.queueOf(device4).poller.receive() {
		t.Error("the echo reply has waited for the end of the flood")
	}
}

func TestPingsDelayNoDatagram(t *testing.T) {
	if !onOwnHost(t) {
		return
	}
	r := newRawUserspace(t)
	server, mapped := r.openFlow(netip.AddrPortFrom(device4, 1000))
	r.Write(slices.Repeat([][]byte{echoRequest(device4, gateway4)}, 100), 0)
	sendTo(t, server, []byte("call"), mapped)
	if first := readBatch(t, r, 4)[0]; string(packet.Payload(first)) != "call" {
		t.Error("the datagram waits behind the echo replies")
	}
}

func TestDevicesHaveDifferentReaders(t *testing.T) {
	if !onOwnHost(t) {
		return
	}
	r := newRawUserspace(t)
	readers := r.Readers(8)
	device := device4
	for range readers {
		server, mapped := r.openFlow(netip.AddrPortFrom(device, 1000))
		sendTo(t, server, []byte("answer"), mapped)
		r.Write([][]byte{tcpSYN(device, netip.AddrPortFrom(gateway4, 80))}, 0)
		device = device.Next()
	}
	for i, reader := range readers {
		packets := readBatch(t, reader, 1)
		packets = append(packets, readBatch(t, reader, 1)...)
		if a, b := header.IPv4(packets[0]), header.IPv4(packets[1]); a.DestinationAddress() != b.DestinationAddress() {
			t.Errorf("reader %d has packets for %s and %s, want both for one device", i, a.DestinationAddress(), b.DestinationAddress())
		}
	}
}
