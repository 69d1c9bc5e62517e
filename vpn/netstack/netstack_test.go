package netstack

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"io"
	"net"
	"net/netip"
	"os"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"github.com/google/go-cmp/cmp/cmpopts"
	"go.uber.org/goleak"
	"gvisor.dev/gvisor/pkg/tcpip"
	"gvisor.dev/gvisor/pkg/tcpip/adapters/gonet"
	"gvisor.dev/gvisor/pkg/tcpip/checksum"
	"gvisor.dev/gvisor/pkg/tcpip/header"

	"gatemesh/vpn/packet"
	"gatemesh/vpn/tun/tuntest"
)

var (
	device4  = netip.MustParseAddr("100.64.0.9")
	device6  = netip.MustParseAddr("fd00:64::9")
	gateway4 = netip.MustParseAddr("100.64.0.1")
	gateway6 = netip.MustParseAddr("fd00:64::1")
	server4  = netip.MustParseAddrPort("192.0.2.7:80")
	server6  = netip.MustParseAddrPort("[2001:db8::7]:80")
)

// inUserspace gives f a Stack, a device behind it, and a listener on loopback that gets all of the device's
// connections. change, if not nil, edits the Config. After f, no connection and no goroutine may be left.
func inUserspace(t testing.TB, change func(*Config), f func(u *Stack, d *tuntest.Device, l *net.TCPListener)) {
	ignore := goleak.IgnoreCurrent()
	l, err := net.ListenTCP("tcp", &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1)})
	if err != nil {
		t.Fatal(err)
	}
	config := Config{
		Addresses: []netip.Addr{gateway4, gateway6},
		Dial: func(ctx context.Context, network, _ string) (net.Conn, error) {
			var d net.Dialer
			return d.DialContext(ctx, network, l.Addr().String())
		},
	}
	if change != nil {
		change(&config)
	}
	u, err := New(config)
	if err != nil {
		t.Fatal(err)
	}
	d := tuntest.NewDevice(t, u, 1420, nil, device4, device6)
	func() {
		defer d.Stop()
		defer u.Close()
		defer l.Close()
		f(u, d, l)
	}()
	if err := u.Close(); err != nil {
		t.Error("second Close:", err)
	}
	if got := u.Stats().Open; got != 0 {
		t.Errorf("after Close, %d connections are open, want none", got)
	}
	if err := goleak.Find(ignore); err != nil {
		t.Error(err)
	}
}

// connectDevice returns both ends of a device's connection.
func connectDevice(t testing.TB, d *tuntest.Device, l *net.TCPListener, to netip.AddrPort) (device *gonet.TCPConn, host *net.TCPConn) {
	device, err := d.Dial(to)
	if err != nil {
		t.Fatal(err)
	}
	host, err = l.AcceptTCP()
	if err != nil {
		t.Fatal(err)
	}
	deadline := time.Now().Add(30 * time.Second)
	device.SetDeadline(deadline)
	host.SetDeadline(deadline)
	return device, host
}

// expectTotals compares Dialed, Refused and Failed of u's statistics.
func expectTotals(t *testing.T, u *Stack, want Stats) {
	t.Helper()
	if diff := cmp.Diff(want, u.Stats(), cmpopts.IgnoreFields(Stats{}, "Open", "Flows")); diff != "" {
		t.Errorf("Stats() (-want +got):\n%s", diff)
	}
}

func TestDeviceBehind(t *testing.T) {
	inUserspace(t, nil, func(u *Stack, d *tuntest.Device, l *net.TCPListener) {
		device, host := connectDevice(t, d, l, server4)
		defer host.Close()
		if _, err := device.Write([]byte{1}); err != nil {
			t.Fatal(err)
		}
		if _, err := host.Read(make([]byte, 1)); err != nil {
			t.Fatal(err)
		}
		from, to := netip.MustParseAddrPort(host.RemoteAddr().String()), netip.MustParseAddrPort(host.LocalAddr().String())
		if got, _ := u.DeviceBehind(from, to); got.Addr() != device4 {
			t.Errorf("DeviceBehind(%v, %v) = %v, want the address %v", from, to, got, device4)
		}
		if got, ok := u.DeviceBehind(from, server4); ok {
			t.Errorf("DeviceBehind = %v for another destination, want none", got)
		}
		u.Close()
		if got, ok := u.DeviceBehind(from, to); ok {
			t.Errorf("DeviceBehind = %v after Close, want none", got)
		}
	})
}

func TestUserspaceSplice(t *testing.T) {
	for _, to := range []netip.AddrPort{server4, server6} {
		_, family := tuntest.NetworkOf(to.Addr())
		t.Run(family, func(t *testing.T) {
			dialed := make(chan string, 1)
			change := func(c *Config) {
				dial := c.Dial
				c.Dial = func(ctx context.Context, network, address string) (net.Conn, error) {
					dialed <- network + " " + address
					return dial(ctx, network, address)
				}
			}
			inUserspace(t, change, func(u *Stack, d *tuntest.Device, l *net.TCPListener) {
				device, host := connectDevice(t, d, l, to)
				if got, want := <-dialed, "tcp "+to.String(); got != want {
					t.Errorf("dialed %q, want %q", got, want)
				}
				data := tuntest.RandomBytes(1 << 20)
				var wg sync.WaitGroup
				check := func(who string, c net.Conn) {
					got, err := io.ReadAll(c)
					if err != nil || !bytes.Equal(got, data) {
						t.Errorf("%s read %d bytes, %v; want the %d sent", who, len(got), err, len(data))
					}
				}
				// Each direction ends alone: the device first, and the host answers after that.
				wg.Go(func() { device.Write(data); device.CloseWrite() })
				check("host", host)
				wg.Go(func() { host.Write(data); host.CloseWrite() })
				check("device", device)
				wg.Wait()
				device.Close()
				host.Close()
				expectTotals(t, u, Stats{Dialed: 1})
			})
		})
	}
}

func TestUserspaceReset(t *testing.T) {
	t.Run("by host", func(t *testing.T) {
		inUserspace(t, nil, func(_ *Stack, d *tuntest.Device, l *net.TCPListener) {
			device, host := connectDevice(t, d, l, server4)
			host.SetLinger(0)
			host.Close()
			if _, err := device.Read(make([]byte, 1)); err == nil || errors.Is(err, io.EOF) {
				t.Errorf("device reads %v, want a reset", err)
			}
		})
	})
	t.Run("by device", func(t *testing.T) {
		inUserspace(t, nil, func(_ *Stack, d *tuntest.Device, l *net.TCPListener) {
			_, host := connectDevice(t, d, l, server4)
			for _, e := range d.Stack.RegisteredEndpoints() {
				e.Abort()
			}
			if _, err := host.Read(make([]byte, 1)); !errors.Is(err, syscall.ECONNRESET) {
				t.Errorf("host reads %v, want a reset", err)
			}
		})
	})
	t.Run("by Close", func(t *testing.T) {
		inUserspace(t, nil, func(u *Stack, d *tuntest.Device, l *net.TCPListener) {
			_, host := connectDevice(t, d, l, server4)
			u.Close()
			if _, err := host.Read(make([]byte, 1)); !errors.Is(err, syscall.ECONNRESET) {
				t.Errorf("host reads %v, want a reset", err)
			}
		})
	})
}

func TestUserspaceRefuses(t *testing.T) {
	refusal := errors.New("refused")
	inUserspace(t, func(c *Config) {
		c.Dial = func(_ context.Context, _, address string) (net.Conn, error) {
			if address != server4.String() {
				t.Errorf("dialed %s, want only %s", address, server4)
			}
			return nil, refusal
		}
	}, func(u *Stack, d *tuntest.Device, _ *net.TCPListener) {
		for _, to := range []string{"127.0.0.1:22", "100.64.0.1:80", "[fd00:64::1]:80", "169.254.169.254:80", "[::ffff:127.0.0.1]:22"} {
			if c, err := d.Dial(netip.MustParseAddrPort(to)); err == nil {
				t.Errorf("Dial(%s) succeeded, want a refusal", to)
				c.Close()
			}
		}
		expectTotals(t, u, Stats{Refused: 5})
		if _, err := d.Dial(server4); err == nil {
			t.Error("connected to a host that refuses")
		}
		expectTotals(t, u, Stats{Refused: 5, Failed: 1})
	})
}

func TestForwardable(t *testing.T) {
	own := []netip.Addr{gateway4, gateway6}
	for address, want := range map[string]bool{
		"192.0.2.1":              true,
		"10.1.2.3":               true,
		"100.64.0.2":             true,
		"240.0.0.1":              true,
		"2001:db8::1":            true,
		"fd00:64::2":             true,
		"64:ff9b::c000:201":      true,
		"::ffff:192.0.2.1":       false,
		"64:ff9b::7f00:1":        false,
		"64:ff9b::a9fe:a9fe":     false,
		"64:ff9b::a00:1":         false,
		"64:ff9b::6440:1":        false,
		"64:ff9b::":              false,
		"0.0.0.0":                false,
		"0.1.2.3":                false,
		"127.0.0.1":              false,
		"127.255.255.254":        false,
		"169.254.169.254":        true,
		"224.0.0.1":              false,
		"239.255.255.250":        false,
		"255.255.255.255":        false,
		"100.64.0.1":             false,
		"::":                     false,
		"::1":                    false,
		"::7f00:1":               false,
		"::ffff:127.0.0.1":       false,
		"::ffff:169.254.169.254": false,
		"fe80::1":                false,
		"ff02::1":                false,
		"fd00:64::1":             false,
	} {
		if got := forwardable(netip.MustParseAddr(address), own); got != want {
			t.Errorf("forwardable(%s) = %v, want %v", address, got, want)
		}
	}
	if forwardable(netip.Addr{}, nil) {
		t.Error("the zero Addr is forwardable")
	}
}

func TestUserspaceLimits(t *testing.T) {
	inUserspace(t, nil, func(u *Stack, d *tuntest.Device, l *net.TCPListener) {
		u.conns.each = 2
		connectDevice(t, d, l, server4)
		device, host := connectDevice(t, d, l, server4)
		if _, err := d.Dial(server4); err == nil {
			t.Fatal("a device that may have two connections got a third")
		}
		if s := u.Stats(); s.Open != 2 || s.Refused != 1 {
			t.Errorf("Stats() = %+v, want 2 open and 1 refused", s)
		}
		if _, err := d.Dial(server6); err != nil { // comes from the device's other address
			t.Fatal(err)
		}

		u.conns.all = 3
		if _, err := d.Dial(server6); err == nil {
			t.Fatal("a stack that may have three connections made a fourth")
		}

		device.CloseWrite()
		host.CloseWrite()
		for deadline := time.Now().Add(30 * time.Second); ; {
			if _, err := d.Dial(server4); err == nil {
				break
			}
			if time.Now().After(deadline) {
				t.Fatal("a connection that ended on both sides still counts")
			}
		}
	})
}

func TestUserspaceDialTimeout(t *testing.T) {
	// silentServer returns a change of the Config with which each dial hangs, and channels that report on the dial.
	silentServer := func() (begun chan struct{}, ended chan error, change func(*Config)) {
		begun = make(chan struct{}, 1)
		ended = make(chan error, 1)
		return begun, ended, func(c *Config) {
			c.Dial = func(ctx context.Context, _, _ string) (net.Conn, error) {
				begun <- struct{}{}
				<-ctx.Done()
				ended <- context.Cause(ctx)
				return nil, ctx.Err()
			}
		}
	}
	t.Run("timeout", func(t *testing.T) {
		_, ended, change := silentServer()
		inUserspace(t, change, func(u *Stack, _ *tuntest.Device, _ *net.TCPListener) {
			u.dialTimeout = 20 * time.Millisecond
			u.Write([][]byte{tcpSYN(device4, server4)}, 0)
			if err := <-ended; !errors.Is(err, context.DeadlineExceeded) {
				t.Errorf("the dial ended with %v, want %v", err, context.DeadlineExceeded)
			}
		})
	})
	t.Run("Close", func(t *testing.T) {
		begun, ended, change := silentServer()
		inUserspace(t, change, func(u *Stack, d *tuntest.Device, _ *net.TCPListener) {
			failed := make(chan error)
			go func() {
				_, err := d.Dial(server4)
				failed <- err
			}()
			<-begun
			u.Close()
			if err := <-ended; !errors.Is(err, context.Canceled) {
				t.Errorf("the dial ended with %v, want %v", err, context.Canceled)
			}
			for _, e := range d.Stack.RegisteredEndpoints() {
				e.Abort()
			}
			<-failed
		})
	})
}

// A device that sends a SYN and vanishes holds nothing after Close.
func TestUserspaceHalfOpen(t *testing.T) {
	ignore := goleak.IgnoreCurrent()
	local, remote := net.Pipe()
	var dials atomic.Int32
	u, err := New(Config{Dial: func(context.Context, string, string) (net.Conn, error) {
		dials.Add(1)
		return local, nil
	}})
	if err != nil {
		t.Fatal(err)
	}
	for range 3 { // the repetitions belong to the same attempt
		u.Write([][]byte{tcpSYN(device4, server4)}, 0)
	}
	buf := [][]byte{make([]byte, 1<<16)}
	if n, err := u.Read(buf, []int{0}, 0); n != 1 || err != nil {
		t.Fatalf("read %d packets, %v; want the SYN-ACK", n, err)
	}
	if flags := header.TCP(header.IPv4(buf[0]).Payload()).Flags(); flags != header.TCPFlagSyn|header.TCPFlagAck {
		t.Errorf("answered with flags %s, want SYN-ACK", flags)
	}
	u.Close()
	if _, err := remote.Read(make([]byte, 1)); !errors.Is(err, io.EOF) {
		t.Errorf("the host's connection reads %v, want its end", err)
	}
	if got := dials.Load(); got != 1 {
		t.Errorf("three copies of a SYN caused %d dials, want 1", got)
	}
	if _, err := u.Read(buf, []int{0}, 0); !errors.Is(err, os.ErrClosed) {
		t.Errorf("Read after Close = %v, want %v", err, os.ErrClosed)
	}
	if _, err := u.Write(buf, 0); !errors.Is(err, os.ErrClosed) {
		t.Errorf("Write after Close = %v, want %v", err, os.ErrClosed)
	}
	if err := goleak.Find(ignore); err != nil {
		t.Error(err)
	}
}

// tcpSYN returns an IPv4 packet without TCP options.
func tcpSYN(from netip.Addr, to netip.AddrPort) []byte {
	b := make([]byte, header.IPv4MinimumSize+header.TCPMinimumSize)
	src, dst := tcpip.AddrFromSlice(from.AsSlice()), tcpip.AddrFromSlice(to.Addr().AsSlice())
	ip := header.IPv4(b)
	ip.Encode(&header.IPv4Fields{TotalLength: uint16(len(b)), TTL: 64, Protocol: uint8(header.TCPProtocolNumber), SrcAddr: src, DstAddr: dst})
	ip.SetChecksum(^ip.CalculateChecksum())
	segment := header.TCP(ip.Payload())
	segment.Encode(&header.TCPFields{SrcPort: 40000, DstPort: to.Port(), SeqNum: 1, DataOffset: header.TCPMinimumSize, Flags: header.TCPFlagSyn, WindowSize: 65535})
	segment.SetChecksum(^segment.CalculateChecksum(header.PseudoHeaderChecksum(header.TCPProtocolNumber, src, dst, header.TCPMinimumSize)))
	return b
}

func echoRequest(from, to netip.Addr) []byte {
	body := []byte{8, 0, 0, 0, 0, 1, 0, 1, 'e', 'c', 'h', 'o'}
	if from.Is6() {
		body[0] = 128
		src, dst := tcpip.AddrFromSlice(from.AsSlice()), tcpip.AddrFromSlice(to.AsSlice())
		header.ICMPv6(body).SetChecksum(header.ICMPv6Checksum(header.ICMPv6ChecksumParams{Header: body, Src: src, Dst: dst}))
		return innerPacket(from, to, uint8(header.ICMPv6ProtocolNumber), body)
	}
	header.ICMPv4(body).SetChecksum(header.ICMPv4Checksum(body, 0))
	return innerPacket(from, to, uint8(header.ICMPv4ProtocolNumber), body)
}

func udpPacket(from, to netip.Addr) []byte {
	body := make([]byte, 12)
	h := header.UDP(body)
	h.Encode(&header.UDPFields{SrcPort: 1000, DstPort: 53, Length: uint16(len(body))})
	src, dst := tcpip.AddrFromSlice(from.AsSlice()), tcpip.AddrFromSlice(to.AsSlice())
	h.SetChecksum(^h.CalculateChecksum(header.PseudoHeaderChecksum(header.UDPProtocolNumber, src, dst, uint16(len(body)))))
	return innerPacket(from, to, uint8(header.UDPProtocolNumber), body)
}

func innerPacket(from, to netip.Addr, protocol uint8, body []byte) []byte {
	src, dst := tcpip.AddrFromSlice(from.AsSlice()), tcpip.AddrFromSlice(to.AsSlice())
	if from.Is6() {
		b := make([]byte, header.IPv6MinimumSize, header.IPv6MinimumSize+len(body))
		header.IPv6(b).Encode(&header.IPv6Fields{PayloadLength: uint16(len(body)), TransportProtocol: tcpip.TransportProtocolNumber(protocol), HopLimit: 64, SrcAddr: src, DstAddr: dst})
		return append(b, body...)
	}
	b := make([]byte, header.IPv4MinimumSize, header.IPv4MinimumSize+len(body))
	ip := header.IPv4(b)
	ip.Encode(&header.IPv4Fields{TotalLength: uint16(cap(b)), TTL: 64, Protocol: protocol, SrcAddr: src, DstAddr: dst})
	ip.SetChecksum(^ip.CalculateChecksum())
	return append(b, body...)
}

func TestNewUserspaceErrors(t *testing.T) {
	for _, c := range []Config{
		{MTU: 1279},
		{MTU: 65536},
		{MTU: -1},
		{Addresses: []netip.Addr{{}}},
		{Addresses: []netip.Addr{gateway4, gateway4}},
	} {
		if u, err := New(c); err == nil {
			t.Errorf("New(%+v) succeeded, want an error", c)
			u.Close()
		}
	}
}

// FuzzUserspace feeds what devices may send after decryption.
func FuzzUserspace(f *testing.F) {
	u, err := New(Config{
		Addresses: []netip.Addr{gateway4, gateway6},
		Dial: func(context.Context, string, string) (net.Conn, error) {
			return nil, errors.New("no network")
		},
	})
	if err != nil {
		f.Fatal(err)
	}
	open := func(netip.AddrPort) (socket, error) { return newFakeSocket(true), nil }
	u.udp.open = open
	u.echo.open = open
	d := tuntest.NewDevice(f, u, 1420, nil, device4, device6) // takes the answers
	f.Cleanup(func() { u.Close(); d.Stop() })
	f.Add([]byte{})
	f.Add([]byte{0x45})
	f.Add([]byte{0x60, 58})
	f.Add(tcpSYN(device4, server4))
	f.Add(echoRequest(device4, gateway4))
	f.Add(echoRequest(device6, gateway6))
	f.Add(udpPacket(device6, server6.Addr()))
	f.Add(udpPacket(device4, server4.Addr()))
	f.Add(echoRequest(device4, server4.Addr()))
	f.Add(echoRequest(device6, server6.Addr()))
	f.Add(binary.BigEndian.AppendUint64([]byte{0x60, 0, 0, 0, 0, 8, 44, 64, 39: 1}, 0)) // fragment header
	f.Fuzz(func(t *testing.T, packet []byte) {
		if n, err := u.Write([][]byte{packet, withChecksums(packet)}, 0); n != 2 || err != nil {
			t.Errorf("Write = %d, %v; want 2, nil", n, err)
		}
	})
}

// withChecksums returns a copy of a packet that the checksums do not stop, as far as it has any.
func withChecksums(b []byte) []byte {
	pkt, src, dst, ok := packet.ParseIP(bytes.Clone(b))
	if !ok {
		return nil
	}
	protocol, at := pkt[6], packet.IPv6Header
	if src.Is4() {
		protocol, at = pkt[9], min(len(pkt), max(packet.IPv4Header, int(pkt[0]&15)*4))
		be.PutUint16(pkt[10:], 0)
		be.PutUint16(pkt[10:], ^checksum.Checksum(pkt[:at], 0))
	}
	offsets := map[uint8]int{packet.ProtocolTCP: header.TCPChecksumOffset, packet.ProtocolUDP: 6, packet.ICMPOf(src): header.ICMPv6ChecksumOffset}
	if offset, ok := offsets[protocol]; ok && at+offset+2 <= len(pkt) {
		be.PutUint16(pkt[at+offset:], 0)
		be.PutUint16(pkt[at+offset:], ^packet.MessageSum(src, dst, protocol, pkt[at:]))
	}
	return pkt
}

// BenchmarkUserspace measures one device's download and upload through the stack. The time includes the device's own
// stack.
func BenchmarkUserspace(b *testing.B) {
	for _, up := range []bool{true, false} {
		b.Run(map[bool]string{true: "upload", false: "download"}[up], func(b *testing.B) {
			inUserspace(b, nil, func(_ *Stack, d *tuntest.Device, l *net.TCPListener) {
				device, host := connectDevice(b, d, l, server4)
				device.SetDeadline(time.Time{})
				host.SetDeadline(time.Time{})
				var from, to net.Conn = host, device
				if up {
					from, to = device, host
				}
				chunk := make([]byte, 64<<10)
				b.SetBytes(int64(len(chunk)))
				b.ReportAllocs()
				go func() {
					for range b.N {
						from.Write(chunk)
					}
				}()
				b.ResetTimer()
				if _, err := io.CopyN(io.Discard, to, int64(b.N)*int64(len(chunk))); err != nil {
					b.Error(err)
				}
			})
		})
	}
}

// A device that has reached its limit with dials that hang does not hold up another device.
func TestUserspaceDialsPerDevice(t *testing.T) {
	begun := make(chan struct{}, 1024)
	release := make(chan struct{})
	u, err := New(Config{Dial: func(ctx context.Context, _, _ string) (net.Conn, error) {
		begun <- struct{}{}
		select {
		case <-release:
		case <-ctx.Done():
		}
		return nil, errors.New("nobody is there")
	}})
	if err != nil {
		t.Fatal(err)
	}
	defer u.Close()
	u.conns = NewQuota(maxConns, connsEach, noBranch) // whatever the limit of descriptors

	other := device4.Next()
	connect := func(device netip.Addr, n int) {
		for port := range uint16(n) {
			u.Write([][]byte{tcpSYN(device, netip.AddrPortFrom(server4.Addr(), 1000+port))}, 0)
		}
	}
	// resets reads n resets, and counts them by device.
	resets := func(n int) (got map[netip.Addr]int) {
		got = make(map[netip.Addr]int)
		buf := [][]byte{make([]byte, 1<<16)}
		for range n {
			if n, err := u.Read(buf, []int{0}, 0); n != 1 || err != nil {
				t.Fatalf("Read = %d, %v; want 1, nil", n, err)
			}
			ip := header.IPv4(buf[0])
			if flags := header.TCP(ip.Payload()).Flags(); !flags.Contains(header.TCPFlagRst) {
				t.Fatalf("a SYN is answered with the flags %v, want RST", flags)
			}
			got[fromStack(ip.DestinationAddress())]++
		}
		return got
	}

	// The SYNs above the limit are refused at once.
	connect(device4, connsEach+10)
	if got := resets(10); got[device4] != 10 {
		t.Errorf("resets by device: %v, want 10 for %v", got, device4)
	}

	// The other device's dials begin, and then all dials fail.
	connect(other, 3)
	for range connsEach + 3 {
		<-begun
	}
	close(release)
	if got := resets(connsEach + 3); got[device4] != connsEach || got[other] != 3 {
		t.Errorf("resets by device: %v, want %d for %v and 3 for %v", got, connsEach, device4, other)
	}

	u.Close() // waits for the goroutines of the connections
	u.mu.Lock()
	defer u.mu.Unlock()
	if len(u.conns.byAddr) != 0 {
		t.Errorf("after Close, the quota counts the connections %v, want none", u.conns.byAddr)
	}
	if got := u.refused.Load(); got != 10 {
		t.Errorf("%d connections were refused, want 10", got)
	}
	if got := u.failed.Load(); got != uint64(connsEach+3) {
		t.Errorf("%d dials failed, want %d", got, connsEach+3)
	}
}

// exchange sends data both ways between the two ends of a connection, at once.
func exchange(t *testing.T, c, s net.Conn, data []byte) {
	t.Helper()
	deadline := time.Now().Add(30 * time.Second)
	c.SetDeadline(deadline)
	s.SetDeadline(deadline)
	var wg sync.WaitGroup
	for _, way := range []struct{ from, to net.Conn }{{c, s}, {s, c}} {
		wg.Go(func() {
			way.from.Write(data)
			way.from.(interface{ CloseWrite() error }).CloseWrite()
		})
		wg.Go(func() {
			if got, err := io.ReadAll(way.to); err != nil || !bytes.Equal(got, data) {
				t.Errorf("read %d bytes, %v; want the %d sent", len(got), err, len(data))
			}
		})
	}
	wg.Wait()
	c.Close()
	s.Close()
}

// A stock device reaches a TCP server of the host's network through an Engine
// without privileges.
func TestUserspaceBehindGateway(t *testing.T) {
	server, err := net.ListenTCP("tcp", &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1)})
	if err != nil {
		t.Fatal(err)
	}
	defer server.Close()
	u, err := New(Config{
		Addresses: []netip.Addr{gateway4, gateway6},
		Dial: func(ctx context.Context, network, _ string) (net.Conn, error) {
			return new(net.Dialer).DialContext(ctx, network, server.Addr().String())
		},
	})
	if err != nil {
		t.Fatal(err)
	}
	d := tuntest.NewStockDevice(t, u, device4, device6)
	defer func() {
		if err := d.Stop(); err != nil {
			t.Error("close gateway:", err)
		}
	}()
	for _, to := range []netip.AddrPort{server4, server6} {
		c, err := d.Dial(to)
		if err != nil {
			t.Fatalf("dial %s: %v", to, err)
		}
		s, err := server.AcceptTCP()
		if err != nil {
			t.Fatal(err)
		}
		exchange(t, c, s, tuntest.RandomBytes(256<<10))
	}
	expectTotals(t, u, Stats{Dialed: 2})
}
