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
	maxNewTables  = 2                // of level 0, each made of one log; more are compacted
	manyNewTables = 10               // compaction is overdue: at 15 Badger holds up writes, and with them its own Open
	compactRetry  = 10 * time.Second // after a failure
)

// compactor merges Badger's tables when there are new ones. Badger's own compactors look for work 40 times a second.
type compactor struct {
	db    *badger.DB
	spare func() uint64 // bytes that it may use on the volume
	due   chan struct{} // capacity 1
	stop  func()        // waits for a compaction that is under way
}

func startCompactor(db *badger.DB, spare func() uint64, log *slog.Logger) *compactor {
	var g errgroup.Group
	ctx, cancel := context.WithCancel(context.Background())
	c := &compactor{db: db, spare: spare, due: make(chan struct{}, 1), stop: func() { cancel(); _ = g.Wait() }}
	g.Go(func() error { c.run(ctx, log); return nil })
	return c
}

// look does not block. Badger holds up writes at 15 new tables, so it must be called before each commit.
func (c *compactor) look() {
	if c.newTables() > maxNewTables {
		loop.Wake(c.due)
	}
}

func (c *compactor) newTables() int { return c.db.Levels()[0].NumTables }

// room returns the bytes that a compaction needs at most: it may write all tables again before it removes them.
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
		case <-again: // without look: the writer may be held up by now
		}
		due, again = c.due, nil
		if c.room() > c.spare() {
			due, again = nil, time.After(compactRetry)
		} else if err := c.db.Flatten(1); err != nil {
			log.Warn("cannot compact the store; it is tried again", "err", err)
			due, again = nil, time.After(compactRetry)
		}
	}
}
