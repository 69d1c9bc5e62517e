package netstack

import (
	"bytes"
	"errors"
	"io"
	"log/slog"
	"net"
	"net/netip"
	"os"
	"os/exec"
	"strings"
	"syscall"
	"testing"
	"time"

	"golang.org/x/net/ipv4"
	"gvisor.dev/gvisor/pkg/tcpip"
	"gvisor.dev/gvisor/pkg/tcpip/adapters/gonet"
	"gvisor.dev/gvisor/pkg/tcpip/header"
	"gvisor.dev/gvisor/pkg/waiter"

	"gatemesh/internal/testenv"
	"gatemesh/vpn/packet"
	"gatemesh/vpn/tun/tuntest"
)

// onOwnHost runs the test again in a process with a network of its own, and reports whether this is that process. There
// server4 and server6 are the host's addresses on a link without anybody else.
func onOwnHost(t *testing.T) bool {
	const variable = "GATEMESH_TUN_OWN_HOST"
	if os.Getenv(variable) != "" {
		return true
	}
	testenv.NeedKernel(t)
	testenv.NeedPrograms(t, "ip")
	t.Parallel()
	const setUp = `ip link add name lan type veth peer name far; for i in lo lan far; do ip link set dev $i up; done
		ip address add 192.0.2.7/24 broadcast + dev lan; ip address add 2001:db8::7/64 dev lan nodad
		ip address add 169.254.169.254 dev lo
		for family in ipv4 ipv6; do echo 10 >/proc/sys/net/$family/neigh/lan/retrans_time_ms; done
		echo 0 >/proc/sys/net/ipv4/icmp_ratemask
		exec "$@"`
	cmd := exec.Command("sh", "-ec", setUp, "sh", os.Args[0], "-test.run=^"+t.Name()+"$", "-test.timeout=1m")
	cmd.Env = append(os.Environ(), variable+"=1")
	cmd.SysProcAttr = &syscall.SysProcAttr{Cloneflags: syscall.CLONE_NEWNET}
	if out, err := cmd.CombinedOutput(); err != nil {
		t.Errorf("the test in its own network namespace: %v\n%s", err, out)
	}
	return false
}

func setSysctl(t *testing.T, name, value string) {
	if err := os.WriteFile("/proc/sys/net/"+name, []byte(value), 0); err != nil {
		t.Fatal(err)
	}
}

const patience = 10 * time.Second

func listenOnHost(t *testing.T, a netip.Addr) (*net.UDPConn, netip.AddrPort) {
	c, err := net.ListenUDP("udp", net.UDPAddrFromAddrPort(netip.AddrPortFrom(a, 0)))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { c.Close() })
	c.SetDeadline(time.Now().Add(patience))
	return c, c.LocalAddr().(*net.UDPAddr).AddrPort()
}

// listenAt opens a socket of the device, for UDP or echo requests.
func listenAt(d *tuntest.Device, t *testing.T, family netip.Addr, protocol uint8) *gonet.UDPConn {
	var queue waiter.Queue
	network, _ := tuntest.NetworkOf(family)
	number := header.UDPProtocolNumber
	if protocol != packet.ProtocolUDP {
		number = packet.ByFamily(family, header.ICMPv4ProtocolNumber, header.ICMPv6ProtocolNumber)
	}
	endpoint, err := d.Stack.NewEndpoint(number, network, &queue)
	if err != nil {
		t.Fatal(err)
	}
	c := gonet.NewUDPConn(&queue, endpoint)
	c.SetDeadline(time.Now().Add(patience))
	return c
}

func sendTo(t *testing.T, c net.PacketConn, data []byte, to netip.AddrPort) {
	t.Helper()
	if _, err := c.WriteTo(data, net.UDPAddrFromAddrPort(to)); err != nil {
		t.Fatal(err)
	}
}

// expectData reads the next datagram, and returns its sender.
func expectData(t *testing.T, c net.PacketConn, want []byte) netip.AddrPort {
	t.Helper()
	b := make([]byte, 1<<16)
	n, from, err := c.ReadFrom(b)
	if err != nil || !bytes.Equal(b[:n], want) {
		t.Fatalf("read %d bytes, %.20q, %v; want %d, %.20q", n, b[:n], err, len(want), want)
	}
	return from.(*net.UDPAddr).AddrPort()
}

var udpSockets = map[string]func(netip.AddrPort) (socket, error){"Linux": openUDP, "portable": openPortable}

func TestUserspaceUDP(t *testing.T) {
	if !onOwnHost(t) {
		return
	}
	for name, open := range udpSockets {
		for _, server := range []netip.Addr{server4.Addr(), server6.Addr()} {
			t.Run(name+" "+server.String(), func(t *testing.T) {
				inUserspace(t, nil, func(u *Stack, d *tuntest.Device, _ *net.TCPListener) {
					u.udp.open = open
					device := listenAt(d, t, server, packet.ProtocolUDP)

					// Datagrams pass in both directions, whole or in fragments.
					first, firstAt := listenOnHost(t, server)
					var mapped netip.AddrPort
					for _, size := range []int{0, 1, 1372, 1392, 1393, 9000, 65507} {
						data := tuntest.RandomBytes(size)
						sendTo(t, device, data, firstAt)
						mapped = expectData(t, first, data)
						sendTo(t, first, data, mapped)
						if from := expectData(t, device, data); from != firstAt {
							t.Errorf("the answer comes from %s, want %s", from, firstAt)
						}
					}

					// A second peer sees the same source, and only the two peers can answer.
					second, secondAt := listenOnHost(t, server)
					sendTo(t, device, []byte("STUN"), secondAt)
					if got := expectData(t, second, []byte("STUN")); got != mapped {
						t.Errorf("one port of the device is mapped to %s and to %s", mapped, got)
					}
					stranger, _ := listenOnHost(t, server)
					sendTo(t, stranger, []byte("stranger"), mapped)
					for _, peer := range []*net.UDPConn{first, second} {
						sendTo(t, peer, []byte("peer"), mapped)
						expectData(t, device, []byte("peer"))
					}
					if got := u.Stats().Flows; got != 2 {
						t.Errorf("Stats().Flows = %d, want 2", got)
					}
					if got := u.udp.sockets.inUse(); got != 1 {
						t.Errorf("the two flows use %d sockets, want 1", got)
					}
				})
			})
		}
	}
}

// rawUserspace is a Stack whose packets the test makes and reads itself.
type rawUserspace struct {
	*Stack
	t   *testing.T
	log tuntest.Log
}

// newRawUserspace returns a Stack that closes itself after patience, so that no Read waits for ever.
func newRawUserspace(t *testing.T) *rawUserspace {
	r := &rawUserspace{t: t}
	var err error
	r.Stack, err = New(Config{
		Addresses: []netip.Addr{gateway4, gateway6}, Log: slog.New(slog.NewTextHandler(&r.log, nil)),
	})
	if err != nil {
		t.Fatal(err)
	}
	timer := time.AfterFunc(patience, func() { r.Close() })
	t.Cleanup(func() { timer.Stop(); r.Close() })
	return r
}

// expectICMPError sends a packet, and checks that an ICMP error about it comes back.
func (r *rawUserspace) expectICMPError(pkt []byte, want icmpError) {
	r.t.Helper()
	r.Write([][]byte{pkt}, 0)
	bufs, sizes := [][]byte{make([]byte, 1<<16)}, []int{0}
	if _, err := r.Read(bufs, sizes, 0); err != nil {
		r.t.Fatalf("read the answer: %v, want %+v", err, want)
	}
	answer, from, to, _ := packet.ParseIP(bufs[0][:sizes[0]])
	ip := packet.ByFamily(from, packet.IPv4Header, packet.IPv6Header)
	message := answer[ip:]
	if got := (icmpError{from: from, kind: message[0], code: message[1]}); got != want {
		r.t.Fatalf("answered with %+v, want %+v", got, want)
	}

	// The device finds its socket by the quoted addresses, and by the ports or the echo identifier.
	quoted := message[packet.ICMPHeader:]
	addresses := packet.ByFamily(from, 12, 8) // an offset, like ports
	ports := ip
	if pkt[packet.ByFamily(from, 9, 6)] != packet.ProtocolUDP {
		ports += packet.EchoID
	}
	if got, want := quoted[addresses:ip], pkt[addresses:ip]; !bytes.Equal(got, want) {
		r.t.Errorf("the error quotes the addresses %x, want %x", got, want)
	}
	if got, want := quoted[ports:][:4], pkt[ports:][:4]; !bytes.Equal(got, want) {
		r.t.Errorf("the error quotes the ports or identifier %x, want %x", got, want)
	}
	if packet.MessageSum(from, to, packet.ICMPOf(to), message) != 0xffff {
		r.t.Errorf("the error %x has a wrong checksum", message)
	}
}

func withTTL(packet []byte, ttl uint8) []byte {
	packet[map[byte]int{4: 8, 6: 7}[packet[0]>>4]] = ttl
	return withChecksums(packet)
}

func datagramTo(to netip.AddrPort, payload string) []byte {
	from := netip.AddrPortFrom(packet.ByFamily(to.Addr(), device4, device6), 1000)
	return innerPacket(from.Addr(), to.Addr(), packet.ProtocolUDP, udpMessage(from, to, []byte(payload)))
}

// A device gets the ICMP errors that it would get from a router.
func TestUserspaceErrors(t *testing.T) {
	if !onOwnHost(t) {
		return
	}
	unreachable := func(from netip.Addr, code6 uint8) icmpError {
		return icmpError{from: from, kind: packet.ByFamily[uint8](from, 3, 1), code: packet.ByFamily(from, 1, code6)}
	}
	for _, f := range []struct{ device, gateway, server, unrouted netip.Addr }{
		{device4, gateway4, server4.Addr(), netip.MustParseAddr("203.0.113.1")},
		{device6, gateway6, server6.Addr(), netip.MustParseAddr("2001:db8:1::1")},
	} {
		for _, open := range udpSockets {
			r := newRawUserspace(t)
			r.udp.open = open
			r.expectICMPError(udpPacket(f.device, f.server), portUnreachable(f.server))
			r.expectICMPError(udpPacket(f.device, f.unrouted), unreachable(f.unrouted, 0))
			r.expectICMPError(udpPacket(f.device, f.gateway), portUnreachable(f.gateway))
			r.expectICMPError(withTTL(udpPacket(f.device, f.server), 1), timeExceeded(f.gateway))
		}
		// The host finds that nobody has the address, and its error is passed on.
		r := newRawUserspace(t)
		r.expectICMPError(udpPacket(f.device, f.server.Next()), unreachable(f.server, 3))
		for _, groups := range []string{"0 0", "1 0"} { // a ping socket, a raw one
			setSysctl(t, "ipv4/ping_group_range", groups)
			newRawUserspace(t).expectICMPError(echoRequest(f.device, f.server.Next()), unreachable(f.server, 3))
		}
	}

	// The TTL is passed on, so that routers beyond the host answer a traceroute.
	c, at := listenOnHost(t, server4.Addr())
	server := ipv4.NewPacketConn(c)
	server.SetControlMessage(ipv4.FlagTTL, true)
	newRawUserspace(t).Write([][]byte{withTTL(datagramTo(at, "traceroute"), 5)}, 0)
	if _, control, _, err := server.ReadFrom(make([]byte, 100)); err != nil || control.TTL != 4 {
		t.Errorf("a datagram with TTL 5 arrives with %v, %v; want TTL 4", control, err)
	}
}

func TestUserspaceKeepsTrafficClass(t *testing.T) {
	if !onOwnHost(t) {
		return
	}
	for _, server := range []netip.Addr{server4.Addr(), server6.Addr()} {
		c, at := listenOnHost(t, server)
		raw, err := c.SyscallConn()
		if err != nil {
			t.Fatal(err)
		}
		raw.Control(func(fd uintptr) { prepareSocket(int(fd), server) })
		r := newRawUserspace(t)
		var fields ipFields
		for _, size := range []int{10, 2000} { // the larger answer is fragmented
			for _, class := range []uint8{0xb8, 0x02, 0x8b, 0} {
				question := datagramTo(at, "class")
				if server.Is4() {
					header.IPv4(question).SetTOS(class, 0)
				} else {
					header.IPv6(question).SetTOS(class, 0)
				}
				r.Write([][]byte{withChecksums(question)}, 0)
				control := make([]byte, 64)
				_, n, _, from, err := c.ReadMsgUDPAddrPort(make([]byte, 100), control)
				if got := classIn(control[:n]); err != nil || got != class {
					t.Errorf("class %#x reaches %v as %#x, %v", class, server, got, err)
				}

				raw.Control(func(fd uintptr) { setFields(int(fd), server, &fields, ipFields{ttl: 64, class: class}) })
				sendTo(t, c, make([]byte, size), from)
				bufs, sizes := [][]byte{make([]byte, 1<<16)}, []int{0}
				for range 1 + size/r.mtu {
					if _, err := r.Read(bufs, sizes, 0); err != nil {
						t.Fatal(err)
					}
					if got := fieldsOf(bufs[0]).class; got != class {
						t.Errorf("class %#x of %d bytes from %v reaches the device as %#x", class, size, server, got)
					}
				}
			}
		}
	}
}

// A service that listens at all addresses of the host gets nothing that a device sends to loopback, broadcast and the
// like. Each datagram carries its destination, so a failure names the address that leaked.
func TestUserspaceKeepsHostClosed(t *testing.T) {
	if !onOwnHost(t) {
		return
	}
	for _, open := range udpSockets {
		service, at := listenOnHost(t, netip.IPv6Unspecified())
		r := newRawUserspace(t)
		r.udp.open = open
		send := func(address string) {
			r.Write([][]byte{datagramTo(netip.AddrPortFrom(netip.MustParseAddr(address), at.Port()), address)}, 0)
		}
		for _, address := range []string{
			"192.0.2.255", "127.0.0.1", "0.0.0.0", "255.255.255.255", "224.0.0.1", "169.254.169.254", "100.64.0.1",
			"::", "::1", "::ffff:127.0.0.1", "::ffff:192.0.2.7", "ff02::1", "192.0.2.7",
		} {
			send(address)
		}
		expectData(t, service, []byte("192.0.2.7"))
		send("192.0.2.255") // by a socket that is open already
		r.guards = func(uint8, netip.Addr, netip.AddrPort) bool { return false }
		send("169.254.169.254")
		expectData(t, service, []byte("169.254.169.254"))
	}
}

func TestUserspaceEcho(t *testing.T) {
	if !onOwnHost(t) {
		return
	}
	// ping reports whether a destination answers within a time.
	ping := func(d *tuntest.Device, to netip.Addr, size int, within time.Duration) bool {
		c := listenAt(d, t, to, packet.ProtocolICMP)
		defer c.Close()
		request := append([]byte{packet.EchoRequestOf(to), 0, 0, 0, 0, 0, 0x12, 0x34}, tuntest.RandomBytes(size)...)
		sendTo(t, c, request, netip.AddrPortFrom(to, 0))
		c.SetDeadline(time.Now().Add(within))
		b := make([]byte, 1<<16)
		n, from, err := c.ReadFrom(b)
		if err == nil && (from.(*net.UDPAddr).AddrPort().Addr() != to || !bytes.Equal(b[6:n], request[6:])) {
			t.Errorf("a ping of %d bytes to %s is answered with %d bytes from %s, want the same data from its destination", size, to, n, from)
		}
		return err == nil
	}
	pingAll := func(what string, want bool, within time.Duration, change func(*Config)) {
		inUserspace(t, change, func(_ *Stack, d *tuntest.Device, _ *net.TCPListener) {
			for _, size := range []int{0, 56, 3000, 30000} {
				for _, to := range []netip.Addr{server4.Addr(), server6.Addr()} {
					if got := ping(d, to, size, within); got != want {
						t.Errorf("%s: %d bytes to %s are answered: %t, want %t", what, size, to, got, want)
					}
				}
				for _, to := range []netip.Addr{gateway4, gateway6} {
					if !ping(d, to, size, patience) {
						t.Errorf("%s: the gateway does not answer %d bytes to %s", what, size, to)
					}
				}
			}
		})
	}
	const briefly = 10 * time.Millisecond // a reply of the stack's own would be there at once
	pingAll("raw socket", true, patience, nil)
	setSysctl(t, "ipv4/ping_group_range", "0 0")
	pingAll("ping socket", true, patience, nil)
	setSysctl(t, "ipv4/icmp_echo_ignore_all", "1")
	setSysctl(t, "ipv6/icmp/echo_ignore_all", "1")
	pingAll("silent destination", false, briefly, nil)

	// An ordinary user may open neither kind of socket.
	setSysctl(t, "ipv4/ping_group_range", "1 0")
	if err := syscall.Setuid(65534); err != nil {
		t.Fatal(err)
	}
	var log tuntest.Log
	pingAll("no permission", false, briefly, func(c *Config) { c.Log = slog.New(slog.NewTextHandler(&log, nil)) })
	if err := CheckEcho(); !errors.Is(err, errNoEcho) {
		t.Errorf("CheckEcho() = %v, want %v", err, errNoEcho)
	}
	if n := strings.Count(log.String(), "sysctl -w net.ipv4.ping_group_range"); n != 1 {
		t.Errorf("the log has the hint %d times, want once:\n%s", n, log.String())
	}
}

// Data that the gateway has acknowledged waits in the host's socket, which a reset would empty.
func TestResetFollowsTheDataInTheSocket(t *testing.T) {
	const size = 30_000
	inUserspace(t, nil, func(_ *Stack, d *tuntest.Device, l *net.TCPListener) {
		raw, _ := l.SyscallConn()
		raw.Control(func(fd uintptr) { syscall.SetsockoptInt(int(fd), syscall.SOL_SOCKET, syscall.SO_RCVBUF, 4096) })
		device, host := connectDevice(t, d, l, server4)
		defer host.Close()
		device.Write(make([]byte, size))
		for _, e := range d.Stack.RegisteredEndpoints() {
			await(t, "ACK of the data", func() bool {
				e.(tcpip.Endpoint).SocketOptions().SetSendBufferSize(1, true) // writable only if empty
				return e.(tcpip.Endpoint).Readiness(waiter.WritableEvents) != 0
			})
			e.Abort()
		}
		time.Sleep(50 * time.Millisecond) // lets the gateway see the reset first
		got, err := io.ReadAll(host)
		if len(got) != size || !errors.Is(err, syscall.ECONNRESET) {
			t.Errorf("the server has read %d bytes and %v, want %d and a reset", len(got), err, size)
		}
	})
}

// A transfer that ends with a full buffer must neither block in Read, where it would hold the buffer, nor spin.
func TestStreamReaderAfterFullBuffer(t *testing.T) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer l.Close()
	host, err := net.Dial("tcp", l.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	defer host.Close()
	server, err := l.Accept()
	if err != nil {
		t.Fatal(err)
	}
	defer server.Close()
	r, await := hostReader(host)
	expect := func(want int, wantErr error) {
		t.Helper()
		n := 0
		err := await()
		if err == nil {
			n, err = r.Read(make([]byte, 4))
		}
		if n != want || !errors.Is(err, wantErr) {
			t.Fatalf("read %d bytes, %v; want %d, %v", n, err, want, wantErr)
		}
	}
	server.Write([]byte("full"))
	expect(4, nil)
	host.SetReadDeadline(time.Now()) // makes every wait fail
	expect(0, nil)
	expect(0, os.ErrDeadlineExceeded)
	host.SetReadDeadline(time.Time{})
	server.Close()
	expect(0, io.EOF)
}
