package datadir

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"time"
)

// A gateway that gives up its cluster cannot have its store taken away while it runs. It notes a [Reset] and ends; the
// next start does it before anything else. What the gateway was is moved into a directory that is itself a data
// directory: `gatemesh up --data` brings that back.

// SavedName returns a name for the directory of a [Reset], which nothing in the data directory has.
func (d *Dir) SavedName(now time.Time) string {
	name := "before-" + now.UTC().Format("20060102T150405")
	free := name
	for i := 2; exists(filepath.Join(d.path, free)); i++ {
		free = fmt.Sprintf("%s-%d", name, i)
	}
	return free
}

// FinishReset does what the noted reset says; without one it does nothing. The store must be closed. After an error or
// a crash it is called again: each step may have been done before.
func (d *Dir) FinishReset() error {
	d.mu.Lock()
	defer d.mu.Unlock()
	r := d.state.Reset
	if r == nil {
		return nil
	}
	replace := d.replace
	if r.Revert {
		replace = d.revert
	}
	if err := replace(*r, filepath.Join(d.path, r.Saved)); err != nil {
		return fmt.Errorf("reset gateway: %w", err)
	}
	return nil
}

// replace moves what the gateway was into saved, and leaves what a new one has.
func (d *Dir) replace(r Reset, saved string) error {
	if _, err := parseSeed(r.Seed); err != nil {
		return fmt.Errorf("next identity: %w", err)
	}
	if err := os.MkdirAll(saved, 0o700); err != nil {
		return err
	}
	for _, name := range []string{IdentityFile, FlagsFile, AdoptionFile} {
		if err := copyOnce(filepath.Join(d.path, name), filepath.Join(saved, name)); err != nil {
			return err
		}
	}
	if err := d.state.beforeReset().write(saved); err != nil {
		return err
	}
	for _, name := range []string{StoreDir, HistoryDir} {
		if err := moveStore(filepath.Join(d.path, name), filepath.Join(saved, name)); err != nil {
			return err
		}
	}
	if err := remove(filepath.Join(d.path, AdoptionFile)); err != nil {
		return err
	}
	if err := WriteFile(filepath.Join(d.path, IdentityFile), []byte(r.Seed+"\n")); err != nil {
		return err
	}
	return d.set(d.state.afterReset())
}

// revert has the gateway be what saved holds. What it is now is lost.
func (d *Dir) revert(r Reset, saved string) error {
	done := saved + "-done" // what is in place already
	if exists(saved) {
		if err := d.takeBack(saved); err != nil {
			return err
		}
		if err := errors.Join(os.RemoveAll(done), os.Rename(saved, done), syncDir(d.path)); err != nil {
			return err
		}
	}
	if err := os.RemoveAll(done); err != nil {
		return err
	}
	next := d.state
	next.Reset, next.Standby, next.Reverted = nil, false, r.Reverted
	if next.Join != nil && next.Join.Revert == r.Saved { // there was nothing to take back
		next.Join, next.Adopted = nil, ""
	}
	return d.set(next)
}

// takeBack puts in place what saved holds. The reset stays pending.
func (d *Dir) takeBack(saved string) error {
	for _, name := range []string{StoreDir, HistoryDir} {
		if from, to := filepath.Join(saved, name), filepath.Join(d.path, name); exists(from) {
			if err := errors.Join(os.RemoveAll(to), os.Rename(from, to)); err != nil {
				return err
			}
		}
	}
	for _, name := range []string{IdentityFile, FlagsFile, AdoptionFile} {
		b, ok, err := readSmall(filepath.Join(saved, name))
		if err == nil && ok {
			err = WriteFile(filepath.Join(d.path, name), b)
		}
		if err != nil {
			return err
		}
	}
	next, err := readState(saved)
	if err != nil {
		return err
	}
	next.Reset, next.Merge = d.state.Reset, d.state.Merge
	return d.set(next)
}

// copyOnce copies a small file if it is there and the copy is not.
func copyOnce(from, to string) error {
	if exists(to) {
		return nil
	}
	b, ok, err := readSmall(from)
	if err != nil || !ok {
		return err
	}
	return WriteFile(to, b)
}

// moveStore moves a store unless that was done before. Then what is in its old place came later.
func moveStore(from, to string) error {
	if exists(to) {
		return os.RemoveAll(from)
	}
	if !exists(from) {
		return nil
	}
	return errors.Join(os.Rename(from, to), syncDir(filepath.Dir(to)), syncDir(filepath.Dir(from)))
}
