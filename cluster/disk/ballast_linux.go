package disk

import (
	"io/fs"
	"os"

	"golang.org/x/sys/unix"
)

// allocate resizes a file and allocates its blocks without writing them. If there is no room the file keeps its size.
func allocate(path string, size int64) error {
	f, err := os.OpenFile(path, os.O_CREATE|os.O_RDWR, 0o600)
	if err != nil {
		return err
	}
	defer f.Close()
	info, err := f.Stat()
	if err != nil {
		return err
	}
	if size <= info.Size() {
		return f.Truncate(size)
	}
	if err := unix.Fallocate(int(f.Fd()), 0, 0, size); err != nil {
		_ = f.Truncate(info.Size())
		return &fs.PathError{Op: "allocate", Path: path, Err: err}
	}
	return nil
}
