//go:build !windows

package datadir

import (
	"errors"
	"os"
)

// syncDir makes a rename in dir durable. Tests replace it to stop after each step.
var syncDir = func(dir string) error {
	d, err := os.Open(dir)
	if err != nil {
		return err
	}
	return errors.Join(d.Sync(), d.Close())
}
