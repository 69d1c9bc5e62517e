package loop

import (
	"context"
	"runtime/debug"
	"runtime/metrics"
	"time"
)

const (
	leastGarbage = 1 << 20     // bytes
	pausePerMB   = time.Second // a collection takes about a millisecond for each MB with pointers: a thousandth of a core
)

// ReturnMemory gives garbage back to the system until ctx ends. Left alone, the runtime lets the heap grow to twice what
// is in use, which includes room that was never touched, and stays near that size. A process needs only one ReturnMemory.
func ReturnMemory(ctx context.Context) {
	heap := []metrics.Sample{{Name: "/gc/heap/allocs:bytes"}, {Name: "/gc/scan/heap:bytes"}, {Name: "/gc/cycles/automatic:gc-cycles"}}
	var last collection
	var cycles uint64
	for {
		select {
		case <-ctx.Done():
			return
		case <-After(Period):
		}
		metrics.Read(heap)
		busy := heap[2].Value.Uint64() != cycles // the process would take the memory back at once
		if cycles = heap[2].Value.Uint64(); !busy && last.isDueAgain(heap[0].Value.Uint64(), time.Now()) {
			debug.FreeOSMemory()
			metrics.Read(heap)
			last = collection{time.Now(), heap[0].Value.Uint64(), heap[1].Value.Uint64()}
		}
	}
}

// collection is one of ReturnMemory.
type collection struct {
	at        time.Time
	allocated uint64 // bytes since the process began
	scanned   uint64 // bytes with pointers that were in use
}

// isDueAgain reports whether there may be enough garbage, and the time has come that pays for collecting it.
func (c collection) isDueAgain(allocated uint64, now time.Time) bool {
	return allocated-c.allocated >= max(leastGarbage, c.scanned/16) && now.Sub(c.at) >= time.Duration(c.scanned>>20)*pausePerMB
}
