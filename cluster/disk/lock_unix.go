//go:build unix

package disk

import (
	"errors"
	"os"

	"golang.org/x/sys/unix"
)

// lockDir takes Badger's directory lock, which excludes other processes until unlock is called. ok is false if another
// process keeps the lock.
func lockDir(dir string) (unlock func(), ok bool) {
	f, err := os.Open(dir)
	if err != nil {
		return nil, false
	}
	if err := flockSoon(int(f.Fd())); err != nil {
		_ = f.Close()
		return nil, false
	}
	return func() {
		// Close alone would not unlock if a forked child still has the descriptor
		_ = unix.Flock(int(f.Fd()), unix.LOCK_UN)
		_ = f.Close()
	}, true
}

// flockSoon waits up to 250 ms for a lock. Badger releases its lock only by closing the descriptor, so a child that this
// process has just forked holds the lock until its exec. That takes real time, even where a test fakes the clock.
func flockSoon(fd int) (err error) {
	for range 25 {
		if err = unix.Flock(fd, unix.LOCK_EX|unix.LOCK_NB); !errors.Is(err, unix.EWOULDBLOCK) {
			break
		}
		_, _ = unix.Poll(nil, 10) // sleeps
	}
	return err
}
