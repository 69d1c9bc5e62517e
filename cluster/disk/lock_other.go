//go:build !unix

package disk

import (
	"os"
)

// lockDir reports whether the directory exists. Windows needs no lock: files that another process has open cannot be
// removed.
func lockDir(dir string) (unlock func(), ok bool) {
	_, err := os.Stat(dir)
	return func() {}, err == nil
}
