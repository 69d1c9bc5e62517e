package crdt

import (
	"bytes"
	"cmp"
	"encoding/binary"
	"fmt"
	"slices"
)

// The index of dots finds the cells that a version vector does not cover. It has one key for each write and each entity that still
// has cells of that write.

// dot identifies a write: one transaction of one replica.
type dot struct {
	replica ReplicaID
	seq     uint64
}

const dotSize = len(ReplicaID{}) + 8

func (c *Cell) dot() dot { return dot{c.Stamp.Replica, c.Seq} }

func (d dot) compare(o dot) int {
	return cmp.Or(bytes.Compare(d.replica[:], o.replica[:]), cmp.Compare(d.seq, o.seq))
}

// key returns the database key that consists of a prefix byte, the dot and a ref.
func (d dot) key(at byte, r Ref) []byte {
	b := append(make([]byte, 0, 1+dotSize+len(r)), at)
	b = append(b, d.replica[:]...)
	b = binary.BigEndian.AppendUint64(b, d.seq)
	return append(b, r...)
}

// DotKey returns the key under which the index lists a cell of the entity r. All cells of one write and entity have the same key.
func DotKey(r Ref, c *Cell) []byte { return c.dot().key(AtDot, r) }

// CutDot splits a key made by DotKey.
func CutDot(key []byte) (a ReplicaID, seq uint64, r Ref, ok bool) {
	if len(key) < 1+dotSize {
		return a, 0, "", false
	}
	r, _, ok = CutRef(key[1+dotSize:])
	return ReplicaID(key[1:]), binary.BigEndian.Uint64(key[1+len(a):]), r, ok
}

// dots returns the writes of which the entity has cells, sorted.
func (e *Entity) dots() (all []dot) {
	for i := range e.Cells {
		if d := e.Cells[i].dot(); len(all) == 0 || d != all[len(all)-1] {
			all = append(all, d)
		}
	}
	slices.SortFunc(all, dot.compare)
	return slices.Compact(all)
}

// reindexDots updates the index for a changed entity.
func (t *Tx) reindexDots(r Ref) {
	was, is := t.before[r].dots(), t.entities[r].dots()
	for _, d := range was {
		if _, stays := slices.BinarySearchFunc(is, d, dot.compare); !stays {
			t.DeleteKey(d.key(AtDot, r))
		}
	}
	for _, d := range is {
		if _, indexed := slices.BinarySearchFunc(was, d, dot.compare); !indexed {
			t.SetKey(d.key(AtDot, r), []byte{})
		}
	}
}

// EachDot calls fn with each cell that the vector v does not cover and with the cell's entity, until fn returns false. The cells are
// ordered by replica, sequence number, entity and field. EachDot visits only the replicas whose IDs have the prefix given in writer.
// fn may keep its arguments, but must not modify them.
func EachDot(txn Snapshot, writer []byte, v Vector, fn func(r Ref, e *Entity, c *Cell) bool) error {
	it := txn.NewIterator(Prefixed(KeyAt(AtDot, writer)))
	defer it.Close()
	var last Ref
	var e *Entity // of last; successive writes often change one entity
	for it.Rewind(); it.Valid(); {
		a, seq, r, ok := CutDot(it.Item().Key())
		if ok && seq <= v[a] {
			it.Seek(dot{a, v[a] + 1}.key(AtDot, ""))
			continue
		}
		it.Next()
		if !ok {
			continue
		}
		if r != last {
			var err error
			if e, err = ReadEntity(txn, r); err != nil {
				return err
			}
			last = r
		}
		found := false
		for i := range e.Cells {
			c := &e.Cells[i]
			if c.dot() != (dot{a, seq}) {
				continue
			}
			found = true
			if !fn(r, e, c) {
				return nil
			}
		}
		if !found {
			return fmt.Errorf("index lists a missing cell of %s", r.Kind())
		}
	}
	return nil
}
