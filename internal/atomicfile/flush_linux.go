package atomicfile

import (
	"os"

	"golang.org/x/sys/unix"
)

// flushVolume syncs the whole file system of dir, which makes the following per-file syncs fast. Errors are ignored,
// because the per-file syncs report them.
func flushVolume(dir string) {
	if d, err := os.Open(dir); err == nil {
		_ = unix.Syncfs(int(d.Fd()))
		d.Close()
	}
}
