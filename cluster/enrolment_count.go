package cluster

import (
	"crypto/sha256"
	"encoding/hex"
	"slices"
	"strconv"
	"strings"

	"gatemesh/internal/gateway"
)

// Each gateway counts the uses of an enrol key in a cell of its own, and refuses a device once the sum of the counts
// that it knows reaches the limit. Concurrent uses at several gateways can therefore exceed the limit.
//
// The counters of departed gateways would fill the entity, so they are folded: one transaction removes foldBatch of
// them, and writes their sum to a cell that is named after them. Gateways that fold the same counters concurrently
// write the same cell. If their batches only overlap, or if a departed gateway's last count arrives late, some uses
// count twice. No use is ever forgotten.
const (
	// fieldCounters is a set with one addition for each gateway, so that package crdt purges the removed counters. The
	// field of a counter is counterPrefix and the gateway's ID. Its value is the count, in decimal.
	fieldCounters = "used"
	counterPrefix = fieldCounters + "#"
	// fieldFolded is followed by a hash of the folded counters. The rank is their sum.
	fieldFolded = fieldUsed

	foldBatch = 128
)

// usesOf returns how many devices have enrolled with a key.
func usesOf(e *entity) (n int) {
	for c := range e.Additions(fieldCounters) {
		n += countOf(c)
	}
	for i := range e.Cells {
		if strings.HasPrefix(e.Cells[i].Field, fieldFolded) {
			n += int(e.Cells[i].Rank)
		}
	}
	return n
}

// countOf returns the value of a counter, or 0 if it is malformed.
func countOf(c *cell) int {
	n, err := strconv.ParseUint(string(c.Value), 10, 24)
	if err != nil {
		return 0
	}
	return int(n)
}

// countUse adds one use to this gateway's counter of an enrol key, or takes one back if step is -1.
func (t *tx) countUse(r ref, step int) error {
	e, err := t.Entity(r)
	if err != nil {
		return err
	}
	next := cell{Field: counterPrefix + t.Replica.Node().String(), Rank: 1}
	count := 0
	if c := e.Get(next.Field); c != nil {
		next.Rank = (c.Rank + 1) | 1 // the next odd rank
		if c.IsAddition() {
			count = countOf(c)
		}
	}
	next.Value = strconv.AppendInt(nil, int64(max(count+step, 0)), 10)
	return t.Write(r, next)
}

// foldCounters folds the oldest counters of departed gateways, if there are twice as many as it folds. The oldest are
// least likely to differ between gateways.
func (t *tx) foldCounters(r ref, v *membership) error {
	e, err := t.Entity(r)
	if err != nil {
		return err
	}
	counters := slices.Collect(e.Additions(fieldCounters))
	if len(counters) < 2*foldBatch {
		return nil
	}
	var departed []cell
	for _, c := range counters {
		n, malformed := gateway.ParseID(strings.TrimPrefix(c.Field, counterPrefix))
		gone, err := v.departed(t, n)
		if err != nil {
			return err
		}
		if gone && malformed == nil {
			departed = append(departed, *c)
		}
	}
	if len(departed) < 2*foldBatch {
		return nil
	}
	slices.SortFunc(departed, func(a, b cell) int { return a.Stamp.Compare(b.Stamp) })
	name := sha256.New()
	sum := 0
	for _, c := range departed[:foldBatch] {
		// any later count outranks this removal
		if err := t.Write(r, cell{Field: c.Field, Rank: c.Rank + 1}); err != nil {
			return err
		}
		name.Write([]byte(c.Field))
		sum += countOf(&c)
	}
	return t.Write(r, cell{Field: fieldFolded + hex.EncodeToString(name.Sum(nil)[:16]), Rank: uint64(sum)})
}
