//go:build !windows

package atomicfile

import (
	"os"
	"strconv"
	"syscall"
)

// keepOwner gives f the owner and the group of the file at path, if that owner is the user who has run sudo. Any other
// owner may have put the file there to read what root writes.
func keepOwner(f *os.File, path string) {
	old, err := os.Lstat(path)
	if err != nil {
		return
	}
	if st, ok := old.Sys().(*syscall.Stat_t); ok && strconv.FormatUint(uint64(st.Uid), 10) == os.Getenv("SUDO_UID") {
		_ = f.Chown(int(st.Uid), int(st.Gid)) // only root may give a file away
	}
}
