//go:build unix

package node

import (
	"fmt"
	"net"
	"os/user"
	"strconv"
)

// peerOf returns the user and the process at the other end of a unix socket. pid is 0 if the system does not tell it.
func peerOf(c net.Conn) (name string, pid int, ok bool) {
	socket, ok := c.(*net.UnixConn)
	if !ok {
		return "", 0, false
	}
	raw, err := socket.SyscallConn()
	if err != nil {
		return "", 0, false
	}
	var uid uint32
	closed := raw.Control(func(fd uintptr) { uid, pid, err = peerCredentials(int(fd)) })
	if closed != nil || err != nil {
		return "", 0, false
	}
	id := strconv.FormatUint(uint64(uid), 10)
	if u, err := user.LookupId(id); err == nil {
		return fmt.Sprintf("user %s (%s)", u.Username, id), pid, true
	}
	return "user " + id, pid, true
}
