//go:build linux || darwin || freebsd

package disk

import (
	"io/fs"
	"syscall"

	"golang.org/x/sys/unix"
)

// Measure returns the bytes available to this user on the volume that holds dir, and the volume's total size.
func Measure(dir string) (free, total uint64, err error) {
	var st unix.Statfs_t
	if err := unix.Statfs(dir, &st); err != nil {
		return 0, 0, &fs.PathError{Op: "statfs", Path: dir, Err: err}
	}
	size := uint64(st.Bsize)
	// on FreeBSD Bavail is negative while root's reserve is in use
	return uint64(max(st.Bavail, 0)) * size, st.Blocks * size, nil
}

// blocksOf returns the bytes that a file takes on the disk.
func blocksOf(info fs.FileInfo) uint64 {
	if st, ok := info.Sys().(*syscall.Stat_t); ok {
		return uint64(st.Blocks) * 512
	}
	return uint64(info.Size())
}
