//go:build !(linux || darwin || freebsd || windows)

package disk

import (
	"errors"
	"io/fs"
)

// Measure is not implemented here: the store writes until the disk is full.
func Measure(string) (free, total uint64, err error) { return 0, 0, errors.ErrUnsupported }

func blocksOf(info fs.FileInfo) uint64 { return uint64(info.Size()) }
