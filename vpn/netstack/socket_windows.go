package netstack

import (
	"encoding/binary"
	"errors"
	"fmt"
	"math"
	"net"
	"net/netip"
	"slices"
	"sync"
	"syscall"
	"time"
	"unsafe"

	"golang.org/x/sys/windows"

	"gatemesh/vpn/packet"
)

var noRouteErrors = []error{
	windows.WSAENETUNREACH, windows.WSAEHOSTUNREACH, windows.WSAEADDRNOTAVAIL, windows.WSAEAFNOSUPPORT,
}

func isRefusal(err error) bool {
	return errors.Is(err, windows.WSAECONNRESET) || errors.Is(err, windows.ERROR_PORT_UNREACHABLE)
}

func openUDP(first netip.AddrPort) (socket, error) { return openPortable(first) }

// forbidBroadcast clears SO_BROADCAST, which package net sets on every UDP socket. A broadcast would reach the host's
// own services.
func forbidBroadcast(fd uintptr) error {
	return windows.SetsockoptInt(windows.Handle(fd), windows.SOL_SOCKET, windows.SO_BROADCAST, 0)
}

// reportRefusals makes reads on the socket fail after an ICMP "port unreachable" arrives. Package net turns this
// reporting off. Unless it is turned on again, devices time out instead of getting the error.
func reportRefusals(c syscall.Conn) {
	if raw, err := c.SyscallConn(); err == nil {
		_ = raw.Control(func(fd uintptr) {
			on := uint32(1)
			var returned uint32
			_ = windows.WSAIoctl(windows.Handle(fd), windows.SIO_UDP_CONNRESET, (*byte)(unsafe.Pointer(&on)), 4, nil, 0,
				&returned, nil, 0)
		})
	}
}

// awaitReadable blocks until the socket is readable, or returns the socket's pending error. raw.Read peeks at the next
// datagram between two calls of its callback.
func awaitReadable(raw syscall.RawConn) error {
	calls := 0
	err := raw.Read(func(uintptr) bool { calls++; return calls > 1 })
	if errors.Is(err, windows.ERROR_MORE_DATA) {
		return nil
	}
	return err
}

// writeDatagram sends on a connected socket, and waits only briefly for room.
func writeDatagram(c net.Conn, data []byte) error {
	_ = c.SetWriteDeadline(time.Now().Add(longestSend)) // if the socket is closed, the write fails too
	_, err := c.Write(data)
	return err
}

func descriptorLimit() int { return math.MaxInt32 }

var (
	iphlpapi        = windows.NewLazySystemDLL("iphlpapi.dll")
	icmpCreateFile  = iphlpapi.NewProc("IcmpCreateFile")
	icmp6CreateFile = iphlpapi.NewProc("Icmp6CreateFile")
	icmpCloseHandle = iphlpapi.NewProc("IcmpCloseHandle")
	icmpSendEcho2   = iphlpapi.NewProc("IcmpSendEcho2")
	icmp6SendEcho2  = iphlpapi.NewProc("Icmp6SendEcho2")
)

const (
	echoTimeout   = 4000 // in milliseconds; the same timeout as ping.exe
	echoesPending = 8    // maximum pending requests per socket; each blocks a thread
	echoSlack     = 256  // extra bytes in a reply buffer, for the struct, an ICMP error and an IO_STATUS_BLOCK
)

// echoThreads limits the pending echo requests of all sockets.
var echoThreads = make(chan struct{}, 512)

// echoSocket sends echo requests by the IP Helper API, which needs no privileges and matches the replies itself.
type echoSocket struct {
	pending chan struct{} // semaphore for pending requests
	replies chan inboundMessage
	closed  chan struct{}
	once    sync.Once
}

func openEcho(netip.AddrPort) (socket, error) {
	if err := errors.Join(icmpSendEcho2.Find(), icmp6SendEcho2.Find()); err != nil {
		return nil, fmt.Errorf("%w: %w", errNoEcho, err)
	}
	return &echoSocket{
		pending: make(chan struct{}, echoesPending),
		replies: make(chan inboundMessage),
		closed:  make(chan struct{}),
	}, nil
}

func (s *echoSocket) send(data []byte, to netip.AddrPort, _ ipFields) error {
	if !tryAcquire(s.pending) {
		return errQuota
	}
	if !tryAcquire(echoThreads) {
		<-s.pending
		return errQuota
	}
	message := slices.Clone(data)
	go func() { // sendEcho cannot be interrupted, so close does not wait for this goroutine
		defer func() { <-echoThreads; <-s.pending }()
		if payload, ok := sendEcho(to.Addr(), message[packet.ICMPHeader:]); ok {
			message[0] = packet.EchoReplyOf(to.Addr())
			select {
			case s.replies <- inboundMessage{peer: to, data: append(message[:packet.ICMPHeader], payload...)}:
			case <-s.closed:
			}
		}
	}()
	return nil
}

func tryAcquire(semaphore chan<- struct{}) bool {
	select {
	case semaphore <- struct{}{}:
		return true
	default:
		return false
	}
}

// sendEcho sends an echo request and returns the payload of the reply.
func sendEcho(dst netip.Addr, payload []byte) ([]byte, bool) {
	handle, _, _ := packet.ByFamily(dst, icmpCreateFile, icmp6CreateFile).Call()
	if windows.Handle(handle) == windows.InvalidHandle {
		return nil, false
	}
	defer icmpCloseHandle.Call(handle)
	reply := make([]byte, len(payload)+echoSlack)
	data := unsafe.Pointer(unsafe.SliceData(payload))
	buffer := unsafe.Pointer(&reply[0])
	if dst.Is6() {
		from := windows.RawSockaddrInet6{Family: windows.AF_INET6}
		to := windows.RawSockaddrInet6{Family: windows.AF_INET6, Addr: dst.As16()}
		n, _, _ := icmp6SendEcho2.Call(handle, 0, 0, 0, uintptr(unsafe.Pointer(&from)), uintptr(unsafe.Pointer(&to)),
			uintptr(data), uintptr(len(payload)), 0, uintptr(buffer), uintptr(len(reply)), echoTimeout)
		// ICMPV6_ECHO_REPLY: port 2 │ flow 4 │ address 16 │ scope 4 │ 2 │ status 4 │ round trip 4 │ payload
		return reply[36 : 36+len(payload)], uint32(n) > 0 && binary.LittleEndian.Uint32(reply[28:]) == 0 &&
			[16]byte(reply[6:]) == dst.As16()
	}
	n, _, _ := icmpSendEcho2.Call(handle, 0, 0, 0, uintptr(binary.LittleEndian.Uint32(dst.AsSlice())),
		uintptr(data), uintptr(len(payload)), 0, uintptr(buffer), uintptr(len(reply)), echoTimeout)
	// ICMP_ECHO_REPLY: address 4 │ status 4 │ round trip 4 │ size 2 │ 2 │ pointer to the payload, within the buffer
	at := *(*uintptr)(unsafe.Pointer(&reply[16])) - uintptr(buffer)
	size := uintptr(binary.LittleEndian.Uint16(reply[12:]))
	if uint32(n) == 0 || binary.LittleEndian.Uint32(reply[4:]) != 0 || [4]byte(reply) != dst.As4() {
		return nil, false
	}
	if at > uintptr(len(reply)) || size > uintptr(len(reply))-at {
		return nil, size == 0
	}
	return reply[at : at+size], true
}

func (s *echoSocket) receive(deliver func(inboundMessage)) {
	for {
		select {
		case a := <-s.replies:
			deliver(a)
		case <-s.closed:
			return
		}
	}
}

func (s *echoSocket) close() { s.once.Do(func() { close(s.closed) }) }
