package testenv

import (
	"fmt"
	"net"
	"net/netip"
	"os"
	"runtime"
	"sync"
	"testing"

	"golang.org/x/sys/unix"
)

// NeedKernel ends the test unless the process may make network namespaces and TUN interfaces, and use netfilter. Root
// in a container often may not, and gVisor has no netfilter sockets.
func NeedKernel(t testing.TB) {
	t.Helper()
	NeedRoot(t)
	if err := kernelAccess(); err != nil {
		Missing(t, "this test needs %v", err)
	}
}

var kernelAccess = sync.OnceValue(func() error {
	f, err := os.OpenFile("/dev/net/tun", os.O_RDWR, 0)
	if err != nil {
		return fmt.Errorf("TUN interfaces: %w", err)
	}
	f.Close()
	result := make(chan error)
	go func() {
		runtime.LockOSThread() // never unlocked: the thread ends with the goroutine, and the namespace with the thread
		result <- tryNamespace()
	}()
	return <-result
})

// tryNamespace moves the thread to a new network namespace, and subscribes to nftables there, which takes
// CAP_NET_ADMIN.
func tryNamespace() error {
	if err := unix.Unshare(unix.CLONE_NEWNET); err != nil {
		return fmt.Errorf("network namespaces: %w", err)
	}
	fd, err := unix.Socket(unix.AF_NETLINK, unix.SOCK_RAW|unix.SOCK_CLOEXEC, unix.NETLINK_NETFILTER)
	if err != nil {
		return fmt.Errorf("netfilter: %w", err)
	}
	defer unix.Close(fd)
	if err := unix.Bind(fd, &unix.SockaddrNetlink{Groups: 1 << (unix.NFNLGRP_NFTABLES - 1)}); err != nil {
		return fmt.Errorf("netfilter and CAP_NET_ADMIN: %w", err)
	}
	return nil
}

// NeedSourceAddresses ends the test unless a sender can choose the source address of a datagram. gVisor accepts
// IP_PKTINFO, and ignores it.
func NeedSourceAddresses(t testing.TB) {
	t.Helper()
	c, err := net.ListenUDP("udp4", nil)
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	source := netip.MustParseAddr("127.0.0.9")
	self := &net.UDPAddr{IP: net.IPv4(127, 0, 0, 1), Port: c.LocalAddr().(*net.UDPAddr).Port}
	if _, _, err := c.WriteMsgUDP([]byte{0}, unix.PktInfo4(&unix.Inet4Pktinfo{Spec_dst: source.As4()}), self); err != nil {
		Missing(t, "this test needs IP_PKTINFO for sending: %v", err)
	}
	_, from, err := c.ReadFromUDPAddrPort(make([]byte, 1))
	if err != nil {
		t.Fatal(err)
	}
	if from.Addr() != source {
		Missing(t, "this test needs IP_PKTINFO for sending: a datagram from %v came from %v", source, from.Addr())
	}
}
