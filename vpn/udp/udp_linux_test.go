package udp

import (
	"bytes"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"runtime"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"gatemesh/internal/testenv"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"
	"golang.zx2c4.com/wireguard/conn"
)

// openBind opens a bind and returns its functions and port.
func openBind(t *testing.T, shards int) (*Bind, []conn.ReceiveFunc, uint16) {
	t.Helper()
	b := New(shards).(*Bind)
	functions, port, err := b.Open(0)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { b.Close() })
	return b, functions, port
}

// socketsPerFamily returns how many of n sockets can share a port whose first socket has set SO_REUSEPORT after bind.
func socketsPerFamily(t *testing.T, n int) int {
	t.Helper()
	var pair [2]int
	for i := range pair {
		fd, err := unix.Socket(unix.AF_INET, unix.SOCK_DGRAM|unix.SOCK_CLOEXEC, 0)
		if err != nil {
			t.Fatal(err)
		}
		defer unix.Close(fd)
		pair[i] = fd
	}
	if err := unix.Bind(pair[0], new(unix.SockaddrInet4)); err != nil {
		t.Fatal(err)
	}
	bound, err := unix.Getsockname(pair[0])
	if err != nil {
		t.Fatal(err)
	}
	for _, fd := range pair {
		_ = unix.SetsockoptInt(fd, unix.SOL_SOCKET, unix.SO_REUSEPORT, 1) // the bind below tells
	}
	if unix.Bind(pair[1], bound) != nil {
		return 1
	}
	return n
}

// hostFamilies returns how many IP versions the kernel has.
func hostFamilies() int {
	fd, err := unix.Socket(unix.AF_INET6, unix.SOCK_DGRAM|unix.SOCK_CLOEXEC, 0)
	if err != nil {
		return 1
	}
	unix.Close(fd)
	return 2
}

// arrived is a received datagram.
type arrived struct {
	payload string
	from    conn.Endpoint
}

// inbox calls all receive functions of a bind until the bind is closed, and delivers their datagrams.
func inbox(t *testing.T, functions []conn.ReceiveFunc) <-chan arrived {
	got := make(chan arrived, 1000)
	for _, f := range functions {
		go func() {
			buffers := buffersOf(16)
			sizes := make([]int, 16)
			endpoints := make([]conn.Endpoint, 16)
			for {
				n, err := f(buffers, sizes, endpoints)
				if err != nil {
					if !errors.Is(err, net.ErrClosed) {
						t.Error(err)
					}
					return
				}
				for i := range n {
					got <- arrived{string(buffers[i][:sizes[i]]), endpoints[i]}
				}
			}
		}()
	}
	return got
}

func next(t *testing.T, got <-chan arrived) arrived {
	t.Helper()
	select {
	case a := <-got:
		return a
	case <-time.After(10 * time.Second):
		t.Fatal("no datagram has arrived within 10 s")
		return arrived{}
	}
}

// Devices that use the same port must not share one sending socket.
func TestAnswersLeaveThroughTheReceivingSocket(t *testing.T) {
	b, _, port := openBind(t, 16)
	for i, s := range b.open.Load().v4 {
		r := newReceiver(s)
		batch := NewSegments()
		for n := 0; n == 0; { // until the kernel has hashed a sender to this socket
			device, err := net.Dial("udp4", fmt.Sprint("127.0.0.1:", port))
			if err != nil {
				t.Fatal(err)
			}
			_, err = device.Write([]byte{1})
			device.Close()
			if err == nil {
				n, err = r.read(batch, false)
			}
			if err != nil {
				t.Fatal(err)
			}
		}
		if got, err := b.socketFor(batch[0].From.(*Endpoint)); got != s {
			t.Fatalf("a datagram at socket %d is answered through another socket; error: %v", i, err)
		}
	}
}

// Under a light load the first Socket delivers the datagrams of all shards, and names the shard of each. Each datagram
// goes to a new bind: the time between two calls of Receive counts as load, so a slow test would lose shards.
func TestOneSocketServesIdleShards(t *testing.T) {
	const shards = 8
	want := socketsPerFamily(t, shards)
	seen := map[int]bool{}
	for attempt := 0; attempt < 500 && len(seen) < want; attempt++ {
		seen[shardOfFirstDatagram(t, shards)] = true
	}
	if len(seen) != want {
		t.Errorf("the datagrams came from the shards %v, want %d shards", seen, want)
	}
}

// shardOfFirstDatagram sends a datagram to a new bind, and receives it with the first Socket.
func shardOfFirstDatagram(t *testing.T, shards int) int {
	b, _, port := openBind(t, shards)
	defer b.Close()
	device, err := net.Dial("udp4", fmt.Sprint("127.0.0.1:", port))
	if err != nil {
		t.Fatal(err)
	}
	defer device.Close()
	device.Write([]byte{1})
	defer time.AfterFunc(10*time.Second, func() { b.Close() }).Stop()
	batch := NewSegments()
	if _, err := b.SegmentSockets()[0][0].Receive(batch); err != nil {
		t.Fatal(err)
	}
	return batch[0].Shard
}

// Messages arrive whole and in order, however their sizes make the kernel segment and merge them.
func TestUDPBindCarriesEverySize(t *testing.T) {
	for _, host := range []string{"127.0.0.1", "::1"} {
		for _, shards := range []int{1, 3} {
			t.Run(fmt.Sprint(host, " ", shards), func(t *testing.T) {
				testenv.NeedAddress(t, host)
				a, _, _ := openBind(t, shards)
				b, functions, port := openBind(t, shards)
				got := inbox(t, functions)
				to, err := a.ParseEndpoint(netip.AddrPortFrom(netip.MustParseAddr(host), port).String())
				if err != nil {
					t.Fatal(err)
				}
				var messages [][]byte
				add := func(n, size int) {
					block := bytes.Repeat([]byte{byte(len(messages))}, n*size) // side by side, as they are sealed
					for i := range n {
						block[i*size] = byte(i)
						messages = append(messages, block[i*size:(i+1)*size:(i+1)*size])
					}
				}
				add(1, 32)
				add(64, 1452)
				add(1, 99)
				add(129, 100)
				add(1, 1400)
				add(3, 1452)
				add(2, 32)
				for size := range 3 * MaxDatagrams { // more runs than one system call takes
					add(1, 40+size)
				}
				add(1, maxPayload)
				if err := a.Send(messages, to); err != nil {
					t.Fatal(err)
				}
				for i, m := range messages {
					x := next(t, got)
					if x.payload != string(m) {
						t.Fatalf("message %d has arrived changed, with %d of %d bytes", i, len(x.payload), len(m))
					}
					if e := x.from.(*Endpoint); e.Addr() != netip.MustParseAddr(host) || e.SrcIP() != netip.MustParseAddr(host) {
						t.Fatalf("message %d came from %v to %v, want %s for both", i, e.Addr(), e.SrcIP(), host)
					}
				}
				b.Close()
			})
		}
	}
}

// An answer leaves from the address that the request came to, not from the one that the route would choose.
func TestUDPBindAnswersFromTheAddressAsked(t *testing.T) {
	testenv.NeedSourceAddresses(t)
	b, functions, port := openBind(t, 2)
	got := inbox(t, functions)
	c, err := net.ListenUDP("udp4", &net.UDPAddr{IP: net.IPv4(127, 0, 0, 1)})
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	asked := netip.AddrPortFrom(netip.MustParseAddr("127.0.0.9"), port)
	if _, err := c.WriteToUDPAddrPort([]byte("hello"), asked); err != nil {
		t.Fatal(err)
	}
	if err := b.Send([][]byte{[]byte("answer"), []byte("answer")}, next(t, got).from); err != nil {
		t.Fatal(err)
	}
	for range 2 {
		buffer := make([]byte, 100)
		c.SetReadDeadline(time.Now().Add(10 * time.Second))
		n, from, err := c.ReadFromUDPAddrPort(buffer)
		if err != nil {
			t.Fatal(err)
		}
		if string(buffer[:n]) != "answer" || from != asked {
			t.Errorf(`received %q from %v, want "answer" from %v`, buffer[:n], from, asked)
		}
	}
}

// A port belongs to one bind, though its own sockets share it.
func TestUDPBindHasItsPortAlone(t *testing.T) {
	b, functions, port := openBind(t, 4)
	if want := hostFamilies() * socketsPerFamily(t, 4); len(functions) != want {
		t.Errorf("Open returns %d receive functions, want %d", len(functions), want)
	}
	for _, other := range []conn.Bind{New(4), New(1), conn.NewStdNetBind()} {
		if _, _, err := other.Open(port); !errors.Is(err, unix.EADDRINUSE) {
			t.Errorf("%T: Open(the bind's port) = %v, want EADDRINUSE", other, err)
		}
	}
	if _, _, err := b.Open(0); !errors.Is(err, conn.ErrBindAlreadyOpen) {
		t.Errorf("a second Open = %v, want ErrBindAlreadyOpen", err)
	}
	if err := errors.Join(b.Close(), b.Close()); err != nil {
		t.Errorf("two calls of Close = %v, want nil", err)
	}
	if _, again, err := b.Open(port); err != nil || again != port {
		t.Errorf("after Close, Open(%d) = %d, %v; want the same port", port, again, err)
	}
}

func TestUDPBindCloses(t *testing.T) {
	b, functions, port := openBind(t, 2)
	sockets := slices.Concat(b.SegmentSockets()...)
	if want := hostFamilies() * socketsPerFamily(t, 2); len(sockets) != want {
		t.Fatalf("%d sockets, want %d", len(sockets), want)
	}
	ended := make(chan error)
	for _, f := range functions {
		go func() {
			_, err := f(buffersOf(1), make([]int, 1), make([]conn.Endpoint, 1))
			ended <- err
		}()
	}
	time.Sleep(10 * time.Millisecond) // lets the functions block; the test also passes if Close comes first
	b.Close()
	for range functions {
		if err := <-ended; !errors.Is(err, net.ErrClosed) {
			t.Errorf("a waiting receive function returns %v, want net.ErrClosed", err)
		}
	}
	for _, s := range sockets {
		if _, err := s.Receive(NewSegments()); !errors.Is(err, net.ErrClosed) {
			t.Errorf("after Close, Receive = %v, want net.ErrClosed", err)
		}
	}
	to, _ := b.ParseEndpoint(netip.AddrPortFrom(netip.MustParseAddr("127.0.0.1"), port).String())
	if err := b.Send([][]byte{{1}}, to); !errors.Is(err, net.ErrClosed) {
		t.Errorf("after Close, Send = %v, want net.ErrClosed", err)
	}
	if err := b.Send([][]byte{{1}}, &conn.StdNetEndpoint{}); !errors.Is(err, conn.ErrWrongEndpointType) {
		t.Errorf("Send to a foreign type of endpoint = %v, want ErrWrongEndpointType", err)
	}
}

// An ICMP error about a closed port ends nothing.
func TestUDPBindSurvivesRefusals(t *testing.T) {
	b, functions, port := openBind(t, 1)
	got := inbox(t, functions)
	other, _, free := openBind(t, 1)
	other.Close()
	at := func(port uint16) conn.Endpoint {
		ep, err := b.ParseEndpoint(netip.AddrPortFrom(netip.MustParseAddr("127.0.0.1"), port).String())
		if err != nil {
			t.Fatal(err)
		}
		return ep
	}
	for range 3 {
		if err := b.Send([][]byte{{1}}, at(free)); err != nil {
			t.Errorf("send to a closed port: %v", err)
		}
	}
	if err := b.Send([][]byte{[]byte("alive")}, at(port)); err != nil {
		t.Fatalf("Send after the refusals = %v, want nil", err)
	}
	if payload := next(t, got).payload; payload != "alive" {
		t.Errorf(`after the refusals the bind receives %q, want "alive"`, payload)
	}
}

// Segmentation is tried once with a card that cannot split datagrams.
func TestUDPSegmentationIsGivenUp(t *testing.T) {
	var works atomic.Bool
	works.Store(true)
	var tries []bool
	send := func(segment bool) error {
		tries = append(tries, segment)
		if segment {
			return unix.EIO
		}
		return unix.ENETUNREACH
	}
	var disabled conn.ErrUDPGSODisabled
	if err := sendSegmented(&works, send); !errors.As(err, &disabled) || !errors.Is(disabled.RetryErr, unix.ENETUNREACH) {
		t.Errorf("the first sendSegmented = %v, want ErrUDPGSODisabled with the error of the retry", err)
	}
	if err := sendSegmented(&works, send); !errors.Is(err, unix.ENETUNREACH) || errors.As(err, &disabled) {
		t.Errorf("the second sendSegmented = %v, want only the error of send", err)
	}
	if want := []bool{true, false, false}; !slices.Equal(tries, want) {
		t.Errorf("send was called with segment = %v, want %v", tries, want)
	}
	if err := sendSegmented(new(atomic.Bool), func(bool) error { return unix.EIO }); !errors.Is(err, unix.EIO) {
		t.Errorf("without segmentation, sendSegmented = %v, want the EIO of send", err)
	}
}

func TestEqualSizes(t *testing.T) {
	of := func(sizes ...int) (messages [][]byte) {
		for _, n := range sizes {
			messages = append(messages, make([]byte, n))
		}
		return messages
	}
	for _, test := range []struct {
		name     string
		messages [][]byte
		want     int
	}{
		{"one message", of(1), 1},
		{"equal sizes", of(9, 9, 9), 3},
		{"a shorter message ends the run", of(9, 9, 8, 8), 3},
		{"no message after a shorter one", of(9, 8, 9), 2},
		{"a longer message is left out", of(8, 9), 1},
		{"too large, for the kernel to refuse alone", of(maxPayload+100, 9), 1},
		{"limited by maxPayload", of(slices.Repeat([]int{1452}, 70)...), 45},
		{"limited by maxSegments", of(slices.Repeat([]int{32}, 70)...), 64},
	} {
		if got := equalSizes(test.messages); got != test.want {
			t.Errorf("%s: equalSizes = %d, want %d", test.name, got, test.want)
		}
	}
}

func buffersOf(n int) [][]byte {
	buffers := make([][]byte, n)
	for i := range buffers {
		buffers[i] = make([]byte, 1<<16)
	}
	return buffers
}

// Linux fragments a single datagram, but refuses a batch whose segments exceed the path MTU.
func TestBatchBeyondThePathMTUArrivesOnce(t *testing.T) {
	testenv.NeedKernel(t)
	runtime.LockOSThread() // never unlocked: the thread ends with the test
	if err := unix.Unshare(unix.CLONE_NEWNET); err != nil {
		t.Fatal(err)
	}
	loopback := &netlink.Device{LinkAttrs: netlink.LinkAttrs{Index: 1}}
	if err := errors.Join(netlink.LinkSetMTU(loopback, 1400), netlink.LinkSetUp(loopback)); err != nil {
		t.Fatal(err)
	}
	b, functions, port := openBind(t, 1)
	got := inbox(t, functions)
	var messages [][]byte
	for i, size := range []int{100, 100, 1452, 1452, 1452, 100} {
		messages = append(messages, bytes.Repeat([]byte{byte(i)}, size))
	}
	for _, host := range []string{"127.0.0.1", "::1"} {
		testenv.NeedAddress(t, host)
		to := &Endpoint{AddrPort: netip.AddrPortFrom(netip.MustParseAddr(host), port)}
		if err := b.Send(messages, to); err != nil {
			t.Fatalf("send to %s: %v", host, err)
		}
		for i, want := range messages {
			if m := next(t, got).payload; m != string(want) {
				t.Fatalf("%s got message %d with %d bytes, want message %d", host, m[0], len(m), i)
			}
		}
		if s, _ := b.socketFor(to); !s.segment.Load() {
			t.Errorf("one narrow path to %s has ended the batches of all paths", host)
		}
	}
}
