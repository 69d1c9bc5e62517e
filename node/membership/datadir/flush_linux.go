package datadir

import (
	"os"

	"golang.org/x/sys/unix"
)

// flushVolume writes out the file system of dir in one go, after which syncing its files one by one is quick. Those calls
// report the errors.
func flushVolume(dir string) {
	if d, err := os.Open(dir); err == nil {
		_ = unix.Syncfs(int(d.Fd()))
		d.Close()
	}
}
