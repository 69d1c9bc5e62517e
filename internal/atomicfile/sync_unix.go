//go:build !windows

package atomicfile

import (
	"errors"
	"os"
)

// SyncDir makes a rename in dir durable. Tests replace it to stop after each step.
var SyncDir = func(dir string) error {
	d, err := os.Open(dir)
	if err != nil {
		return err
	}
	return errors.Join(d.Sync(), d.Close())
}
