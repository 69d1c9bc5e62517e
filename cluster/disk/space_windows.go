package disk

import (
	"io/fs"

	"golang.org/x/sys/windows"
)

// Measure returns the bytes available to this user on the volume that holds dir, and the volume's total size.
func Measure(dir string) (free, total uint64, err error) {
	path, err := windows.UTF16PtrFromString(dir)
	if err == nil {
		err = windows.GetDiskFreeSpaceEx(path, &free, &total, nil)
	}
	if err != nil {
		return 0, 0, &fs.PathError{Op: "measure", Path: dir, Err: err}
	}
	return free, total, nil
}

// blocksOf returns the bytes that a file takes on the disk. Badger's files are not sparse here.
func blocksOf(info fs.FileInfo) uint64 { return uint64(info.Size()) }
