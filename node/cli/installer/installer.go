// Package installer installs the gateway as a systemd, launchd or Windows service.
//
// The flags are stored in a file that only the administrator can read, since they may contain a cluster key or a join
// token. A failed installation is rolled back.
package installer

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"

	"gatemesh/internal/fault"
	"gatemesh/node/internal/membership/datadir"
)

// State is the state of the service.
type State string

// The values of State.
const (
	NotInstalled State = "not installed"
	Stopped      State = "stopped"
	Failed       State = "failed" // the last run failed; the service manager may restart it
	Running      State = "running"
)

// Settings are the values of flags of `gatemesh up`, by name. An empty value removes a flag.
type Settings map[string]string

// Installer installs the service with the host's service manager.
type Installer struct {
	Data     string // the service's data directory
	Settings string // path of the settings file
	LogHint  string // tells the user where to find the log

	manager manager
}

// manager is a service manager.
type manager interface {
	state(context.Context) (State, error)
	// install creates and starts the service. For each step it appends a rollback function to the undo list.
	install(ctx context.Context, s Settings, undo *undoList) error
	uninstall(context.Context) error
}

// updater is a manager that can change an installed service.
type updater interface {
	// update adds s to the settings, replaces the program, and restarts the service, which is in the given state. If
	// nothing changes, a running service keeps running. For each step update appends a rollback function to the undo
	// list.
	update(ctx context.Context, s Settings, state State, undo *undoList) error
}

// enabler is a manager that tells whether the service starts at boot.
type enabler interface {
	isEnabled(context.Context) (bool, error)
}

// undoList holds the functions that roll back the steps of an installation.
type undoList []func(context.Context) error

func (u *undoList) add(f func(context.Context) error) { *u = append(*u, f) }

// run calls the rollback functions in reverse order. It stops at the first error: if the gateway could not be stopped,
// its files must not be removed.
func (u undoList) run(ctx context.Context) error {
	for _, f := range slices.Backward(u) {
		if err := f(ctx); err != nil {
			return err
		}
	}
	return nil
}

// removeIfNew adds a rollback step that removes dir. It adds no step if dir already exists. At rollback, dir is kept if
// the data directory holds a gateway identity.
func (u *undoList) removeIfNew(dir, data string) {
	if _, err := os.Lstat(dir); !errors.Is(err, fs.ErrNotExist) {
		return
	}
	u.add(func(context.Context) error {
		if hasIdentity(data) {
			return nil
		}
		return os.RemoveAll(dir)
	})
}

// hasIdentity reports whether a data directory holds a gateway's identity key. It returns true if it cannot tell. Such
// a directory must be kept, because a cluster may have admitted the key.
func hasIdentity(data string) bool {
	_, err := os.Lstat(filepath.Join(data, datadir.IdentityFile))
	return !errors.Is(err, fs.ErrNotExist)
}

// State returns the state of the service.
func (in *Installer) State(ctx context.Context) (State, error) { return in.manager.state(ctx) }

// RunsIn reports whether the service runs, and has the data directory dir. Otherwise a gateway in dir was started by
// hand.
func (in *Installer) RunsIn(ctx context.Context, dir string) bool {
	own, err1 := os.Stat(in.Data)
	asked, err2 := os.Stat(dir)
	state, err3 := in.State(ctx)
	return errors.Join(err1, err2, err3) == nil && os.SameFile(own, asked) && state == Running
}

// StartsAtBoot reports whether the service starts at boot. Only systemd is asked; with another service manager, or if
// systemd does not answer, known is false.
func (in *Installer) StartsAtBoot(ctx context.Context) (starts, known bool) {
	m, ok := in.manager.(enabler)
	if !ok {
		return false, false
	}
	starts, err := m.isEnabled(ctx)
	return starts, err == nil
}

// Install copies this program, creates the service and starts it. It then calls await, which must wait for the gateway
// and return nil once the gateway has started. On error, Install removes the service and its files. It also removes the
// data directory, unless that directory existed before or holds an identity.
//
// If systemd has the service already, Install updates the service, and on error puts the former program and settings
// back. Other service managers refuse a second installation.
func (in *Installer) Install(ctx context.Context, s Settings, await func(context.Context) error) error {
	switch state, err := in.State(ctx); {
	case err != nil:
		return err
	case state != NotInstalled:
		return in.update(ctx, s, state, await)
	}
	var undo undoList
	undo.removeIfNew(in.Data, in.Data)
	err := in.manager.install(ctx, s, &undo)
	if err == nil {
		err = await(ctx)
	}
	if err == nil {
		return nil
	}
	if failed := undo.run(context.WithoutCancel(ctx)); failed != nil {
		return fmt.Errorf("%w; the installation could not be undone: %w", err, failed)
	}
	if hasIdentity(in.Data) {
		return fmt.Errorf("%w; the data in %s was kept, since a cluster may have admitted this gateway", err, in.Data)
	}
	return err
}

func (in *Installer) update(ctx context.Context, s Settings, state State, await func(context.Context) error) error {
	m, ok := in.manager.(updater)
	if !ok {
		return fault.Hintf("to change a flag, edit "+in.Settings+" and restart the service",
			"the service is installed already, and %s", state)
	}
	var undo undoList
	err := m.update(ctx, s, state, &undo)
	if err == nil {
		err = await(ctx)
	}
	if err == nil || len(undo) == 0 {
		return err
	}
	if failed := undo.run(context.WithoutCancel(ctx)); failed != nil {
		return fmt.Errorf("%w; the change could not be undone: %w", err, failed)
	}
	return fmt.Errorf("%w; the former program and %s are back", err, in.Settings)
}

// Uninstall stops the gateway, and removes the service and its settings. The data directory and the program stay.
func (in *Installer) Uninstall(ctx context.Context) error {
	switch state, err := in.State(ctx); {
	case err != nil:
		return err
	case state == NotInstalled:
		return fault.Hintf("`gatemesh service install` installs it", "the service is not installed")
	}
	return in.manager.uninstall(ctx)
}
