package node

import "golang.org/x/sys/unix"

// peerCredentials implements peerOf; see unix(4).
func peerCredentials(fd int) (uid uint32, pid int, err error) {
	cred, err := unix.GetsockoptXucred(fd, unix.SOL_LOCAL, unix.LOCAL_PEERCRED)
	if err != nil {
		return 0, 0, err
	}
	pid, _ = unix.GetsockoptInt(fd, unix.SOL_LOCAL, unix.LOCAL_PEERPID) // fails if the peer has disconnected
	return cred.Uid, pid, nil
}
