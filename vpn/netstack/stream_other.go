//go:build !linux

package netstack

import (
	"io"
	"net"
	"syscall"
)

func socketReader(host net.Conn, raw syscall.RawConn) (r io.Reader, await func() error) {
	return host, func() error { return awaitReadable(raw) }
}
