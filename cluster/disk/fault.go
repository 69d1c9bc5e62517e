package disk

import (
	"errors"
	"fmt"
	"log/slog"
	"os"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"gatemesh/internal/fault"
)

const (
	// StallLimit is how long an operation may take before the disk counts as hanging.
	StallLimit = 5 * time.Second
	// StallLimit is counted in steps, so that a suspension of the process uses up only one step.
	stallStep = time.Second
)

// FaultError says that writes are refused because the disk hangs or has failed. It wraps ErrReadOnly.
type FaultError struct {
	Dir string
	Err error // the first failure; nil if the disk hangs
}

func (e *FaultError) Error() string {
	if e.Hangs() {
		return fmt.Sprintf("the disk has not answered for more than %v", StallLimit)
	}
	return fmt.Sprintf("the disk has failed: %v", e.Err)
}

// Hangs reports whether the fault ends when the disk answers. Any other fault lasts until the store is opened again.
func (e *FaultError) Hangs() bool { return e.Err == nil }

// Hint says how to end the fault.
func (e *FaultError) Hint() string {
	if e.Hangs() {
		return fmt.Sprintf("check the storage behind %s; writing resumes by itself when the disk answers", e.Dir)
	}
	return fmt.Sprintf("repair the volume of %s, and then restart the gateway; the kernel's log may say more", e.Dir)
}

// Unwrap returns the [fault.Error] for the user, which wraps ErrReadOnly and Err.
func (e *FaultError) Unwrap() error {
	return fault.New(fault.Unavailable, e.Hint(), e.Error(), errors.Join(ErrReadOnly, e.Err))
}

// Temporary reports that the volume has logged the fault, and that the same write can succeed later.
func (e *FaultError) Temporary() bool { return true }

// Health tracks whether a disk hangs or has failed. It learns that only from the operations that pass through it. It is
// safe for concurrent use.
//
//	          an operation takes StallLimit
//	working ◄───────────────────────────────► hanging
//	   │           the operation ends            │
//	   └────────────────► failed ◄───────────────┘  a write fails
type Health struct {
	dir   string
	log   *slog.Logger
	probe func() error

	mu      sync.Mutex    // guards the fields below
	overdue int           // number of running operations that have exceeded StallLimit
	failure error         // nil: none
	fault   *FaultError   // follows from overdue and failure; nil: none
	faulty  chan struct{} // closed while fault is set
}

func newHealth(cfg Config) *Health {
	h := &Health{dir: cfg.Dir, log: cfg.Log, probe: cfg.Probe, faulty: make(chan struct{})}
	if h.probe == nil {
		h.probe = func() error { return touch(cfg.Dir) }
	}
	return h
}

// touch changes the modification time of a directory. It blocks while the file system is frozen, and fails if the file
// system has shut down or turned read-only. It does not wait for the disk to store the time.
func touch(dir string) error {
	if dir == "" {
		return nil
	}
	err := os.Chtimes(dir, time.Time{}, time.Now())
	if errors.Is(err, syscall.EIO) || errors.Is(err, syscall.EROFS) {
		return err
	}
	return nil // some file systems do not let us set times
}

// Fault returns the present fault, or nil. It does not block.
func (h *Health) Fault() *FaultError {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.fault
}

// Faulty returns a channel that is closed if there is a fault, or else when the next fault begins.
func (h *Health) Faulty() <-chan struct{} {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.faulty
}

// Write runs commit, which writes to the database, and returns nil or a *FaultError. After a failure it runs no further
// commit: the log may have a gap, and Badger's replay would drop all commits that follow the gap.
//
// Badger writes through memory maps. On a frozen file system such a write blocks in a page fault, where the runtime
// cannot preempt the thread, so the next garbage collection would stop the whole process. So Write first probes
// the file system with a system call, which may safely block or fail.
func (h *Health) Write(commit func() error) error {
	if f := h.Fault(); f != nil && !f.Hangs() {
		return f
	}
	defer h.watch().end()
	err := h.probe()
	if err == nil {
		err = commit()
	}
	if err != nil {
		return h.Fail(err)
	}
	return nil
}

// Fail makes the store refuse writes until it is opened again, and returns the *FaultError.
func (h *Health) Fail(cause error) error {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.failure == nil {
		h.failure = cause
		h.update()
	}
	return h.fault
}

// operation is an access to the disk that may hang.
type operation struct {
	health   *Health
	advanced atomic.Bool // a part of the operation has ended since the last step

	// health.mu guards the fields below.
	timer  *time.Timer // nil when the operation has ended
	waited time.Duration
}

// watch begins an operation. The caller must call end once, when the operation has ended.
func (h *Health) watch() *operation {
	o := &operation{health: h}
	h.mu.Lock()
	defer h.mu.Unlock()
	o.timer = time.AfterFunc(stallStep, o.step)
	return o
}

// advance records that a part of a long operation has ended, so that StallLimit applies to each part.
func (o *operation) advance() {
	if !o.advanced.Load() { // cheaper than a store, and a lookup advances at each table
		o.advanced.Store(true)
	}
}

func (o *operation) step() {
	h := o.health
	h.mu.Lock()
	defer h.mu.Unlock()
	if o.timer == nil {
		return
	}
	o.waited += stallStep
	if o.advanced.Swap(false) {
		o.waited = 0
	}
	if o.waited < StallLimit {
		o.timer.Reset(stallStep)
		return
	}
	h.overdue++
	h.update()
}

func (o *operation) end() {
	h := o.health
	h.mu.Lock()
	defer h.mu.Unlock()
	o.timer.Stop()
	o.timer = nil
	if o.waited >= StallLimit {
		h.overdue--
		h.update()
	}
}

// update derives the fault, and logs a change. h.mu is held.
func (h *Health) update() {
	was := h.fault
	h.fault = nil
	if h.failure != nil || h.overdue > 0 {
		h.fault = &FaultError{Dir: h.dir, Err: h.failure}
	}
	switch {
	case h.fault == nil:
		h.faulty = make(chan struct{})
		h.log.Info("disk answers again: changes are accepted", "dir", h.dir)
	case was == nil:
		close(h.faulty)
		fallthrough
	case was.Hangs() != h.fault.Hangs():
		h.log.Error("disk does not work: changes are refused", "err", h.fault, "hint", h.fault.Hint())
	}
}

// Works reports whether a file can be written to the disk now, for a store that has failed. It blocks while the disk
// hangs.
func (h *Health) Works() bool {
	if h.probe() != nil {
		return false
	}
	if h.dir == "" {
		return true
	}
	f, err := os.CreateTemp(h.dir, "probe")
	if err != nil {
		return false
	}
	_, err = f.Write([]byte{1})
	return errors.Join(err, f.Sync(), f.Close(), os.Remove(f.Name())) == nil
}
