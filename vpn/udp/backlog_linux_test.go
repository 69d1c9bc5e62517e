package udp

import (
	"net"
	"testing"

	"golang.org/x/sys/unix"

	"gatemesh/internal/testenv"
)

func TestCongestedUntilTheBufferIsHalfEmpty(t *testing.T) {
	b, _, port := openBind(t, 1)
	var err error
	b.open.Load().v4[0].raw.Control(func(fd uintptr) { _, err = unix.GetsockoptInt(int(fd), unix.SOL_SOCKET, unix.SO_MEMINFO) })
	if err != nil {
		testenv.Missing(t, "this test needs the socket option SO_MEMINFO: %v", err)
	}
	if err := b.open.Load().v4[0].conn.SetReadBuffer(200 << 10); err != nil {
		t.Fatal(err)
	}
	sender, err := net.DialUDP("udp4", nil, &net.UDPAddr{IP: net.IPv4(127, 0, 0, 1), Port: int(port)})
	if err != nil {
		t.Fatal(err)
	}
	defer sender.Close()
	for range 2000 { // more than the buffer holds
		sender.Write([]byte{0})
	}
	sockets := b.SegmentSockets()[0]
	reads := 0
	for batch := NewSegments()[:1]; reads == 0 || sockets[0].Congested(); reads++ {
		if _, err := sockets[0].Receive(batch); err != nil {
			t.Fatal(err)
		}
	}
	if reads < 50 {
		t.Errorf("a full buffer was congested for %d reads, want at least 50", reads)
	}
}
