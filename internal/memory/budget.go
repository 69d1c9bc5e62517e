// Package memory keeps the process within the memory of its cgroup and its host.
//
// [SetLimit] tells the garbage collector the cgroup's limit. That cannot help against a single large allocation, such
// as that of a key derivation. Such work goes through [Run], which refuses the work if the kernel would otherwise kill
// a process.
package memory

import (
	"context"
	"fmt"
	"runtime/debug"
	"sync/atomic"
	"time"

	"golang.org/x/sync/semaphore"

	"gatemesh/internal/fault"
	"gatemesh/internal/loop"
)

// Sizes in bytes.
const (
	// budgetSize is what concurrent calls of Run may use together: the key of one backup, or several password hashes.
	budgetSize = 128 << 20
	// headroom must remain available for the program's code and the kernel's buffers. It also covers a password hash
	// that the gateway starts while a command in the same cgroup derives a key.
	headroom = 24 << 20
	// negligible is the size below which work is not worth a check and a garbage collection.
	negligible = 4 << 20
)

// Another process may need the memory only briefly, so a shortage is an error only if it lasts.
const (
	shortageTimeout = 3 * time.Second
	shortagePoll    = 100 * time.Millisecond
)

// ShortageError says that work was refused because too little memory is available.
type ShortageError struct {
	Needed, Available int64 // bytes; Needed includes a safety margin
}

func (e *ShortageError) Error() string {
	return fmt.Sprintf("not enough memory: %d MiB available, %d MiB needed", e.Available>>20, (e.Needed+1<<20-1)>>20)
}

// Unwrap returns the [fault.Error] for the user.
func (e *ShortageError) Unwrap() error {
	const hint = "raise the memory limit of the container or service, or use a gateway with more memory"
	return fault.New(fault.Unavailable, hint, e.Error(), nil)
}

// Budget admits work that needs much memory. Work waits only for other work of the same Budget.
type Budget struct {
	inUse     *semaphore.Weighted // bytes, at most budgetSize
	promised  atomic.Int64        // bytes that running work may allocate
	available func() int64        // bytes that the process can still allocate
	collect   func()              // returns unused memory to the operating system
}

// NewBudget returns a Budget that no work uses yet.
func NewBudget() *Budget {
	return &Budget{inUse: semaphore.NewWeighted(budgetSize), available: available, collect: debug.FreeOSMemory}
}

var keyDerivations = NewBudget()

// Run is [Budget.Run] for the key derivations of the whole process.
func Run(ctx context.Context, size int64, work func() error) error {
	return keyDerivations.Run(ctx, size, work)
}

// Run calls work, which allocates about size bytes and keeps none of them, and then returns that memory to the
// operating system. Calls wait in order of arrival, so that they use at most 128 MiB together. A larger call runs
// alone, and so does every call while less than the whole budget is available. work must not call Run.
//
// Run returns the error of work or of ctx, or a *ShortageError if size bytes do not become available within 3 s.
func (b *Budget) Run(ctx context.Context, size int64, work func() error) error {
	if size < negligible {
		return work()
	}
	share := min(size, budgetSize)
	if b.available() < budgetSize+headroom {
		share = budgetSize
	}
	if err := b.inUse.Acquire(ctx, share); err != nil {
		return err
	}
	defer b.inUse.Release(share)
	if err := b.check(ctx, size); err != nil {
		return err
	}
	b.promised.Add(size)
	defer b.promised.Add(-size)
	defer b.collect()
	return work()
}

// RunBeside is like [Budget.Run] for work that waits for a client, and so must make no other work wait. It calls work
// if size bytes are available beside all that the running work may allocate.
func (b *Budget) RunBeside(ctx context.Context, size int64, work func() error) error {
	if size < negligible {
		return work()
	}
	all := b.promised.Add(size)
	defer b.promised.Add(-size)
	if err := b.check(ctx, all); err != nil {
		return err
	}
	return work()
}

func (b *Budget) check(ctx context.Context, size int64) error {
	needed := size + headroom
	if b.available() >= needed {
		return nil
	}
	b.collect()
	for deadline := time.Now().Add(shortageTimeout); ; {
		available := b.available()
		if available >= needed {
			return nil
		}
		if !time.Now().Before(deadline) {
			return &ShortageError{Needed: needed, Available: available}
		}
		if err := loop.Sleep(ctx, shortagePoll); err != nil {
			return err
		}
	}
}
