package cli

import (
	"bytes"
	"encoding/json"
	"errors"
	"io/fs"
	"os"
	"path/filepath"

	"gatemesh/internal/atomicfile"
	"gatemesh/internal/fault"
	"gatemesh/internal/private"
	"gatemesh/node/internal/membership/datadir"
)

// savedFlags holds the flag values from the gateway's last successful start, by flag name. They let the gateway restart
// without flags.
type savedFlags map[string]string

// supervisedEnv is "true" where a supervisor repeats its flags at every start: in the systemd unit and in the image.
const supervisedEnv = "GATEMESH_SUPERVISED"

// supervisedKey is the entry of savedFlags that lists the flags of the last supervised start.
const supervisedKey = "supervised"

func loadSavedFlags(dir string) (savedFlags, error) {
	path := filepath.Join(dir, datadir.FlagsFile)
	b, err := private.ReadFile(path)
	if errors.Is(err, fs.ErrNotExist) || errors.Is(err, fs.ErrPermission) {
		return savedFlags{}, nil // opening the store will report any problem with the directory
	}
	if err != nil {
		return nil, fault.Hintf("use --data with a directory that this user may write", "data directory: %w", err)
	}
	r := savedFlags{}
	if err := json.Unmarshal(b, &r); err != nil {
		return nil, fault.Hintf("remove that file and give the flags again", "saved flags in %s: %w", path, err)
	}
	return r, nil
}

func (r savedFlags) save(dir string) error {
	b, err := json.MarshalIndent(r, "", "  ")
	if err != nil {
		return err
	}
	b = append(b, '\n')
	path := filepath.Join(dir, datadir.FlagsFile)
	if old, err := os.ReadFile(path); err == nil && bytes.Equal(old, b) {
		return nil
	}
	return atomicfile.Write(path, b)
}
