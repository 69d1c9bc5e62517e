package crdt

import (
	"bytes"
	"cmp"
	"encoding/binary"
	"fmt"
	"slices"
)

// The index of dots finds the cells that a version vector does not cover. It has one key for each write and each entity
// that still has cells of that write.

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

// DotKey returns the key under which the index lists a cell of the entity r. All cells of one write and entity have the
// same key.
func DotKey(r Ref, c *Cell) []byte { return c.dot().key(AtDot, r) }

// CutDot splits a key made by DotKey.
func CutDot(key []byte) (id ReplicaID, seq uint64, r Ref, ok bool) {
	if len(key) < 1+dotSize {
		return id, 0, "", false
	}
	r, _, ok = CutRef(key[1+dotSize:])
	return ReplicaID(key[1:]), binary.BigEndian.Uint64(key[1+len(id):]), r, ok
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

// EachDot calls fn with each cell that the vector v does not cover and with the cell's entity, until fn returns false.
// The cells are ordered by replica, sequence number, entity and field. EachDot visits only the replicas whose IDs have
// the prefix given in writer. fn may keep its arguments, but must not modify them.
func EachDot(txn Snapshot, writer []byte, v Vector, fn func(r Ref, e *Entity, c *Cell) bool) error {
	it := txn.NewIterator(Prefixed(KeyAt(AtDot, writer)))
	defer it.Close()
	reader := dotReader{txn: txn}
	for it.Rewind(); it.Valid(); {
		id, seq, r, ok := CutDot(it.Item().Key())
		if ok && seq <= v[id] {
			it.Seek(dot{id, v[id] + 1}.key(AtDot, ""))
			continue
		}
		it.Next()
		if !ok {
			continue
		}
		if more, err := reader.each(dot{id, seq}, r, fn); !more {
			return err
		}
	}
	return nil
}

// eachDotFrom is like EachDot for the given writes and the later writes of their replicas. It does not visit other
// replicas.
func eachDotFrom(txn Snapshot, firsts []dot, fn func(r Ref, e *Entity, c *Cell) bool) error {
	reader := dotReader{txn: txn}
	return eachIndexedFrom(txn, firsts, func(write dot, r Ref) (bool, error) { return reader.each(write, r, fn) })
}

// eachIndexedFrom calls fn with the entries of the index for the given writes and the later writes of their replicas,
// until fn returns false. It must do so with an error.
func eachIndexedFrom(txn Snapshot, firsts []dot, fn func(write dot, r Ref) (more bool, err error)) error {
	eachFrom := func(first dot) (more bool, err error) {
		it := txn.NewIterator(Prefixed(KeyAt(AtDot, first.replica[:])))
		defer it.Close()
		for it.Seek(first.key(AtDot, "")); it.Valid(); it.Next() {
			id, seq, r, ok := CutDot(it.Item().Key())
			if !ok {
				continue
			}
			if more, err := fn(dot{id, seq}, r); !more {
				return false, err
			}
		}
		return true, nil
	}
	for _, first := range firsts {
		if more, err := eachFrom(first); !more {
			return err
		}
	}
	return nil
}

// dotReader reads the cells that keys of the index lead to.
type dotReader struct {
	txn    Snapshot
	last   Ref
	entity *Entity // of last; successive writes often change one entity
}

// each calls fn with the cells of one write and entity. The result more is false after an error, and if fn has returned
// false.
func (d *dotReader) each(write dot, r Ref, fn func(r Ref, e *Entity, c *Cell) bool) (more bool, err error) {
	if r != d.last {
		if d.entity, err = ReadEntity(d.txn, r); err != nil {
			return false, err
		}
		d.last = r
	}
	found := false
	for i := range d.entity.Cells {
		c := &d.entity.Cells[i]
		if c.dot() != write {
			continue
		}
		found = true
		if !fn(r, d.entity, c) {
			return false, nil
		}
	}
	if !found {
		return false, errMissingCell(r)
	}
	return true, nil
}

func errMissingCell(r Ref) error { return fmt.Errorf("index lists a missing cell of %s", r.Kind()) }
