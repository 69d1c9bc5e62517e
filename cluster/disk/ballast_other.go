//go:build !linux

package disk

import (
	"errors"
	"os"
)

// allocate resizes a file, and fills any added part with zeros. If there is no room the file keeps its size.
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
	zeros := make([]byte, 1<<20)
	for at := info.Size(); at < size; at += int64(len(zeros)) {
		if _, err := f.WriteAt(zeros[:min(size-at, int64(len(zeros)))], at); err != nil {
			return errors.Join(err, f.Truncate(info.Size()))
		}
	}
	return f.Truncate(size)
}
