package disk

import (
	"context"
	"log/slog"
	"time"

	"github.com/dgraph-io/badger/v4"
	"golang.org/x/sync/errgroup"

	"gatemesh/node/loop"
)

const (
	maxNewTables  = 2                // level-0 tables, one per flushed log; more trigger a compaction
	manyNewTables = 10               // compaction is overdue: at 15 Badger stalls writes, even in Open
	compactRetry  = 10 * time.Second // after a failure
)

// compactor compacts Badger's tables on demand. It replaces Badger's own compactors, which poll 40 times a second.
type compactor struct {
	db    *badger.DB
	spare func() uint64 // disk space that a compaction may use, in bytes
	due   chan struct{} // capacity 1
	stop  func()        // waits for a running compaction
}

func startCompactor(db *badger.DB, spare func() uint64, log *slog.Logger) *compactor {
	var g errgroup.Group
	ctx, cancel := context.WithCancel(context.Background())
	c := &compactor{db: db, spare: spare, due: make(chan struct{}, 1), stop: func() { cancel(); _ = g.Wait() }}
	g.Go(func() error { c.run(ctx, log); return nil })
	return c
}

// trigger schedules a compaction if one is due, without blocking. It must be called before each commit, since Badger stalls
// writes at 15 level-0 tables.
func (c *compactor) trigger() {
	if c.newTables() > maxNewTables {
		loop.Wake(c.due)
	}
}

func (c *compactor) newTables() int { return c.db.Levels()[0].NumTables }

// room returns the worst-case disk space for a compaction, which may rewrite all tables before it removes the old ones.
func (c *compactor) room() (bytes uint64) {
	for _, t := range c.db.Tables() {
		bytes += uint64(max(t.UncompressedSize, t.OnDiskSize))
	}
	return bytes
}

func (c *compactor) run(ctx context.Context, log *slog.Logger) {
	for due, again := c.due, (<-chan time.Time)(nil); ; {
		select {
		case <-ctx.Done():
			return
		case <-due:
		case <-again: // do not wait for trigger: the writer may be stalled by now
		}
		due, again = c.due, nil
		if c.room() > c.spare() {
			due, again = nil, time.After(compactRetry)
		} else if err := c.db.Flatten(1); err != nil {
			log.Warn("cannot compact the store; will retry", "err", err)
			due, again = nil, time.After(compactRetry)
		}
	}
}
