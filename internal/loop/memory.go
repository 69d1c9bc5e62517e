package loop

import (
	"context"
	"runtime/debug"
	"runtime/metrics"
	"time"
)

const (
	leastGarbage = 1 << 20 // bytes
	garbageShare = 5       // a collection is due when the garbage may be a fifth of the scanned heap
	// a collection takes about 1 ms per MB scanned, so this limits it to 2% of a core
	pausePerMB = 50 * time.Millisecond
)

// ReturnMemory periodically returns unused memory to the operating system until ctx ends. Without it, the runtime lets
// the heap grow to twice the size in use (counting memory that was allocated but never touched) and keeps it near that
// size. Run it only once per process.
func ReturnMemory(ctx context.Context) {
	heap := []metrics.Sample{
		{Name: "/gc/heap/allocs:bytes"},
		{Name: "/gc/scan/heap:bytes"},
		{Name: "/gc/cycles/automatic:gc-cycles"},
	}
	allocated, scanned, automatic := &heap[0].Value, &heap[1].Value, &heap[2].Value
	var last collection
	var cycles uint64
	for {
		select {
		case <-ctx.Done():
			return
		case <-After(Period):
		}
		metrics.Read(heap)
		busy := automatic.Uint64() != cycles // a busy process would reallocate the freed memory at once
		cycles = automatic.Uint64()
		if !busy && last.isDueAgain(allocated.Uint64(), time.Now()) {
			debug.FreeOSMemory()
			metrics.Read(heap)
			last = collection{at: time.Now(), allocated: allocated.Uint64(), scanned: scanned.Uint64()}
		}
	}
}

// collection records a garbage collection that ReturnMemory forced.
type collection struct {
	at        time.Time
	allocated uint64 // bytes since the process began
	scanned   uint64 // bytes with pointers that were in use
}

// isDueAgain reports whether to force another collection. Enough must have been allocated to make garbage likely, and
// enough time must have passed to justify the CPU cost.
func (c collection) isDueAgain(allocated uint64, now time.Time) bool {
	return allocated-c.allocated >= max(leastGarbage, c.scanned/garbageShare) &&
		now.Sub(c.at) >= time.Duration(c.scanned>>20)*pausePerMB
}
