package datadir

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
)

// lockInfoFile names the process that has the store open, for the error message of a second process. It is informational; the
// store has its own lock.
const lockInfoFile = "running"

// WriteLockInfo records that this process, the gateway called name, has the store open.
func WriteLockInfo(dir, name string) error {
	return os.WriteFile(filepath.Join(dir, lockInfoFile), fmt.Appendf(nil, "gateway %s, process %d\n", name, os.Getpid()), 0o600)
}

// LockInfo returns what WriteLockInfo wrote, in one line of at most 200 bytes; "another process" if that is not known.
func LockInfo(dir string) string {
	b, _, err := readSmall(filepath.Join(dir, lockInfoFile))
	line, _, _ := strings.Cut(string(b), "\n")
	if err != nil || line == "" || len(line) > 200 {
		return "another process"
	}
	return line
}
