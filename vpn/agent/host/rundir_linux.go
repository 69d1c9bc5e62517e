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

// lockDNS locks a DNS manager's configuration, which network namespaces share. The only error is errDNSInUse. If runDir is not
// writable, it returns a nil file and takes no lock.
func lockDNS(manager dnsManager) (*os.File, error) {
	name := string(manager)
	if manager == managerFile {
		name += "-" + resolvConfID()
	}
	_ = os.MkdirAll(runDir, 0o700) // on error, OpenFile fails too
	file, err := os.OpenFile(filepath.Join(runDir, name+".lock"), os.O_RDWR|os.O_CREATE, 0o600)
	if err == nil && errors.Is(unix.Flock(int(file.Fd()), unix.LOCK_EX|unix.LOCK_NB), unix.EWOULDBLOCK) {
		_ = file.Close()
		return nil, errDNSInUse
	}
	return file, nil
}

// resolvConfID identifies this mount namespace's resolv.conf. It uses the file's inode if the file is a mount point. Otherwise
// it uses the directory's inode, because editing replaces the file.
func resolvConfID() string {
	var s unix.Statx_t
	if err := unix.Statx(unix.AT_FDCWD, resolvConf, 0, unix.STATX_INO, &s); err != nil || s.Attributes&unix.STATX_ATTR_MOUNT_ROOT == 0 {
		_ = unix.Statx(unix.AT_FDCWD, filepath.Dir(resolvConf), 0, unix.STATX_INO, &s) // on error, all files get the same ID
	}
	return fmt.Sprintf("%d-%d-%d", s.Dev_major, s.Dev_minor, s.Ino)
}

// savedCopyPath returns the path of the saved sysctls for this boot and network namespace. It uses the namespace's cookie, or
// before Linux 5.14 its inode number, which the kernel may reuse.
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
