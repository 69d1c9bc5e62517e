//go:build unix

package mesh

import "syscall"

// limitSegments sets maxPayload as the maximum segment size of a TCP socket, which limits both directions. Some systems
// reject the option on an unconnected socket; the error is ignored.
func limitSegments(_, _ string, c syscall.RawConn) error {
	return c.Control(func(fd uintptr) {
		_ = syscall.SetsockoptInt(int(fd), syscall.IPPROTO_TCP, syscall.TCP_MAXSEG, maxPayload)
	})
}
