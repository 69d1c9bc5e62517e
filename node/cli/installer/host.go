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
	"strings"

	"gatemesh/node/api"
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

// remove removes the files that exist.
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
		return api.Hintf("move it away, and give its settings as flags", "%s exists already", path)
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
	if err = cmp.Or(err, f.Chmod(mode), f.Sync(), f.Close()); err == nil {
		err = os.Rename(f.Name(), path)
	}
	if err != nil {
		_ = os.Remove(f.Name()) // best effort; err is the error to report
	}
	return err
}
