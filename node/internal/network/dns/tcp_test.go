package dns

import (
	"context"
	"encoding/binary"
	"io"
	"sync"
	"testing"
	"time"

	"gvisor.dev/gvisor/pkg/tcpip"
	"gvisor.dev/gvisor/pkg/tcpip/adapters/gonet"
	"gvisor.dev/gvisor/pkg/tcpip/faketime"
	"gvisor.dev/gvisor/pkg/tcpip/network/ipv4"
	"gvisor.dev/gvisor/pkg/tcpip/transport/tcp"
)

// newFrozenStack returns a stack whose timers never fire.
func newFrozenStack(t *testing.T) *tcpStack {
	t.Helper()
	s, err := newTCPStack(faketime.NewManualClock())
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(s.close)
	return s
}

// With Nagle's algorithm, a client that writes the length first holds back the query until the length is acknowledged.
func TestACKsAreNotDelayed(t *testing.T) {
	server, client := newFrozenStack(t), newFrozenStack(t)
	nagle := tcpip.TCPDelayEnabled(true)
	if err := client.stack.SetTransportProtocolOption(tcp.ProtocolNumber, &nagle); err != nil {
		t.Fatal(err)
	}
	var wg sync.WaitGroup
	defer wg.Wait()
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	wg.Go(func() { server.sendAll(ctx, client.receive) })
	wg.Go(func() { client.sendAll(ctx, server.receive) })

	from := tcpip.FullAddress{NIC: 1, Addr: tcpip.AddrFrom4([4]byte{10, 0, 0, 2})}
	to := tcpip.FullAddress{NIC: 1, Addr: tcpip.AddrFrom4([4]byte{10, 0, 0, 1}), Port: port}
	dialed, err := gonet.DialTCPWithBind(ctx, client.stack, from, to, ipv4.ProtocolNumber)
	if err != nil {
		t.Fatal(err)
	}
	context.AfterFunc(ctx, func() { server.listener.Close(); dialed.Close() })
	accepted, err := server.listener.Accept()
	if err != nil {
		t.Fatal(err)
	}
	context.AfterFunc(ctx, func() { accepted.Close() })

	const query = "query"
	for i := range 50 { // gVisor never delays a connection's first ACKs, so one round is not enough
		// A failed write makes the next read fail.
		_ = binary.Write(dialed, binary.BigEndian, uint16(len(query)))
		_, _ = io.WriteString(dialed, query)
		if _, err := readMessage(accepted, maxDatagram); err != nil {
			t.Fatalf("read query %d (was the ACK of its length delayed?): %v", i, err)
		}
		_ = writeMessage(accepted, []byte("answer"))
		if _, err := readMessage(dialed, maxDatagram); err != nil {
			t.Fatalf("read answer %d: %v", i, err)
		}
	}
}
