package crdt

// renewIncarnation switches to a new incarnation after a clone of this machine wrote with the current one. It rewrites our cells
// under the new incarnation and resets the old head, so that the clone's cells can be merged.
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
		err = s.SubmitNow(func(t *Tx) error {
			h, err := t.head(old)
			if err != nil {
				return err
			}
			h.Seq = 0
			t.SetHead(old, h)
			return t.rewrite(dots)
		})
		if err != nil {
			return err
		}
	}
}

// dot identifies a stored cell.
type dot struct {
	ref   Ref
	field string
}

// dotsOf returns up to limit cells of a replica.
func (s *Store) dotsOf(a ReplicaID, limit int) (dots []dot, err error) {
	err = s.read(func(txn Snapshot) error {
		EachDot(txn, a[:], nil, func(r Ref, field string) bool {
			dots = append(dots, dot{r, field})
			return len(dots) < limit
		})
		return nil
	})
	return dots, err
}

// rewrite writes our cells again under the current incarnation: at least one, at most as many as fit a transaction.
func (t *Tx) rewrite(dots []dot) error {
	for _, d := range dots {
		e, err := t.Entity(d.ref)
		if err != nil {
			return err
		}
		c := e.Get(d.field)
		if c == nil {
			continue
		}
		if t.written > maxTransaction/2 {
			return nil
		}
		if err := t.Write(d.ref, Cell{Field: c.Field, Generation: c.Generation, Rank: c.Rank, Value: c.Value}); err != nil {
			return err
		}
	}
	return nil
}
