//go:build !linux

package wsconn

import "net"

// limitUnsent limits nothing on this system: only a full send buffer keeps datagrams in the queue.
func limitUnsent(*net.TCPConn) (awaitRoom func()) { return func() {} }
