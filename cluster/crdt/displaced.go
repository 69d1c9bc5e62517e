package crdt

import (
	"context"
	"encoding/binary"
	"slices"
)

// A replica remembers which cells it has written itself, even after another replica has displaced them. base.go says
// why.

// receivedKey returns the key that marks a cell which names this gateway as its writer, but came from another replica.
// The mark is for one cell and not for its whole write, because a thief can forge further cells of a genuine write.
func receivedKey(r Ref, c *Cell) []byte { return append(c.dot().key(AtReceived, r), c.Field...) }

// markReceived marks a cell that is being stored, if the cell needs the mark.
func (t *Tx) markReceived(r Ref, c *Cell) {
	if t.receiving && c.Stamp.Replica.Node() == t.Replica.Node() {
		t.SetKey(receivedKey(r, c), []byte{1})
	}
}

// unmarkReceived deletes the mark of a cell that is being removed, if the cell has a mark.
func (t *Tx) unmarkReceived(r Ref, c *Cell) error {
	if c.Stamp.Replica.Node() != t.Replica.Node() {
		return nil
	}
	key := receivedKey(r, c)
	mark, err := t.Get(key)
	if mark != nil {
		t.DeleteKey(key)
	}
	return err
}

// applyReceived merges a cell of another replica, and sets aside the cells of this gateway that it displaces.
func (t *Tx) applyReceived(r Ref, c Cell) error {
	if ok, err := t.withinLimit(&c); err != nil || !ok {
		return err
	}
	t.receiving = true
	defer func() { t.receiving = false }()
	return t.apply(r, c)
}

// wrote reports whether this gateway has written a stored cell on this disk.
func (t *Tx) wrote(r Ref, c *Cell) (bool, error) {
	if c.Stamp.Replica.Node() != t.Replica.Node() {
		return false, nil
	}
	mark, err := t.Get(receivedKey(r, c))
	return mark == nil, err
}

// displacedCell is a write of this gateway that another replica has overwritten, or that was purged.
type displacedCell struct {
	PlacedCell
	at uint64 // hybrid time at which it was displaced
}

func displacedKey(r Ref, field string) []byte { return append(KeyAt(AtDisplaced, r), field...) }

// setAside keeps a stored cell that is about to be removed, if this gateway wrote it.
func (t *Tx) setAside(r Ref, c *Cell) error {
	if t.schema.Kinds.Of(r).NotSetAside {
		return nil
	}
	written, err := t.wrote(r, c)
	if written {
		t.SetKey(displacedKey(r, c.Field), append(Number(t.Time), c.Raw...))
	}
	return err
}

func eachDisplaced(txn Snapshot, fn func(displacedCell)) error {
	it := txn.NewIterator(Prefixed([]byte{AtDisplaced}))
	defer it.Close()
	for it.Rewind(); it.Valid(); it.Next() {
		r, _, ok := CutRef(it.Item().Key()[1:])
		b, err := it.Item().ValueCopy(nil)
		if err != nil {
			return err
		}
		if !ok || len(b) < 8 {
			continue
		}
		c, err := decodeCell(b[8:])
		if err != nil {
			return err
		}
		fn(displacedCell{PlacedCell{r, c}, binary.BigEndian.Uint64(b)})
	}
	return nil
}

// forgetDisplaced deletes the cells that were set aside more than DefaultMaxAbsence ago.
func (s *Store) forgetDisplaced(ctx context.Context) error {
	var old [][]byte
	limit := WallTime(s.EarliestNow().Add(-DefaultMaxAbsence))
	err := s.View(func(txn Snapshot) error {
		return eachDisplaced(txn, func(d displacedCell) {
			if d.at < limit {
				old = append(old, displacedKey(d.Ref, d.Cell.Field))
			}
		})
	})
	for some := range slices.Chunk(old, purgeBatch) {
		if err != nil {
			break
		}
		err = s.Submit(ctx, func(t *Tx) error {
			for _, key := range some {
				t.DeleteKey(key)
			}
			return nil
		})
	}
	return err
}
