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
	inbox1, inbox2 := inbox(t, functions1), inbox(t, functions2)
	for name, bad := range map[string]Datagram{
		"another family":   {[]byte("x"), loopback("::1", port1)},
		"a foreign source": {[]byte("x"), loopback("127.0.0.1", port1).WithSource(netip.MustParseAddr("192.0.2.77"))},
		"too large":        {make([]byte, maxPayload+1), loopback("127.0.0.1", port1)},
		"no endpoint":      {[]byte("x"), nil},
	} {
		source := netip.MustParseAddr("127.0.0.9")
		one := Datagram{[]byte(name), loopback("127.0.0.1", port1)}
		two := Datagram{[]byte("two"), loopback("127.0.0.1", port2).WithSource(source)}
		if n := a.SendBatch([]Datagram{one, two, bad, one}); n != 2 {
			t.Fatalf("%s: SendBatch = %d, want the 2 datagrams before the bad one", name, n)
		}
		if got := next(t, inbox1); got.payload != name {
			t.Errorf("%s: the first port has received %q, want %q", name, got.payload, name)
		}
		if got := next(t, inbox2); got.payload != "two" || got.from.DstIP() != source {
			t.Errorf(`%s: the second port has received %q from %v, want "two" from %v`, name, got.payload, got.from.DstIP(), source)
		}
	}
	a.Close()
	if n := a.SendBatch([]Datagram{{[]byte("x"), loopback("127.0.0.1", port1)}}); n != 0 {
		t.Errorf("after Close, SendBatch = %d, want 0", n)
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
	batch := NewBatch()
	longest := 0
	for len(want) > 0 {
		n, err := sockets[0].Receive(batch)
		if err != nil {
			t.Fatal(err)
		}
		for i, s := range batch[:n] {
			if !bytes.Equal(s.Buffer[:s.N], want[i]) {
				t.Fatalf("datagram %d has arrived changed, with %d of %d bytes", want[i][0], s.N, len(want[i]))
			}
		}
		want = want[n:]
		longest = max(longest, n)
	}
	if longest <= maxBuffers {
		t.Errorf("the longest batch has %d datagrams, want more than %d", longest, maxBuffers)
	}
}
