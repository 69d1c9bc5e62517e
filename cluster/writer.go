package cluster

import "context"

// Writer has the changes that can be tried in a dry run. The Writer of a Store makes them. The result of
// [Store.DryRunWriter] only evaluates them. Code that serves both cases takes a Writer, and writes only through it.
type Writer struct {
	store  *Store
	dryRun bool
}

// DryRunWriter returns a Writer that changes nothing. Its methods run on a snapshot, and return the error that the
// change would return now.
func (s *Store) DryRunWriter() Writer { return Writer{store: s, dryRun: true} }

// IsDryRun reports whether w comes from [Store.DryRunWriter].
func (w Writer) IsDryRun() bool { return w.dryRun }

// write is like Store.update, but only evaluates the transaction in a dry run.
func (w Writer) write(ctx context.Context, run step) error {
	if w.dryRun {
		return w.writeAll(ctx, []step{run})
	}
	return w.store.update(ctx, run)
}

// writeAll is like Store.updateAll, but only evaluates the steps in a dry run.
func (w Writer) writeAll(ctx context.Context, steps []step) error {
	if !w.dryRun {
		return w.store.updateAll(ctx, steps)
	}
	if len(steps) == 0 {
		return nil
	}
	if err := w.store.Refusal(); err != nil {
		return err
	}
	_, author := w.store.authorOf(ctx)
	return w.store.dryRunAs(author, steps)
}
