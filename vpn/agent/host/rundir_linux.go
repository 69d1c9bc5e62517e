package host

import (
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"

	"golang.org/x/sys/unix"
)

// runDir holds the locks on the host's DNS, and a copy of the saved kernel settings.
const runDir = "/run/gatemesh-host"

var errDNSInUse = errors.New("a client in another network namespace has set this host's name servers; " +
	"stop that client, or give this namespace its own resolv.conf (see ip-netns(8))")

// lockDNS takes the lock on what a manager changes, which network namespaces share. The only error is errDNSInUse. Where
// runDir cannot be written there is no lock, and the file is nil.
func lockDNS(manager dnsManager) (*os.File, error) {
	name := string(manager)
	if manager == managerFile {
		name += "-" + resolvConfID()
	}
	_ = os.MkdirAll(runDir, 0o700) // OpenFile fails too
	file, err := os.OpenFile(filepath.Join(runDir, name+".lock"), os.O_RDWR|os.O_CREATE, 0o600)
	if err == nil && errors.Is(unix.Flock(int(file.Fd()), unix.LOCK_EX|unix.LOCK_NB), unix.EWOULDBLOCK) {
		_ = file.Close()
		return nil, errDNSInUse
	}
	return file, nil
}

// resolvConfID tells the resolv.conf of this mount namespace from others. Only a mount point keeps its inode when it is
// edited, so otherwise the directory stands for the file.
func resolvConfID() string {
	var s unix.Statx_t
	if err := unix.Statx(unix.AT_FDCWD, resolvConf, 0, unix.STATX_INO, &s); err != nil || s.Attributes&unix.STATX_ATTR_MOUNT_ROOT == 0 {
		_ = unix.Statx(unix.AT_FDCWD, filepath.Dir(resolvConf), 0, unix.STATX_INO, &s) // after a failure, all files count as one
	}
	return fmt.Sprintf("%d-%d-%d", s.Dev_major, s.Dev_minor, s.Ino)
}

// savedCopyPath is particular to this boot and this network namespace. The namespace's inode number is the second choice
// (before Linux 5.14), because the kernel reuses it.
func savedCopyPath() string {
	var id uint64
	if fd, err := unix.Socket(unix.AF_INET, unix.SOCK_DGRAM|unix.SOCK_CLOEXEC, 0); err == nil {
		id, _ = unix.GetsockoptUint64(fd, unix.SOL_SOCKET, unix.SO_NETNS_COOKIE)
		_ = unix.Close(fd)
	}
	if s := new(unix.Stat_t); id == 0 && unix.Stat("/proc/thread-self/ns/net", s) == nil {
		id = s.Ino
	}
	return filepath.Join(runDir, fmt.Sprintf("sysctls-%s-%d.json", bootID(), id))
}

// writeSavedCopy replaces the copy of the saved kernel settings. Without settings it deletes the copy.
func writeSavedCopy(saved sysctls) error {
	path := savedCopyPath()
	if len(saved) == 0 {
		if _, err := os.Stat(path); errors.Is(err, fs.ErrNotExist) || errors.Is(err, fs.ErrPermission) {
			return nil
		}
		return os.Remove(path)
	}
	content, _ := json.Marshal(saved) // cannot fail for strings
	if err := os.MkdirAll(runDir, 0o700); err != nil {
		return err
	}
	if err := os.WriteFile(path+".new", content, 0o600); err != nil {
		return err
	}
	return os.Rename(path+".new", path)
}

// readSavedCopy returns an empty map if there is no usable copy.
func readSavedCopy() sysctls {
	var saved sysctls
	if content, err := os.ReadFile(savedCopyPath()); err != nil || json.Unmarshal(content, &saved) != nil || saved == nil {
		return sysctls{}
	}
	return saved
}
