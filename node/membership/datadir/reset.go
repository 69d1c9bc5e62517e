package datadir

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"time"
)

// The store cannot be moved while the gateway runs. So a gateway that gives up its cluster records a [Reset] and stops, and the
// next start performs the reset before anything else. The old data is moved into a subdirectory that is itself a data directory,
// which `gatemesh up --data` can start.

// SavedName returns an unused directory name for Reset.Saved.
func (d *Dir) SavedName(now time.Time) string {
	name := "before-" + now.UTC().Format("20060102T150405")
	free := name
	for i := 2; exists(filepath.Join(d.path, free)); i++ {
		free = fmt.Sprintf("%s-%d", name, i)
	}
	return free
}

// FinishReset performs the pending reset, if any. The store must be closed. Every step is idempotent, so FinishReset can be
// called again after an error or a crash.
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

// replace moves the gateway's old data into saved, and sets up the data directory for a new gateway.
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

// revert restores the gateway's data from saved. The current data is lost.
func (d *Dir) revert(r Reset, saved string) error {
	done := saved + "-done" // saved is renamed to this once it is restored
	if exists(saved) {
		if err := d.restoreSaved(saved); err != nil {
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
	if next.Join != nil && next.Join.Revert == r.Saved { // there was nothing to restore
		next.Join, next.Adopted = nil, ""
	}
	return d.set(next)
}

// restoreSaved moves the data in saved back into the data directory. The reset stays pending.
func (d *Dir) restoreSaved(saved string) error {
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

// copyOnce copies a small file if from exists and to does not.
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

// moveStore moves a directory. If the destination exists, the move was already done and the source is newer, so the source is
// deleted instead.
func moveStore(from, to string) error {
	if exists(to) {
		return os.RemoveAll(from)
	}
	if !exists(from) {
		return nil
	}
	return errors.Join(os.Rename(from, to), syncDir(filepath.Dir(to)), syncDir(filepath.Dir(from)))
}
