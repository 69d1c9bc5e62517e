package vpntest

import (
	"bytes"
	"errors"
	"net"
	"net/netip"
	"os"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"golang.zx2c4.com/wireguard/conn"
)

var (
	hostA = netip.MustParseAddr("192.0.2.1")
	hostB = netip.MustParseAddr("192.0.2.2")
)

// socket opens a Bind. The function returns the datagrams that have arrived since its last call.
func socket(t *testing.T, n *Internet, at netip.AddrPort) (*Bind, func() []Datagram) {
	t.Helper()
	b := n.Bind(at.Addr())
	b.Batch = 4
	fns, port, err := b.Open(at.Port())
	if err != nil || (at.Port() != 0 && port != at.Port()) {
		t.Fatalf("Open(%d) = %d, %v; want that port", at.Port(), port, err)
	}
	t.Cleanup(func() { b.Close() })
	bufs := [][]byte{make([]byte, 100), make([]byte, 100), make([]byte, 100), make([]byte, 100)}
	sizes := make([]int, 4)
	eps := make([]conn.Endpoint, 4)
	return b, func() (got []Datagram) {
		synctest.Wait()
		for len(b.queue) > 0 {
			n, err := fns[0](bufs, sizes, eps)
			if err != nil {
				t.Fatal(err)
			}
			for i := range n {
				got = append(got, Datagram{From: eps[i].(*Endpoint).AddrPort, To: b.Local(), Payload: bytes.Clone(bufs[i][:sizes[i]])})
			}
		}
		return got
	}
}

func TestInternet(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := NewInternet(1)
		a, fromB := socket(t, n, netip.AddrPortFrom(hostA, 1))
		b, fromA := socket(t, n, netip.AddrPortFrom(hostB, 0))
		taps := 0
		n.Tap(func(Datagram) { taps++ })
		// send sends two datagrams from a to b, several times, and returns how many arrive.
		send := func(times int) int {
			ep, err := a.ParseEndpoint(b.Local().String())
			if err != nil {
				t.Fatal(err)
			}
			for range times {
				if err := a.Send([][]byte{{1, 2}, {3}}, ep); err != nil {
					t.Fatal(err)
				}
			}
			time.Sleep(time.Hour) // longer than any delay
			return len(fromA())
		}
		ep := &Endpoint{AddrPort: b.Local()}
		if err := a.Send([][]byte{{1, 2}, {3}}, ep); err != nil {
			t.Fatal(err)
		}
		got := fromA()
		if len(got) != 2 {
			t.Fatalf("%d datagrams have arrived, want 2", len(got))
		}
		if got[0].From != a.Local() || !bytes.Equal(got[0].Payload, []byte{1, 2}) {
			t.Errorf("the first datagram is %+v, want [1 2] from %v", got[0], a.Local())
		}
		if got[0].Type() != 1 {
			t.Errorf("Type = %d, want 1", got[0].Type())
		}

		// An empty datagram with a forged source.
		n.Send(netip.MustParseAddrPort("6.6.6.6:6"), a.Local(), nil)
		got = fromB()
		if len(got) != 1 {
			t.Fatalf("%d forged datagrams have arrived, want 1", len(got))
		}
		if got[0].From.Port() != 6 || got[0].Type() != 0 {
			t.Errorf("the forged datagram is %+v, want the port 6 and the type 0", got[0])
		}

		// Each kind of fault in turn.
		n.SetFaults(Faults{Latency: time.Second})
		if err := a.Send([][]byte{{1}}, ep); err != nil {
			t.Fatal(err)
		}
		if len(fromA()) != 0 {
			t.Error("a datagram arrives at once, want a latency of 1 s")
		}
		time.Sleep(time.Second)
		if len(fromA()) != 1 {
			t.Error("after the latency, the datagram has not arrived")
		}
		n.SetFaults(Faults{Loss: 0.5})
		if got := send(200); got < 150 || got > 250 {
			t.Errorf("with 50 %% loss, %d of 400 datagrams arrive, want about 200", got)
		}
		n.SetFaults(Faults{Duplicate: 0.5})
		if got := send(200); got < 550 || got > 650 {
			t.Errorf("with 50 %% duplicates, 400 datagrams arrive as %d, want about 600", got)
		}
		n.SetFaults(Faults{})
		n.Cut(hostA, hostB, true)
		if send(1) != 0 {
			t.Error("delivered across a cut")
		}
		n.Cut(hostA, hostB, false)
		n.Down(hostB, true)
		if send(1) != 0 {
			t.Error("delivered to a host that is down")
		}
		n.Down(hostB, false)
		b.Move(netip.MustParseAddrPort("192.0.2.3:3"))
		if send(1) != 2 || len(fromB()) != 0 {
			t.Error("the moved socket is not reached")
		}
		if want := 2 + 1 + 1 + 400 + 400 + 2 + 2 + 2; taps != want {
			t.Errorf("the tap has seen %d datagrams, want all %d that were sent", taps, want)
		}
	})
}

func TestReorder(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := NewInternet(1)
		a, _ := socket(t, n, netip.AddrPortFrom(hostA, 1))
		b, fromA := socket(t, n, netip.AddrPortFrom(hostB, 1))
		n.SetFaults(Faults{Reorder: 0.5, Latency: time.Millisecond, Jitter: time.Second})
		for i := range 100 {
			if err := a.Send([][]byte{{byte(i)}}, &Endpoint{AddrPort: b.Local()}); err != nil {
				t.Fatal(err)
			}
			time.Sleep(10 * time.Millisecond)
		}
		time.Sleep(time.Second)
		got := fromA()
		overtaken := 0
		for i := range got {
			if i > 0 && got[i].Payload[0] < got[i-1].Payload[0] {
				overtaken++
			}
		}
		if len(got) != 100 || overtaken < 10 {
			t.Errorf("%d datagrams have arrived, %d out of order; want 100 and at least 10", len(got), overtaken)
		}
	})
}

func TestBindKeepsTheContract(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := NewInternet(1)
		b := n.Bind(hostA)
		if err := b.Send([][]byte{{1}}, &Endpoint{}); !errors.Is(err, net.ErrClosed) {
			t.Errorf("Send before Open = %v, want net.ErrClosed", err)
		}
		for range 2 { // it may be opened again
			fns, _, err := b.Open(7)
			if err != nil {
				t.Fatal(err)
			}
			if _, _, err := b.Open(7); !errors.Is(err, conn.ErrBindAlreadyOpen) {
				t.Errorf("a second Open = %v, want ErrBindAlreadyOpen", err)
			}
			if _, _, err := n.Bind(hostA).Open(7); !errors.Is(err, syscall.EADDRINUSE) {
				t.Errorf("Open(a port in use) = %v, want EADDRINUSE", err)
			}
			done := make(chan error, 1)
			go func() {
				_, err := fns[0]([][]byte{make([]byte, 10)}, make([]int, 1), make([]conn.Endpoint, 1))
				done <- err
			}()
			synctest.Wait()
			if err := errors.Join(b.Close(), b.Close()); err != nil {
				t.Error(err)
			}
			if err := <-done; !errors.Is(err, net.ErrClosed) {
				t.Errorf("receive after Close = %v, want net.ErrClosed", err)
			}
		}
		if err := b.Send([][]byte{{1}}, &conn.StdNetEndpoint{}); !errors.Is(err, conn.ErrWrongEndpointType) {
			t.Errorf("Send to a foreign type of endpoint = %v, want ErrWrongEndpointType", err)
		}
		b.Queue = 3
		if _, _, err := b.Open(7); err != nil {
			t.Fatal(err)
		}
		for range 10 {
			n.Send(netip.AddrPort{}, b.Local(), []byte{1})
		}
		if len(b.queue) != 3 {
			t.Errorf("%d datagrams wait in a queue for 3", len(b.queue))
		}
		b.Close()
	})
}

func TestTUN(t *testing.T) {
	tun := NewTUN(0)
	tun.Batch = 2
	for i := range 3 {
		tun.Inject([]byte{byte(i)})
	}
	bufs := [][]byte{make([]byte, 10), make([]byte, 10)}
	sizes := make([]int, 2)
	if n, err := tun.Read(bufs, sizes, 4); n != 2 || err != nil {
		t.Errorf("Read = %d, %v; want 2 packets", n, err)
	}
	if got := bufs[1][4:][:sizes[1]]; !bytes.Equal(got, []byte{1}) {
		t.Errorf("the second packet is %v, want [1]", got)
	}
	if n, err := tun.Write([][]byte{{0, 0, 5}, {0, 0, 6}}, 2); n != 2 || err != nil {
		t.Errorf("Write = %d, %v; want 2 packets", n, err)
	}
	if p := <-tun.Packets(); !bytes.Equal(p, []byte{5}) {
		t.Errorf("the first written packet is %v, want [5]", p)
	}
	for range 2 * queueSize {
		tun.Inject(nil)
		tun.Write([][]byte{{1}}, 0)
	}
	if len(tun.inject) != queueSize || len(tun.packets) != queueSize {
		t.Errorf("the queues hold %d and %d packets, want %d each", len(tun.inject), len(tun.packets), queueSize)
	}
	if err := errors.Join(tun.Close(), tun.Close()); err != nil {
		t.Error(err)
	}
	if _, err := tun.Read(bufs, sizes, 0); !errors.Is(err, os.ErrClosed) {
		t.Errorf("Read after Close = %v, want os.ErrClosed", err)
	}
	if _, err := tun.Write(bufs, 0); !errors.Is(err, os.ErrClosed) {
		t.Errorf("Write after Close = %v, want os.ErrClosed", err)
	}
	<-tun.Events()
	if _, open := <-tun.Events(); open {
		t.Error("after Close, the channel of events is still open")
	}
}

func TestEcho(t *testing.T) {
	for _, addrs := range [][2]string{{"10.0.0.1", "10.0.0.2"}, {"fd00::1", "fd00::2"}} {
		src, dst := netip.MustParseAddr(addrs[0]), netip.MustParseAddr(addrs[1])
		request := EchoRequest(src, dst, 7, 9, []byte("payload"))
		reply := EchoReply(request, dst)
		for _, p := range [][]byte{request, reply} {
			_, _, _, icmp, ok := Parse(p)
			if !ok {
				t.Fatalf("Parse refuses %x", p)
			}
			var pseudoHeader []byte
			if dst.Is6() {
				pseudoHeader = append(bytes.Clone(p[8:40]), 0, 0, 0, byte(len(p)-40), 0, 0, 0, 58)
			}
			if dst.Is4() && checksum(p[:20]) != 0 {
				t.Errorf("%x has a wrong header checksum", p)
			}
			if checksum(append(pseudoHeader, icmp...)) != 0 {
				t.Errorf("%x has a wrong ICMP checksum", p)
			}
		}
		from, to, _, icmp, _ := Parse(reply)
		if from != dst || to != src {
			t.Errorf("the reply goes from %v to %v, want from %v to %v", from, to, dst, src)
		}
		if want := append([]byte{0, 7, 0, 9}, "payload"...); !bytes.Equal(icmp[4:], want) {
			t.Errorf("the reply has the ID, sequence number and payload %x, want %x", icmp[4:], want)
		}
		for name, answer := range map[string][]byte{
			"a request to another address": EchoReply(request, src),
			"a reply":                      EchoReply(reply),
			"nil":                          EchoReply(nil),
			"UDP":                          EchoReply(Packet(src, dst, 17, make([]byte, 8))),
		} {
			if answer != nil {
				t.Errorf("EchoReply(%s) = %x, want nil", name, answer)
			}
		}
	}
}

func FuzzParse(f *testing.F) {
	f.Add(EchoRequest(hostA, hostB, 1, 1, nil))
	f.Add([]byte{0x60})
	f.Fuzz(func(t *testing.T, b []byte) {
		EchoReply(b)
		if src, dst, _, payload, ok := Parse(b); ok && (src.Is4() != dst.Is4() || len(payload) > len(b)) {
			t.Errorf("Parse(%x) = %v, %v, %d bytes; want one IP version and a part of the input", b, src, dst, len(payload))
		}
	})
}
