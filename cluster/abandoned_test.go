package cluster

import (
	"context"
	"errors"
	"testing"
	"time"
)

// A write whose context ends before its turn is not begun, also if the committer is ready for it at that moment.
func TestAbandonedWrite(t *testing.T) {
	s := openReplica(t, 1)
	ctx, cancel := context.WithCancel(context.Background())
	cancel()
	begun := 0
	for range 100 {
		time.Sleep(time.Millisecond) // the committer waits for work
		if err := s.update(ctx, func(*tx) error { begun++; return nil }); !errors.Is(err, context.Canceled) {
			t.Errorf("write: %v", err)
		}
		check(t, s.Barrier(context.Background()))
	}
	if begun > 0 {
		t.Errorf("%d of 100 writes were begun", begun)
	}
}
