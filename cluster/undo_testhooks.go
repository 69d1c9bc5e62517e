package cluster

// SplitJobs is for tests in other packages. It makes each step of a Job a transaction of its own, and calls afterPart when
// such a transaction has run. It must not be called during a write.
func (s *Store) SplitJobs(afterPart func()) { s.afterJobPart = afterPart }

// oneByOne returns steps that fit no transaction together.
func (u *undoLog) oneByOne(steps []step) []step {
	var filled uint32 // the part in which a step has run last
	return stepsFor(steps, func(t *tx, run step) error {
		if filled == u.part {
			return ErrTooLarge
		}
		filled = u.part
		return run(t)
	})
}
