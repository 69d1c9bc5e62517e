//go:build !windows

package atomicfile

import (
	"os"
	"path/filepath"
	"syscall"
)

// keepOwner gives f the owner and the group of the regular file at path, if there is one. It does not in a directory like /tmp,
// where anybody could have created that file to read what root writes.
func keepOwner(f *os.File, path string) {
	old, err1 := os.Lstat(path)
	dir, err2 := os.Stat(filepath.Dir(path))
	if err1 != nil || err2 != nil || !old.Mode().IsRegular() || dir.Mode()&0o002 != 0 {
		return
	}
	if st, ok := old.Sys().(*syscall.Stat_t); ok {
		_ = f.Chown(int(st.Uid), int(st.Gid)) // only root may give a file away
	}
}
