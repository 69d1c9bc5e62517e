package mesh

import (
	"net"
	"testing"

	"golang.org/x/sys/unix"
)

// One end is enough to keep segments small: the other may run on another system.
func TestEitherEndLimitsSegments(t *testing.T) {
	check := func(name string, plain net.Conn) {
		defer plain.Close()
		err := must(plain.(*net.TCPConn).SyscallConn()).Control(func(fd uintptr) {
			if size, err := unix.GetsockoptInt(int(fd), unix.IPPROTO_TCP, unix.TCP_MAXSEG); err != nil || size > 1200 {
				t.Errorf("%s sends segments of %d bytes (%v)", name, size, err)
			}
		})
		if err != nil {
			t.Error(err)
		}
	}
	ours := must(System.Listen("127.0.0.1:0"))
	defer ours.Close()
	check("a plain dialer", must(net.Dial("tcp", ours.Addr().String())))

	plain := must(net.Listen("tcp", "127.0.0.1:0"))
	defer plain.Close()
	defer must(System.Dial(t.Context(), addrOf(plain.Addr()))).Close()
	check("a plain listener", must(plain.Accept()))
}

// Package meshtest estimates the traffic of idle connections from KeepaliveIdle.
func TestBothEndsUseKeepaliveIdle(t *testing.T) {
	l := must(System.Listen("127.0.0.1:0"))
	defer l.Close()
	for _, conn := range []net.Conn{must(System.Dial(t.Context(), addrOf(l.Addr()))), must(l.Accept())} {
		err := must(conn.(*net.TCPConn).SyscallConn()).Control(func(fd uintptr) {
			idle := must(unix.GetsockoptInt(int(fd), unix.IPPROTO_TCP, unix.TCP_KEEPIDLE))
			if idle != int(KeepaliveIdle.Seconds()) {
				t.Errorf("keepalives after %d s, want %v", idle, KeepaliveIdle)
			}
		})
		conn.Close()
		if err != nil {
			t.Error(err)
		}
	}
}
