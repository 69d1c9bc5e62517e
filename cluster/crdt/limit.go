package crdt

import "errors"

// A write replaces a cell by a greater generation, rank or stamp. Under a fixed limit for these numbers, a modified
// member could write the greatest number, and nobody could ever change or delete the entity. So the limit rises with
// each renewal. Whatever a gateway has written before its eviction then leaves room for later writes, and no cell has
// to be renumbered.
//
// Replicas exchange cells only if they know the same renewals. So they agree on the limit, and ignore the same cells.
const (
	firstLimit = MaxCount / 2 // as a hybrid time, this is in the year 4199
	limitStep  = 1 << 36      // leaves room for millions of writes to a field
)

// ErrForged says that a write cannot replace a cell, because the cell's numbers are at the limit. That lasts until the
// next renewal.
var ErrForged = errors.New("a gateway has written a forged number that no change can exceed")

// limit returns the exclusive upper bound of a cell's generation, rank and time. The limit never decreases.
func (e Epochs) limit() uint64 {
	return min(firstLimit+uint64(e.Chain.RenewalCount())*limitStep, MaxCount)
}

// withinLimit reports whether the numbers that order a cell are below the limit.
func (t *Tx) withinLimit(c *Cell) (bool, error) {
	greatest := max(c.Generation, c.Rank, c.Stamp.Time)
	if greatest < firstLimit {
		return true, nil
	}
	e, err := ReadEpochs(t)
	return greatest < e.limit(), err
}
