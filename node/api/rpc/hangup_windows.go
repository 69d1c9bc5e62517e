package rpc

import "net"

// hungUp is not implemented here. Package http notices a closed connection a moment later.
func hungUp(*net.UnixConn) bool { return false }
