package datadir

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"sync"

	"gatemesh/node/membership/private"
)

const (
	stateFile    = "state.json"
	stateVersion = 1
)

// ErrOlderBuild means that a build from before the first release wrote the data directory. Such builds wrote no version into
// state.json, or no state.json at all.
var ErrOlderBuild = errors.New("written by an older build of gatemesh, whose data this version cannot read")

// ErrNewerVersion means that state.json has a newer version than this program supports.
var ErrNewerVersion = errors.New("a newer version of gatemesh wrote it")

// Dir is an open data directory. It is safe for concurrent use.
type Dir struct {
	path string

	mu    sync.Mutex // guards state, and is held while it is written
	state State
}

// wireState is the content of state.json.
type wireState struct {
	Version int   `json:"version"`
	Phase   Phase `json:"phase"` // informational; derived from State
	State
}

// Check returns an error, such as [ErrOlderBuild], if this version cannot use a data directory. The directory may be missing.
// Check changes nothing and needs no lock.
func Check(path string) error {
	if exists(filepath.Join(path, StoreDir)) && !exists(filepath.Join(path, stateFile)) {
		return ErrOlderBuild
	}
	_, err := readState(path)
	return err
}

// Create creates a data directory with an empty state, unless state.json exists. Call it before the store is created.
func Create(path string) error {
	file := filepath.Join(path, stateFile)
	if err := private.MakeDir(path); err != nil || exists(file) {
		return err
	}
	b, err := State{}.encode()
	if err == nil {
		err = place(file, content(b), os.Link)
	}
	if errors.Is(err, fs.ErrExist) {
		return nil // another process was faster
	}
	return err
}

// Open reads the state of a data directory. Only the process that holds the store's lock may call it.
func Open(path string) (*Dir, error) {
	for _, name := range []string{stateFile, IdentityFile, FlagsFile, AdoptionFile} {
		left, _ := filepath.Glob(filepath.Join(path, "."+name+"-*")) // the pattern is valid
		for _, f := range left {
			_ = os.Remove(f) // left by a crash; harmless if it stays
		}
	}
	s, err := readState(path)
	if err != nil {
		return nil, err
	}
	return &Dir{path: path, state: s}, nil
}

// readState returns the zero State if the directory has no state.json.
func readState(dir string) (s State, err error) {
	b, ok, err := readSmall(filepath.Join(dir, stateFile))
	if ok && err == nil {
		s, err = parseState(b)
	}
	if err != nil && !errors.Is(err, ErrOlderBuild) {
		err = fmt.Errorf("read %s: %w", stateFile, err)
	}
	return s, err
}

func parseState(b []byte) (State, error) {
	var w wireState
	switch err := json.Unmarshal(b, &w); {
	case err != nil:
		return State{}, err
	case w.Version < stateVersion:
		return State{}, ErrOlderBuild
	case w.Version > stateVersion:
		return State{}, ErrNewerVersion
	}
	return w.State, w.check()
}

func (s State) encode() ([]byte, error) {
	b, err := json.MarshalIndent(wireState{stateVersion, s.Phase(), s}, "", "  ")
	if err == nil && len(b) >= maxFile {
		err = errTooLarge
	}
	return append(b, '\n'), err
}

// write durably writes s to state.json in dir.
func (s State) write(dir string) error {
	b, err := s.encode()
	if err != nil {
		return err
	}
	return WriteFile(filepath.Join(dir, stateFile), b)
}

// State returns the current state.
func (d *Dir) State() State {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.state
}

// Apply performs a transition. The new state is durable when Apply returns; after an error the state is unchanged.
func (d *Dir) Apply(t Transition) error {
	d.mu.Lock()
	defer d.mu.Unlock()
	next := d.state
	if err := t(&next); err != nil {
		return err
	}
	if err := next.check(); err != nil {
		return err
	}
	return d.set(next)
}

// set replaces the state. d.mu is held.
func (d *Dir) set(next State) error {
	was, err := d.state.encode()
	if err != nil {
		return err
	}
	if is, err := next.encode(); err != nil || bytes.Equal(is, was) {
		return err
	}
	if err := next.write(d.path); err != nil {
		_ = d.state.write(d.path) // the file may have been replaced before the error
		return fmt.Errorf("write state: %w", err)
	}
	d.state = next
	return nil
}
