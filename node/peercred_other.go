//go:build !linux && !windows

package node

import "net"

// peerOf does not know who is at the other end.
func peerOf(net.Conn) (name string, pid int, ok bool) { return "", 0, false }
