package udp

import (
	"bytes"
	"net/netip"
	"testing"

	"gatemesh/internal/testenv"
)

func loopback(host string, port uint16) *Endpoint {
	return &Endpoint{AddrPort: netip.AddrPortFrom(netip.MustParseAddr(host), port)}
}

func TestSendBatchStopsAtWhatItCannotSend(t *testing.T) {
	testenv.NeedSourceAddresses(t)
	a, _, _ := openBind(t, 2)
	_, functions1, port1 := openBind(t, 1)
	_, functions2, port2 := openBind(t, 1)
	got1, got2 := inbox(t, functions1), inbox(t, functions2)
	for name, bad := range map[string]Datagram{
		"another family":   {[]byte("x"), loopback("::1", port1)},
		"a foreign source": {[]byte("x"), loopback("127.0.0.1", port1).WithSource(netip.MustParseAddr("192.0.2.77"))},
		"too large":        {make([]byte, maxPayload+1), loopback("127.0.0.1", port1)},
		"no endpoint":      {[]byte("x"), nil},
	} {
		source := netip.MustParseAddr("127.0.0.9")
		one, two := Datagram{[]byte(name), loopback("127.0.0.1", port1)}, Datagram{[]byte("two"), loopback("127.0.0.1", port2).WithSource(source)}
		if n := a.SendBatch([]Datagram{one, two, bad, one}); n != 2 {
			t.Fatalf("%s: %d sent", name, n)
		}
		if x, y := next(t, got1), next(t, got2); x.payload != name || y.payload != "two" || y.from.DstIP() != source {
			t.Errorf("%s: got %q, and %q from %v", name, x.payload, y.payload, y.from.DstIP())
		}
	}
	a.Close()
	if n := a.SendBatch([]Datagram{{[]byte("x"), loopback("127.0.0.1", port1)}}); n != 0 {
		t.Errorf("a closed bind sent %d", n)
	}
}

// A batch grows beyond its buffers, and no datagram overwrites another or is cut short.
func TestReceiveMakesLongBatches(t *testing.T) {
	a, _, _ := openBind(t, 1)
	b, _, port := openBind(t, 1)
	sockets := b.SegmentSockets()[0]
	var want [][]byte
	for i := range 80 {
		size := 100 + i
		if i == 20 || i == 28 { // both would go into the same buffer
			size = 40_000
		}
		want = append(want, bytes.Repeat([]byte{byte(i)}, size))
		if err := a.Send(want[i:], loopback("127.0.0.1", port)); err != nil {
			t.Fatal(err)
		}
	}
	batch, longest := NewBatch(), 0
	for len(want) > 0 {
		n, err := sockets[0].Receive(batch)
		if err != nil {
			t.Fatal(err)
		}
		for i, s := range batch[:n] {
			if !bytes.Equal(s.Buffer[:s.N], want[i]) {
				t.Fatalf("datagram %d has changed; %d bytes", want[i][0], s.N)
			}
		}
		want, longest = want[n:], max(longest, n)
	}
	if longest <= maxBuffers {
		t.Errorf("the longest batch has %d datagrams", longest)
	}
}
