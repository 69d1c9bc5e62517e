//go:build unix

package disk

import (
	"os"

	"golang.org/x/sys/unix"
)

// lockDir takes Badger's directory lock, which excludes other processes until unlock is called. It does not wait; ok is
// false if another process has the lock.
func lockDir(dir string) (unlock func(), ok bool) {
	f, err := os.Open(dir)
	if err != nil {
		return nil, false
	}
	if err := unix.Flock(int(f.Fd()), unix.LOCK_EX|unix.LOCK_NB); err != nil {
		_ = f.Close()
		return nil, false
	}
	return func() {
		// Close alone would not unlock if a forked child still has the descriptor
		_ = unix.Flock(int(f.Fd()), unix.LOCK_UN)
		_ = f.Close()
	}, true
}
