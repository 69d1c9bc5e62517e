//go:build lab

package lab_test

import (
	"errors"
	"fmt"
	"io"
	"net"
	"net/netip"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"gatemesh/vpn/packet"
)

// A flowBehaviour is something that a program on a device or a server can observe.
type flowBehaviour struct {
	name    string
	observe func(*observer) string
	want    string // through the TUN, and without a limit also in userspace

	limit       string // the words in which docs/limits.md states a difference; "": none
	inUserspace string // the result, if there is a limit
}

var flowBehaviours = []flowBehaviour{
	{name: "200 connections at once", observe: func(o *observer) string { return o.burst(200, 0) }, want: "200 made"},
	{name: "a connection beside 100 to a silent host", observe: func(o *observer) string { return o.burst(1, 100) }, want: "1 made"},
	{name: "a port again after the server's close", observe: (*observer).portAfterClose, want: "ok"},
	{name: "a port again after a reset", observe: (*observer).portAfterReset, want: "ok"},
	{name: "the device closes its half", observe: func(o *observer) string { return halfClose(o.connect()) }, want: "30000 bytes, EOF"},
	{name: "the server closes its half", observe: func(o *observer) string { return halfClose(swap(o.connect())) }, want: "30000 bytes, EOF"},
	{name: "the device sends and resets", observe: func(o *observer) string { return lastWords(o.connect()) }, want: "30000 bytes, reset"},
	{name: "the server sends and resets", observe: func(o *observer) string { return lastWords(swap(o.connect())) }, want: "30000 bytes, reset"},
	{name: "the server refuses an upload", observe: (*observer).refusedUpload, want: "30000 bytes"},
	{name: "the device closes its half and resets", observe: func(o *observer) string { return lateReset(o.connect()) }, want: "reset"},
	{name: "keepalives are answered", observe: (*observer).keepalivesAnswered, want: "ok"},
	{name: "TCP to a closed port", observe: func(o *observer) string { return o.try(o.server, closedPort) }, want: "refused"},
	{name: "TCP to a prohibited port", observe: func(o *observer) string { return o.try(o.server, prohibitedPort) }, want: "unreachable"},
	{name: "TCP to an absent host", observe: func(o *observer) string { return o.try(o.absent, closedPort) }, want: "unreachable"},
	{name: "TCP without a route", observe: func(o *observer) string { return o.try(o.unrouted, closedPort) }, want: "unreachable"},
	{name: "TCP to a silent host", observe: func(o *observer) string { return o.try(o.server, silentPort) }, want: "timeout"},

	{name: "datagrams of all sizes", observe: (*observer).datagramSizes, want: "[0 1 1300 9000]"},
	{name: "DSCP and ECN of UDP", observe: (*observer).trafficClasses, want: "b8 b8 02 02 8b 8b 00 00"},
	{name: "a datagram from a stranger", observe: (*observer).stranger, want: "timeout"},
	{name: "UDP to a closed port", observe: func(o *observer) string { return o.tryUDP(o.server, closedPort, 64) }, want: "refused"},
	{name: "UDP to a prohibited port", observe: func(o *observer) string { return o.tryUDP(o.server, prohibitedPort, 64) }, want: "unreachable"},
	{name: "UDP to an absent host", observe: func(o *observer) string { return o.tryUDP(o.absent, closedPort, 64) }, want: "unreachable"},
	{name: "UDP without a route", observe: func(o *observer) string { return o.tryUDP(o.unrouted, closedPort, 64) }, want: "unreachable"},
	{name: "UDP with a TTL of 1", observe: func(o *observer) string { return o.tryUDP(o.server, closedPort, 1) }, want: "unreachable"},

	{
		name:        "the server closes its half and resets",
		observe:     func(o *observer) string { return lateReset(swap(o.connect())) },
		want:        "reset",
		limit:       "A server's reset after its FIN",
		inUserspace: "timeout",
	},
	{
		name:        "the device's keepalives reach the server",
		observe:     (*observer).keepalivesArrive,
		want:        "true",
		limit:       "Keepalives end at the gateway",
		inUserspace: "false",
	},
	{
		name:        "urgent data",
		observe:     (*observer).urgentData,
		want:        "ac",
		limit:       "Urgent data",
		inUserspace: "abc",
	},
	{
		name:        "DSCP of TCP",
		observe:     func(o *observer) string { return o.try(o.server, unmarkedPort, o.class(0xb8)) },
		want:        "unreachable",
		limit:       "DSCP, ECN and the TTL of TCP",
		inUserspace: "refused",
	},
	{
		name:        "TCP with a TTL of 1",
		observe:     func(o *observer) string { return o.try(o.server, closedPort, o.ttl(1)) },
		want:        "unreachable",
		limit:       "DSCP, ECN and the TTL of TCP",
		inUserspace: "refused",
	},
	{
		name:        "the server sees the device's port",
		observe:     (*observer).keepsPort,
		want:        "true",
		limit:       "The source port",
		inUserspace: "false",
	},
	{
		name:        "a datagram that is too large for the gateway's link",
		observe:     (*observer).tooLarge,
		want:        "too large",
		limit:       "too large for the gateway's own link",
		inUserspace: "refused",
	},
}

const (
	answerSize    = 30_000
	socketLimit   = 15 * time.Second // longer than the gateway's own timeout for a dial
	silenceToNote = 2 * time.Second  // how long a behaviour waits for something that may never come
)

// outcome names the result of a call as a program would treat it.
func outcome(err error) string {
	is := func(errno syscall.Errno) bool { return errors.Is(err, errno) }
	switch {
	case err == nil:
		return "ok"
	case is(unix.ECONNREFUSED):
		return "refused"
	case is(unix.ECONNRESET), is(unix.EPIPE):
		return "reset"
	case is(unix.EHOSTUNREACH), is(unix.ENETUNREACH), is(unix.EACCES):
		return "unreachable"
	case is(unix.EMSGSIZE):
		return "too large"
	case os.IsTimeout(err):
		return "timeout"
	}
	return err.Error()
}

func readToEnd(c net.Conn) string {
	n, err := io.Copy(io.Discard, c)
	if err == nil {
		err = io.EOF
	}
	return fmt.Sprintf("%d bytes, %s", n, outcome(err))
}

func swap(a, b *net.TCPConn) (*net.TCPConn, *net.TCPConn) { return b, a }

func onSocket(c syscall.Conn, f func(fd int)) {
	if raw, err := c.SyscallConn(); err == nil {
		raw.Control(func(fd uintptr) { f(int(fd)) })
	}
}

// resetWhenAcknowledged resets a connection as soon as all its data has been acknowledged.
func resetWhenAcknowledged(c *net.TCPConn) {
	end := time.Now().Add(socketLimit)
	for queued := uint32(1); queued > 0 && time.Now().Before(end); {
		time.Sleep(time.Millisecond) // the kernel announces no empty queue
		onSocket(c, func(fd int) { queued, _ = unix.IoctlGetUint32(fd, unix.SIOCOUTQ) })
	}
	c.SetLinger(0)
	c.Close()
}

// burst opens n connections at once, while stuck connections wait for a silent port. It returns how many of the n succeed.
func (o *observer) burst(n, stuck int) string {
	var wg sync.WaitGroup
	defer wg.Wait()
	for range stuck {
		wg.Go(func() {
			o.device.DialWith(&net.Dialer{Timeout: silenceToNote}, "tcp", netip.AddrPortFrom(o.server, silentPort))
		})
	}
	time.Sleep(silenceToNote / 4) // for those SYNs to arrive
	listener := o.listen()
	var made atomic.Int32
	for range n {
		wg.Go(func() {
			if c, err := o.dial("tcp", addressOf(listener.Addr()), 0); err == nil {
				made.Add(1)
				resetWhenAcknowledged(c.(*net.TCPConn))
			}
		})
	}
	wg.Wait()
	return fmt.Sprint(made.Load(), " made")
}

// samePort makes several connections between the same ports, and ends each with a function.
func (o *observer) samePort(port int, end func(device, server *net.TCPConn)) string {
	listener := o.listen()
	for range 5 {
		device, err := o.dial("tcp", addressOf(listener.Addr()), port)
		for limit := time.Now().Add(socketLimit); errors.Is(err, unix.EADDRINUSE) && time.Now().Before(limit); {
			time.Sleep(time.Millisecond) // the device's own kernel still waits for the ACK of its FIN
			device, err = o.dial("tcp", addressOf(listener.Addr()), port)
		}
		if err != nil {
			return outcome(err)
		}
		end(device.(*net.TCPConn), o.accept(listener))
	}
	return "ok"
}

func (o *observer) portAfterClose() string {
	return o.samePort(5001, func(device, server *net.TCPConn) {
		server.Close()
		readToEnd(device)
		device.Close()
	})
}

func (o *observer) portAfterReset() string {
	return o.samePort(5002, func(device, _ *net.TCPConn) { resetWhenAcknowledged(device) })
}

// halfClose returns what the first end receives after it has closed its direction.
func halfClose(first, second *net.TCPConn) string {
	first.CloseWrite()
	if got := readToEnd(second); got != "0 bytes, EOF" {
		return "the other end has read " + got
	}
	second.Write(make([]byte, answerSize))
	second.Close()
	return readToEnd(first)
}

// lastWords returns what the receiver reads of data that a reset follows.
func lastWords(sender, receiver *net.TCPConn) string {
	sender.Write(make([]byte, answerSize))
	resetWhenAcknowledged(sender)
	return readToEnd(receiver)
}

// refusedUpload leaves out how the answer ends, because the device's write may take the error.
func (o *observer) refusedUpload() string {
	device, server := o.connect()
	var wg sync.WaitGroup
	defer wg.Wait()
	wg.Go(func() { device.Write(make([]byte, 20<<20)) })
	server.Read(make([]byte, 1))
	size, _, _ := strings.Cut(lastWords(server, device), ",")
	return size
}

// lateReset returns whether the second end, which sends nothing, learns of a reset that follows a FIN.
func lateReset(first, second *net.TCPConn) string {
	first.CloseWrite()
	readToEnd(second)
	resetWhenAcknowledged(first)
	// After a FIN, reads show no reset, so the socket's error is polled.
	for end := time.Now().Add(silenceToNote); time.Now().Before(end); time.Sleep(10 * time.Millisecond) {
		var errno int
		onSocket(second, func(fd int) { errno, _ = unix.GetsockoptInt(fd, unix.SOL_SOCKET, unix.SO_ERROR) })
		if errno != 0 {
			return outcome(syscall.Errno(errno))
		}
	}
	return "timeout"
}

// idle returns a connection on which the device has sent only keepalives, for longer than it would bear no answer.
func (o *observer) idle() (device, server *net.TCPConn) {
	device, server = o.connect()
	server.SetKeepAlive(false)
	device.SetKeepAliveConfig(net.KeepAliveConfig{Enable: true, Idle: time.Second, Interval: time.Second, Count: 2})
	time.Sleep(4 * time.Second) // the device gives up after 3 s without an answer
	return device, server
}

func (o *observer) keepalivesAnswered() string {
	device, _ := o.idle()
	_, err := device.Write([]byte{1})
	return outcome(err)
}

func (o *observer) keepalivesArrive() string {
	const handshake = 2 // segments
	_, server := o.idle()
	info := new(unix.TCPInfo)
	onSocket(server, func(fd int) { info, _ = unix.GetsockoptTCPInfo(fd, unix.IPPROTO_TCP, unix.TCP_INFO) })
	return fmt.Sprint(info.Segs_in > handshake)
}

// urgentData sends "abc" with "b" as urgent data, and returns what the server reads in the stream.
func (o *observer) urgentData() string {
	device, server := o.connect()
	onSocket(device, func(fd int) { unix.Sendto(fd, []byte("ab"), unix.MSG_OOB, nil) })
	device.Write([]byte("c"))
	device.Close()
	got, _ := io.ReadAll(server)
	return string(got)
}

func (o *observer) try(host netip.Addr, port uint16, options ...socketOption) string {
	_, err := o.dial("tcp", netip.AddrPortFrom(host, port), 0, options...)
	return outcome(err)
}

// sendUntilError returns the ICMP error about a datagram of the given size.
func (o *observer) sendUntilError(to netip.AddrPort, size int, options ...socketOption) string {
	options = append(options, o.option(unix.IP_RECVERR, unix.IPV6_RECVERR, 1))
	c, err := o.dial("udp", to, 0, options...)
	if err == nil {
		_, err = c.Write(make([]byte, size))
	}
	if err == nil {
		_, err = c.Read(make([]byte, 1))
	}
	return outcome(err)
}

func (o *observer) tryUDP(host netip.Addr, port uint16, ttl int) string {
	return o.sendUntilError(netip.AddrPortFrom(host, port), 1, o.ttl(ttl))
}

func (o *observer) tooLarge() string {
	return o.sendUntilError(netip.AddrPortFrom(o.narrow, closedPort), narrowMTU)
}

func (o *observer) datagramSizes() string {
	device, server, source := o.flow(0)
	// Otherwise the server would first have to learn the tunnel's MTU from a lost answer.
	onSocket(server, func(fd int) { unix.SetsockoptInt(fd, unix.IPPROTO_IPV6, unix.IPV6_MTU, 1280) })
	var sizes []int
	b := make([]byte, 1<<16)
	for _, size := range []int{0, 1, 1300, 9000} {
		device.Write(b[:size])
		n, _ := server.Read(b)
		server.WriteToUDPAddrPort(b[:n], source)
		n, err := device.Read(b)
		if err != nil {
			return outcome(err)
		}
		sizes = append(sizes, n)
	}
	return fmt.Sprint(sizes)
}

// trafficClasses returns for several classes what the server receives, and what the device receives.
func (o *observer) trafficClasses() string {
	device, server, source := o.flow(0)
	var seen []string
	receive := func(c *net.UDPConn) {
		control := make([]byte, 64)
		_, n, _, _, _ := c.ReadMsgUDP(make([]byte, 1), control)
		messages, _ := unix.ParseSocketControlMessage(control[:n])
		for _, m := range messages {
			seen = append(seen, fmt.Sprintf("%02x", m.Data[0]|m.Data[len(m.Data)-1])) // a byte or an int
		}
	}
	for _, class := range []int{0xb8, 0x02, 0x8b, 0} {
		for _, c := range []*net.UDPConn{device, server} {
			onSocket(c, o.option(unix.IP_RECVTOS, unix.IPV6_RECVTCLASS, 1))
			onSocket(c, o.class(class))
		}
		device.Write([]byte{1})
		receive(server)
		server.WriteToUDPAddrPort([]byte{1}, source)
		receive(device)
	}
	return strings.Join(seen, " ")
}

// stranger returns whether a device receives a datagram from a port to which it has not sent.
func (o *observer) stranger() string {
	device := o.device.ListenUDP(netip.AddrPortFrom(packet.ByFamily(o.server, netip.IPv4Unspecified(), netip.IPv6Unspecified()), 0))
	server := o.listenUDP()
	device.WriteToUDPAddrPort([]byte{1}, addressOf(server.LocalAddr()))
	_, source, err := server.ReadFromUDPAddrPort(make([]byte, 1))
	if err != nil {
		return "the server has read: " + outcome(err)
	}
	o.listenUDP().WriteToUDPAddrPort([]byte{1}, source)
	device.SetDeadline(time.Now().Add(silenceToNote))
	_, err = device.Read(make([]byte, 1))
	return outcome(err)
}

func (o *observer) keepsPort() string {
	const port = 5003
	_, _, source := o.flow(port)
	return fmt.Sprint(source.Port() == port)
}
