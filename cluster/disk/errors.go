package disk

import (
	"errors"
	"fmt"
	"strings"
)

// ErrReadOnly says that writes are refused.
var ErrReadOnly = errors.New("store is read-only")

// InUseError says that another process has the store open.
type InUseError struct {
	Dir string
	PID int // 0 if unknown
}

func (e *InUseError) Error() string {
	if e.PID == 0 {
		return fmt.Sprintf("%s is in use by another process", e.Dir)
	}
	return fmt.Sprintf("%s is in use by process %d", e.Dir, e.PID)
}

// ReadOnlyError says that writes are refused because the disk is nearly full. It wraps ErrReadOnly.
type ReadOnlyError struct {
	Dir          string
	Free, Needed uint64 // bytes
}

func (e *ReadOnlyError) Error() string {
	return fmt.Sprintf("the disk is nearly full: %d MB free, %d MB needed", e.Free/1e6, (e.Needed+1e6-1)/1e6)
}

func (e *ReadOnlyError) Unwrap() error { return ErrReadOnly }

// Temporary reports that the same write can succeed later.
func (e *ReadOnlyError) Temporary() bool { return true }

// Hint tells the user how to fix the problem.
func (e *ReadOnlyError) Hint() string {
	return fmt.Sprintf("free space on the volume of %s; writing then resumes by itself", e.Dir)
}

// DamageError says that a store cannot be opened because a file is damaged or the directory is not usable. Nothing was
// changed.
type DamageError struct {
	Dir  string
	File string // in Dir; "" if unknown
	Err  error
}

func (e *DamageError) Error() string {
	why := strings.Join(strings.Fields(e.Err.Error()), " ") // Badger's errors span several lines
	if e.File == "" {
		return fmt.Sprintf("open store %s: %s", e.Dir, why)
	}
	return fmt.Sprintf("open store %s: file %s: %s", e.Dir, e.File, why)
}

func (e *DamageError) Unwrap() error { return e.Err }
