package disk

import (
	"errors"
	"fmt"
	"io/fs"
	"slices"
	"strings"
	"syscall"

	"gatemesh/internal/fault"
)

// DamageError says that a store cannot be opened because a file is damaged or the directory is not usable. Nothing was
// changed.
type DamageError struct {
	Dir  string
	File string // in Dir; "" if unknown
	Err  error
}

func (e *DamageError) Error() string { return fmt.Sprintf("open store %s: %s", e.Dir, e.Reason()) }

// Reason says in one line what is wrong.
func (e *DamageError) Reason() string {
	why := strings.Join(strings.Fields(e.Err.Error()), " ") // Badger's errors span several lines
	if e.File == "" {
		return why
	}
	return fmt.Sprintf("file %s: %s", e.File, why)
}

func (e *DamageError) Unwrap() error { return e.Err }

// IsHostFailure reports whether the files may be intact, because the host has refused access or lacked a resource.
func (e *DamageError) IsHostFailure() bool { return isHostFailure(e.Err) }

// ErrUnchecked says that a read has failed because the host lacks a resource, such as file descriptors, to check the
// store's files. The files may be intact, and a later read can succeed.
var ErrUnchecked = errors.New("cannot check the store")

var hostFailures = []error{
	fs.ErrPermission, syscall.EACCES, syscall.EROFS, syscall.ENOSPC, syscall.EDQUOT, syscall.EMFILE, syscall.ENFILE,
	syscall.ENOMEM, syscall.ENODEV, // ENODEV: the file system has no memory maps
}

func isHostFailure(err error) bool {
	return slices.ContainsFunc(hostFailures, func(f error) bool {
		return errors.Is(err, f) || strings.Contains(err.Error(), f.Error()) // Badger keeps only the text of most errors
	})
}

// DamagedError says that an open store refuses a read or a write because it is damaged. It wraps ErrReadOnly.
type DamagedError struct{ Damage *DamageError }

func (e *DamagedError) Error() string { return "this gateway's store is damaged: " + e.Damage.Reason() }

// Unwrap returns the [fault.Error] for the user, which wraps ErrReadOnly.
func (e *DamagedError) Unwrap() error {
	return fault.New(fault.Unavailable, "use another gateway; `gatemesh status` here says how the store is replaced",
		e.Error(), ErrReadOnly)
}

// Temporary reports that the same request can succeed later.
func (e *DamagedError) Temporary() bool { return true }

// Damage returns a *DamagedError if the database is known to be damaged, and otherwise nil. It reads nothing.
func (v *Volume) Damage() error { return v.guard.refusal(someReads) }

// Suspect returns a channel that receives a value when the caller should verify the database: damage was found, or a
// compaction has rewritten the tables.
func (v *Volume) Suspect() <-chan struct{} { return v.guard.suspect }

// CheckLog notices damage that would make a commit unsafe. Call it before Check, while no commit is under way.
func (v *Volume) CheckLog() {
	if v.Fault() == nil {
		defer v.watch().end()
		v.guard.checkLog()
	}
}

// Verify checks all tables and the manifest, and returns a *DamagedError if they are damaged. Otherwise it ends the
// effects of earlier damage, except what CheckLog or Condemn has recorded.
func (v *Volume) Verify() error { return v.guard.verify() }

// Condemn records that the database holds wrong data although its files are intact. All later reads and writes fail.
// The result is their *DamagedError.
func (v *Volume) Condemn(cause error) error { return v.guard.report("", cause, allReads|lasting) }
