//go:build unix

package mesh

import "syscall"

// limitSegments announces maxPayload as the segment size of a TCP socket, which binds both
// directions. Some systems refuse that before the connection is made; it works without.
func limitSegments(_, _ string, c syscall.RawConn) error {
	return c.Control(func(fd uintptr) {
		_ = syscall.SetsockoptInt(int(fd), syscall.IPPROTO_TCP, syscall.TCP_MAXSEG, maxPayload)
	})
}
