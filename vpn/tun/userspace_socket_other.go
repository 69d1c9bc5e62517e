//go:build unix && !linux

package tun

import (
	"net/netip"

	"golang.org/x/sys/unix"
)

func openUDP(first netip.AddrPort) (socket, error) { return openPortable(first) }

func prepareSocket(fd int, _ netip.Addr) error {
	for _, option := range []int{unix.SO_RCVBUF, unix.SO_SNDBUF} {
		_ = unix.SetsockoptInt(fd, unix.SOL_SOCKET, option, socketBuffer) // else the default has to do
	}
	return nil
}

// setTTL leaves the host's own: nobody would learn where a lower one ran out.
func setTTL(int, netip.Addr, uint8) error { return nil }

func readProblem(int, []byte) (arrival, bool) { return arrival{}, false }
