//go:build !windows

package installer

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strings"

	"github.com/pelletier/go-toml/v2"

	"gatemesh/internal/fault"
	"gatemesh/packaging"
)

// unixData is the data directory set in the systemd unit and the launch daemon.
const unixData = "/var/lib/gatemesh"

// host gives access to the files and programs of a Unix host.
type host struct {
	root    string // prefix of all paths; "" except in tests
	program string // path of the running program
	// run runs a command and returns its standard output. An error includes the first line of its standard error.
	run func(ctx context.Context, command ...string) (string, error)
}

func runCommand(ctx context.Context, command ...string) (string, error) {
	out, err := exec.CommandContext(ctx, command[0], command[1:]...).Output()
	if exit, ok := errors.AsType[*exec.ExitError](err); ok {
		line, _, _ := strings.Cut(strings.TrimSpace(string(exit.Stderr)), "\n")
		err = fmt.Errorf("%s: %s", strings.Join(command, " "), cmp.Or(line, exit.Error()))
	}
	return string(out), err
}

// step returns a function that runs a command.
func (h host) step(command ...string) func(context.Context) error {
	return func(ctx context.Context) error { _, err := h.run(ctx, command...); return err }
}

func (h host) exists(path string) bool {
	_, err := os.Lstat(h.root + path)
	return err == nil
}

// remove removes the given files, ignoring any that do not exist.
func (h host) remove(paths ...string) (all error) {
	for _, path := range paths {
		if err := os.Remove(h.root + path); !errors.Is(err, fs.ErrNotExist) {
			all = errors.Join(all, err)
		}
	}
	return all
}

// create writes a file that must not exist.
func (h host) create(path, content string, mode fs.FileMode, undo *undoList) error {
	if h.exists(path) {
		return fault.Hintf("move the file elsewhere, and pass the settings in it as flags", "%s exists already", path)
	}
	return h.replace(path, []byte(content), mode, undo)
}

// replace writes a file, or replaces it atomically.
func (h host) replace(path string, content []byte, mode fs.FileMode, undo *undoList) error {
	old, err := os.ReadFile(h.root + path)
	switch {
	case errors.Is(err, fs.ErrNotExist):
		undo.add(func(context.Context) error { return h.remove(path) })
	case err != nil:
		return err
	case bytes.Equal(old, content):
		return os.Chmod(h.root+path, mode)
	default:
		undo.add(func(context.Context) error { return writeFile(h.root+path, old, mode) })
	}
	return writeFile(h.root+path, content, mode)
}

// copyProgram installs the running program at path.
func (h host) copyProgram(path string, undo *undoList) error {
	content, err := os.ReadFile(h.program)
	if err == nil {
		err = h.replace(path, content, 0o755, undo)
	}
	if err != nil {
		return fmt.Errorf("copy the program: %w", err)
	}
	return nil
}

// writeFile writes a file durably. Its permissions are never wider than mode.
func writeFile(path string, content []byte, mode fs.FileMode) error {
	if err := os.MkdirAll(filepath.Dir(path), 0o755); err != nil {
		return err
	}
	f, err := os.CreateTemp(filepath.Dir(path), ".gatemesh-*")
	if err != nil {
		return err
	}
	_, err = f.Write(content)
	if err == nil {
		err = f.Chmod(mode)
	}
	if err == nil {
		err = f.Sync()
	}
	if closeErr := f.Close(); err == nil {
		err = closeErr
	}
	if err == nil {
		err = os.Rename(f.Name(), path)
	}
	if err != nil {
		_ = os.Remove(f.Name()) // best effort; err is the error to report
	}
	return err
}

// New returns the installer for this host. It returns a *fault.Error if the user is not root, or the host has no
// supported service manager.
func New() (*Installer, error) {
	if os.Geteuid() != 0 {
		return nil, fault.Hintf("run this with sudo", "this user cannot manage services")
	}
	program, err := os.Executable()
	if err != nil {
		return nil, fmt.Errorf("find this program: %w", err)
	}
	switch h := (host{program: program, run: runCommand}); {
	case runtime.GOOS == "darwin":
		return newLaunchd(h), nil
	case h.exists("/run/systemd/system"): // see sd_booted(3)
		return newSystemd(h), nil
	}
	return nil, fault.Hintf("have this host's service manager run `gatemesh up`",
		"neither systemd nor launchd runs on this host")
}

// These paths must match the launch daemon's plist. The daemon runs as root, so the program is not in /usr/local/bin,
// which an ordinary user may own.
const (
	daemonTarget   = "system/gatemesh"
	daemonFile     = "/Library/LaunchDaemons/gatemesh.plist"
	daemonSettings = "/etc/gatemesh.toml"
	daemonProgram  = "/Library/PrivilegedHelperTools/gatemesh"
	daemonLog      = "/var/log/gatemesh.log"
)

type launchd struct{ host }

func newLaunchd(h host) *Installer {
	return &Installer{
		Data:     h.root + unixData,
		Settings: daemonSettings,
		LogHint:  daemonLog + " has its messages",
		manager:  launchd{h},
	}
}

func (d launchd) state(ctx context.Context) (State, error) {
	if !d.exists(daemonFile) {
		return NotInstalled, nil
	}
	out, _ := d.run(ctx, "launchctl", "print", daemonTarget) // fails for a job that is not loaded
	switch {
	case strings.Contains(out, "\tpid = "):
		return Running, nil
	case strings.Contains(out, "last exit code = ") && !strings.Contains(out, "last exit code = 0") &&
		!strings.Contains(out, "never exited"):
		return Failed, nil
	}
	return Stopped, nil
}

func (d launchd) install(ctx context.Context, s Settings, undo *undoList) error {
	settings, err := toml.Marshal(s)
	if err != nil {
		return fmt.Errorf("encode settings: %w", err)
	}
	if err := d.create(daemonSettings, string(settings), 0o600, undo); err != nil {
		return err
	}
	if err := d.copyProgram(daemonProgram, undo); err != nil {
		return err
	}
	if err := d.create(daemonFile, packaging.LaunchDaemon, 0o644, undo); err != nil {
		return err
	}
	undo.add(d.stop)
	return d.step("launchctl", "bootstrap", "system", daemonFile)(ctx)
}

// stop unloads the job if it is loaded.
func (d launchd) stop(ctx context.Context) error {
	if _, err := d.run(ctx, "launchctl", "print", daemonTarget); err != nil {
		return nil
	}
	return d.step("launchctl", "bootout", daemonTarget)(ctx)
}

func (d launchd) uninstall(ctx context.Context) error {
	if err := d.stop(ctx); err != nil {
		return err
	}
	return d.remove(daemonFile, daemonSettings)
}
