//go:build !linux && !windows

package node

import "net"

// peerOf returns false: peer credentials are not supported on this system.
func peerOf(net.Conn) (name string, pid int, ok bool) { return "", 0, false }
