package crdt

import "sync/atomic"

// A commit becomes visible in steps: first in the database, then in the caller's memory, and at last to Schema.Changed. A
// reader that combines several reads can therefore see a state that has never existed.

// A publishLock is held by the committer during those steps, and by a reader that needs one state. Nobody waits for it
// while the disk has a fault, because its holder may hang in a read.
type publishLock struct {
	held       chan struct{} // capacity 1
	publishing atomic.Bool
}

// Steady calls fn while no commit becomes visible, and all visible commits have been reported to [Schema.Changed]. Writers
// wait meanwhile, so fn must be quick and must not write. While the disk has a fault, commits may become visible all the
// same.
func (s *Store) Steady(fn func()) {
	select {
	case s.visible.held <- struct{}{}:
		defer func() { <-s.visible.held }()
	case <-s.volume.Faulty():
	}
	fn()
}

// AwaitReported returns when all that the caller has read has been reported to [Schema.Changed]. Most calls do not wait.
func (s *Store) AwaitReported() {
	if s.visible.publishing.Load() {
		s.Steady(func() {})
	}
}

// makeVisible calls publish, which takes a commit through those steps.
func (s *Store) makeVisible(publish func()) {
	s.Steady(func() {
		s.visible.publishing.Store(true)
		defer s.visible.publishing.Store(false)
		publish()
	})
}
