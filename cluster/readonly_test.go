package cluster

import (
	"context"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
)

// After Barrier on a read-only store, exactly the acknowledged writes are there, and that stays so.
func TestReadOnlyStoreBarrier(t *testing.T) {
	s := withPool(t, openReplica(t, 0), "10.0.0.0/16")
	sealed := ReadOnlyReason("", "sealed")
	var taken, names atomic.Int64
	for round := range 20 {
		var g, begun sync.WaitGroup
		begun.Add(8)
		for range 8 {
			g.Go(func() {
				for first := true; ; first = false {
					i := names.Add(1)
					_, err := s.AddDevice(context.Background(), fmt.Sprint("d", i), testKey(int(i)))
					if err == nil {
						taken.Add(1)
					}
					if first {
						begun.Done()
					}
					if err != nil {
						wantErrorIs(t, "AddDevice", err, ErrReadOnly)
						return
					}
				}
			})
		}
		begun.Wait()
		s.SetReadOnly(sealed)
		check(t, s.Barrier(t.Context()))
		count := s.CountDevices()
		g.Wait()
		acknowledged := int(taken.Load())
		if acknowledged == 0 {
			t.Fatalf("round %d: no write was acknowledged", round)
		}
		wantEqual(t, "devices after Barrier, compared with acknowledged writes", count, acknowledged)
		wantEqual(t, "devices after all writers have ended", s.CountDevices(), acknowledged)
		s.ClearReadOnly(sealed)
	}
}

// ReplaceReadOnlyReason replaces the reason, and ClearReadOnly with the old one does nothing.
func TestReplaceReadOnlyReason(t *testing.T) {
	s := openReplica(t, 0)
	first, second := ReadOnlyReason("", "first"), ReadOnlyReason("", "second")
	s.SetReadOnly(first)
	s.SetReadOnly(second)
	if s.Refusal() != error(first) {
		t.Errorf("Refusal after two SetReadOnly = %v, want %v", s.Refusal(), first)
	}
	s.ReplaceReadOnlyReason(second)
	s.ClearReadOnly(first)
	if s.Refusal() != error(second) {
		t.Errorf("Refusal after ReplaceReadOnlyReason = %v, want %v", s.Refusal(), second)
	}
	s.ClearReadOnly(second)
	check(t, s.Refusal())
}
