package cluster

import (
	"github.com/dgraph-io/badger/v4"
)

// renewIncarnation takes a new incarnation after another copy of this machine wrote with the same one. It rewrites
// our cells under the new incarnation and resets the old one's head, so that the other copy's cells can be merged.
func (s *Store) renewIncarnation() error {
	if err := s.pipeline.drain(); err != nil {
		return err
	}
	old := *s.replica.Load()
	s.newIncarnation()
	s.log.Warn("another copy of this gateway has written to the cluster; using a new incarnation", "node", s.node)
	for first := true; ; first = false {
		dots, err := s.dotsOf(old, 256)
		if err != nil {
			return err
		}
		if len(dots) == 0 && !first {
			return nil
		}
		err = s.updateNow(func(t *tx) error {
			h, err := t.head(old)
			if err != nil {
				return err
			}
			h.seq = 0
			t.setHead(old, h)
			return t.rewrite(dots)
		})
		if err != nil {
			return err
		}
	}
}

// dot identifies a stored cell.
type dot struct {
	ref   ref
	field string
}

// dotsOf returns up to limit cells of a replica.
func (s *Store) dotsOf(a replicaID, limit int) (dots []dot, err error) {
	prefix := append([]byte{atDot}, a[:]...)
	err = s.read(func(txn *badger.Txn) error {
		it := txn.NewIterator(keysOnly(prefix))
		defer it.Close()
		for it.Rewind(); it.Valid() && len(dots) < limit; it.Next() {
			if _, _, r, field, ok := cutDot(it.Item().Key()); ok {
				dots = append(dots, dot{r, field})
			}
		}
		return nil
	})
	return dots, err
}

// rewrite writes our cells again under the current incarnation: at least one, at most as many as fit a transaction.
func (t *tx) rewrite(dots []dot) error {
	for _, d := range dots {
		e, err := t.entity(d.ref)
		if err != nil {
			return err
		}
		c := e.get(d.field)
		if c == nil {
			continue
		}
		if t.written > maxTransaction/2 {
			return nil
		}
		if err := t.write(d.ref, cell{field: c.field, generation: c.generation, rank: c.rank, value: c.value}); err != nil {
			return err
		}
	}
	return nil
}
