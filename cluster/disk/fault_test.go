package disk

import (
	"errors"
	"log/slog"
	"syscall"
	"testing"
)

// A failed commit may leave a gap in Badger's log, and a replay drops all commits after the gap. So no later commit may
// run, even if the disk works again: it would be acknowledged, and then lost at the next start.
func TestNoCommitRunsAfterAFailure(t *testing.T) {
	h := newHealth(Config{Log: slog.New(slog.DiscardHandler)})
	if err := h.Write(func() error { return syscall.EIO }); !errors.Is(err, syscall.EIO) {
		t.Fatalf("Write(a commit that fails) = %v, want EIO", err)
	}

	err := h.Write(func() error {
		t.Error("Write() runs a commit after a failure")
		return nil
	})
	if !errors.Is(err, ErrReadOnly) {
		t.Errorf("Write() after a failure = %v, want ErrReadOnly", err)
	}
	if !errors.Is(err, syscall.EIO) {
		t.Errorf("Write() after a failure = %v, want the first failure, EIO, as its cause", err)
	}
}
